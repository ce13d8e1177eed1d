"""Find missing and repeated offsets in a log that has records of older releases.

The order of such records means nothing. The log is whole if each offset occurs exactly once.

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


def is_older(scans: Sequence[SegmentScan]) -> bool:
    """Did an older release write some of these segments?"""
    return any(scan.layouts or scan.segment.number is not None for scan in scans)


def judge_offsets(live: Sequence[SegmentScan], gone: Sequence[SegmentScan]) -> list[Finding]:
    """Check the ``live`` segments of a partition. Retention has removed the segments ``gone``."""
    found = list(_lost_files(live))
    unknown = {item.path for item in found if item.code == "segment_offsets_gap"}
    return found + list(islice(_lost_offsets(live, gone, unknown), MAX_FINDINGS))


def _finding(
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


def _lost_files(live: Sequence[SegmentScan]) -> Iterator[Finding]:
    """Report numbered segments that are missing or too short. Offsets may not show this."""
    short = ends_early([scan.segment for scan in live])
    expected, end = 0, 0
    for scan, after in zip(live, [*live[1:], None], strict=True):
        ref = scan.segment
        if ref.number is None:
            return
        # Stored offsets give a more exact finding.
        if ref.number != expected and (ref.estimated or ref.base <= end):
            first, last = (
                layout.numbered_log(ref.partition, n) for n in (expected, ref.number - 1)
            )
            what = f"{first} is" if first == last else f"{first} to {last} are"
            text = f"{what} missing before this segment, so all later offsets are unknown"
            yield _finding("segment_offsets_gap", ref, text, Lost())
        if ref.path in short and scan.end == "clean" and after and after.segment.estimated:
            text = "the segment is too short to have been closed, so all later offsets are unknown"
            item = _finding("segment_ends_early", ref, text, Lost())
            yield item if ref.internal else replace(item, severity="warning", effect="data_missing")
        expected, end = ref.number + 1, scan.expected_next


def _ranges(scan: SegmentScan) -> Sequence[tuple[int, int]]:
    if scan.ranges or scan.first_offset is None or scan.last_offset is None:
        return scan.ranges
    return [(scan.first_offset, scan.last_offset)]


def _lost_offsets(
    live: Sequence[SegmentScan], gone: Sequence[SegmentScan], reported: set[str]
) -> Iterator[Finding]:
    """Report each gap and overlap, except for gaps before the segments in ``reported``."""
    runs = [(*run, at) for at, scan in enumerate(live) for run in _ranges(scan)]
    if live[-1].first_offset is None and live[-1].end in {"clean", "torn"}:
        runs.append((live[-1].segment.base, live[-1].segment.base - 1, len(live) - 1))
    # A late record can be in a segment that retention has removed.
    runs += ((*run, -1) for scan in gone for run in _ranges(scan))
    explained = _explained(live)
    # The releases with numbered segments had no retention, so their logs begin at offset 0.
    end, owner = (live[0].segment.base if live[0].segment.number is None else 0), 0
    highest = -1  # of live records
    for first, last, at in sorted(runs):
        ref = live[max(at, 0)].segment
        if first > end and ref.path not in reported and not _covers(explained, end, first - 1):
            lost = Lost(records=first - end, first_offset=end, last_offset=first - 1)
            text = (
                f"{spanned('record', end, first - 1)} {'is' if first == end + 1 else 'are'} missing"
            )
            if at == owner and highest >= 0:
                yield _finding(
                    "record_offset_not_contiguous", ref, text, lost, expected=end, found=first
                )
            else:
                text += " before this segment"
                yield _finding(
                    "segment_offsets_gap", ref, text, lost, first=first, previous_last=end - 1
                )
        elif at >= 0 and first <= min(last, highest) and not _is_hull(live[at], live[owner]):
            again = min(last, highest)
            text = f"the log has {spanned('offset', first, again)} more than once"
            code = "record_offset_not_contiguous" if at == owner else "segment_offsets_overlap"
            yield _finding(code, ref, text, first=first, previous_last=again)
        end = max(end, last + 1)
        if at >= 0 and last > highest:
            highest, owner = last, at


def _is_hull(*scans: SegmentScan) -> bool:
    """Does a range of one of the segments include offsets that compaction has removed?"""
    return any(scan.segment.gaps_allowed for scan in scans)


def _explained(live: Sequence[SegmentScan]) -> list[tuple[int, int]]:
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
