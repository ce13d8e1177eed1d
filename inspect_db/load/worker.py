"""A worker process of ``pool``, which scans segments.

The parent starts it with ``python -c`` and does not fork, because the parent may have threads and
has an open database. The worker reads pickled orders from stdin and writes its answers to stdout.
It writes rows to *shards*, which are small databases with the same tables. The parent copies the
shards to its database and deletes them. If the parent exits, so does the worker.
"""

from __future__ import annotations

import ctypes
import os
import pickle
import signal
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from queue import SimpleQueue
from typing import IO, Any, Final

import apsw

from cursus.evidence.collector import collect_rarely
from cursus.evidence.location import Location
from cursus.evidence.walk import LogDirectoryError
from inspect_db.load.digests import DigestingDirectory
from inspect_db.load.options import BuildOptions
from inspect_db.load.records import RecordHeaders
from inspect_db.load.scanning import Item, ScannedItem, SegmentLoader
from inspect_db.load.writer import open_for_writing
from inspect_db.schema import empty_database

#: A worker begins a new shard after it has scanned this many bytes.
SHARD_BYTES: Final = 48 << 20
#: Tables of a shard. They have the same columns as in the database.
TABLES: Final = ("_record_headers", "_record_rows", "_later_records", "_batches")
_PR_SET_PDEATHSIG: Final = 1


@dataclass(frozen=True, slots=True)
class Setup:
    """The first order to a worker.

    ``shards`` is the prefix of the path of each shard. ``handles`` has the paths through which a
    worker can open the files that the parent keeps open.
    """

    log_dir: Location
    shards: str
    options: BuildOptions
    first_header: int
    step: int
    handles: dict[str, str]


@dataclass(frozen=True, slots=True)
class Advanced:
    """The worker has scanned this number of additional bytes."""

    bytes: int


@dataclass(frozen=True, slots=True)
class Shard:
    """A shard is complete."""

    path: str


@dataclass(frozen=True, slots=True)
class Done:
    """A segment was scanned, and all of its shards are complete."""

    scanned: ScannedItem


@dataclass(frozen=True, slots=True)
class Failed:
    """The worker has failed. ``kind`` is ``database``, ``evidence``, ``system`` or ``other``."""

    kind: str
    name: str
    message: str
    errno: int | None = None


Answer = Advanced | Shard | Done | Failed


class _Worker:
    def __init__(self, setup: Setup, answers: IO[bytes]) -> None:
        self.setup = setup
        self.answers = answers
        self.headers = RecordHeaders(setup.first_header, setup.step)
        self._shards = 0
        self._in_shard = 0
        self._path = ""

    def carry_out(self, item: Item) -> None:
        entries = [item.entry, *([item.files.index] if item.files.index is not None else [])]
        options = self.setup.options
        with DigestingDirectory.at(self.setup.log_dir, walk=False) as evidence:
            evidence.know(entries, self.setup.handles)
            evidence.hashes = options.hashes
            loader = SegmentLoader(self._new_shard(), evidence, options, self.headers)

            def advanced(size: int) -> None:
                self.answer(Advanced(size))
                self._in_shard += size
                if self._in_shard >= SHARD_BYTES:
                    self._hand_over(loader.connection)
                    loader.connection = self._new_shard()

            loader.advanced = advanced
            try:
                scanned = loader.load(item)
                self._hand_over(loader.connection)
            finally:
                loader.connection.close()
        self.answer(Done(scanned))

    def _new_shard(self) -> apsw.Connection:
        self._shards += 1
        self._in_shard = 0
        self._path = f"{self.setup.shards}-{self._shards}"
        os.close(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        connection = open_for_writing(self._path)
        for statement in _shard_tables():
            connection.execute(statement)
        connection.execute("begin")
        return connection

    def _hand_over(self, connection: apsw.Connection) -> None:
        connection.execute("commit")
        connection.close()
        self.answer(Shard(self._path))

    def answer(self, answer: Answer) -> None:
        data = pickle.dumps(answer, pickle.HIGHEST_PROTOCOL)
        self.answers.write(len(data).to_bytes(4, "big") + data)
        self.answers.flush()


@cache
def _shard_tables() -> tuple[str, ...]:
    """The statements that create the tables of a shard."""
    with empty_database() as empty:
        statements = dict(empty.execute("select name, sql from sqlite_schema"))
    return tuple(str(statements[table]) for table in TABLES)


def _failure(error: BaseException) -> Failed:
    name, message = type(error).__name__, str(error)
    if isinstance(error, apsw.Error):
        return Failed("database", name, message)
    if isinstance(error, LogDirectoryError):
        return Failed("evidence", name, message)
    if isinstance(error, OSError):
        return Failed("system", name, error.strerror or message, error.errno)
    return Failed("other", name, message)


def _end_with_parent() -> None:
    # Only Linux has ``prctl``. Elsewhere, the worker exits when it finds one of its pipes closed.
    if prctl := getattr(ctypes.CDLL(None), "prctl", None):
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def _orders(stream: IO[bytes]) -> Iterator[Any]:
    """Yield the orders until the stream ends.

    A thread reads them immediately. Otherwise, the parent and the worker could wait for each other.
    """
    received: SimpleQueue[Any] = SimpleQueue()

    def read() -> None:
        try:
            while True:
                received.put(pickle.load(stream))
        except BaseException as error:
            received.put(error)

    threading.Thread(target=read, daemon=True).start()
    while not isinstance(order := received.get(), BaseException):
        yield order
    if not isinstance(order, EOFError):
        raise order


def main() -> None:
    """Scan the segments that the parent sends."""
    collect_rarely()
    parent = int(sys.argv[-1])
    _end_with_parent()
    if os.getppid() != parent:
        os._exit(1)
    orders = _orders(os.fdopen(os.dup(0), "rb"))
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # printed text must not mix with the answers
    worker: Any = None
    try:
        for order in orders:
            if worker is None:
                worker = _Worker(order, answers)
            else:
                worker.carry_out(order)
        os._exit(1)  # the parent has exited
    except BrokenPipeError:
        os._exit(1)  # the parent has exited
    except BaseException as error:
        if worker is not None:
            worker.answer(_failure(error))
        os._exit(1)
