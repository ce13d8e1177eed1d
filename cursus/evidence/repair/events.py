"""What a broker may have done to aggregates while a log of their events was short.

It has rebuilt the aggregate index without the lost events, which is harmless. But it may also have
given their versions to new events. Of two events with one version, only the first counts::

    segment 0    segment 2, which was lost    segment 4
    old1 old2    old3 old4                    new3 new4 new5

With the segment back, this aggregate would read old1, old2, old3, old4, new5.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from cursus.catalogue.findings import Finding, finding
from cursus.evidence.patched_view import PatchedLog
from cursus.evidence.repair.originals import RepairedLog
from cursus.formats.metadata.aggregate_files import INDEX_ENTRY, INDEX_ENTRY_BYTES
from cursus.replay.interfaces import Entry, Evidence
from cursus.replay.plan import Plan

VERSIONS_REUSED: Final = "event_versions_reused"


def empty_outdated_indexes(
    evidence: Evidence, plan: Plan, logs: Sequence[RepairedLog]
) -> Iterator[PatchedLog]:
    """Yield an empty file for each aggregate index that disagrees with a refilled log.

    An index that reaches beyond its log stays, because it may be the only sign of a lost end.
    """
    refilled = {it.key for it in logs if it.was_short}
    for item in plan.findings:
        if item.code == "stream_index_diverges_from_log" and (index := evidence.get(item.path)):
            key = (index.topic or "", index.partition or 0)
            if key in refilled:
                end = plan.partitions[key].log.segments[-1].expected_next
                if _read_last_offset(evidence, index) < end:
                    yield PatchedLog(replace(index, size=0), ())


def _read_last_offset(evidence: Evidence, index: Entry) -> int:
    position = (index.size // INDEX_ENTRY_BYTES - 1) * INDEX_ENTRY_BYTES
    with evidence.open(index.path) as source:
        data = source.pread(INDEX_ENTRY_BYTES, position).ljust(INDEX_ENTRY_BYTES, b"\xff")
    return int(INDEX_ENTRY.unpack(data)[2])


def report_reused_versions(plan: Plan, logs: Sequence[RepairedLog]) -> Iterator[Finding]:
    """Yield a finding for each refilled log whose events would hide later ones."""
    for log in (it for it in logs if it.was_short):
        for counted, hidden in plan.partitions[log.key].aggregates.hidden:
            if log.ranges[0].first <= counted <= log.ranges[-1].last < hidden:
                yield finding(
                    VERSIONS_REUSED,
                    log.entry.path,
                    message=f"the lost event at offset {counted} would hide the acknowledged event "
                    f"at offset {hidden}, which has taken its version",
                    topic=log.key[0],
                    partition=log.key[1],
                )
                break
