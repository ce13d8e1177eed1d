"""Find the *leftovers*: the topics, records, settings and groups that only a backup has.

A leftover counts as a loss unless it was removed on purpose, by a deletion, a truncation or
retention. ``backups.leftovers`` describes each one.
"""

from dataclasses import replace
from functools import partial

from cursus import layout
from cursus.evidence.checksums import may_fail_checksum
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.losses import find_retention_end, select_faults
from inspect_db.salvage.backups import leftovers
from inspect_db.salvage.backups.backfill import may_have_more_records
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.copies import Backup
from inspect_db.salvage.backups.given_up import may_have_given_up_records
from inspect_db.salvage.backups.leftovers import Leftover
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.metadata import definitions


def is_empty_store(directory: DirectorySalvage) -> bool:
    """Is this current storage in which neither the manifest nor a backup expects a topic?"""
    if directory.partitions_to_save or not directory.keeps_offsets:
        return False
    return all(it.was_removed_on_purpose for it in list_leftovers(directory, after_filling=True))


def list_leftovers(
    directory: DirectorySalvage, *, after_filling: bool, read_logs: bool = True
) -> list[Leftover]:
    """List what the backups have and the directory does not.

    ``after_filling`` omits what a salvage takes from the backups. Without ``read_logs``, topics
    that are the same log in both are omitted.
    """

    def count_unused(comparison: Comparison, key: PartitionKey) -> int:
        backup = comparison.backup
        if not read_logs:
            return 0
        if key not in directory.backup_use:
            if _covers_backup(directory, backup, key):
                return 0
            directory.read_log(key)
        taken, left = directory.backup_use[key]
        return left.get(backup.name, 0) + (0 if after_filling else taken[backup.name])

    # First the topics and records, then the settings, and then the groups.
    topics = {topic for topic, _ in directory.partitions_to_save}
    items = [
        item
        for comparison in directory.backup_comparisons
        for topic in comparison.backup_partitions
        if directory.is_selected(topic) and not _has_backup_expired(directory, comparison, topic)
        for item in leftovers.describe_topic(
            comparison,
            topic,
            partial(count_unused, comparison) if topic in topics else None,
            directory.backup_comparisons,
        )
    ]
    if not directory.has_manifest:  # so nothing shows that a topic was deleted
        items = [
            replace(it, was_removed_on_purpose=it.was_removed_on_purpose and it.kind != "absent")
            for it in items
        ]
    if not after_filling:
        items += [
            leftovers.describe_settings(it.backup, name)
            for name, it in directory.backup_definitions.items()
        ]
    if directory.backup_comparisons and not (after_filling and directory.consumers.from_backups):
        # A broker does not load a group whose registration is lost, but a salvage has it.
        own_groups = (
            directory.consumers.own_positions.groups
            if after_filling
            else definitions.list_replayed_groups(directory.plan)
        )
        # The operator has accepted the loss of the groups that a rebuild has left out.
        rebuilt = {it.backup.name for it in directory.backup_comparisons if it.was_rebuilt_since}
        items += [
            replace(
                leftovers.describe_group(backup, group),
                was_removed_on_purpose=backup.name in rebuilt,
            )
            for backup, group in directory.consumers.find_only_in_backups(own_groups)
        ]
    return items


def list_removals(directory: DirectorySalvage) -> list[Leftover]:
    """List the topics that were deleted or truncated since a backup, even if they exist again."""
    return [
        item
        for item in list_leftovers(directory, after_filling=False, read_logs=False)
        if item.kind == "absent"
        # Retention can explain a log that begins after the end of the backup's.
        or (item.kind == "other_history" and not item.precedes_log)
        or (item.kind == "truncated" and not _has_lost_epoch(item.backup, item.topic))
    ]


def _has_lost_epoch(backup: Backup, topic: str) -> bool:
    """Without its marker, a topic of a backup looks as if it had never been truncated."""
    return may_fail_checksum(backup.plan.findings, layout.topic_file(topic, layout.LIFECYCLE_EPOCH))


def _covers_backup(directory: DirectorySalvage, backup: Backup, key: PartitionKey) -> bool:
    """Does the undamaged log cover all unexpired offsets of the backup?"""
    partition = directory.plan.partitions.get(key)
    if partition is None or not partition.log.segments or select_faults(partition.log.findings):
        return False
    backup_log = backup.plan.partitions[key].log
    log = partition.log
    if may_have_given_up_records(backup_log, log.lost_offsets):
        return False
    return not may_have_more_records(
        backup_log, find_retention_end(log.removals), log.log_start, log.log_end
    )


def _has_backup_expired(directory: DirectorySalvage, comparison: Comparison, topic: str) -> bool:
    """Do the logs share no record only because retention or compaction has removed them all?"""
    return (
        comparison.find_relation(topic) == "unproven"
        and comparison.is_backup_an_ancestor
        and comparison.has_expired_past_backup(topic)
        and all(
            _covers_backup(directory, comparison.backup, key)
            for key in comparison.backup_partitions[topic]
        )
    )


def is_behind_a_backup(directory: DirectorySalvage, *, after_filling: bool) -> bool:
    """Does a backup have data whose absence no deletion, truncation or expiry explains?"""
    backups_ahead = {
        comparison.backup.name
        for comparison in directory.backup_comparisons
        if not comparison.is_backup_an_ancestor
    }
    # Whoever has installed the rebuild of an older directory has accepted that it is behind.
    accepted = {it.backup.name for it in directory.backup_comparisons if it.has_rolled_back_records}
    return any(
        not item.was_removed_on_purpose or item.backup.name in backups_ahead
        for item in list_leftovers(directory, after_filling=after_filling)
        if item.backup.name not in accepted
    )
