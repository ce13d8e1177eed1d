"""Warn of the groups whose offsets are past records that a recovery takes from a backup.

The verdict and ``recover`` add this warning to the step that restores the consumer offsets.

Sometimes the files show that a group read those offsets before the damage, and it needs no warning.
Otherwise moving it back would be a guess, so the operator decides.

``list_filled`` returns the ranges of a partition's offsets that come from backups or the journal.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from cursus.console.display import safe_text
from cursus.formats.recovery.salvage_report import FilledRange, Report, SavedGroup
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.finding_limits import format_names
from inspect_db.salvage.backups.comparison import Comparison

#: The partitions in which each group may have missed restored records.
PassedRecords = dict[str, tuple[PartitionKey, ...]]


def find_passed_records(
    groups: Iterable[SavedGroup],
    list_filled: Callable[[PartitionKey], Iterable[FilledRange]],
    comparisons: Sequence[Comparison],
) -> PassedRecords:
    """Find the groups that may have passed restored records after the damage."""
    by_origin = {item.backup.name: item for item in comparisons}

    def list_partitions(group: SavedGroup) -> Iterator[PartitionKey]:
        for key, offset in sorted(group.offsets_by_partition().items()):
            for part in list_filled(key):
                first_unread = part.first
                if comparison := by_origin.get(part.origin):
                    read = _find_offset_before_damage(comparison, group.group, key, offset)
                    first_unread = max(first_unread, read)
                if part.records and first_unread < min(offset, part.last + 1):
                    yield key
                    break

    passed = ((group.group, tuple(list_partitions(group))) for group in groups)
    return {name: keys for name, keys in passed if keys}


def _find_offset_before_damage(
    comparison: Comparison, name: str, key: PartitionKey, offset: int
) -> int:
    """Return how far a group, which is now at ``offset``, had certainly read the intact log."""
    partition = comparison.plan.partitions.get(key)
    segments = partition.log.segments if partition else ()
    # A consumer that finds the first segments gone continues after them.
    if segments and offset < segments[0].segment.base:
        return offset
    ours = comparison.plan.consumers.groups.get(name)
    theirs = comparison.backup.plan.consumers.groups.get(name)
    if theirs is None or (ours is not None and ours.epoch != theirs.epoch):
        return 0
    return theirs.offsets.get(key[0], {}).get(key[1], 0)


def warn_of_passed_records(passed: PassedRecords) -> str:
    """Return the warning, or ``""`` if no group has passed such a record."""
    if not passed:
        return ""
    places = {
        name: f" (in {format_names([f'{topic}/{number}' for topic, number in keys])})"
        for name, keys in passed.items()
    }
    return (
        "Groups have already passed records that the recovery restores: "
        f"{safe_text(format_names(sorted(passed), places))}. "
        "If a group read there after the damage, it missed them or got a damaged version. "
        "To let it reread the partition, first set its `offset` in the file to 0."
    )


def warn_from_report(report: Report) -> str:
    """Like :func:`warn_of_passed_records`, for a salvage that is already written."""
    if report.passed_records is not None:
        return warn_of_passed_records(report.passed_records)
    filled = {(item.topic, item.partition): item.filled for item in report.partitions}
    # The groups that continue from an earlier commit, because their exact offsets are lost.
    dated = report.fallback_positions.groups if report.fallback_positions else ()
    groups = (*report.groups, *dated)
    return warn_of_passed_records(find_passed_records(groups, lambda it: filled.get(it, ()), ()))
