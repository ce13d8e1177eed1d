"""Share the large segments of a startup check between several processes.

Each forked child scans its share with the same code and the same open directory as the parent, and
sends the results through a pipe. The parent scans its own share in the meantime, and judges all
results in the usual order. If a child fails, the parent scans the rest of its share. So the plan
never depends on the children.

A spawned process would spend most of the saved time on imports. But a fork is safe only in a
process with one thread, so all other processes scan alone. The broker does not use this module.
"""

from __future__ import annotations

import os
import pickle
import signal
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import BinaryIO, Final, NoReturn

from cursus.replay import startup
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from cursus.replay.scan import Scanned, scan
from cursus.replay.startup_config import StartupConfig
from cursus.replay.survey.partition_files import SegmentFiles
from cursus.replay.survey.survey import survey

#: Maximum number of processes, including the parent. Each one needs its own read window.
MAX_PROCESSES: Final = 4
#: Minimum number of bytes for each process. With fewer bytes, a fork takes longer than it saves.
MIN_SHARE: Final = 32 << 20
#: The parent scans all smaller segments, because sending a result takes about as long as the scan.
MIN_SEGMENT: Final = 32 << 10


def plan(evidence: Evidence, config: StartupConfig | None = None, as_of: int = 0) -> Plan:
    """Return the same plan as :func:`cursus.replay.startup.plan`, using several cores."""
    found = survey(evidence)
    with scanning(evidence, list(found.segments), usable_processes()) as scans:
        return startup.judge(evidence, found, scans, config, as_of)


def usable_processes() -> int:
    """Return the number of processes that may share work. It is 1 if a fork is not safe."""
    try:
        threads = len(os.listdir("/proc/self/task"))  # includes the threads of C libraries
    except OSError:
        return 1
    return min(len(os.sched_getaffinity(0)), MAX_PROCESSES) if threads == 1 else 1


@contextmanager
def scanning(
    evidence: Evidence, segments: Sequence[SegmentFiles], processes: int
) -> Iterator[Iterator[Scanned]]:
    """Yield the scans of ``segments`` in order. No child outlives the ``with`` block."""
    owners = _owners(segments, processes)
    with ExitStack() as children:
        scans = {}
        for owner in set(owners):
            share = [item for item, at in zip(segments, owners, strict=True) if at == owner]
            scans[owner] = _in_child(evidence, share, children) if owner else scan(evidence, share)
        yield (next(scans[owner]) for owner in owners)


def _owners(segments: Sequence[SegmentFiles], processes: int) -> list[int]:
    """Return the number of the process that scans each segment. The parent is number 0.

    The processes take turns, so that the parent needs each result soon after it is ready.
    """
    sizes = [item.ref.size if item.ref.size >= MIN_SEGMENT else 0 for item in segments]
    loads = [0] * max(min(processes, sum(sizes) // MIN_SHARE), 1)
    owners = []
    for size in sizes:
        owner = loads.index(min(loads)) if size else 0
        loads[owner] += size
        owners.append(owner)
    return owners


def _in_child(
    evidence: Evidence, share: Sequence[SegmentFiles], children: ExitStack
) -> Iterator[Scanned]:
    """Start a child that scans ``share``, and return its results."""
    try:
        reading, writing = os.pipe()
        pipe = children.enter_context(os.fdopen(reading, "rb"))
        with os.fdopen(writing, "wb") as results:
            child = os.fork()
            if not child:
                _work(evidence, share, pipe, results)
            children.callback(end_child, child)
    except OSError:  # no more processes or descriptors are allowed
        return scan(evidence, share)
    return _received(evidence, share, pipe)


def _work(
    evidence: Evidence, share: Sequence[SegmentFiles], pipe: BinaryIO, results: BinaryIO
) -> NoReturn:
    """Run the child. It never prints, and never runs the cleanup code of the parent."""
    try:
        pipe.close()  # if the parent is killed, the next write then fails and ends this process
        for scanned in scan(evidence, share):
            rows = list(scanned.rows)
            pickle.dump(Scanned(scanned.report, rows), results, pickle.HIGHEST_PROTOCOL)
            results.flush()
    finally:
        os._exit(0)


def _received(
    evidence: Evidence, share: Sequence[SegmentFiles], pipe: BinaryIO
) -> Iterator[Scanned]:
    for done in range(len(share)):
        try:
            scanned: Scanned = pickle.load(pipe)
        except (EOFError, pickle.UnpicklingError):
            # If the child has ended because of an error, the same error is now raised here.
            yield from scan(evidence, share[done:])
            return
        yield scanned


def end_child(child: int) -> None:
    """Kill a forked child, and wait for it."""
    with suppress(ProcessLookupError, ChildProcessError):  # the caller may ignore SIGCHLD
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
