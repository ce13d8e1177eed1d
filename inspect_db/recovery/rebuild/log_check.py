"""Compare a written log with its plan, and so with the salvage, without reading it again.

The startup check of the result has already counted the records of each segment, checked that their
offsets ascend, and compared each record with its checksum.
"""

from collections.abc import Iterator, Sequence

from cursus.console.terminal import format_range
from cursus.formats.segment.loss_record import Loss, count_lost
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import SegmentScan
from inspect_db.recovery.rebuild.log_segments import SegmentPlan


def list_problems(
    log: CheckedLog,
    segments: Sequence[SegmentPlan],
    losses: Sequence[Loss],
    served: int,
    *,
    checksums: bool,
) -> Iterator[str]:
    """Yield what is wrong. ``served`` is the number of records that the salvage counts on."""
    if [it.segment.base for it in log.segments] != [it.base for it in segments]:
        yield "it has other segments than planned"
        return
    for scan, segment in zip(log.segments, segments, strict=True):
        if problem := _compare_segment(scan, segment, checksums=checksums):
            yield f"{scan.segment.path} {problem}"
    if log.changed_offsets:
        yield f"the record at offset {min(log.changed_offsets)} does not match its checksum"
    for first, last, _ in losses:
        first = max(first, log.log_start)  # the start record has the rest
        if first <= last and count_lost(log.lost_offsets, first, last + 1) <= last - first:
            yield f"no loss record explains {format_range('offset', first, last)}"
    markers = sum(int(it.extents["marker_count"].sum()) for it in segments)
    if (count := log.record_count - markers) < served:
        yield f"it has {count:,} records, but the salvage has found {served:,}"


def _compare_segment(scan: SegmentScan, segment: SegmentPlan, *, checksums: bool) -> str | None:
    extents = segment.extents
    if scan.end != "clean" or scan.findings:
        return "is damaged"
    if (scan.segment.size, scan.record_count) != (segment.size, segment.record_count):
        return (
            f"has {scan.record_count:,} records in {scan.segment.size:,} bytes, "
            f"not {segment.record_count:,} in {segment.size:,}"
        )
    if len(extents):
        last = int(extents["offset"][-1]) + int(extents["record_count"][-1]) - 1
        if (scan.first_offset, scan.last_offset) != (int(extents["offset"][0]), last):
            return "has other offsets than planned"
    if scan.segment.gaps_allowed != segment.needs_marker:
        return "has a wrong compaction marker, or lacks one"
    has_slot = extents["checked"] & ~extents["is_loss_record"]
    if checksums and scan.checked_records < extents["record_count"][has_slot].sum():
        return "has lost checksums"
    return None
