"""Separate the gaps in the offsets of logs from all other damage.

A broker can run on a log with a gap, so an operator may keep one. A series of backups must still
notice new damage. It therefore judges a *plan* (the result of the startup check) in which the gaps
count as explained, and compares the gaps themselves with those that the operator has accepted.

Source: docs/spec/README.md, decisions 22 and 98.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Final

import msgspec

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.losses import select_faults
from cursus.replay.plan import Plan, replace_findings
from cursus.replay.suspects import find_involved_parts

#: Findings that a gap in the same partition explains. A lost marker or a skipped aggregate version
#: is not among them, because applications cannot use such a partition.
_EXPLAINED_CODES: Final = frozenset(
    {
        "aggregate_snapshot_ahead_of_log",
        "log_head_missing",
        "segment_ends_early",
        "segment_offsets_gap",
    }
)
#: Findings about a file that is left of a lost segment.
REMNANT_CODES: Final = frozenset({"compacted_log_missing", "index_without_log"})


class OffsetGap(msgspec.Struct, frozen=True, order=True):
    """Lost offsets before the last segment of a log. ``epoch`` is the topic's lifecycle epoch."""

    topic: str
    epoch: int
    partition: int
    first_offset: int
    last_offset: int

    def contains(self, other: OffsetGap) -> bool:
        """Is ``other`` this gap, or a part of it?"""
        return (
            (self.topic, self.epoch, self.partition) == (other.topic, other.epoch, other.partition)
            and self.first_offset <= other.first_offset
            and other.last_offset <= self.last_offset
        )


def separate_gaps(plan: Plan) -> tuple[Plan, list[OffsetGap]]:
    """Return the plan in which the gaps of application topics are no faults, and these gaps."""
    gaps: list[OffsetGap] = []
    explained: set[Finding] = set()
    for (topic, partition), findings in _group_by_partition(plan).items():
        log = plan.partitions[topic, partition].log
        ranges = _merge_ranges(_list_lost_ranges(log, findings))
        epoch = plan.manifest.by_name[topic].lifecycle_epoch
        gaps += (OffsetGap(topic, epoch, partition, *item) for item in ranges)
        explained.update(item for item in findings if _is_explained_by(item, ranges))

    def explain(item: Finding) -> Finding:
        if item not in explained:
            return item
        return replace(item, effect="ignores", detail={**item.detail, "explained": True})

    if not explained:
        return plan, sorted(gaps)
    # ``replace_findings`` omits the findings that belong to no startup step.
    plan = replace(plan, findings=tuple(map(explain, plan.findings)))
    return replace_findings(plan, explain), sorted(gaps)


def is_before_start(fault: Finding, plan: Plan) -> bool:
    """Is this about a file that is left of a segment before the start of its log?"""
    name = layout.classify(tuple(fault.path.split("/")), directory=False)
    partition = plan.partitions.get((name.topic or "", name.partition or 0))
    return bool(partition and name.base is not None and name.base < partition.log.log_start)


def _group_by_partition(plan: Plan) -> dict[PartitionKey, list[Finding]]:
    """Return the faults that may stem from a gap, for each partition of an application topic."""
    topics = plan.manifest.by_name.keys() - {layout.INTERNAL_TOPIC}
    grouped = defaultdict(list)
    for item in select_faults(plan.findings):
        if item.code in _EXPLAINED_CODES or item.code in REMNANT_CODES:
            for topic, number in find_involved_parts([item], plan):
                if number is not None and topic in topics and (topic, number) in plan.partitions:
                    grouped[topic, number].append(item)
    return grouped


def _list_lost_ranges(log: CheckedLog, findings: Sequence[Finding]) -> Iterator[tuple[int, int]]:
    """Yield the first and last offset of each loss. The ranges can overlap."""
    # The findings name only some of these if a log has several kinds of gaps.
    for scan, following in pairwise(log.segments):
        is_dense = scan.end == "clean" and not scan.segment.gaps_allowed
        if is_dense and scan.expected_next < following.segment.base:
            yield scan.expected_next, following.segment.base - 1
    # A gap keeps its offsets when retention passes it, so it stays accepted.
    yield from ((it.first, it.end - 1) for it in log.removals if it.cause == "lost")
    for item in findings:
        if item.code in REMNANT_CODES:
            base = _parse_base_offset(item)
            if removal := next((it for it in log.removals if base < it.end), None):
                yield base, removal.end - 1
            elif log.active and base < log.active.segment.base:
                # Between compacted segments, nothing shows where the lost one ended. The base of
                # the next one would rise whenever compaction removes an emptied segment.
                yield base, base


def _merge_ranges(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = merged[-1][0], max(last, merged[-1][1])
        else:
            merged.append((first, last))
    return merged


def _is_explained_by(item: Finding, ranges: Sequence[tuple[int, int]]) -> bool:
    if item.code in REMNANT_CODES:
        return any(first <= _parse_base_offset(item) <= last for first, last in ranges)
    return bool(ranges)


def _parse_base_offset(remnant: Finding) -> int:
    return layout.classify(tuple(remnant.path.split("/")), directory=False).base or 0
