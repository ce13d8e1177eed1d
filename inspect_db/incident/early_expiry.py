"""Name the groups that may have missed records because a topic's retention was lowered by mistake.

The broker has obeyed its settings, so this is no damage, and no recovery brings the records back.
The optional step that saves them from a backup says who needs which of them.
"""

from collections.abc import Iterator
from typing import Final

from cursus.evidence.repair.passed_records import list_by_group
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from cursus.formats.recovery.salvage_report import PassedRange
from cursus.formats.topic_pattern import is_subscribed_to
from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.salvage import Backup, DirectorySalvage
from inspect_db.salvage.backups.expiry import find_expiry, may_have_changed_limits
from inspect_db.salvage.backups.leftovers import Leftover

MISSED_BY_GROUPS: Final = "Groups may have missed some of them"


def warn_of_missed_records(directory: DirectorySalvage, item: Leftover) -> Iterator[str]:
    """Yield the sentences of the warning, if there is a reason for one."""
    backup = item.backup
    earlier = backup.plan.manifest.by_name.get(item.topic)
    # No file tells a group that has read a segment from one that has jumped over it. So with
    # unchanged limits, an old backup would put every healthy group under suspicion.
    if not (
        item.may_have_expired
        and may_have_changed_limits(earlier, directory.settings_of_topics.get(item.topic))
    ):
        return
    keys = sorted(key for key in backup.plan.partitions if key[0] == item.topic)
    if not (missed := [it for key in keys for it in _list_missed(directory, backup, key)]):
        return
    places = list_by_group(missed)
    yield f"{MISSED_BY_GROUPS}, if the topic's limits were too low for a time: {places}."
    yield "The broker's lines with `retention deleted` show which of these a group had not read."
    yield 'See "Deliver records that a group has missed" in docs/rare-repairs.md.'


def _list_missed(
    directory: DirectorySalvage, backup: Backup, key: PartitionKey
) -> Iterator[PassedRange]:
    """Yield what each group may not have read of the backup's records before the log's start."""
    ours = directory.plan.partitions.get(key)
    if ours is None or not ours.log.segments:
        return
    topic, partition = key
    theirs, start = backup.plan.partitions[key].log, ours.log.log_start
    stop = min(start, theirs.log_end)
    # If the backup's own limits explain only a part, that part can have gone early too.
    usual = find_expiry(
        backup,
        key,
        backup.plan.manifest.by_name.get(topic),
        directory.settings,
        start=start,
        size=sum(it.segment.size for it in ours.log.segments),
    )
    if usual.expired_below >= stop:
        return
    comparison = next(it for it in directory.backup_comparisons if it.backup is backup)
    for name, group in directory.plan.consumers.groups.items():
        # The broker registers the default group, whether or not anybody uses it.
        if not is_subscribed_to(group.topic, topic) or (
            name == DEFAULT_GROUP and not group.offsets
        ):
            continue
        first = directory.earlier_reads.find_first_unread_under_retention(comparison, name, key)
        if first < stop:
            yield PassedRange(name, topic, partition, first, stop - 1)
