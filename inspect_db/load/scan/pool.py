"""Scan many segments in one or more processes, for :mod:`inspect_db.load.pipeline`.

The main process scans segments from the first to the last, and writes to the database. Worker
processes scan from the last to the first, and write to separate files (*shards*). When all segments
are scanned, the main process copies the shards to the database, in the order of the segments. So
new rows are always at the end of ``_record_rows``.

Field values that many records share are stored once, in a *header* row with an ID. The IDs of
different shards must not collide. So with two processes, one assigns the IDs 1, 3, 5 and so on, and
the other 2, 4, 6.
"""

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
from inspect_db.load.scan.segment_loader import ScanResult, ScanTask, SegmentLoader
from inspect_db.load.scan.worker import (
    TABLES,
    BytesScanned,
    ScanDone,
    ShardReady,
    WorkerFailed,
    WorkerSetup,
)

#: By default, use several processes only if there are at least this many bytes to scan. A single
#: process is faster for less data.
MIN_PARALLEL_BYTES: Final = 64 << 20
#: Each worker gets segments in advance until their total size reaches this number of bytes. So it
#: does not have to wait for the next segment.
_QUEUED_BYTES: Final = 8 << 20
_QUEUED_TASKS: Final = 32


def count_scan_processes(options: BuildOptions, tasks: Sequence[ScanTask]) -> int:
    """The number of processes that scan, including this one."""
    if options.jobs is not None:
        return max(1, min(options.jobs, len(tasks)))
    has_enough_data = sum(task.bytes for task in tasks) >= MIN_PARALLEL_BYTES
    return min(2, count_cores(), len(tasks)) if has_enough_data and tasks else 1


def scan_in_process(
    connection: apsw.Connection,
    evidence: DigestingDirectory,
    options: BuildOptions,
    tasks: Sequence[ScanTask],
    on_progress: Callable[[int], None],
) -> Iterator[ScanResult]:
    """Scan in this process, and write directly to the database."""
    headers = RecordHeaders()
    headers.load_existing(connection)
    loader = SegmentLoader(connection, evidence, options, headers, on_progress)
    for task in tasks:
        yield loader.load(task)


def scan_in_parallel(
    connection: apsw.Connection,
    evidence: DigestingDirectory,
    shard_prefix: str,
    options: BuildOptions,
    tasks: Sequence[ScanTask],
    jobs: int,
    on_progress: Callable[[int], None],
) -> Iterator[ScanResult]:
    """Scan in ``jobs`` processes, including this one, or in as many as the system allows.

    There must be no open transaction. Raises :class:`BuildError` if a worker exits unexpectedly. If
    a worker reports an error, that error is raised.
    """
    headers = RecordHeaders(step=jobs)
    headers.load_existing(connection)
    handles = evidence.export_handles()
    setups = [
        WorkerSetup(
            log_dir=evidence.location,
            shard_prefix=f"{shard_prefix}-{index}",
            options=options,
            first_header_id=headers.next_id + index,
            header_id_step=jobs,
            handles=handles,
        )
        for index in range(1, jobs)
    ]
    workers: list[Child] = []
    with ExitStack() as stack:
        with suppress(OSError):
            for setup in setups:
                workers.append(worker := start_child("inspect_db.load.scan.worker", "main"))
                stack.callback(worker.end)
                worker.send(setup)
        loader = SegmentLoader(connection, evidence, options, headers)
        yield from _Pool(loader, workers, tasks, on_progress).run()


class _Pool:
    """Divides the segments between this process and the workers, and combines the results."""

    def __init__(
        self,
        loader: SegmentLoader,
        workers: list[Child],
        tasks: Sequence[ScanTask],
        on_progress: Callable[[int], None],
    ) -> None:
        self.loader = loader
        self.connection = loader.connection
        #: For each worker, the indexes of the tasks that it has not finished.
        self.tasks_by_worker: dict[Child, deque[int]] = {worker: deque() for worker in workers}
        self.tasks = tasks
        self.on_progress = on_progress
        #: This process scans the tasks before ``_front``, and workers those from ``_back`` onwards.
        self._front, self._back = 0, len(tasks)
        # The finished shards and the results from the workers, by the index of their task.
        self._shards: dict[int, list[str]] = {}
        self._done: dict[int, ScanResult] = {}
        loader.on_progress = self._on_own_progress

    def run(self) -> Iterator[ScanResult]:
        """Scan all segments. Yield the result of each when its rows are in the database."""
        for worker in self.tasks_by_worker:
            self._assign_tasks(worker)
        while self._front < self._back:
            task = self.tasks[self._front]
            self._front += 1
            self.connection.execute("begin")
            scanned = self.loader.load(task)
            self.connection.execute("commit")
            yield scanned
        for index in range(self._back, len(self.tasks)):
            while index not in self._done:
                self._receive_messages(timeout=None)
            for path in self._shards.pop(index, ()):
                self._merge_shard(path)
            yield self._done.pop(index)

    def _assign_tasks(self, worker: Child) -> None:
        assigned = self.tasks_by_worker[worker]
        while (
            self._front < self._back
            and len(assigned) < _QUEUED_TASKS
            and sum(self.tasks[index].bytes for index in assigned) < _QUEUED_BYTES
        ):
            self._back -= 1
            assigned.append(self._back)
            worker.send(self.tasks[self._back])

    def _on_own_progress(self, size: int) -> None:
        self.on_progress(size)
        self._receive_messages(timeout=0)

    def _receive_messages(self, timeout: float | None) -> None:
        """Read one message from each worker that has sent one.

        If ``timeout`` is ``None``, wait until there is a message.
        """
        for worker in wait_for_messages(self.tasks_by_worker, timeout):
            try:
                message = worker.receive()
            except EOFError as error:
                raise BuildError(
                    f"a process that read segments {error}; no database was made"
                ) from None
            if isinstance(message, BytesScanned):
                self.on_progress(message.bytes)
            elif isinstance(message, ShardReady):
                # A worker runs its tasks in order, so the shard belongs to its first one.
                self._shards.setdefault(self.tasks_by_worker[worker][0], []).append(message.path)
            elif isinstance(message, ScanDone):
                self._done[self.tasks_by_worker[worker].popleft()] = message.scanned
                self._assign_tasks(worker)
            else:
                _raise_worker_error(message)

    def _merge_shard(self, path: str) -> None:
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


def _raise_worker_error(failed: WorkerFailed) -> NoReturn:
    """Raise the error that a worker has reported, with its original kind."""
    if failed.kind == "database":
        raise getattr(apsw, failed.name, apsw.Error)(failed.message)
    if failed.kind == "evidence":
        raise LogDirectoryError("log_dir_unreadable", failed.message)
    if failed.kind == "system":
        raise OSError(failed.errno or errno.EIO, failed.message)
    raise BuildError(
        f"a process that read segments failed: {failed.name}: {safe_text(failed.message)}"
    )
