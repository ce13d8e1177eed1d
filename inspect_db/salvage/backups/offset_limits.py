"""Find committed offsets that would skip records because part of a log directory was restored.

Suppose that a group has committed offset 100. An operator replaces the topic's directory with an
old backup that ends at 60, and the broker gives the offsets from 60 on to new records. The group
resumes at 100, and never sees 40 of them. A backup from just before the replacement reveals this,
because its records differ from offset 60 on. So 60 is the partition's *limit*, and a recovery
lowers committed offsets to it.

A truncation also reuses offsets. If either the topic's directory or ``__consumer_offsets`` was
restored from before a truncation, the commits refer to entirely different records.

:func:`find_limits` is cautious, and includes cases that are only possible.
:func:`find_reused_offsets` and :func:`find_revived_groups` describe the proven cases for the
operator.

``plan`` holds the topics, logs and groups that the broker's startup check has read from the
directory. Each ``Comparison`` relates them to one backup: a topic is the ``same`` log in both, has
``diverged`` after a common beginning, or is an ``other`` log from its first record.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec import structs

from cursus import layout
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_state import is_same_life
from cursus.replay.plan import Plan
from inspect_db.salvage.backups.comparison import Comparison


class OffsetLimit(NamedTuple):
    """The highest safe offset in a partition. A higher one may skip records.

    ``proven`` is false if the limit is only a precaution. The recovery then also reports the higher
    offset, as an unproven alternative.
    """

    offset: int
    reason: str
    proven: bool


Limits = Mapping[PartitionKey, OffsetLimit]


def find_limits(plan: Plan, comparisons: Sequence[Comparison]) -> Limits:
    """The lowest limit of each partition that has one."""
    limits = dict(_find_truncation_limits(plan, comparisons))
    for comparison in comparisons:
        for key, limit in _find_divergence_limits(plan, comparison, comparisons):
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


def find_possibly_truncated_topics(plan: Plan, comparisons: Sequence[Comparison]) -> Iterator[str]:
    """The topics whose directory may be from before a truncation.

    Each truncation raises the topic's *lifecycle epoch*, in the manifest and in a marker file in
    the topic's directory. In the state ``reset_pending``, that file is missing or outdated. Either
    the whole directory is old, or only the file was lost. A backup that has the same records under
    the present epoch proves the latter.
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


def _find_truncation_limits(
    plan: Plan, comparisons: Sequence[Comparison]
) -> Iterator[tuple[PartitionKey, OffsetLimit]]:
    """Limit the offsets to 0 in each topic that may be from before a truncation."""
    for topic in find_possibly_truncated_topics(plan, comparisons):
        reason = f'the directory of "{topic}" may be from an earlier epoch, before a truncation'
        # A backup with these records has them under another epoch, which proves the suspicion.
        limit = OffsetLimit(0, reason, proven=bool(_epochs_in_backups(topic, comparisons)))
        yield from ((key, limit) for key in plan.partitions if key[0] == topic)


def _find_divergence_limits(
    plan: Plan, comparison: Comparison, comparisons: Sequence[Comparison]
) -> Iterator[tuple[PartitionKey, OffsetLimit]]:
    """Limit the offsets to the first record that differs from a backup.

    A topic's directory is put back as a whole, so one partition that differs limits all of them.
    """
    backup_partitions = comparison.backup.plan.partitions
    divergences = _find_divergences(plan, comparison, comparisons)
    label = comparison.backup.label
    # In reverse order, so that the reason of each topic names its lowest differing partition.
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
    """Return each partition's first offset at which groups may have read the backup's records.

    Differing records matter only if the commits from the time of the backup still apply. They do
    not after a recovery or a restore of the whole directory, which replace ``__consumer_offsets``,
    nor after the deletion of a topic, which deletes its groups.
    """
    commits_relation = comparison.find_relation(layout.INTERNAL_TOPIC)
    if commits_relation in {"other", "diverged"}:
        return {}
    topics_still_read, topics_of_deleted_groups = _split_consumed_topics(
        comparison.backup.plan, plan
    )
    topics = comparison.backup_partitions.keys() - {layout.INTERNAL_TOPIC}
    first_offsets: dict[PartitionKey, int] = {}
    for topic in sorted(topics - topics_of_deleted_groups):
        has_old_commits = commits_relation == "same" and topic in topics_still_read
        if comparison.find_relation(topic) == "other" and not has_old_commits:
            continue
        for key in comparison.backup_partitions[topic]:
            first = comparison.find_divergence(key)
            if first is not None and not _is_damaged_tail(comparison, key, comparisons):
                first_offsets[key] = first
    return first_offsets


