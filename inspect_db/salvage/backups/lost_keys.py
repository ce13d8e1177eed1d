"""Find the records of a backup that a compacted log has lost, although compaction would keep them.

Gaps in the offsets are normal in a compacted log, so the log alone cannot show that the segment
after a compacted one was deleted. A backup can, because compaction removes only a record outside a
transaction whose key has a later value.

Suppose that the backup has key ``k`` at offset 7, and the log has a gap there. If the log has ``k``
at offset 12, compaction explains the gap. If it has no later ``k``, the record is lost.

The comparison with the backup supplies the candidates, but has read only part of the log. This
module searches the rest for later values. ``scrub`` then decides whether to restore what remains.

Source: docs/spec/segments.md, section 13.
"""

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.interfaces import SegmentScan
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.shared_records import read_chunks
from inspect_db.salvage.reading.log import Log


def find_lost_records(
    comparison: Comparison, key: PartitionKey, read_filled_log: Callable[[PartitionKey], Log]
) -> dict[int, tuple[bytes, str]]:
    """Return ``{offset: (record key, backup's segment path)}`` for the partition ``key``.

    The record key is empty for a record that compaction never removes. Losses that the log itself
    shows, and offsets before its start, are filled from backups in an earlier step.
    ``read_filled_log`` returns the log after that step.
    """
    own_side, backup_side = comparison.list_sides(key)
    shared = comparison.compare(key)
    # ``unseen_keys`` maps each candidate key to its last offset in the backup. A record that
    # compaction never removes is listed under its offset instead of its key.
    release_ages = {comparison.plan.release.age, comparison.backup.plan.release.age}
    if not shared.unseen_keys or "later" in release_ages:
        return {}
    segments = own_side.partition.log.segments
    own_bases = [scan.segment.base for scan in segments]
    # Only an undamaged, compacted segment can hide a loss.
    may_hide_loss = [
        own_side.partition.log.is_compacted(it) and it.end == "clean" for it in segments
    ]
    candidates = {
        record_key: offset
        for record_key, offset in shared.unseen_keys.items()
        if offset >= own_bases[0] and may_hide_loss[bisect_right(own_bases, offset) - 1]
    }
    if not candidates:
        return {}
    offsets = np.array(sorted(candidates.values()), np.uint64)
    # An offset that the log has with another key is a differing record, and not a lost one.
    is_in_log = np.zeros(len(offsets), np.bool_)
    first_segment = bisect_right(own_bases, int(offsets[0])) - 1
    # The later values are usually in the segments that are newer than the backup.
    # A chunk is a batch of records. It ticks off the offsets and the keys that it has.
    for chunk in read_chunks(own_side, reversed(segments[first_segment:])):
        start, end = np.searchsorted(offsets, chunk.offsets[[0, -1]]).tolist()
        is_in_log[start : end + 1] |= np.isin(offsets[start : end + 1], chunk.offsets)
        last_offset_by_key = chunk.find_last_offsets()
        for record_key in last_offset_by_key.keys() & candidates.keys():
            if last_offset_by_key[record_key] >= candidates[record_key]:
                del candidates[record_key]
        if not candidates:
            return {}
    absent_offsets = set(offsets[~is_in_log].tolist())
    absent_offsets.difference_update(backup_side.partition.log.changed_offsets)  # unknown keys
    log = read_filled_log(key)
    # A later value can also be among the records that were taken from backups.
    for _, record in log.read_records(log.select_backup_extents()):
        if record.key in candidates and record.offset >= candidates[record.key]:
            del candidates[record.key]
    absent_keys = {
        record_key: offset for record_key, offset in candidates.items() if offset in absent_offsets
    }
    return _select_hidden_losses(absent_keys, log, own_bases, shared.unequal_backup_segments)


def _select_hidden_losses(
    absent_keys: Mapping[bytes | int, int],
    log: Log,
    own_bases: Sequence[int],
    backup_scans: Sequence[SegmentScan],
) -> dict[int, tuple[bytes, str]]:
    """Select the absent records that lie in a compacted gap, unless a known loss explains them."""
    backup_bases = [scan.segment.base for scan in backup_scans]
    gap_starts = [gap.first for gap in log.gaps]
    if log.has_unfilled_tail():
        last_loss = log.end
    else:
        ends = [gap.last for gap in log.gaps if gap.is_loss] + [it.last for it in log.given_up]
        last_loss = max(ends, default=-1)
    lost_records = {}
    for record_key, offset in absent_keys.items():
        gap = log.gaps[bisect_right(gap_starts, offset) - 1] if log.gaps else None
        if not gap or gap.reason != "compacted" or offset > gap.last:
            continue
        segment = backup_scans[bisect_right(backup_bases, offset) - 1].segment
        # If records after this one are known to be lost, the key's later value was probably among
        # them. Then the record counts as lost only if its whole segment is gone.
        if offset > last_loss or segment.base not in own_bases:
            lost_records[offset] = (
                record_key if isinstance(record_key, bytes) else b"",
                segment.path,
            )
    return lost_records
