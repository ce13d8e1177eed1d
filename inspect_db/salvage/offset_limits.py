"""Find the offsets that a group must not pass, because it may have read other records there.

The salvage lowers consumer offsets to these limits, and the verdict warns of skipped records.
``plan`` is the result of the startup check, and each ``Comparison`` relates it to one backup.

A committed offset counts records of one history. If a topic's directory was put back from a backup,
the offset is still exact, but it can point into other records:

* The directory is from before a truncation, and the group has read the records after it.
* The broker has given the lost offsets to new records, and a later backup has the old ones.

The same happens if ``__consumer_offsets`` was put back from before a truncation.

A topic's *lifecycle epoch* rises with each truncation, and a marker file in its directory records
it. In the state ``reset_pending``, that marker is missing or outdated. ``find_relation`` is
``same`` if a backup (``backup``) has the same log, and ``other`` or ``diverged`` if their records
differ from the start or later.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec import structs

from cursus import layout
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Plan
from inspect_db.salvage.comparison import Comparison


class OffsetLimit(NamedTuple):
    """The highest safe offset in a partition. A higher one may skip records.

    ``proven`` is false if the log may also be the one that the groups have read.
    """

    offset: int
    reason: str
    proven: bool


Limits = Mapping[PartitionKey, OffsetLimit]


def find_limits(plan: Plan, comparisons: Sequence[Comparison]) -> Limits:
    """The lowest limit of each partition that has one."""
    limits = dict(_limit_epochs(plan, comparisons))
    for comparison in comparisons:
        for key, limit in _limit_histories(plan, comparison, comparisons):
            limits[key] = min(limit, limits.get(key, limit))
    return limits


def lower_offsets(group: SavedGroup, limits: Limits) -> SavedGroup:
    """The group with each offset at or below its limit."""
    offsets = {topic: dict(by_partition) for topic, by_partition in group.offsets.items()}
    for (topic, partition), offset in group.offsets_by_partition().items():
        if limit := limits.get((topic, partition)):
            offsets[topic][partition] = min(offset, limit.offset)
    return structs.replace(group, offsets=offsets)


def explain_excess(group: SavedGroup, limits: Limits) -> str | None:
    """The reason for the first limit that the group has passed, or ``None``."""
    offsets = group.offsets_by_partition().items()
    passed = (
        limits[key]
        for key, committed in offsets
        if key in limits and committed > limits[key].offset
    )
    return next((limit.reason for limit in passed), None)


def find_unsure_epochs(plan: Plan, comparisons: Sequence[Comparison]) -> Iterator[str]:
    """The topics whose directory may be from before a truncation.

    Such a directory looks like one that has lost its lifecycle marker, unless a backup of the
    present epoch has the same records.
    """
    for topic in plan.topics.topics.values():
        if not (topic.directory and topic.definition and topic.state == "reset_pending"):
            continue
        if topic.definition.lifecycle_epoch not in _epochs_in_backups(topic.name, comparisons):
            yield topic.name


def _epochs_in_backups(topic: str, comparisons: Sequence[Comparison]) -> set[int]:
    """The lifecycle epochs under which backups have the records of a topic."""
    return {
        # Item 1 is the backup's epoch.
        comparison.get_lifecycle_epochs(topic)[1]
        for comparison in comparisons
        if comparison.shares_records(topic)
    }


def _limit_epochs(
    plan: Plan, comparisons: Sequence[Comparison]
) -> Iterator[tuple[PartitionKey, OffsetLimit]]:
    """Limit the offsets to 0 in each topic that may be from before a truncation."""
    for topic in find_unsure_epochs(plan, comparisons):
        reason = f'the directory of "{topic}" may be from an earlier epoch, before a truncation'
        limit = OffsetLimit(0, reason, proven=bool(_epochs_in_backups(topic, comparisons)))
        yield from ((key, limit) for key in plan.partitions if key[0] == topic)


def _limit_histories(
    plan: Plan, comparison: Comparison, comparisons: Sequence[Comparison]
) -> Iterator[tuple[PartitionKey, OffsetLimit]]:
    """Limit the offsets to the first record that differs from a backup.

    A topic's directory is put back as a whole, so one partition that differs limits all of them.
    """
    backup_partitions = comparison.backup.plan.partitions
    divergences = _find_divergences(plan, comparison, comparisons)
    label = comparison.backup.label
    reasons = {
        topic: f"{label} has other records of {topic}/{number} from offset {first} on"
        for (topic, number), first in sorted(divergences.items(), reverse=True)
    }
    for key in (key for key in plan.partitions if key[0] in reasons):
        # Nothing shows whether the records after the end of the backup are old or new.
        end = backup_partitions[key].log.log_end if key in backup_partitions else 0
        yield key, OffsetLimit(divergences.get(key, end), reasons[key[0]], proven=True)


def _find_divergences(
    plan: Plan, comparison: Comparison, comparisons: Sequence[Comparison]
) -> dict[PartitionKey, int]:
    """The first offsets that differ, where the groups may have read the records of the backup.

    A recovery, a restore of the whole directory and the deletion of a topic also give offsets to
    other records, but they do not keep the old commits.
    """
    metadata_relation = comparison.find_relation(layout.INTERNAL_TOPIC)
    if metadata_relation in {"other", "diverged"}:
        return {}
    backup_plan = comparison.backup.plan
    ended = _find_deleted_groups(backup_plan, plan)
    topics_read: set[str] = set()
    topics_still_read: set[str] = set()
    for name, group in backup_plan.consumers.groups.items():
        topics_read.update({group.topic, *group.offsets})
        topics_still_read.update(() if name in ended else {group.topic, *group.offsets})
    topics_of_deleted_groups = topics_read - topics_still_read
    first_offsets: dict[PartitionKey, int] = {}
    for topic in sorted(
        comparison.backup_partitions.keys() - {layout.INTERNAL_TOPIC} - topics_of_deleted_groups
    ):
        has_old_commits = metadata_relation == "same" and topic in topics_still_read
        if comparison.find_relation(topic) == "other" and not has_old_commits:
            continue
        for key in comparison.backup_partitions[topic]:
            first = comparison.find_divergence(key)
            if first is not None and not _is_damaged_tail(comparison, key, comparisons):
                first_offsets[key] = first
    return first_offsets


def _is_damaged_tail(
    comparison: Comparison, key: PartitionKey, comparisons: Sequence[Comparison]
) -> bool:
    """Does a longer backup show that the records that differ at this one's end are damaged?"""
    if comparison.has_diverged or comparison.find_relation(key[0]) != "same":
        return False
    differing = {change.offset for run in comparison.compare(key).runs for change in run.changes}
    damaged = {offset for backup in comparisons for offset in backup.list_damaged_offsets(key)}
    return differing <= damaged


