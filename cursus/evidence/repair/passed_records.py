"""Name the groups that are past repaired records, and may not have read them.

A consumer skips a gap, and an operator may move a group past a record that it cannot read. Only the
copy that supplies a record shows how far a group had read while that record was intact.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter

from cursus import layout
from cursus.console.terminal import format_range
from cursus.evidence.repair.plan import Repair
from cursus.formats.consumer_offsets.keys import INTERNAL_PARTITIONS
from cursus.formats.recovery.salvage_report import PassedRange
from cursus.layout import FileKind
from cursus.replay.checks.consumer_state import ConsumerResult, is_same_life
from cursus.replay.checks.later_groups import LaterReplay
from cursus.replay.interfaces import Evidence
from cursus.replay.survey.partition_files import segment_ref


def find_passed_records(repair: Repair) -> list[PassedRange]:
    """Return the repaired offsets that each group may have passed after the damage."""
    groups_by_copy: dict[Evidence, ConsumerResult] = {}
    passed = []
    for name, group in sorted(repair.plan.consumers.groups.items()):
        for item in (it for log in repair.originals.logs if not log.marker for it in log.ranges):
            topic, partition = item.key
            last = min(group.offsets.get(topic, {}).get(partition, 0) - 1, item.last)
            # An offset between two adjacent lost records was committed before their loss.
            is_inside = last < item.last and item.records > item.last - item.first
            if last < item.first or is_inside or item.copy is None:
                continue
            if item.copy not in groups_by_copy:
                groups_by_copy[item.copy] = _read_groups(item.copy)
            start = repair.plan.consumers.lives.find_start(name, group.epoch, topic, partition)
            first, in_copy = max(item.first, start), groups_by_copy[item.copy]
            if is_same_life(in_copy, repair.plan.consumers, name):
                first = max(first, in_copy.groups[name].offsets.get(topic, {}).get(partition, 0))
            if first <= last:
                passed.append(PassedRange(name, topic, partition, first, last))
    return passed


def _read_groups(copy: Evidence) -> ConsumerResult:
    """Replay only the groups, because a startup check would read the whole copy twice."""
    logs = [it for it in copy.children(layout.INTERNAL_TOPIC) if it.kind is FileKind.SEGMENT_LOG]
    replay = LaterReplay(max([INTERNAL_PARTITIONS, *((it.partition or 0) + 1 for it in logs)]))
    for log in sorted(logs, key=lambda it: (it.partition or 0, it.base or 0)):
        ref = segment_ref(copy, log, active=False, gaps=True)
        copy.scan(ref, lambda batch: replay.visit(batch.to_rows(aggregates=False)))
    return replay.finish()


def list_by_group(passed: Iterable[PassedRange]) -> str:
    """Name every range. The list is never shortened, because no file has the rest afterwards."""

    def describe(item: PassedRange) -> str:
        return f"{format_range('offset', item.first, item.last)} of {item.topic}/{item.partition}"

    get_group = attrgetter("group")
    return ", ".join(
        f'"{group}" ({", ".join(map(describe, ranges))})'
        for group, ranges in groupby(sorted(passed, key=get_group), get_group)
    )


def warn_of_passed_records(passed: Sequence[PassedRange]) -> Iterator[str]:
    """Yield the sentences of the warning, if there is a reason for one. Names are not escaped."""
    if not passed:
        return
    yield f"Groups are already past records that come back: {list_by_group(passed)}."
    yield "No file shows when they got there. A group that read them before the damage is fine."
    yield "If a group has passed them after the damage, it has missed them, and will not get them."
    yield 'See "Deliver records that a group has missed" in docs/rare-repairs.md.'
