"""Decide whether the steps send the operator to ``lost+found``.

A file system check moves the files of a damaged directory there, whole but without their names.
That directory usually belongs to root and is outside the log directory, so it is never searched.
The advice depends only on whether whole segments of an application's topic are missing.
"""

from collections.abc import Sequence
from typing import Final

from cursus.catalogue.findings import Finding
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Plan
from cursus.replay.suspects import StoragePart, find_involved_parts
from inspect_db.check.assessment import Impact
from inspect_db.check.steps import PlannedStep
from inspect_db.incident.damage import Damage

SEARCH: Final = PlannedStep(
    "search",
    "First look for the missing segments where fsck puts files: "
    'follow "Look in lost+found" in docs/runbook.md.',
)
_MISSING_SEGMENT_CODES: Final = frozenset(
    {
        "compacted_log_missing",
        "index_without_log",
        "log_head_missing",
        "newest_segment_missing",
        "segment_offsets_gap",
    }
)
#: The only signs that the last segments are gone together with their indexes.
_LOST_END_CODES: Final = frozenset({"hwm_checkpoint_ahead_of_log", "hwm_checkpoint_missing"})


def is_about_found_logs(item: Finding) -> bool:
    """Does the finding report logs in a ``lost+found`` inside the log directory?"""
    return item.code == "nested_log_directory" and item.path.split("/")[0] == "lost+found"


def may_have_lost_records(damage: Damage, impact: Sequence[Impact]) -> bool:
    """May ``lost+found`` have records that would still be lost after the steps?"""
    plan = damage.plan
    losses = [row for row in impact if row.is_loss and not damage.is_orphan(row.topic)]
    with_gaps = _find_parts(plan, _MISSING_SEGMENT_CODES)
    with_lost_end = _find_parts(plan, _LOST_END_CODES)

    def lacks_segments(key: PartitionKey) -> bool:
        partition = plan.partitions.get(key)
        if partition is None or not partition.log.segments:
            return True
        if StoragePart(*key) in with_gaps:
            return True
        # A last segment that is empty, or ends inside a record, was cut. That explains the loss.
        last = partition.log.segments[-1]
        return StoragePart(*key) in with_lost_end and last.end == "clean" and last.record_count > 0

    if not damage.salvage.partitions_to_save:  # no topic is left, and no file names one
        return bool(losses)
    # A figure without a partition is about a topic without files.
    return any(lacks_segments((row.topic, row.partition or 0)) for row in losses if row.topic)


def _find_parts(plan: Plan, codes: frozenset[str]) -> set[StoragePart]:
    return find_involved_parts((item for item in plan.findings if item.code in codes), plan)
