"""Warn of the groups whose offsets are past records that a recovery takes from a backup.

The verdict and ``recover`` add this warning to the step that restores the consumer offsets.

No file shows whether a group read those offsets before or after the damage. Moving it back would
be a guess, so the operator decides.

``list_filled`` returns the ranges of a partition's offsets that come from backups or the journal.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from cursus.console.display import safe_text
from cursus.formats.recovery.salvage_report import FilledRange, Report, SavedGroup
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.finding_limits import format_names


def warn_of_passed_records(
    groups: Iterable[SavedGroup], list_filled: Callable[[PartitionKey], Iterable[FilledRange]]
) -> str:
    """Return the warning, or ``""`` if no group has passed such a record."""
    passed: dict[str, list[str]] = {}
    for group in groups:
        for key, offset in sorted(group.offsets_by_partition().items()):
            if any(part.records and part.first < offset for part in list_filled(key)):
                passed.setdefault(group.group, []).append(f"{key[0]}/{key[1]}")
    if not passed:
        return ""
    names = format_names(
        sorted(passed), {name: f" (in {format_names(passed[name])})" for name in passed}
    )
    return (
        f"Groups have already passed records that the recovery restores: {safe_text(names)}. "
        "If a group read there after the damage, it missed them or got a damaged version. "
        "To let it reread the partition, first set its `offset` in the file to 0."
    )


def warn_from_report(report: Report) -> str:
    """Like :func:`warn_of_passed_records`, for a salvage that is already written."""
    filled = {(item.topic, item.partition): item.filled for item in report.partitions}
    # The groups that continue from an earlier commit, because their exact offsets are lost.
    dated = report.fallback_positions.groups if report.fallback_positions else ()
    return warn_of_passed_records((*report.groups, *dated), lambda key: filled.get(key, ()))
