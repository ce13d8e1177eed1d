"""Find the records of a backup that a compacted log lacks, although compaction would keep them.

A compacted segment permits gaps, so the directory alone cannot see that the segment after it is
gone. But compaction removes only a record outside a transaction whose key has a later value.

Source: docs/spec/segments.md, section 13.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import compress

import numpy as np

from cursus import layout
from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.salvage.comparison import Comparison
from inspect_db.salvage.shared_records import read_parts


def find_lost_records(each: Comparison, key: PartitionKey) -> dict[int, tuple[bytes, str]]:
    """The key and the backup's file of each lost record, by offset.

    The key is empty for a record that compaction never removes. Gaps that the directory itself
    shows as a loss are left to ``backfill``, and so is everything before the start of its log.
    """
    ours, theirs = each.list_sides(key)
    log, shared = ours.partition.log, each.compare(key)
    is_later = "later" in {each.plan.release.age, each.copy.plan.release.age}
    if key[0] == layout.INTERNAL_TOPIC or is_later or not log.was_compacted:
        return {}
    bases = [scan.segment.base for scan in log.segments]
    # What a damaged segment lacks is no secret, and it may have had the later value of a key.
    broken = (n for n, scan in enumerate(log.segments) if scan.end in {"damaged", "unreadable"})
    hiding = {n for n, scan in enumerate(log.segments) if scan.segment.gaps_allowed} - set(broken)
    stop = bases[-1] if shared.parted_at is None else min(bases[-1], shared.parted_at)
    unmatched = [it for it in shared.unmatched if (it.segment.following or stop) > log.log_start]
    if not any(scan.segment.base < stop for scan in unmatched):
        return {}
    # The last offset of each key. A record that compaction never removes is its own key.
    latest: dict[bytes | int, int] = {}
    for part in read_parts(theirs, unmatched):
        offsets = part.offsets.tolist()
        latest.update(
            zip([a or b for a, b in zip(part.keys, offsets, strict=True)], offsets, strict=True)
        )
    wanted = {
        name: offset
        for name, offset in latest.items()
        if offset < stop and bisect_right(bases, offset) - 1 in hiding
    }
    del latest
    lacking = np.array(sorted(wanted.values()), np.uint64)
    present = np.zeros(len(lacking), np.bool_)
    first = max(bisect_right(bases, min(wanted.values(), default=stop)) - 1, 0)
    for part in read_parts(ours, log.segments[first:]) if wanted else ():
        start, end = np.searchsorted(lacking, part.offsets[[0, -1]]).tolist()
        present[start : end + 1] |= np.isin(lacking[start : end + 1], part.offsets)
        later = dict(zip(part.keys, part.offsets.tolist(), strict=True))
        for name in later.keys() & wanted.keys():
            if later[name] >= wanted[name]:
                del wanted[name]
        if not wanted:
            break
    absent = set(compress(lacking.tolist(), ~present))
    starts = [scan.segment.base for scan in unmatched]
    return {
        offset: (
            name if isinstance(name, bytes) else b"",
            unmatched[bisect_right(starts, offset) - 1].segment.path,
        )
        for name, offset in wanted.items()
        if offset in absent
    }
