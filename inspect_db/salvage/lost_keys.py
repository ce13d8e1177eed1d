"""Find the records of a backup that a compacted log lacks, although compaction would keep them.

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
from inspect_db.salvage.shared_records import read_parts


def find_lost_records(
    each: Comparison, key: PartitionKey, read_filled_log: Callable[[PartitionKey], Log]
) -> dict[int, tuple[bytes, str]]:
    """The key and the backup's file of each lost record, by offset.

    The key is empty for a record that compaction never removes. Gaps that the directory itself
    shows as a loss are left to ``backfill``, and so is everything before the start of its log.
    ``read_filled_log`` gives the log after these gaps were filled.
    """
    ours, shared = each.list_sides(key)[0], each.compare(key)
    if not shared.unseen_keys or "later" in {each.plan.release.age, each.copy.plan.release.age}:
        return {}
    segments = ours.partition.log.segments
    bases = [scan.segment.base for scan in segments]
    hides = [it.segment.gaps_allowed and it.end == "clean" for it in segments]
    wanted = {
        name: offset
        for name, offset in shared.unseen_keys.items()
        if offset >= bases[0] and hides[bisect_right(bases, offset) - 1]
    }
    if not wanted:
        return {}
    offsets = np.array(sorted(wanted.values()), np.uint64)
    present = np.zeros(len(offsets), np.bool_)  # with another key, which is a difference
    first = bisect_right(bases, int(offsets[0])) - 1
    # The later values are usually in the segments that are newer than the backup.
    for part in read_parts(ours, reversed(segments[first:])):
        start, end = np.searchsorted(offsets, part.offsets[[0, -1]]).tolist()
        present[start : end + 1] |= np.isin(offsets[start : end + 1], part.offsets)
        later = part.find_last_offsets()
        for name in later.keys() & wanted.keys():
            if later[name] >= wanted[name]:
                del wanted[name]
        if not wanted:
            return {}
    absent, log = set(offsets[~present].tolist()), read_filled_log(key)
    for _, record in log.records(log.good[log.good["segment"] >= len(log.own)]):
        if record.offset >= wanted.get(record.key, record.offset + 1):
            del wanted[record.key]
    starts, firsts = [it.segment.base for it in shared.unmatched], [it.first for it in log.gaps]
    losses = [gap.last for gap in log.gaps if gap.is_loss]
    last_loss = max(losses, default=-1) if log.tail() in {None, *log.repaired} else log.end
    found = {}
    for name, offset in wanted.items():
        gap = log.gaps[bisect_right(firsts, offset) - 1] if log.gaps else None
        if offset not in absent or not gap or gap.reason != "compacted" or offset > gap.last:
            continue
        segment = shared.unmatched[bisect_right(starts, offset) - 1].segment
        # If the segment is still there, the later value was probably among the known losses.
        if offset > last_loss or segment.base not in bases:
            found[offset] = name if isinstance(name, bytes) else b"", segment.path
    return found
