"""Choose the topic settings, groups and consumer offsets that a salvage takes from backups.

A *salvage* exports the readable records of a damaged log directory, with its settings and groups.
Where the directory has lost these, the newest suitable backup supplies them. ``plan`` holds what
the broker's startup check could still read from the directory, and each backup has such a plan too.

Two counters show which side is newer: a topic's ``revision`` rises with each change of its
settings, and a group's ``epoch`` each time that it registers again after a deletion. But revision 5
in a backup is newer than revision 2 in the directory only if the topic was not created again in
between. So these functions ask a ``Comparison`` whether the backup has the ``same`` log. Otherwise
the topic was ``truncated`` since, or it has another *history*: its records differ from the start
(``other``) or from some offset on (``diverged``).
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cmp_to_key, partial
from typing import NamedTuple

from msgspec import structs

from cursus import layout
from cursus.evidence.checksums import may_fail_checksum
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP, TOMBSTONE
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery.salvage_report import DatedPositions, SavedGroup
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.journal_commits import epoch_of_commit
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.copies import Backup
from inspect_db.salvage.backups.policies import read_surviving_entries
from inspect_db.salvage.backups.superseded import begins_after
from inspect_db.salvage.metadata import definitions


class BackupDefinition(NamedTuple):
    """The settings of a topic, and where they come from."""

    definition: TopicDefinition
    backup: Backup


def find_newer_definitions(
    plan: Plan,
    own_definitions: Mapping[str, TopicDefinition],
    comparisons: Sequence[Comparison],
    journal_partitions: Iterable[PartitionKey] = (),
) -> Iterator[tuple[str, BackupDefinition]]:
    """The topics of the directory for which a backup has the only settings, or a higher revision.

    The journal has records of the partitions in ``journal_partitions``, so they count even without
    a file.
    """
    if not comparisons:
        return
    # The highest partition of each topic comes last, and gives the count.
    partition_counts = {
        topic: partition + 1 for topic, partition in sorted({*plan.partitions, *journal_partitions})
    }
    with_intact_manifest = [
        comparison
        for comparison in sort_newest_first(comparisons)
        if not may_fail_checksum(comparison.backup.plan.findings, layout.MANIFEST)
    ]
    traced = (topic for it in comparisons for topic in it.list_traced_topics())
    for topic in sorted({*partition_counts, *own_definitions, *traced} - {layout.INTERNAL_TOPIC}):
        candidates = [
            comparison
            for comparison in with_intact_manifest
            if topic in comparison.backup.plan.manifest.by_name
        ]
        if topic in own_definitions:
            same_log_backups = [
                comparison.backup for comparison in candidates if _is_same_log(comparison, topic)
            ]
            newer = [
                backup
                for backup in same_log_backups
                if _get_revision(backup, topic) > own_definitions[topic].revision
            ]
            best = max(newer, key=partial(_get_revision, topic=topic), default=None)
        else:
            best = _pick_substitute(candidates, topic)
        if best is not None:
            definition = best.plan.manifest.by_name[topic]
            if topic not in own_definitions and topic not in plan.topics.topics:
                definition = _add_truncations(definition, comparisons[0].evidence)
            count = max(definition.partitions, partition_counts.get(topic, 0))
            yield topic, BackupDefinition(replace(definition, partitions=count), best)


def _add_truncations(definition: TopicDefinition, evidence: Evidence) -> TopicDefinition:
    """Without the topic's files, only the damaged manifest shows a truncation since the backup."""
    epoch = read_surviving_entries(evidence).get(definition.name, {}).get("lifecycle_epoch")
    if not isinstance(epoch, int) or epoch <= definition.lifecycle_epoch:
        return definition
    revision = definition.revision + epoch - definition.lifecycle_epoch  # each one raises it
    return replace(definition, lifecycle_epoch=epoch, revision=revision)


def _pick_substitute(candidates: Sequence[Comparison], topic: str) -> Backup | None:
    """The backup with the latest settings of a topic that has lost its own.

    ``candidates`` are the backups with this topic, the newest first. Even the settings of an
    earlier epoch are better than the defaults, which are open to all.
    """
    if not candidates:
        return None
    # Prefer a backup of the same history to one that only seems newer: ``cp -r`` resets file times.
    # Then take a higher revision from any backup that has the same log as that one.
    same_history_first = sorted(candidates, key=partial(_has_other_history, topic=topic))
    best, *others = (comparison.backup for comparison in same_history_first)
    for backup in others:
        is_higher = _get_revision(backup, topic) > _get_revision(best, topic)
        if is_higher and _is_same_log(Comparison(best.evidence, best.plan, backup), topic):
            best = backup
    return best


def _get_revision(backup: Backup, topic: str) -> int:
    return backup.plan.manifest.by_name[topic].revision


def _has_other_history(comparison: Comparison, topic: str) -> bool:
    """Is the backup's topic from another history, or from before a truncation?

    A recovery keeps a topic's records, so only ``__consumer_offsets`` shows that one has happened.
    """
    histories = {comparison.find_relation(topic), comparison.find_relation(layout.INTERNAL_TOPIC)}
    return bool(histories & {"other", "diverged", "truncated"})


