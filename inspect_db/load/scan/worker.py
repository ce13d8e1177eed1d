"""Scan segments in a worker process of :mod:`inspect_db.load.scan.pool`.

The parent starts a new interpreter and does not fork, because it may have threads and has an open
database. The worker writes rows to *shards*, which are small databases with the same tables. The
parent copies the shards to its database and deletes them.
"""

import os
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Final

import apsw

from cursus.evidence.directory import LogDirectoryError
from cursus.evidence.fs.location import Location
from cursus.evidence.gc_tuning import collect_rarely
from cursus.host.processes import Channel, connect_to_parent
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


@dataclass(frozen=True, slots=True)
class BytesScanned:
    """The worker has scanned this number of additional bytes."""

    bytes: int


@dataclass(frozen=True, slots=True)
class ShardReady:
    """A shard is complete."""

    path: str


@dataclass(frozen=True, slots=True)
class ScanDone:
    """A segment was scanned, and all of its shards are complete."""

    scanned: ScanResult


@dataclass(frozen=True, slots=True)
class WorkerFailed:
    """The worker has failed. ``kind`` is ``database``, ``evidence``, ``system`` or ``other``."""

    kind: str
    name: str
    message: str
    errno: int | None = None


class _Worker:
    def __init__(self, setup: WorkerSetup, parent: Channel) -> None:
        self.setup = setup
        self.parent = parent
        self.headers = RecordHeaders(setup.first_header_id, setup.header_id_step)
        self._shard_count = 0
        self._shard_bytes = 0
        self._path = ""

    def scan(self, task: ScanTask) -> None:
        """Scan one segment, and send its progress, its shards and its result to the parent."""
        entries = filter(None, (task.entry, task.files.index, task.checksums))
        options = self.setup.options
        with DigestingDirectory.at(self.setup.log_dir, walk=False) as evidence:
            # Use the parent's directory entries, so that a file that was replaced since is
            # detected.
            evidence.add_entries(entries, self.setup.handles)
            evidence.hashes = options.hashes
            loader = SegmentLoader(self._new_shard(), evidence, options, self.headers)

            def on_progress(size: int) -> None:
                self.parent.send(BytesScanned(size))
                self._shard_bytes += size
                if self._shard_bytes >= SHARD_BYTES:
                    self._send_shard(loader.connection)
                    loader.connection = self._new_shard()

            loader.on_progress = on_progress
            try:
                scanned = loader.load(task)
                self._send_shard(loader.connection)
            finally:
                loader.connection.close()
        self.parent.send(ScanDone(scanned))

    def _new_shard(self) -> apsw.Connection:
        self._shard_count += 1
        self._shard_bytes = 0
        self._path = f"{self.setup.shard_prefix}-{self._shard_count}"
        os.close(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        connection = open_for_writing(self._path)
        for statement in _shard_tables():
            connection.execute(statement)
        connection.execute("begin")
        return connection

    def _send_shard(self, connection: apsw.Connection) -> None:
        connection.execute("commit")
        connection.close()
        self.parent.send(ShardReady(self._path))


@cache
def _shard_tables() -> tuple[str, ...]:
    """The statements that create the tables of a shard."""
    with empty_database() as empty:
        statements = dict(empty.execute("select name, sql from sqlite_schema"))
    return tuple(str(statements[table]) for table in TABLES)


def _describe_failure(error: BaseException) -> WorkerFailed:
    name, message = type(error).__name__, str(error)
    if isinstance(error, apsw.Error):
        return WorkerFailed("database", name, message)
    if isinstance(error, LogDirectoryError):
        return WorkerFailed("evidence", name, message)
    if isinstance(error, OSError):
        return WorkerFailed("system", name, error.strerror or message, error.errno)
    return WorkerFailed("other", name, message)


def main() -> None:
    """Scan the segments that the parent sends."""
    collect_rarely()
    parent = connect_to_parent()
    try:
        worker = _Worker(parent.receive(), parent)
        while True:
            worker.scan(parent.receive())
    except BaseException as error:
        with suppress(BrokenPipeError):  # the error may be that the parent has exited
            parent.send(_describe_failure(error))
    os._exit(1)
