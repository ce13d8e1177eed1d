"""Find missing and repeated offsets in a log that has records of older upstream releases.

Those releases wrote records out of order, even across the end of a segment. So the startup check
cannot simply compare neighbouring segments. This module sorts the ranges of consecutive offsets
from all segments, and checks that each offset occurs exactly once::

    first segment    0-7, 9
    second segment   8, 12-20
    sorted           0-7, 8, 9, 12-20     offsets 10 and 11 are missing

The earliest releases need a second check. Their segments are *numbered*: the file name has a serial
number instead of a base offset. Their records may store no offsets either, so that the scan counts
them, and a loss leaves no gap. It shows only as a missing file number or a file that is too short.
All offsets after it are marked ``estimated``.

Source: docs/spec/older-generations.md.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice, pairwise
from typing import Final, NamedTuple

from cursus import layout
from cursus.catalogue.findings import Finding, Lost, finding
from cursus.console.terminal import format_range
from cursus.replay.finding_limits import MAX_FINDINGS
from cursus.replay.interfaces import SegmentRef, SegmentScan
from cursus.replay.survey.numbered import find_too_short_segments
from cursus.replay.verdicts import startup_step_of_log

#: Stands for the index of a segment that retention has removed.
_DELETED: Final = -1


class _OffsetRange(NamedTuple):
    """Consecutive offsets, and the index of their segment among the live ones."""

    first: int
    last: int
    segment_index: int


def has_older_segments(scans: Sequence[SegmentScan]) -> bool:
    """Did an older release write some of these segments?"""
    return any(scan.layouts or scan.segment.number is not None for scan in scans)


def check_older_offsets(
    live: Sequence[SegmentScan], deleted: Sequence[SegmentScan]
) -> list[Finding]:
    """Check the ``live`` segments of a partition. Retention has removed the ``deleted`` ones."""
    findings = list(_report_lost_files(live))
    reported = {item.path for item in findings if item.code == "segment_offsets_gap"}
    problems = _report_gaps_and_overlaps(live, deleted, reported)
    findings += islice(problems, MAX_FINDINGS)
    if first_omitted := next(problems, None):
        total = MAX_FINDINGS + 1 + sum(1 for _ in problems)
        text = f"only {MAX_FINDINGS:,} of {total:,} gaps and overlaps of this partition are listed"
        findings.append(finding("check_limit_reached", first_omitted.path, message=text))
    return findings


def _make_finding(
    code: str, ref: SegmentRef, text: str, lost: Lost | None = None, **detail: int
) -> Finding:
    """Describe a problem. In ``__consumer_offsets`` (``internal``), it prevents startup."""
    return finding(
        code,
        ref.path,
        position=0,
        message=text,
        effect="refuses" if ref.internal else None,
        step=startup_step_of_log(ref.internal),
        lost=lost,
        topic=ref.topic,
        partition=ref.partition,
        **detail,  # type: ignore[arg-type]
    )


def _report_lost_files(live: Sequence[SegmentScan]) -> Iterator[Finding]:
    """Report numbered segments that are missing or too short. Offsets may not show this."""
    too_short_paths = find_too_short_segments([scan.segment for scan in live])
    expected_number = previous_end = 0
    for scan, next_scan in zip(live, [*live[1:], None], strict=True):
        ref = scan.segment
        if ref.number is None:
            return
        # A file is missing. If the stored offsets show a gap too, leave the report to
        # ``_report_gaps_and_overlaps``, which can name the missing records.
        if ref.number != expected_number and (ref.estimated or ref.base <= previous_end):
            first_name, last_name = (
                layout.numbered_log(ref.partition, n) for n in (expected_number, ref.number - 1)
            )
            what = (
                f"{first_name} is"
                if first_name == last_name
                else f"{first_name} to {last_name} are"
            )
            text = f"{what} missing before this segment, so all later offsets are unknown"
            yield _make_finding("segment_offsets_gap", ref, text, Lost())
        if (
            ref.path in too_short_paths
            and scan.end == "clean"
            and next_scan
            and next_scan.segment.estimated
        ):
            text = "the segment is too short to have been closed, so all later offsets are unknown"
            item = _make_finding("segment_ends_early", ref, text, Lost())
            yield item if ref.internal else replace(item, severity="warning", effect="data_missing")
        expected_number, previous_end = ref.number + 1, scan.expected_next


def _list_offset_ranges(scan: SegmentScan) -> Sequence[tuple[int, int]]:
    """Return the first and last offset of each run of consecutive offsets in a segment."""
    if scan.ranges or scan.first_offset is None or scan.last_offset is None:
        return scan.ranges
    return [(scan.first_offset, scan.last_offset)]


def _report_gaps_and_overlaps(
    live: Sequence[SegmentScan], deleted: Sequence[SegmentScan], reported: set[str]
) -> Iterator[Finding]:
    """Report each gap and overlap, except for gaps before the segments in ``reported``."""
    explained = _find_explained_ranges(live)
    # The releases with numbered segments had no retention, so their logs begin at offset 0.
    expected = live[0].segment.base if live[0].segment.number is None else 0
    # A deleted segment can fill a gap, but only live ones can repeat an offset. So overlaps are
    # measured against the highest live offset so far, and the index of its segment.
    highest_live_offset = -1
    index_of_highest = 0
    for first, last, index in _sort_offset_ranges(live, deleted):
        is_live = index != _DELETED
        scan = live[index] if is_live else live[0]  # a finding needs a live file
        ref = scan.segment
        in_same_segment = index == index_of_highest and highest_live_offset >= 0
        last_repeated = min(last, highest_live_offset)
        if first > expected:
            if ref.path not in reported and not _covers(explained, expected, first - 1):
                yield _report_gap(ref, expected, first, in_same_segment=in_same_segment)
        elif (
            is_live and first <= last_repeated and not _any_compacted(scan, live[index_of_highest])
        ):
            text = f"the log has {format_range('offset', first, last_repeated)} more than once"
            code = "record_offset_not_contiguous" if in_same_segment else "segment_offsets_overlap"
            yield _make_finding(code, ref, text, first=first, previous_last=last_repeated)
        expected = max(expected, last + 1)
        if is_live and last > highest_live_offset:
            highest_live_offset, index_of_highest = last, index


def _sort_offset_ranges(
    live: Sequence[SegmentScan], deleted: Sequence[SegmentScan]
) -> list[_OffsetRange]:
    """Return the ranges of all segments, sorted by their first offsets."""
    ranges: list[_OffsetRange] = []
    for index, scan in enumerate(live):
        ranges += (_OffsetRange(*bounds, index) for bounds in _list_offset_ranges(scan))
    # An empty last segment adds an empty range, so that a gap before it is found.
    if live[-1].first_offset is None and live[-1].end in {"clean", "torn"}:
        base = live[-1].segment.base
        ranges.append(_OffsetRange(first=base, last=base - 1, segment_index=len(live) - 1))
    # A late record can be in a segment that retention has removed.
    for scan in deleted:
        ranges += (_OffsetRange(*bounds, _DELETED) for bounds in _list_offset_ranges(scan))
    return sorted(ranges)


def _report_gap(ref: SegmentRef, start: int, end: int, *, in_same_segment: bool) -> Finding:
    """Report that the offsets from ``start`` up to, but without, ``end`` are missing."""
    lost = Lost(records=end - start, first_offset=start, last_offset=end - 1)
    verb = "is" if lost.records == 1 else "are"
    text = f"{format_range('record', start, end - 1)} {verb} missing"
    if in_same_segment:
        return _make_finding(
            "record_offset_not_contiguous", ref, text, lost, expected=start, found=end
        )
    text += " before this segment"
    return _make_finding("segment_offsets_gap", ref, text, lost, first=end, previous_last=start - 1)


def _any_compacted(*scans: SegmentScan) -> bool:
    """Does a range of one of the segments include offsets that compaction has removed?"""
    return any(scan.segment.gaps_allowed for scan in scans)


def _find_explained_ranges(live: Sequence[SegmentScan]) -> list[tuple[int, int]]:
    """Return the ranges in which compaction, or damage that has its own finding, explains a gap."""
    ends = [max(after.segment.base, after.first_offset or 0) for _, after in pairwise(live)]
    return [
        (scan.segment.base, end)
        for scan, end in zip(live, [*ends, layout.MAX_OFFSET + 1], strict=True)
        if scan.segment.gaps_allowed or scan.end in {"damaged", "unreadable"}
    ]


def _covers(ranges: Sequence[tuple[int, int]], first: int, last: int) -> bool:
    """Do ``ranges``, whose ends are exclusive, cover the offsets ``first`` to ``last``?"""
    first_candidate = max(bisect_right(ranges, (first, first)) - 1, 0)
    for begin, end in ranges[first_candidate:]:
        if begin > first:
            break
        first = max(first, end)
    return first > last
