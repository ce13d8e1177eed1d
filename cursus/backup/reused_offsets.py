"""Find the topics that have other records at the same offsets after a replacement.

A topic that was truncated, or deleted and created again, can have more records in a backup than it
has now. The counts then hide that all its present records are lost. The same holds for the records
since an earlier restore. This reads only two checksums of each partition and side.
``inspect-db diff`` compares every record.
"""

import os
from contextlib import suppress
from typing import Literal

from cursus.evidence.fs.files import open_file
from cursus.formats.recovery.salvage_report import RESTORE_PRODUCER
from cursus.formats.segment.record_checksums import ChecksumFile, Slot
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Plan

Share = Literal["all", "some"]


def find_replaced_records(old: Plan, new: Plan) -> dict[str, Share]:
    """Return the topics of which ``new`` has other records, and how many they replace."""
    shares: dict[str, set[Share | None]] = {}
    for key in old.partitions.keys() & new.partitions.keys():
        if old.partitions[key].log.record_count and not old.partitions[key].log.internal:
            shares.setdefault(key[0], set()).update(_compare_partition(old, new, key))
    return {
        topic: "all" if found == {"all"} else "some"
        for topic, found in shares.items()
        if found - {None}
    }


def _compare_partition(old: Plan, new: Plan, key: PartitionKey) -> set[Share | None]:
    """Return ``None`` for a log that may be the same, and nothing if no offset is in both."""
    ours, theirs = old.partitions[key], new.partitions[key]
    # A recovery gives records another producer and epoch, but keeps their times.
    is_rewritten = RESTORE_PRODUCER in {*ours.producers.from_log, *theirs.producers.from_log}
    if old.find_lifecycle_epoch(key[0]) != new.find_lifecycle_epoch(key[0]) and not is_rewritten:
        return {"all"}
    first = max(ours.log.first_offset or 0, theirs.log.first_offset or 0)
    last = min(ours.log.log_end, theirs.log.log_end) - 1
    if first > last:
        return set()

    def differs(offset: int) -> bool:
        a, b = _read_slot(old, key, offset), _read_slot(new, key, offset)
        if a is None or b is None or not (a.second and b.second):
            return False
        has_other_content = a.before == b.before and a.crc != b.crc
        return a.second != b.second or (has_other_content and not is_rewritten)

    if differs(first):
        return {"all"}
    return {"some" if differs(last) else None}


def _read_slot(plan: Plan, key: PartitionKey, offset: int) -> Slot | None:
    segments = (it.segment for it in reversed(plan.partitions[key].log.segments))
    if segment := next((it for it in segments if it.base <= offset), None):
        with (
            suppress(OSError),
            open_file(os.path.join(plan.log_dir, segment.checksums_path)) as file,
        ):
            return ChecksumFile(file.pread, file.size, segment.base, segment.size).find(offset)
    return None
