"""Scan many segments in one or more processes, and combine the results.

The main process scans segments from the first to the last, and writes to the database. Worker
processes scan from the last to the first, and write to separate files (*shards*). When all segments
are scanned, the main process copies the shards to the database, in the order of the segments. So
new rows are always at the end of ``_record_rows``.
"""

from __future__ import annotations

import errno
import os
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from typing import Final, NoReturn

import apsw

from cursus.console.display import safe_text
from cursus.evidence.directory import LogDirectoryError
from cursus.host.processes import Child, count_cores, start_child, wait_for_messages
from inspect_db.load.options import BuildError, BuildOptions
from inspect_db.load.scan.digests import DigestingDirectory
from inspect_db.load.scan.records import RecordHeaders
from inspect_db.load.scan.segment_loader import Item, ScannedItem, SegmentLoader
from inspect_db.load.scan.worker import TABLES, Advanced, Done, Failed, Setup, Shard

#: By default, use several processes only if there are at least this many bytes to scan. A single
#: process is faster for less data.
SHARED_FROM: Final = 64 << 20
#: Each worker gets segments in advance until their total size reaches this number of bytes. So it
#: does not have to wait for the next segment.
_AHEAD: Final = 8 << 20
_AHEAD_ITEMS: Final = 32


def processes(options: BuildOptions, items: Sequence[Item]) -> int:
    """The number of processes that scan, including this one."""
    if options.jobs is not None:
        return max(1, min(options.jobs, len(items)))
    enough = sum(item.bytes for item in items) >= SHARED_FROM
    return min(2, count_cores(), len(items)) if enough and items else 1


def scan_here(
    connection: apsw.Connection,
    evidence: DigestingDirectory,
    options: BuildOptions,
    items: Sequence[Item],
    advanced: Callable[[int], None],
) -> Iterator[ScannedItem]:
    """Scan in this process, and write directly to the database."""
    headers = RecordHeaders()
    headers.know(connection)
    loader = SegmentLoader(connection, evidence, options, headers, advanced)
    for item in items:
        yield loader.load(item)


def scan_shared(
    connection: apsw.Connection,
    evidence: DigestingDirectory,
    shards: str,
    options: BuildOptions,
    items: Sequence[Item],
    jobs: int,
    advanced: Callable[[int], None],
) -> Iterator[ScannedItem]:
    """Scan in ``jobs`` processes, including this one, or in as many as the system allows.

    There must be no open transaction. ``shards`` is the prefix of the path of each shard. Raises
    :class:`BuildError` if a worker exits unexpectedly. If a worker reports an error, that error is
    raised.
    """
    headers = RecordHeaders(step=jobs)
    headers.know(connection)
    handles = evidence.handles()
    setups = [
        Setup(evidence.location, f"{shards}-{at}", options, headers.next + at, jobs, handles)
        for at in range(1, jobs)
    ]
    workers: list[Child] = []
    with ExitStack() as stack:
        with suppress(OSError):
            for setup in setups:
                workers.append(worker := start_child("inspect_db.load.scan.worker", "main"))
                stack.callback(worker.end)
                worker.send(setup)
        loader = SegmentLoader(connection, evidence, options, headers)
        yield from _Pool(loader, workers, items, advanced).run()


class _Pool:
    """Divides the segments between this process and the workers, and combines the results."""

    def __init__(
        self,
        loader: SegmentLoader,
        workers: list[Child],
        items: Sequence[Item],
        advanced: Callable[[int], None],
    ) -> None:
        self.loader = loader
        self.connection = loader.connection
        #: For each worker, the items that it has not finished.
        self.workers: dict[Child, deque[int]] = {worker: deque() for worker in workers}
        self.items = items
        self.advanced = advanced
        #: This process scans the items before ``_front``. Workers scan the items from ``_back``
        #: onwards.
        self._front, self._back = 0, len(items)
        self._shards: dict[int, list[str]] = {}
        self._done: dict[int, ScannedItem] = {}
        loader.advanced = self._own_advanced

    def run(self) -> Iterator[ScannedItem]:
        """Scan all segments. Yield the result of each when its rows are in the database."""
        for worker in self.workers:
            self._hand_out(worker)
        while self._front < self._back:
            item = self.items[self._front]
            self._front += 1
            self.connection.execute("begin")
            scanned = self.loader.load(item)
            self.connection.execute("commit")
            yield scanned
        for at in range(self._back, len(self.items)):
            while at not in self._done:
                self._listen(None)
            for path in self._shards.pop(at, ()):
                self._join_shard(path)
            yield self._done.pop(at)

    def _hand_out(self, worker: Child) -> None:
        ahead = self.workers[worker]
        while (
            self._front < self._back
            and len(ahead) < _AHEAD_ITEMS
            and sum(self.items[at].bytes for at in ahead) < _AHEAD
        ):
            self._back -= 1
            ahead.append(self._back)
            worker.send(self.items[self._back])

    def _own_advanced(self, size: int) -> None:
        self.advanced(size)
        self._listen(0)

    def _listen(self, timeout: float | None) -> None:
        """Read one answer from each worker that has sent one.

        If ``timeout`` is ``None``, wait until there is an answer.
        """
        for worker in wait_for_messages(self.workers, timeout):
            try:
                answer = worker.receive()
            except EOFError as how:
                raise BuildError(
                    f"a process that read segments {how}; no database was made"
                ) from None
            if isinstance(answer, Advanced):
                self.advanced(answer.bytes)
            elif isinstance(answer, Shard):
                self._shards.setdefault(self.workers[worker][0], []).append(answer.path)
            elif isinstance(answer, Done):
                self._done[self.workers[worker].popleft()] = answer.scanned
                self._hand_out(worker)
            else:
                _raise(answer)

    def _join_shard(self, path: str) -> None:
        connection = self.connection
        connection.execute("attach ? as shard", (path,))
        try:
            connection.execute("begin")
            for table in TABLES:
                connection.execute(f"insert into main.{table} select * from shard.{table}")
            connection.execute("commit")
        finally:
            with suppress(apsw.Error):  # detaching fails if a full disk has left a transaction open
                connection.execute("detach shard")
        os.unlink(path)


def _raise(failed: Failed) -> NoReturn:
    if failed.kind == "database":
        raise getattr(apsw, failed.name, apsw.Error)(failed.message)
    if failed.kind == "evidence":
        raise LogDirectoryError("log_dir_unreadable", failed.message)
    if failed.kind == "system":
        raise OSError(failed.errno or errno.EIO, failed.message)
    raise BuildError(
        f"a process that read segments failed: {failed.name}: {safe_text(failed.message)}"
    )
