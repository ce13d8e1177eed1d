"""Find missing and repeated offsets in a log that has records of older upstream releases.

Those releases wrote records out of order, so ``segments`` cannot simply compare neighbouring
segments, and calls :func:`check_older_offsets` instead. The log is complete if each offset occurs
exactly once. The earliest releases put a serial number in each file name instead of a base offset;
their segments are called *numbered*.

The earliest records store no offsets, so these are counted. After a loss, they are only
``estimated``. A *finding* is a reported problem or fact. ``step`` is the startup step that reads a
file: 2 for application topics, and 3 for the *internal* topic, ``__consumer_offsets``.

Source: docs/spec/older-generations.md.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice, pairwise

from cursus import layout
from cursus.console.terminal import spanned
from cursus.findings import Finding, Lost, finding
from cursus.replay.finding_limits import MAX_FINDINGS
from cursus.replay.interfaces import SegmentRef, SegmentScan
from cursus.replay.survey.numbered import ends_early


def has_older_segments(scans: Sequence[SegmentScan]) -> bool:
    """Did an older release write some of these segments?"""
    return any(scan.layouts or scan.segment.number is not None for scan in scans)


def check_older_offsets(
    live: Sequence[SegmentScan], deleted: Sequence[SegmentScan]
) -> list[Finding]:
    """Check the ``live`` segments of a partition. Retention has removed the ``deleted`` ones."""
    findings = list(_report_lost_files(live))
    reported = {item.path for item in findings if item.code == "segment_offsets_gap"}
    return findings + list(islice(_report_gaps_and_overlaps(live, deleted, reported), MAX_FINDINGS))


def _make_finding(
    code: str, ref: SegmentRef, text: str, lost: Lost | None = None, **detail: int
) -> Finding:
    return finding(
        code,
        ref.path,
        position=0,
        message=text,
        effect="refuses" if ref.internal else None,
        step=3 if ref.internal else 2,
        lost=lost,
        topic=ref.topic,
        partition=ref.partition,
        **detail,  # type: ignore[arg-type]
    )


def _report_lost_files(live: Sequence[SegmentScan]) -> Iterator[Finding]:
    """Report numbered segments that are missing or too short. Offsets may not show this."""
    too_short_paths = ends_early([scan.segment for scan in live])
    # The next segment number, and the offset after the previous segment.
    expected_number, end = 0, 0
    for scan, next_scan in zip(live, [*live[1:], None], strict=True):
        ref = scan.segment
        if ref.number is None:
            return
        # Stored offsets give a more exact finding.
        if ref.number != expected_number and (ref.estimated or ref.base <= end):
            first, last = (
                layout.numbered_log(ref.partition, n) for n in (expected_number, ref.number - 1)
            )
            what = f"{first} is" if first == last else f"{first} to {last} are"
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
        expected_number, end = ref.number + 1, scan.expected_next


def _list_offset_ranges(scan: SegmentScan) -> Sequence[tuple[int, int]]:
    """Return the first and last offset of each run of consecutive offsets in a segment."""
    if scan.ranges or scan.first_offset is None or scan.last_offset is None:
        return scan.ranges
    return [(scan.first_offset, scan.last_offset)]


def _report_gaps_and_overlaps(
    live: Sequence[SegmentScan], deleted: Sequence[SegmentScan], reported: set[str]
) -> Iterator[Finding]:
    """Report each gap and overlap, except for gaps before the segments in ``reported``."""
    # Each run is (first offset, last offset, index in ``live``). Deleted segments have index -1.
    runs = [(*run, index) for index, scan in enumerate(live) for run in _list_offset_ranges(scan)]
    # An empty last segment adds an empty run, so that a gap before it is found.
    if live[-1].first_offset is None and live[-1].end in {"clean", "torn"}:
        runs.append((live[-1].segment.base, live[-1].segment.base - 1, len(live) - 1))
    # A late record can be in a segment that retention has removed.
    runs += ((*run, -1) for scan in deleted for run in _list_offset_ranges(scan))
    explained = _find_explained_ranges(live)
    # The releases with numbered segments had no retention, so their logs begin at offset 0.
    end, owner = (live[0].segment.base if live[0].segment.number is None else 0), 0
    highest = -1  # the highest offset so far; ``owner`` is the index of its live segment
    for first, last, index in sorted(runs):
        ref = live[max(index, 0)].segment
        if first > end and ref.path not in reported and not _covers(explained, end, first - 1):
            lost = Lost(records=first - end, first_offset=end, last_offset=first - 1)
            text = (
                f"{spanned('record', end, first - 1)} {'is' if first == end + 1 else 'are'} missing"
            )
            if index == owner and highest >= 0:
                yield _make_finding(
                    "record_offset_not_contiguous", ref, text, lost, expected=end, found=first
                )
            else:
                text += " before this segment"
                yield _make_finding(
                    "segment_offsets_gap", ref, text, lost, first=first, previous_last=end - 1
                )
        elif (
            index >= 0
            and first <= min(last, highest)
            and not _any_compacted(live[index], live[owner])
        ):
            last_repeated = min(last, highest)
            text = f"the log has {spanned('offset', first, last_repeated)} more than once"
            code = "record_offset_not_contiguous" if index == owner else "segment_offsets_overlap"
            yield _make_finding(code, ref, text, first=first, previous_last=last_repeated)
        end = max(end, last + 1)
        if index >= 0 and last > highest:
            highest, owner = last, index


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
    for begin, end in ranges[max(bisect_right(ranges, (first, first)) - 1, 0) :]:
        if begin > first:
            break
        first = max(first, end)
    return first > last
