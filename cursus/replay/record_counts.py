"""Count the records that a directory holds for consumers, as a salvage would save them."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from cursus.replay.changes.commit import staged_records
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.copied_folders import MISMATCH, count_records
from cursus.replay.interfaces import SegmentScan
from cursus.replay.plan import Partition, Plan


def readable_records(plan: Plan, keys: Iterable[PartitionKey]) -> int:
    """The records of these partitions, also after damage, and those of decided commits.

    Markers and the records of aborted transactions do not count. A repeated offset counts once.
    """
    partitions = {key: plan.partitions[key] for key in keys}
    count = sum(in_oldest_segments(it, len(it.log.segments)) for it in partitions.values())
    for state in plan.journal.transactions.values():
        for key, staged in staged_records(state).items() if state.state == "committing" else ():
            # Otherwise nothing shows which of them were already counted in the log.
            if (found := partitions.get(key)) and found.live and not found.log.damaged:
                count += len(found.transactions.missing(staged))
    return count


def find_foreign_folders(plan: Plan) -> dict[str, str]:
    """The folders with records of another topic, each with the most common such name."""
    named: dict[str, Counter[str]] = {}
    for item in plan.findings:
        if item.code == MISMATCH and "found_topic" in item.detail:
            folder = item.path.partition("/")[0]
            counts = named.setdefault(folder, Counter())
            counts[str(item.detail["found_topic"])] += count_records(item.detail)
    return {folder: counts.most_common(1)[0][0] for folder, counts in named.items()}


def in_oldest_segments(partition: Partition, segments: int) -> int:
    """The readable records in this number of segments.

    An aborted transaction is attributed to the segment in which it begins.
    """
    scans, index = partition.log.segments[:segments], partition.transactions
    runs = sorted(run for scan in scans for run in _runs(scan))
    frames = _distinct(runs)
    markers = sum(partition.markers.get(scan.segment.path, 0) for scan in scans)
    end = max((scan.expected_next for scan in scans), default=0)
    aborted = [
        records
        for key, records in index.open.items()
        if records.first_offset < end
        and key in index.markers
        and index.markers[key].kind == "abort"
    ]
    if frames == sum(run.records for run in runs):
        return max(frames - markers - sum(records.count for records in aborted), 0)
    # Markers and aborted records are repeated too, and must be subtracted only once.
    offsets = index.marker_offsets().data
    seen = sum(bisect_left(offsets, run.stop) - bisect_left(offsets, run.start) for run in runs)
    markers -= max(seen - bisect_left(offsets, end), 0)
    for records in aborted:
        sequences = sorted(_Run(a, b + 1, b + 1 - a) for a, b in records.sequences)
        frames -= _distinct(sequences) or records.count
    return max(frames - markers, 0)


class _Run(NamedTuple):
    """A number of records in a range of offsets. After a compaction, they do not fill it."""

    start: int
    stop: int
    records: int


def _runs(scan: SegmentScan) -> Iterator[_Run]:
    if scan.first_offset is not None and scan.last_offset is not None:
        yield _Run(scan.first_offset, scan.last_offset + 1, scan.record_count)
    for run in scan.unreachable:
        yield _Run(run.first_offset, run.last_offset + 1, run.records)


def _distinct(runs: Iterable[_Run]) -> int:
    """The records of sorted runs. Runs that overlap cannot have more records than offsets."""
    joined: list[_Run] = []
    for run in runs:
        if joined and run.start < joined[-1].stop:
            start, stop = joined[-1].start, max(joined[-1].stop, run.stop)
            joined[-1] = _Run(start, stop, min(joined[-1].records + run.records, stop - start))
        else:
            joined.append(run)
    return sum(run.records for run in joined)
