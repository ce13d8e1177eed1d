"""Count the records in a log directory that consumers could receive, without reading it again.

The counts come from the ``Plan``, the result of the startup check, and equal what ``inspect-db
salvage`` would export. Commands use them to say how much data a directory holds, or would lose. For
each partition, the count is::

    records at distinct offsets, including those that follow damage
    - commit and abort markers
    - records of aborted transactions
    + records that a decided commit has yet to write

A transaction first stores (*stages*) its records in the transaction journal. Its commit is
*decided* once the journal says ``committing``, even if the records are not in the log yet.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from cursus.replay.changes.commit import staged_records
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.copied_folders import MISMATCH, count_records
from cursus.replay.interfaces import SegmentScan
from cursus.replay.plan import Partition, Plan


def count_readable_records(plan: Plan, keys: Iterable[PartitionKey]) -> int:
    """Count the records of these partitions, also after damage, and those of decided commits.

    Markers and the records of aborted transactions do not count. A repeated offset counts once.
    """
    partitions = {key: plan.partitions[key] for key in keys}
    count = sum(
        count_in_oldest_segments(partition, len(partition.log.segments))
        for partition in partitions.values()
    )
    for transaction in plan.journal.transactions.values():
        if transaction.state != "committing":
            continue
        for key, staged in staged_records(transaction).items():
            # Only an intact log that the broker opens shows which records were already counted.
            target = partitions.get(key)
            if target and target.is_opened_by_broker and not target.log.damaged:
                count += len(target.transactions.find_missing_records(staged))
    return count


def find_foreign_folders(plan: Plan) -> dict[str, str]:
    """Map each directory that has records of another topic to the most common such topic."""
    topics_by_directory: dict[str, Counter[str]] = {}
    for item in plan.findings:
        if item.code == MISMATCH and "found_topic" in item.detail:
            directory = item.path.partition("/")[0]
            counts = topics_by_directory.setdefault(directory, Counter())
            counts[str(item.detail["found_topic"])] += count_records(item.detail)
    return {
        directory: counts.most_common(1)[0][0] for directory, counts in topics_by_directory.items()
    }


def count_in_oldest_segments(partition: Partition, segments: int) -> int:
    """Count the readable records in the first ``segments`` segments of a partition.

    An aborted transaction is attributed to the segment in which it begins.
    """
    scans = partition.log.segments[:segments]
    index = partition.transactions
    runs = sorted(run for scan in scans for run in _list_runs(scan))
    distinct_records = _count_distinct(runs)
    marker_count = sum(partition.markers.get(scan.segment.path, 0) for scan in scans)
    end = max((scan.expected_next for scan in scans), default=0)
    aborted = [
        records
        for key, records in index.data_records.items()
        if records.first_offset < end
        and key in index.markers
        and index.markers[key].kind == "abort"
    ]
    # In a damaged log, runs can overlap, so that one record is stored twice.
    has_repeated_offsets = distinct_records != sum(run.records for run in runs)
    if has_repeated_offsets:
        # Markers and aborted records are repeated too, and must be subtracted only once.
        marker_count -= _count_repeated_markers(index.marker_offsets().data, runs, end)
        aborted_count = sum(
            _count_distinct_sequences(records.sequences) or records.count for records in aborted
        )
    else:
        aborted_count = sum(records.count for records in aborted)
    return max(distinct_records - marker_count - aborted_count, 0)


def _count_repeated_markers(offsets: Sequence[int], runs: Iterable[_OffsetRun], end: int) -> int:
    """Count the extra copies of the markers at the sorted ``offsets`` in overlapping ``runs``.

    A marker is assumed to occur once in each run that covers its offset. With the runs 0-9 and
    5-14, a marker at offset 7 has one extra copy.
    """
    copies = sum(bisect_left(offsets, run.stop) - bisect_left(offsets, run.start) for run in runs)
    distinct = bisect_left(offsets, end)
    return max(copies - distinct, 0)


def _count_distinct_sequences(ranges: Iterable[tuple[int, int]]) -> int:
    """Count the distinct producer sequence numbers in ranges that may overlap."""
    runs = (_OffsetRun(first, last + 1, records=last + 1 - first) for first, last in ranges)
    return _count_distinct(sorted(runs))


class _OffsetRun(NamedTuple):
    """A number of records in a range of offsets. After a compaction, they do not fill it."""

    start: int
    stop: int
    records: int


def _list_runs(scan: SegmentScan) -> Iterator[_OffsetRun]:
    """Yield the records before any damage, and then each series of valid records after it."""
    if scan.first_offset is not None and scan.last_offset is not None:
        yield _OffsetRun(scan.first_offset, scan.last_offset + 1, scan.record_count)
    for run in scan.unreachable:
        yield _OffsetRun(run.first_offset, run.last_offset + 1, run.records)


def _count_distinct(runs: Iterable[_OffsetRun]) -> int:
    """Count the records of sorted runs. Overlapping runs cannot have more records than offsets."""
    joined: list[_OffsetRun] = []
    for run in runs:
        if joined and run.start < joined[-1].stop:
            start, stop = joined[-1].start, max(joined[-1].stop, run.stop)
            joined[-1] = _OffsetRun(
                start, stop, min(joined[-1].records + run.records, stop - start)
            )
        else:
            joined.append(run)
    return sum(run.records for run in joined)


def count_without_markers(
    plan: Plan, key: PartitionKey, first: int, last: int, offsets: int
) -> int:
    """Count the application records among this many ``offsets`` from ``first`` to ``last``."""
    index = plan.partitions[key].transactions
    return max(0, offsets - index.count_markers(last + 1) + index.count_markers(first))
