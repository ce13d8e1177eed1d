"""The digest of a database is that of its evidence, and of nothing else."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner
from support import database_help

from cursus.evidence.directory import LogDirectory
from cursus.formats import record as codec
from inspect_db import fixtures, load
from inspect_db.cli.program import cli
from inspect_db.db import digest
from inspect_db.db.database import open_database

#: Healthy, damaged, and with transactions that the clock ends.
NAMES = (
    "damaged-zero-sector",
    "group-names-hostile",
    "open-transaction-without-journal",
    "shop-killed",
    "small-healthy",
    "values-at-the-edge",
)
DAY = 86_400 * 10**9


def copy_fixture(name: str, place: Path) -> Path:
    place.mkdir(parents=True)
    return fixtures.materialise(database_help.FIXTURES[name], place)


def digest_of(path: Path) -> str:
    with closing(open_database(str(path))) as connection:
        return digest.digest(connection)


def tables_of(path: Path) -> dict[str, str]:
    with closing(open_database(str(path))) as connection:
        return {table: value for table, _, value in digest.table_digests(connection)}


def build_database(log_dir: Path, target: Path, as_of: int) -> Path:
    load.build(str(log_dir), str(target), load.BuildOptions(as_of))
    return target


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", NAMES)
def test_a_copy_elsewhere_on_another_day_has_the_same_digest(name: str, tmp_path: Path) -> None:
    log_dir = copy_fixture(name, tmp_path / "another place" / "deeper")
    for folder, directories, files in os.walk(log_dir):
        for item in (*directories, *files):
            os.utime(Path(folder, item), ns=(DAY, 400 * DAY), follow_symlinks=False)
    as_of = database_help.FIXTURES[name].as_of
    for index, later in enumerate((0, DAY, 400 * DAY)):
        other = build_database(log_dir, tmp_path / f"{index}.db", as_of + later)
        assert tables_of(other) == tables_of(database_help.database_of(name))
        assert digest_of(other) == digest_of(database_help.database_of(name))


def test_a_plain_copy_has_the_same_digest(tmp_path: Path) -> None:
    log_dir = tmp_path / "copied"
    shutil.copytree(database_help.log_dir("small-healthy"), log_dir)
    as_of = database_help.FIXTURES["small-healthy"].as_of
    built = build_database(log_dir, tmp_path / "broker.db", as_of)
    assert digest_of(built) == digest_of(database_help.database_of("small-healthy"))


@pytest.mark.slow
def test_jobs_and_the_command_change_nothing(tmp_path: Path, size) -> None:
    log_dir = str(database_help.log_dir("small-healthy"))
    digests = set()
    for jobs in ("1", "2", "7")[: size(2, 3)]:
        target = str(tmp_path / f"{jobs}.db")
        result = CliRunner().invoke(cli, ["build", log_dir, "-o", target, "--jobs", jobs])
        assert result.exit_code == 0, result.output
        digests.add(CliRunner().invoke(cli, ["digest", target]).stdout.strip())
    assert digests == {digest_of(database_help.database_of("small-healthy"))}


def segments_with_payload(log_dir: Path) -> list[Path]:
    return sorted(path for path in log_dir.rglob("*.log") if path.stat().st_size)


def flip_payload(path: Path, which: int) -> bool:
    """Change the last byte of one payload; nothing else of the record. Markers have none."""
    data = bytearray(path.read_bytes())
    frames = []
    position = 0
    while position < len(data):
        length = int.from_bytes(data[position : position + 4], "big")
        record = codec.decode(bytes(data[position + 4 : position + 4 + length]))
        if record.payload:
            frames.append((position + 4, length, record.payload))
        position += 4 + length
    if not frames:
        return False
    start, length, payload = frames[which]
    body = data.index(payload, start, start + length)
    data[body + len(payload) - 1] ^= 0x01
    path.write_bytes(data)
    return True


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("which", [0, -1])
def test_one_byte_of_a_payload_changes_it(which: int, tmp_path: Path) -> None:
    name = "small-healthy"
    log_dir = copy_fixture(name, tmp_path / "evidence")
    tried = 0
    first_segment_by_topic = {
        path.parent: path for path in reversed(segments_with_payload(log_dir))
    }
    for index, path in enumerate(first_segment_by_topic.values()):
        before = path.read_bytes()
        if not flip_payload(path, which):
            continue
        tried += 1
        changed = build_database(
            log_dir, tmp_path / f"{index}.db", database_help.FIXTURES[name].as_of
        )
        assert digest_of(changed) != digest_of(database_help.database_of(name)), path.name
        assert tables_of(changed)["files"] != tables_of(database_help.database_of(name))["files"]
        path.write_bytes(before)
    assert tried > 2


@pytest.mark.slow
@pytest.mark.parametrize("records", ["internal", "none"])
def test_a_payload_counts_without_rows_for_records(
    records: load.RecordsMode, tmp_path: Path
) -> None:
    name = "small-healthy"
    log_dir = copy_fixture(name, tmp_path / "evidence")
    options = load.BuildOptions(database_help.FIXTURES[name].as_of, records=records)
    load.build(str(log_dir), str(tmp_path / "before.db"), options)
    application_logs = [
        p for p in segments_with_payload(log_dir) if not p.parent.name.startswith("__")
    ]
    assert flip_payload(application_logs[0], 0)
    load.build(str(log_dir), str(tmp_path / "after.db"), options)
    assert digest_of(tmp_path / "before.db") != digest_of(tmp_path / "after.db")


@pytest.mark.slow
def test_any_other_file_that_a_start_reads_counts(tmp_path: Path) -> None:
    """A file of the same size with one other byte, of every kind that is there."""
    name = "small-healthy"
    log_dir = copy_fixture(name, tmp_path / "evidence")
    reference = digest_of(database_help.database_of(name))
    seen = set()
    with LogDirectory.at(str(log_dir)) as evidence:
        entries = [entry for entry in evidence.entries if entry.type == "file" and entry.size]
    for index, entry in enumerate(entries):
        if entry.kind in seen:
            continue
        seen.add(entry.kind)
        path = log_dir / entry.path
        before = path.read_bytes()
        path.write_bytes(before[:-1] + bytes([before[-1] ^ 1]))
        changed = build_database(
            log_dir, tmp_path / f"{index}.db", database_help.FIXTURES[name].as_of
        )
        assert digest_of(changed) != reference, entry.kind
        path.write_bytes(before)
    assert len(seen) > 3
