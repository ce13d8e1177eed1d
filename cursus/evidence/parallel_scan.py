"""Share the large segments of a startup check between several processes.

Each forked child scans its share with the same code and the same open directory as the parent, and
sends the results through a pipe. The parent scans its own share in the meantime, and checks all
results in the usual order. If a child fails, the parent scans the rest of its share. So the plan
never depends on the children.

A spawned process would spend most of the saved time on imports. But a fork is safe only in a
process with one thread, so all other processes scan alone. The broker does not use this module.

``evidence`` gives read-only access to the log directory. The *plan* is the result of the check. The
*survey* is its first phase, which lists the segments. A *share* is the list of segments of one
process, and the *owner* of a segment is the number of that process, with 0 for the parent.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final

from cursus.host.processes import Channel, Child, fork_child, usable_processes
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


def plan(evidence: Evidence, config: StartupConfig | None = None, as_of: int = 0) -> Plan:
    """Return the same plan as :func:`cursus.replay.startup.plan`, using several cores."""
    surveyed = survey(evidence)
    with scan_in_processes(evidence, list(surveyed.segments), usable_processes()) as scans:
        return startup.judge(evidence, surveyed, scans, config, as_of)


@contextmanager
def scan_in_processes(
    evidence: Evidence, segments: Sequence[SegmentFiles], processes: int
) -> Iterator[Iterator[ScannedSegment]]:
    """Yield the scans of ``segments`` in order. No child outlives the ``with`` block."""
    owners = _assign_processes(segments, processes)
    with ExitStack() as children:
        scans = {}
        for owner in set(owners):
            share = [
                segment
                for segment, assigned in zip(segments, owners, strict=True)
                if assigned == owner
            ]
            if owner == _PARENT:
                scans[owner] = scan(evidence, share)
            else:
                scans[owner] = _scan_in_child(evidence, share, children)
        yield (next(scans[owner]) for owner in owners)


def _assign_processes(segments: Sequence[SegmentFiles], processes: int) -> list[int]:
    """Return the number of the process that scans each segment. The parent is number 0.

    Consecutive segments go to different processes, so that the parent needs each result soon after
    it is ready.
    """
    sizes = [item.ref.size if item.ref.size >= MIN_SEGMENT else 0 for item in segments]
    loads = [0] * max(min(processes, sum(sizes) // MIN_SHARE), 1)
    owners = []
    for size in sizes:
        owner = loads.index(min(loads)) if size else _PARENT
        loads[owner] += size
        owners.append(owner)
    return owners


def _scan_in_child(
    evidence: Evidence, share: Sequence[SegmentFiles], children: ExitStack
) -> Iterator[ScannedSegment]:
    """Start a child that scans ``share``, and return its results."""

    def work(parent: Channel) -> None:
        for scanned in scan(evidence, share):
            parent.send(ScannedSegment(scanned.report, list(scanned.rows)))

    try:
        return _receive_scans(evidence, share, fork_child(work, children))
    except OSError:  # no more processes or descriptors are allowed
        return scan(evidence, share)


def _receive_scans(
    evidence: Evidence, share: Sequence[SegmentFiles], child: Child
) -> Iterator[ScannedSegment]:
    """Yield the child's results. If the child exits early, scan the rest of its share here."""
    for received_count in range(len(share)):
        try:
            scanned: ScannedSegment = child.receive()
        except EOFError:
            # If the child has ended because of an error, the same error is now raised here.
            yield from scan(evidence, share[received_count:])
            return
        yield scanned