def _split_consumed_topics(earlier: Plan, later: Plan) -> tuple[set[str], set[str]]:
    """Split the topics that groups read in ``earlier``: those with a group left, and the rest."""
    deleted_groups = _find_deleted_groups(earlier, later)
    topics_read: set[str] = set()
    topics_still_read: set[str] = set()
    for name, group in earlier.consumers.groups.items():
        topics = {group.topic, *group.offsets}
        topics_read |= topics
        if name not in deleted_groups:
            topics_still_read |= topics
    return topics_still_read, topics_read - topics_still_read


def _is_damaged_tail(
    comparison: Comparison, key: PartitionKey, comparisons: Sequence[Comparison]
) -> bool:
    """Are the differing records at the end of this backup's log only damaged?

    At the end of a log, damage looks like reused offsets. A longer backup can tell them apart,
    because it has equal records after the differing ones.
    """
    if comparison.has_diverged or comparison.find_relation(key[0]) != "same":
        return False
    differing = {change.offset for run in comparison.compare(key).runs for change in run.changes}
    damaged = {offset for backup in comparisons for offset in backup.list_damaged_offsets(key)}
    return differing <= damaged


def _find_deleted_groups(earlier: Plan, later: Plan) -> set[str]:
    """The groups of ``earlier`` for which ``later`` shows a deletion or a new life."""
    return {it.name for it in earlier.consumers.groups.values() if later.consumers.has_ended(it)}


def find_reused_offsets(plan: Plan, comparisons: Sequence[Comparison]) -> dict[PartitionKey, str]:
    """Return a warning for each partition in which a backup proves that a group skips records.

    In the backup, the group had already read past the first differing offset. In the directory, the
    same group is at least as far, so it will never read the new records there.
    """
    messages: dict[PartitionKey, str] = {}
    for comparison in filter(lambda it: _continues_commits(plan, it), comparisons):
        for (topic, partition), first in _find_divergences(plan, comparison, comparisons).items():
            for backup_group in comparison.backup.plan.consumers.groups.values():
                if not is_same_life(
                    plan.consumers, comparison.backup.plan.consumers, backup_group.name
                ):
                    continue
                own_group = plan.consumers.groups[backup_group.name]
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


def find_revived_groups(plan: Plan, comparisons: Sequence[Comparison]) -> dict[str, str]:
    """Return a warning for each group that skips records because its deletion was undone.

    A truncation deletes the groups of its topic. Restoring an older ``__consumer_offsets`` brings
    them back, with offsets into the records from before the truncation. Only a backup from after
    the truncation shows this, so here the backup is the later state.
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

    False if it was compacted since the backup, because that may have removed commits that differ.
    """
    logs = (it.log for key, it in plan.partitions.items() if key[0] == layout.INTERNAL_TOPIC)
    backup_files = comparison.backup.evidence
    # Only a compacted segment has ``gaps_allowed``.
    compacted = (scan.segment for log in logs for scan in log.segments if scan.segment.gaps_allowed)
    unchanged = all(
        (it := backup_files.get(segment.path)) and it.size == segment.size for segment in compacted
    )
    return unchanged and comparison.find_relation(layout.INTERNAL_TOPIC) == "same"
