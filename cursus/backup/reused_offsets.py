"""Find the topics that lose records in a replacement, although their counts do not show it.

A topic that was truncated, or deleted and created again, can have more records in a backup than it
has now. The counts then hide that all its present records are lost. The same holds for the records
since an earlier restore. And a backup with expired records can have more, but lack the newest.
This reads only two checksums of each partition and side. ``inspect-db diff`` compares every record.
"""

import os
from contextlib import suppress
from typing import Literal

from cursus.evidence.fs.files import open_file
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.formats.segment.loss_record import count_lost
from cursus.formats.segment.record_checksums import ChecksumFile, Slot
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Plan

Share = Literal["all", "some"]


def find_replaced_records(old: Plan, new: Plan) -> dict[str, Share]:
    """Return the topics of which ``new`` has other records, and how many they replace."""
    rewritten = _find_rewritten_topics(old, new)
    shares: dict[str, set[Share | None]] = {}
    for key in _list_common_logs(old, new):
        found = _compare_partition(old, new, key, is_rewritten=key[0] in rewritten)
        shares.setdefault(key[0], set()).update(found)
    return {
        topic: "all" if found == {"all"} else "some"
        for topic, found in shares.items()
        if found - {None}
    }


def find_shortened_topics(old: Plan, new: Plan) -> set[str]:
    """Return the topics with a log that ends earlier in ``new``."""
    return {
        key[0]
        for key in _list_common_logs(old, new)
        if new.partitions[key].log.log_end < old.partitions[key].log.log_end
    } - _find_rewritten_topics(old, new)


def _list_common_logs(old: Plan, new: Plan) -> list[PartitionKey]:
    """Return the partitions of both sides that have application records to lose."""
    logs = {key: it.log for key, it in old.partitions.items() if key in new.partitions}
    return [key for key, log in logs.items() if log.record_count and not log.internal]


def _find_rewritten_topics(old: Plan, new: Plan) -> set[str]:
    """Return the topics that a recovery has written again on one side.

    It gives their records another producer, epoch and offsets, but keeps their times.
    """
    return {
        key[0]
        for key in old.partitions.keys() & new.partitions.keys()
        if old.partitions[key].producers.from_log.get(RESTORE_PRODUCER)
        != new.partitions[key].producers.from_log.get(RESTORE_PRODUCER)
    }


def _has_other_epoch(old: Plan, new: Plan, topic: str) -> bool:
    storage = old.topics.topics.get(topic)
    if storage is not None and storage.state == "reset_pending":  # its marker may just be lost
        return False
    return old.find_lifecycle_epoch(topic) != new.find_lifecycle_epoch(topic)


def _compare_partition(
    old: Plan, new: Plan, key: PartitionKey, *, is_rewritten: bool
) -> set[Share | None]:
    """Return ``None`` for a log that may be the same, and nothing if no offset is in both."""
    ours, theirs = old.partitions[key].log, new.partitions[key].log
    if not is_rewritten and _has_other_epoch(old, new, key[0]):
        return {"all"}
    first = max(ours.first_offset or 0, theirs.first_offset or 0)
    last = min(ours.log_end, theirs.log_end) - 1
    if first > last:
        return set()

    def is_replaced(offset: int) -> bool:
        if any(count_lost(log.lost_offsets, offset, offset + 1) for log in (ours, theirs)):
            return False  # a loss record only stands for the other side's record
        # A recovery may have moved our record, unless that is later than all of theirs.
        a = _read_slot(old, key, offset)
        b = _read_slot(new, key, theirs.log_end - 1 if is_rewritten else offset)
        if a is None or b is None or not (a.second and b.second):
            return False
        if is_rewritten:
            return a.second > b.second
        return a.second != b.second or (a.before == b.before and a.crc != b.crc)

    if is_replaced(first):
        return {"all"}
    return {"some" if is_replaced(last) else None}


def _read_slot(plan: Plan, key: PartitionKey, offset: int) -> Slot | None:
    segments = (it.segment for it in reversed(plan.partitions[key].log.segments))
    if segment := next((it for it in segments if it.base <= offset), None):
        with (
            suppress(OSError),
            open_file(os.path.join(plan.log_dir, segment.checksums_path)) as file,
        ):
            return ChecksumFile(file.pread, file.size, segment.base, segment.size).find(offset)
    return None
