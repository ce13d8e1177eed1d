"""Choose the offsets from which each group continues, so that it skips no surviving record.

The salvage gives a group its exact offsets, or else earlier ones that are safe. Even an exact one
skips records if a log has lost its end, and a broker has given those offsets to new records::

    before the loss   a b c d e f       the group commits 6
    now               a b c X Y         X and Y are newer than that commit, so it continues at 3
"""

from collections.abc import Iterator, Mapping
from typing import Final

import numpy as np
from msgspec import structs

from cursus.formats import timestamps
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_state import ConsumerResult
from inspect_db.recovery.rebuild.definitions import Topics
from inspect_db.recovery.rebuild.logs import LogPlan
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.writing.times import fill_seconds

_UNIX_EPOCH: Final = timestamps.from_unix_ns(0)


class SafeOffsets:
    """Lowers offsets that may skip a record. ``consumers`` has the history of the commits."""

    def __init__(
        self,
        directory: DirectorySalvage,
        topics: Topics,
        logs: Mapping[PartitionKey, LogPlan],
        consumers: ConsumerResult,
    ) -> None:
        self._directory, self._topics, self._logs = directory, topics, logs
        self._consumers = consumers

    def restrict(self, group: SavedGroup) -> SavedGroup:
        """Return the group with safe offsets above 0, and with a reason if one has gone back."""
        offsets: dict[str, dict[int, int]] = {}
        reason = group.inexact_reason
        for key, offset in sorted(group.offsets_by_partition().items()):
            if key not in self._logs or not topic_matches(group.topic, key[0]):
                continue
            limit, why = min(self._list_limits(group.group, key, offset), default=(offset, ""))
            if limit < offset:
                offset, reason = limit, reason or why
            if offset:
                offsets.setdefault(key[0], {})[key[1]] = offset
        return structs.replace(group, offsets=offsets, inexact_reason=reason)

    def _list_limits(self, group: str, key: PartitionKey, offset: int) -> Iterator[tuple[int, str]]:
        """Yield each offset that the group must not be past, with the reason."""
        directory, (topic, partition) = self._directory, key
        reused = f"new records may have taken offsets of {topic}/{partition} that it had read"
        if topic in self._topics.renewed:
            yield 0, f'the files of "{topic}" may be from before a truncation'
        if (start := directory.commit_history.find_reused_offset(key)) is not None:
            yield start, reused
        checked = directory.plan.partitions.get(key)
        if offset <= (checked.log.next_offset if checked else 0):
            return
        log = self._logs[key].salvaged_log
        # The records of an unfinished commit, and all new ones, follow the old end and any jump.
        end = max([log.end, *(it.last + 1 for it in self._logs[key].losses)])
        yield end, f"it had committed an offset beyond the end of {topic}/{partition}"
        may_have_run = checked and not checked.log.damaged and checked.first_new_offset < offset
        if checked and may_have_run and log.trusted_end <= checked.log.next_offset:
            moment = min(self._list_times_beyond(group, key, log.trusted_end), default=0)
            if (start := _find_first_written_since(log, moment - _UNIX_EPOCH)) is not None:
                yield start, reused

    def _list_times_beyond(self, group: str, key: PartitionKey, end: int) -> Iterator[int]:
        """Yield times at which the group was beyond ``end``, among them the first known one."""
        consumers, (topic, partition) = self._consumers, key
        epoch = consumers.highest_epochs.get(group, 0)
        for each in {epoch, *consumers.lives.list_epochs_of_life(group, epoch)}:
            for stored in consumers.snapshots.histories.get((group, topic, each), ()):
                run = stored.run
                if partition in run.partitions:
                    index = run.partitions.index(partition)
                    snapshots = run.split_into_snapshots() if run.last[index] > end else ()
                    yield from (it.began for it in snapshots if it.first[index] > end)


def _find_first_written_since(log: Log, unix_ns: int) -> int | None:
    """Return the first of the last offsets that may have been written since then, if any."""
    entries = (log.evidence.get(it.ref.path) for it in log.own_segments if it.ref.size)
    if not log.trusted_end or all(it and it.mtime_ns < unix_ns for it in entries):
        return None
    for index in reversed(range(len(log.trusted_extents))):
        extent = log.trusted_extents[index : index + 1]
        offsets = np.arange(extent["record_count"][0], dtype=np.uint64) + extent["offset"][0]
        seconds = np.zeros_like(offsets)
        fill_seconds(seconds, log, extent, offsets)
        earlier = offsets[(seconds != 0) & (seconds < max(unix_ns // timestamps.SECOND, 0))]
        if len(earlier):
            first = int(earlier[-1]) + 1
            return first if first < log.trusted_end else None
    return int(log.trusted_extents["offset"][0])
