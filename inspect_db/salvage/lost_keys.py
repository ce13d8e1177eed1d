"""Find the records of a backup that a compacted log has lost, although compaction would keep them.

``scrub`` calls this for each partition and backup.

A compacted segment permits gaps, so the directory alone cannot see that the segment after it is
gone. But compaction removes only a record outside a transaction whose key has a later value.

Source: docs/spec/segments.md, section 13.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable

import numpy as np

from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.salvage.comparison import Comparison
from inspect_db.salvage.log import Log
from inspect_db.salvage.shared_records import read_chunks


def find_lost_records(
    comparison: Comparison, key: PartitionKey, read_filled_log: Callable[[PartitionKey], Log]
) -> dict[int, tuple[bytes, str]]:
    """The key and the backup's file of each lost record, by offset.

    The key is empty for a record that compaction never removes. Gaps that the directory itself
    shows as a loss are left to ``backfill``, and so is everything before the start of its log.
    ``read_filled_log`` gives the log after these gaps were filled.
    """
    own_side, shared = comparison.list_sides(key)[0], comparison.compare(key)
    # ``unseen_keys`` has the backup's keys for which no value as late has been met in this log,
    # with their last offsets. A record that compaction never removes has its offset as its key.
    if not shared.unseen_keys or "later" in {
        comparison.plan.release.age,
        comparison.copy.plan.release.age,
    }:
        return {}
    segments = own_side.partition.log.segments
    bases = [scan.segment.base for scan in segments]
    # Only an undamaged, compacted segment can hide a loss.
    may_hide_loss = [it.segment.gaps_allowed and it.end == "clean" for it in segments]
    unseen = {
        name: offset
        for name, offset in shared.unseen_keys.items()
        if offset >= bases[0] and may_hide_loss[bisect_right(bases, offset) - 1]
    }
    if not unseen:
        return {}
    offsets = np.array(sorted(unseen.values()), np.uint64)
    present = np.zeros(len(offsets), np.bool_)  # with another key, which is a difference
    first = bisect_right(bases, int(offsets[0])) - 1
    # The later values are usually in the segments that are newer than the backup.
    for part in read_chunks(own_side, reversed(segments[first:])):
        start, end = np.searchsorted(offsets, part.offsets[[0, -1]]).tolist()
        present[start : end + 1] |= np.isin(offsets[start : end + 1], part.offsets)
        later = part.find_last_offsets()
        for name in later.keys() & unseen.keys():
            if later[name] >= unseen[name]:
                del unseen[name]
        if not unseen:
            return {}
    absent, log = set(offsets[~present].tolist()), read_filled_log(key)
    # A later value can also be among the records that were taken from backups.
    for _, record in log.records(log.good[log.good["segment"] >= len(log.own)]):
        if record.offset >= unseen.get(record.key, record.offset + 1):
            del unseen[record.key]
    # ``unmatched`` has the backup's segments whose bytes differ from the directory's.
    backup_bases, gap_starts = (
        [it.segment.base for it in shared.unmatched],
        [it.first for it in log.gaps],
    )
    losses = [gap.last for gap in log.gaps if gap.is_loss]
    last_loss = max(losses, default=-1) if log.tail() in {None, *log.repaired} else log.end
    lost_records = {}
    for name, offset in unseen.items():
        gap = log.gaps[bisect_right(gap_starts, offset) - 1] if log.gaps else None
        if offset not in absent or not gap or gap.reason != "compacted" or offset > gap.last:
            continue
        segment = shared.unmatched[bisect_right(backup_bases, offset) - 1].segment
        # If the segment is still there, the later value was probably among the known losses.
        if offset > last_loss or segment.base not in bases:
            lost_records[offset] = name if isinstance(name, bytes) else b"", segment.path
    return lost_records
