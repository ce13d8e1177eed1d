"""Change a log directory between database builds, for the tests of ``build --update``."""

from contextlib import closing
from pathlib import Path

from cursus import layout
from cursus.formats import record as codec
from inspect_db import fixtures, load
from inspect_db.db import digest
from inspect_db.db.database import open_database
from support import database_help

NAME = "small-healthy"
AS_OF = database_help.FIXTURES[NAME].as_of


def tables(path: Path) -> dict[str, str]:
    """Return the row count and the digest of each table in the database at ``path``."""
    with closing(open_database(str(path))) as connection:
        return {table: f"{rows} {value}" for table, rows, value in digest.table_digests(connection)}


class GrowingDirectory:
    """A writable log directory made from a fixture, and the database that is built from it."""

    def __init__(self, place: Path, name: str = NAME, **options: object) -> None:
        (place / "evidence").mkdir(parents=True)
        self.log_dir = fixtures.materialise(database_help.FIXTURES[name], place / "evidence")
        self.database = place / "broker.db"
        self.full_database = place / "full.db"
        self.options = {"as_of": database_help.FIXTURES[name].as_of} | options
        self.build()

    def build(self, **changes: object) -> load.BuildResult:
        options = load.BuildOptions(**(self.options | changes))  # type: ignore[arg-type]
        return load.build(str(self.log_dir), str(self.database), options)

    def update(self, **changes: object) -> load.BuildResult:
        return self.build(update=True, **changes)

    def agrees(self) -> None:
        """Assert that the updated database equals one that is built from scratch."""
        options = load.BuildOptions(**self.options)  # type: ignore[arg-type]
        result = load.build(str(self.log_dir), str(self.full_database), options)
        updated, full = tables(self.database), tables(self.full_database)
        different = {table for table in full if updated[table] != full[table]}
        assert not different
        stored = "select verdict, inventory, inventory_error from build"
        assert database_help.rows(self.database, stored) == database_help.rows(
            self.full_database, stored
        )
        listing = "select path, size, mtime_ns, ctime_ns, sha256, changed from files order by path"
        assert database_help.rows(self.database, listing) == database_help.rows(
            self.full_database, listing
        )
        assert database_help.rows(self.database, stored)[0][0] == result.verdict

    def logs(self, topic: str = "*") -> list[Path]:
        return sorted(self.log_dir.glob(f"{topic}/partition_*_segment_*.log"))


def frames(path: Path) -> list[tuple[int, codec.Record]]:
    """Position and record of every whole frame."""
    data = path.read_bytes()
    found, at = [], 0
    while at + 4 <= len(data):
        length = int.from_bytes(data[at : at + 4], "big")
        if not 0 < length <= len(data) - at - 4:
            break
        try:
            found.append((at, codec.decode(data[at + 4 : at + 4 + length])))
        except ValueError:
            break
        at += 4 + length
    return found


def next_records(path: Path, count: int) -> list[codec.Record]:
    """Return ``count`` records that continue the segment at ``path``, or none if it is empty."""
    held = frames(path)
    if not held:
        return []
    last = held[-1][1]
    return [
        codec.Record(
            last.topic,
            last.partition,
            last.offset + at,
            b"app",
            at,
            payload=b"later %d" % at,
            key=b"key-%d" % at,
        )
        for at in range(1, count + 1)
    ]


def append(path: Path, count: int = 3) -> None:
    with path.open("ab") as log:
        for record in next_records(path, count):
            log.write(codec.encode_frame(record))


def tear(path: Path) -> None:
    """Append an incomplete frame, as a crash during a write would."""
    with path.open("ab") as log:
        for record in next_records(path, 1):
            log.write(codec.encode_frame(record)[:-5])


def roll(path: Path) -> None:
    """Create the segment that follows ``path``, with a few records."""
    records = next_records(path, 2)
    if records:
        partition = records[0].partition
        following_path = path.with_name(layout.segment_log(partition, records[0].offset))
        following_path.write_bytes(b"".join(map(codec.encode_frame, records)))
        append(following_path)