def _is_same_log(comparison: Comparison, topic: str) -> bool:
    """May revisions be compared? They begin again after a recovery and after a deletion."""
    if comparison.find_relation(topic) != "same" or _has_other_history(comparison, topic):
        return False
    partitions = comparison.backup.plan.partitions
    has_records = any(
        partitions[key].log.record_count for key in comparison.backup_partitions.get(topic, ())
    )
    # Without records, nothing shows that it is the same topic. If the backup is older than the
    # directory, the topic may have been deleted and created again since.
    return has_records or not comparison.is_backup_an_ancestor


def find_backup_only_groups(
    plan: Plan,
    own_groups: Sequence[SavedGroup],
    topics: Collection[str],
    comparisons: Sequence[Comparison],
) -> Iterator[tuple[Backup, SavedGroup]]:
    """The groups that read one of ``topics`` in a backup, unless a deletion is known."""
    seen_names = {DEFAULT_GROUP, *(item.group for item in own_groups)}
    # A broker stops reading at damage, so also look for deletions in the records after it.
    readable = (row.decoded for row in plan.consumers.non_snapshot_rows if row.decoded is not None)
    deletion_epochs = {it.group: it.epoch for it in readable if it.type == TOMBSTONE}
    deletion_epochs.update(plan.consumers.deleted)
    for comparison in sort_newest_first(comparisons):
        backup_consumers = comparison.backup.plan.consumers
        for group in definitions.list_replayed_groups(comparison.backup.plan):
            epoch = backup_consumers.groups[group.group].epoch
            is_alive = epoch > deletion_epochs.get(group.group, 0)
            reads_a_topic = any(topic_matches(group.topic, topic) for topic in topics)
            if group.group not in seen_names and is_alive and reads_a_topic:
                yield comparison.backup, group
        # The newest backup that knows a group decides, even if it has deleted the group.
        seen_names.update(backup_consumers.groups, backup_consumers.deleted)


def find_backup_offsets(
    plan: Plan, doubted: Collection[str], comparisons: Sequence[Comparison]
) -> DatedPositions | None:
    """Return offsets for the ``doubted`` groups, whose own last commits may be lost.

    They come from the newest backup of the same logs, so they may redeliver records but skip none.
    """
    if not doubted:
        return None
    for comparison in sort_newest_first(comparisons):
        # After a divergence, the backup's groups have made progress that ours never made. That is
        # true even for topics whose records are still equal.
        if comparison.has_diverged:
            continue
        backup_plan = comparison.backup.plan
        if backup_plan.release.age == "older" or definitions.find_doubt_about_offsets(backup_plan):
            continue
        groups = []
        for group in definitions.list_replayed_groups(backup_plan):
            if group.group not in doubted:
                continue
            in_backup = backup_plan.consumers.groups[group.group]
            if not plan.consumers.continues(in_backup):
                continue  # the group may have been deleted after the backup
            offsets = {}
            for topic, by_partition in _apply_journal_commits(plan, group, in_backup.epoch).items():
                has_progress = any(by_partition.values()) and topic in comparison.backup_partitions
                if has_progress and comparison.find_relation(topic) == "same":
                    offsets[topic] = by_partition
            if offsets:
                groups.append(structs.replace(group, offsets=offsets))
        if groups:
            return DatedPositions(comparison.backup.name, comparison.backup.date, tuple(groups))
    return None


def _apply_journal_commits(plan: Plan, group: SavedGroup, epoch: int) -> dict[str, dict[int, int]]:
    """The offsets of a backup, or the higher ones that the journal proves for the same life."""
    offsets = {topic: dict(by_partition) for topic, by_partition in group.offsets.items()}
    commits = plan.journal.commits.get(group.group)
    if commits is None:
        return offsets
    commit_epoch = epoch_of_commit(commits.epoch)
    if (
        not plan.consumers.lives.find_first_epoch(group.group, commit_epoch)
        <= epoch
        <= commit_epoch
    ):
        return offsets
    for key, offset in commits.offsets.items():
        if key in plan.partitions and offset <= plan.partitions[key].log.log_end:
            by_partition = offsets.setdefault(key[0], {})
            by_partition[key[1]] = max(offset, by_partition.get(key[1], 0))
    return offsets


def sort_newest_first(comparisons: Sequence[Comparison]) -> list[Comparison]:
    """Sort backups by age: by what their ``__consumer_offsets`` show, or else by last writes."""
    return sorted(comparisons, key=cmp_to_key(_compare_age), reverse=True)


def _compare_age(first: Comparison, second: Comparison) -> int:
    """Positive if the first backup is newer. Times come last, because a clock can be wrong."""
    one, other = first.backup, second.backup
    length_difference = _sum_offsets_topic_ends(one) - _sum_offsets_topic_ends(other)
    relation = Comparison(one.evidence, one.plan, other).find_relation(layout.INTERNAL_TOPIC)
    if relation == "same" and length_difference:
        return length_difference
    if relation == "other" and begins_after(one.plan, other.plan):
        return 1
    if relation == "other" and begins_after(other.plan, one.plan):
        return -1
    return (one.recency > other.recency) - (one.recency < other.recency)


def _sum_offsets_topic_ends(backup: Backup) -> int:
    partitions = backup.plan.partitions.items()
    return sum(
        it.log.next_offset for (topic, _), it in partitions if topic == layout.INTERNAL_TOPIC
    )
