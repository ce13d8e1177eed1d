"""Share the large segments of a startup check between several processes.

Forked workers scan with the same code and the same open directory as the parent. The parent scans
its own share in the meantime, and checks all results in the usual order. If a worker fails, the
parent scans its segments. So the plan never depends on the workers.

A spawned process would spend most of the saved time on imports. But a fork is safe only in a
process with one thread, so all other processes scan alone. The broker does not use this module.

``evidence`` gives read-only access to the log directory. The *plan* is the result of the check. The
*survey* is its first phase, which lists the segments.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from cursus.evidence import known_scans
from cursus.host.pool import Pool
from cursus.host.processes import usable_processes
from cursus.replay import startup
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from cursus.replay.scan import ScannedSegment, scan
from cursus.replay.startup_config import StartupConfig
from cursus.replay.survey.partition_files import SegmentFiles
from cursus.replay.survey.survey import survey

#: Minimum number of bytes for each process. With fewer bytes, a fork takes longer than it saves.
MIN_SHARE: Final = 32 << 20
#: The parent scans all smaller segments, because sending a result takes about as long as the scan.
MIN_SEGMENT: Final = 32 << 10
_PARENT: Final = 0


def plan(
    evidence: Evidence,
    config: StartupConfig | None = None,
    as_of: int = 0,
    *,
    for_writer: bool = False,
) -> Plan:
    """Return the same plan as :func:`cursus.replay.startup.plan`, using several cores."""
    surveyed = survey(evidence)
    segments = [(it, known_scans.recall(evidence, it)) for it in surveyed.segments]
    unknown = [files for files, known in segments if known is None]
    with scan_in_processes(evidence, unknown, usable_processes()) as new_scans:
        scans = (
            known or known_scans.remember(evidence, files, next(new_scans))
            for files, known in segments
        )
        return startup.judge(evidence, surveyed, scans, config, as_of, for_writer=for_writer)


@contextmanager
def scan_in_processes(
    evidence: Evidence, segments: Sequence[SegmentFiles], processes: int
) -> Iterator[Iterator[ScannedSegment]]:
    """Yield the scans of ``segments`` in order. No worker outlives the ``with`` block."""
    owners = _assign_processes(segments, processes)

    def scan_one(index: int, _advance: object) -> ScannedSegment:
        (scanned,) = scan(evidence, [segments[index]])
        return ScannedSegment(scanned.report, list(scanned.rows))

    def receive_scan(index: int) -> ScannedSegment:
        pool.wait_for(job := jobs.pop(index))
        if job.is_done and job.error is None:
            return job.result()
        # If the worker has failed because of an error, the same error is now raised here.
        return next(scan(evidence, [segments[index]]))

    with Pool[int, ScannedSegment](backlog=math.inf) as pool:
        with suppress(OSError):  # no more processes or descriptors are allowed
            for _ in set(owners) - {_PARENT}:
                pool.fork(scan_one)
        jobs = {
            index: pool.submit(index, cost=segments[index].ref.size)
            for index, owner in enumerate(owners)
            if owner != _PARENT and pool.workers
        }
        own_scans = scan(evidence, [it for index, it in enumerate(segments) if index not in jobs])
        yield (
            receive_scan(index) if index in jobs else next(own_scans)
            for index in range(len(segments))
        )


def _assign_processes(segments: Sequence[SegmentFiles], processes: int) -> list[int]:
    """Return the number of the process that scans each segment. The parent is number 0.

    Consecutive segments go to different processes, so that the parent needs each result soon after
    it is ready. The pool may exchange segments among the workers.
    """
    sizes = [item.ref.size if item.ref.size >= MIN_SEGMENT else 0 for item in segments]
    loads = [0] * max(min(processes, sum(sizes) // MIN_SHARE), 1)
    owners = []
    for size in sizes:
        owner = loads.index(min(loads)) if size else _PARENT
        loads[owner] += size
        owners.append(owner)
    return owners