def _find_deleted_groups(earlier: Plan, later: Plan) -> set[str]:
    """The groups of ``earlier`` whose deletion ``later`` shows."""
    highest, deleted = later.consumers.highest_epochs, later.consumers.deleted
    return {
        name
        for name, group in earlier.consumers.groups.items()
        if highest.get(name, 0) > group.epoch or deleted.get(name, 0) >= group.epoch
    }


def find_skips(plan: Plan, comparisons: Sequence[Comparison]) -> dict[PartitionKey, str]:
    """The logs in which a backup proves that a group skips records, each with a sentence.

    The directory has the commit with which the group had passed other records in the backup.
    """
    messages: dict[PartitionKey, str] = {}
    for comparison in filter(lambda it: _continues_commits(plan, it), comparisons):
        for (topic, partition), first in _find_divergences(plan, comparison, comparisons).items():
            for backup_group in comparison.backup.plan.consumers.groups.values():
                own_group = plan.consumers.groups.get(backup_group.name)
                if own_group is None or own_group.epoch != backup_group.epoch:
                    continue
                offset_then, offset_now = (
                    it.offsets.get(topic, {}).get(partition, 0) for it in (backup_group, own_group)
                )
                # A single record that differs at the end can also be damage in the backup.
                if first + 1 < offset_then <= offset_now:
                    messages[topic, partition] = (
                        f"{topic}/{partition} has other records than {comparison.backup.label} "
                        f"from offset {first} on. "
                        f'Group "{own_group.name}" had read those of the backup up to '
                        f"offset {offset_then}, so it skips the new ones"
                    )
    return messages


def find_ended_groups(plan: Plan, comparisons: Sequence[Comparison]) -> dict[str, str]:
    """The groups that skip records because their deletion is lost, each with a sentence.

    A truncation deletes the groups of its topic. If ``__consumer_offsets`` is from before it and
    the topic is not, only a later backup shows that the offsets belong to other records.
    """
    messages: dict[str, str] = {}
    for comparison in comparisons:
        backup_consumers = comparison.backup.plan.consumers
        for name in sorted(_find_deleted_groups(plan, comparison.backup.plan)):
            later = backup_consumers.groups[name].offsets if name in backup_consumers.groups else {}
            for topic, offsets in plan.consumers.groups[name].offsets.items():
                is_ahead = any(
                    committed > later.get(topic, {}).get(partition, 0)
                    for partition, committed in offsets.items()
                )
                relations = map(comparison.find_relation, (layout.INTERNAL_TOPIC, topic))
                if is_ahead and set(relations) == {"same"} and comparison.shares_records(topic):
                    messages[name] = (
                        f'{comparison.backup.label} shows that group "{name}" was deleted, as by a '
                        f'truncation of "{topic}", so its old offsets skip records'
                    )
    return messages


def _continues_commits(plan: Plan, comparison: Comparison) -> bool:
    """Does the directory's ``__consumer_offsets`` provably continue that of the backup?

    A compaction since the backup may have removed the commits that differ, so it gives false.
    """
    logs = (it.log for key, it in plan.partitions.items() if key[0] == layout.INTERNAL_TOPIC)
    backup_files = comparison.backup.evidence
    compacted = (scan.segment for log in logs for scan in log.segments if scan.segment.gaps_allowed)
    unchanged = all(
        (it := backup_files.get(segment.path)) and it.size == segment.size for segment in compacted
    )
    return unchanged and comparison.find_relation(layout.INTERNAL_TOPIC) == "same"
