"""Count the records that a directory holds for consumers, as a salvage would save them."""

from __future__ import annotations

from collections.abc import Iterable

from cursus.replay.changes.commit import staged_records
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Partition, Plan


def readable_records(plan: Plan, keys: Iterable[PartitionKey]) -> int:
    """The records of these partitions, also after damage, and those of decided commits.

    Markers and the records of aborted transactions do not count.
    """
    partitions = {key: plan.partitions[key] for key in keys}
    count = sum(in_oldest_segments(it, len(it.log.segments)) for it in partitions.values())
    for state in plan.journal.transactions.values():
        for key, staged in staged_records(state).items() if state.state == "committing" else ():
            # Otherwise nothing shows which of them were already counted in the log.
            if (found := partitions.get(key)) and found.live and not found.log.damaged:
                count += len(found.transactions.missing(staged))
    return count


def in_oldest_segments(partition: Partition, segments: int) -> int:
    """The readable records in this number of segments.

    An aborted transaction is attributed to the segment in which it begins.
    """
    scans, index = partition.log.segments[:segments], partition.transactions
    frames = sum(scan.record_count + sum(run.records for run in scan.unreachable) for scan in scans)
    markers = sum(partition.markers.get(scan.segment.path, 0) for scan in scans)
    end = max((scan.expected_next for scan in scans), default=0)
    aborted = sum(
        records.count
        for key, records in index.open.items()
        if records.first_offset < end
        and key in index.markers
        and index.markers[key].kind == "abort"
    )
    return max(frames - markers - aborted, 0)
