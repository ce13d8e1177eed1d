"""Lower the offsets of a group that would skip new records, for a rebuild and its forecast.

The salvage gives a group its exact offsets, or else earlier ones that are safe. Even an exact one
skips records if a log has lost its end, and a broker has given those offsets to new records::

    before the loss   a b c d e f       the group commits 6
    now               a b c X Y         X and Y are newer than that commit, so it continues at 3

A record counts as new unless the time of its file, the time in its checksum or a backup shows that
it is older than the commit. So in doubt, the group repeats records.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np
from msgspec import structs

from cursus.formats import timestamps
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_state import ConsumerResult
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.metadata.transactions import Journal
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.writing.times import fill_seconds

_UNIX_EPOCH: Final = timestamps.from_unix_ns(0)


def avoid_reused_offsets(directory: DirectorySalvage, group: SavedGroup) -> SavedGroup:
    """Return the group with offsets that skip no new record, and a reason if one has gone back."""
    offsets = {topic: dict(by_partition) for topic, by_partition in group.offsets.items()}
    reason = group.inexact_reason
    for key, offset in sorted(group.offsets_by_partition().items()):
        topic, partition = key
        starts = (
            directory.commit_history.find_reused_offset(key),
            _find_first_record_after_commit(directory, group.group, key, offset),
        )
        if (start := min(offset if it is None else it for it in starts)) < offset:
            offsets[topic][partition] = start
            reason = reason or (
                f"it had committed offset {offset} in {topic}/{partition}, but new records may "
                f"have taken the offsets from {start} on"
            )
    return structs.replace(group, offsets=offsets, inexact_reason=reason)


def _find_first_record_after_commit(
    directory: DirectorySalvage, group: str, key: PartitionKey, offset: int
) -> int | None:
    """If a group is beyond the end of a log, return where records may be newer than its commit."""
    checked = directory.plan.partitions.get(key)
    # No broker starts on a damaged log, and after a proven loss it leaves a gap.
    if checked is None or checked.log.damaged or offset <= checked.first_new_offset:
        return None
    log = directory.read_log(key)
    if (end := log.trusted_end) > checked.log.next_offset:
        return None  # a backup continues these very records
    times = (
        *_list_times_beyond(directory.plan.consumers, group, key, end),
        *_list_journal_times_beyond(directory.journal, group, key, end),
    )
    moment = min(times, default=0)
    if (start := _find_first_written_since(log, moment - _UNIX_EPOCH)) is None:
        return None
    start = max([start, *_list_ends_before_commit(directory, group, key, end)])
    return start if start < end else None


def _list_times_beyond(
    consumers: ConsumerResult, group: str, key: PartitionKey, end: int
) -> Iterator[int]:
    """Yield the times of the group's commits beyond ``end``."""
    topic, partition = key
    epoch = consumers.highest_epochs.get(group, 0)
    for each in {epoch, *consumers.lives.list_epochs_of_life(group, epoch)}:
        for run in (it.run for it in consumers.snapshots.histories.get((group, topic, each), ())):
            if partition in run.partitions:
                index = run.partitions.index(partition)
                snapshots = run.split_into_snapshots() if run.last[index] > end else ()
                yield from (it.began for it in snapshots if it.first[index] > end)


def _list_journal_times_beyond(
    journal: Journal, group: str, key: PartitionKey, end: int
) -> Iterator[int]:
    """Yield the times of such commits in transactions, which ``__consumer_offsets`` may lack."""
    for commit in journal.commits.values():
        staged = (it for it in commit.state.offsets if (it.topic, it.partition) == key)
        if any(it.group == group and it.offset > end for it in staged):
            yield commit.state.created_at


def _list_ends_before_commit(
    directory: DirectorySalvage, group: str, key: PartitionKey, end: int
) -> Iterator[int]:
    """Yield the end of this log in each backup in which the group was not yet beyond ``end``."""
    topic, partition = key
    for it in directory.backup_comparisons:
        plan = it.backup.plan
        state = plan.consumers.groups.get(group)
        is_earlier = state is None or state.offsets.get(topic, {}).get(partition, 0) <= end
        is_same_log = key in it.shared_keys and it.find_relation(topic) == "same"
        if is_earlier and is_same_log and not plan.consumers.failure:
            divergence = it.find_divergence(key)
            yield plan.partitions[key].log.log_end if divergence is None else divergence


def _find_first_written_since(log: Log, unix_ns: int) -> int | None:
    """Return the first of the last offsets that may have been written since then, if any."""
    files = ((it.ref.base, log.evidence.get(it.ref.path)) for it in log.own_segments if it.ref.size)
    newer_bases = [base for base, file in files if not (file and file.mtime_ns < unix_ns)]
    if not (log.trusted_end and newer_bases):
        return None
    first = max(min(newer_bases), int(log.trusted_extents["offset"][0]))
    for index in reversed(range(len(log.trusted_extents))):
        extent = log.trusted_extents[index : index + 1]
        offsets = np.arange(extent["record_count"][0], dtype=np.uint64) + extent["offset"][0]
        seconds = np.zeros_like(offsets)
        fill_seconds(seconds, log, extent, offsets)
        earlier = offsets[(seconds != 0) & (seconds < max(unix_ns // timestamps.SECOND, 0))]
        if len(earlier):
            return max(int(earlier[-1]) + 1, first)
    return first
