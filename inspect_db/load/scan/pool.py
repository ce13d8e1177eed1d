"""Scan many segments in one or more processes, for :mod:`inspect_db.load.pipeline`.

The main process scans segments from the first to the last, and writes to the database. Worker
processes scan from the last to the first, and write to separate files (*shards*). When all segments
are scanned, the main process copies the shards to the database, in the order of the segments. So
new rows are always at the end of ``_record_rows``.

Field values that many records share are stored once, in a *header* row with an ID. The IDs of
different shards must not collide. So with two processes, one assigns the IDs 1, 3, 5 and so on, and
the other 2, 4, 6.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

import apsw

from cursus.host.pool import Job, Pool, WorkerLostError
from inspect_db.load.options import BuildError, BuildOptions
from inspect_db.load.scan.digests import DigestingDirectory
from inspect_db.load.scan.records import RecordHeaders
from inspect_db.load.scan.segment_loader import ScanResult, ScanTask, SegmentLoader
from inspect_db.load.scan.worker import TABLES, ShardedScan, WorkerSetup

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
    return min(2, os.process_cpu_count() or 1, len(tasks)) if has_enough_data and tasks else 1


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
    with Pool[ScanTask, ShardedScan](backlog=_QUEUED_BYTES, on_progress=on_progress) as pool:
        with suppress(OSError):
            for setup in setups:
                pool.spawn("inspect_db.load.scan.worker", "main").send(setup)
        # The workers begin with the last segment, and this process takes the first ones back.
        min_cost = _QUEUED_BYTES // _QUEUED_TASKS
        pending = [pool.submit(task, max(task.bytes, min_cost)) for task in reversed(tasks)]

        def on_own_progress(size: int) -> None:
            on_progress(size)
            _raise_errors(pool.collect(seconds=0))

        loader = SegmentLoader(connection, evidence, options, headers, on_own_progress)
        while pool.take_back() is not None:
            connection.execute("begin")
            scanned = loader.load(pending.pop().task)
            connection.execute("commit")
            yield scanned
        while pending:
            while not pending[-1].is_done:
                _raise_errors(pool.collect())
            scanned, shards = pending.pop().result()
            for path in shards:
                _merge_shard(connection, path)
            yield scanned


def _raise_errors(finished: Iterable[Job[ScanTask, ShardedScan]]) -> None:
    try:
        for job in finished:
            job.result()
    except WorkerLostError as error:
        raise BuildError(f"a process that read segments {error}; no database was made") from None


def _merge_shard(connection: apsw.Connection, path: str) -> None:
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
