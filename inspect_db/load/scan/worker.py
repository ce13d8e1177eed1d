"""Scan segments in a worker process of :mod:`inspect_db.load.scan.pool`.

The parent starts a new interpreter and does not fork, because it may have threads and has an open
database. The worker writes rows to *shards*, which are small databases with the same tables. The
parent copies the shards to its database and deletes them.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Final

import apsw

from cursus.evidence.fs.location import Location
from cursus.evidence.gc_tuning import collect_rarely
from cursus.host.pool import serve
from cursus.host.private_files import create_private
from cursus.host.processes import connect_to_parent
from inspect_db.load.options import BuildOptions
from inspect_db.load.scan.digests import DigestingDirectory
from inspect_db.load.scan.records import RecordHeaders
from inspect_db.load.scan.segment_loader import ScanResult, ScanTask, SegmentLoader
from inspect_db.load.writer import open_for_writing
from inspect_db.schema import empty_database

#: A worker begins a new shard after it has scanned this many bytes.
SHARD_BYTES: Final = 48 << 20
#: Tables of a shard. They have the same columns as in the database.
TABLES: Final = ("_record_headers", "_record_rows", "_later_records", "_record_runs", "_batches")


@dataclass(frozen=True, slots=True)
class WorkerSetup:
    """The first message to a worker.

    ``handles`` has the paths through which a worker can open the files that the parent keeps open.
    """

    log_dir: Location
    shard_prefix: str
    options: BuildOptions
    first_header_id: int
    header_id_step: int
    handles: dict[str, str]


#: The result of a scan, and the paths of the shards with its rows.
type ShardedScan = tuple[ScanResult, list[str]]


class _Worker:
    def __init__(self, setup: WorkerSetup) -> None:
        self.setup = setup
        self.headers = RecordHeaders(setup.first_header_id, setup.header_id_step)
        self._shard_count = 0
        self._shard_bytes = 0
        #: The shards of the current task.
        self._paths: list[str] = []

    def scan(self, task: ScanTask, advance: Callable[[int], None]) -> ShardedScan:
        """Scan one segment into new shards."""
        entries = filter(None, (task.entry, task.files.index, task.checksums))
        options = self.setup.options
        self._paths = []
        with DigestingDirectory.at(self.setup.log_dir, walk=False) as evidence:
            # Use the parent's directory entries, so that a file that was replaced since is
            # detected.
            evidence.add_entries(entries, self.setup.handles)
            evidence.hashes = options.hashes
            loader = SegmentLoader(self._new_shard(), evidence, options, self.headers)

            def on_progress(size: int) -> None:
                advance(size)
                self._shard_bytes += size
                if self._shard_bytes >= SHARD_BYTES:
                    loader.connection.execute("commit")
                    loader.connection.close()
                    loader.connection = self._new_shard()

            loader.on_progress = on_progress
            try:
                scanned = loader.load(task)
                loader.connection.execute("commit")
            finally:
                loader.connection.close()
        return scanned, self._paths

    def _new_shard(self) -> apsw.Connection:
        self._shard_count += 1
        self._shard_bytes = 0
        path = f"{self.setup.shard_prefix}-{self._shard_count}"
        self._paths.append(path)
        create_private(path)
        connection = open_for_writing(path)
        for statement in _shard_tables():
            connection.execute(statement)
        connection.execute("begin")
        return connection


@cache
def _shard_tables() -> tuple[str, ...]:
    """The statements that create the tables of a shard."""
    with empty_database() as empty:
        statements = dict(empty.execute("select name, sql from sqlite_schema"))
    return tuple(str(statements[table]) for table in TABLES)


def main() -> None:
    """Scan the segments that the parent sends."""
    collect_rarely()
    parent = connect_to_parent()
    with suppress(EOFError):  # the parent has ended
        serve(_Worker(parent.receive()).scan, parent)
