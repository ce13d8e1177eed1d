"""Combine the scans of a partition's segments into one result, for ``startup``.

A scan checks only one file. This module compares the segments of a partition with each other. A gap
between them means that records are missing, and an overlap means that offsets are repeated. If the
gap or overlap is in an application topic, the broker starts anyway. If it is in
``__consumer_offsets``, the broker refuses to start.

A *finding* is a reported problem or fact. ``step`` is the startup step that reads a file: 2 for
application topics, and 3 for the *internal* topic, ``__consumer_offsets``. A segment is *live*
unless retention has renamed it for deletion. ``gaps_allowed`` means that it was compacted. A *torn
tail* is an unfinished last record. *Older* and *later* refer to releases of upstream Cursus, whose
formats this broker refuses.

Source: docs/spec/segments.md, sections 9, 11, 12 and 18; docs/spec/README.md, decisions 22, 27 and
28.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from cursus import layout
from cursus.console.terminal import spanned
from cursus.findings import Finding, Lost, Step, finding
from cursus.formats.segment.compaction_marker import follows
from cursus.formats.segment.older_records import OlderLayout
from cursus.replay.checks.older_offsets import check_older_offsets, has_older_segments
from cursus.replay.interfaces import SegmentScan
from cursus.replay.scan import SegmentReport
from cursus.replay.survey.partition_files import SurveyedPartition


@dataclass(frozen=True, slots=True)
class CheckedLog:
    """The combined result for all segments of a partition.

    ``log_start`` is the base offset of the first segment. ``first_offset`` is the offset of the
    first record, or ``None``. ``log_end`` is the last offset plus 1, or the first base offset if
    there are no records. ``next_offset`` is the next offset that a broker assigns after startup. If
    the active segment has a torn tail, ``cut`` contains its path, the position at which the broker
    truncates it, and the number of removed bytes. ``readable`` is False if a segment could not be
    read. In that case, ``record_count``, ``log_end`` and ``next_offset`` are unknown.
    """

    topic: str
    partition: int
    internal: bool
    log_start: int
    first_offset: int | None
    log_end: int
    next_offset: int
    record_count: int
    segments: tuple[SegmentScan, ...]
    deleted: tuple[SegmentScan, ...]
    findings: tuple[Finding, ...]
    cut: tuple[str, int, int] | None
    readable: bool
    damaged: bool

    @property
    def active(self) -> SegmentScan | None:
        """The active segment, or ``None`` if the partition has no segments."""
        return self.segments[-1] if self.segments else None

    @property
    def layouts(self) -> tuple[OlderLayout, ...]:
        """The record layouts of older releases in all segments, from old to new."""
        scans = (*self.segments, *self.deleted)
        return tuple(sorted({item for scan in scans for item in scan.layouts}))

    @property
    def has_versioned_records(self) -> bool:
        """Does a segment have a valid record of this release or of a later one?"""
        return any(
            # ``unreachable`` lists valid records after damage, and ``layouts`` older formats.
            scan.record_count > scan.older_records or (scan.unreachable and not scan.layouts)
            for scan in (*self.segments, *self.deleted)
        )

    @property
    def gap(self) -> Finding | None:
        """The first finding about missing offsets between two segments, or ``None``."""
        return next((item for item in self.findings if item.code == "segment_offsets_gap"), None)

    @property
    def was_compacted(self) -> bool:
        """Does any segment have a valid compaction marker?"""
        return any(scan.segment.gaps_allowed for scan in self.segments)

    @property
    def is_whole(self) -> bool:
        """Is the log complete, with no records removed by retention or compaction?"""
        return self.log_start == 0 and not self.was_compacted


def judge_partition(files: SurveyedPartition, reports: Sequence[SegmentReport]) -> CheckedLog:
    """Check all segments of a partition. ``reports`` contains one report per segment, in order."""
    step: Step = 3 if files.internal else 2
    findings = list(files.findings)
    live = [item for item in reports if not item.scan.segment.deleted]
    for item in live:
        findings.extend(item.scan.findings)
        findings.extend(item.index)
    scans = [item.scan for item in live]
    findings = _explain_swapped_names(
        [_explain_wrong_name(item, scans) for item in findings], scans
    )
    bases = {entry.base for entry in files.files.logs}
    # A crash can interrupt retention, or the first start before it writes the manifest.
    deleted_bases = {entry.base for entry in files.files.deleted}
    # Here, ``files.live`` means that the broker opens the partition.
    never_created = files.internal and not files.live
    findings.extend(
        finding(
            "index_without_log",
            entry.path,
            step=step,
            explained=never_created or base in deleted_bases,
        )
        for base, entry in sorted(files.files.indexes.items())
        if base not in bases
    )
    deleted = [item.scan for item in reports[len(live) :]]
    if has_older_segments(scans):
        findings.extend(check_older_offsets(scans, deleted))
    else:
        findings.extend(
            list(_check_boundaries(scans, files.internal)) or _report_short_segments(scans, step)
        )
    for scan in deleted:
        findings.extend(scan.findings)
    return _combine_scans(files, scans, deleted, findings)


def _explain_wrong_name(item: Finding, scans: Sequence[SegmentScan]) -> Finding:
    """If a finding is about a wrong segment name, add the records at risk and the right name."""
    if item.code != "segment_first_offset_mismatch":
        return item
    scan = next(scan for scan in scans if scan.segment.path == item.path)
    lost = Lost(scan.segment.size, scan.record_count, scan.first_offset, scan.last_offset)
    first = scan.first_offset
    if first is None or any(other.segment.base == first for other in scans):
        return replace(item, lost=lost)
    name = layout.segment_log(scan.segment.partition, first)
    text = f"{item.message}. The file name for offset {first} is {name}"
    return replace(item, message=text, lost=lost)


def _explain_swapped_names(findings: list[Finding], scans: Sequence[SegmentScan]) -> list[Finding]:
    """Detect segments whose file names were swapped, and explain this in their findings."""
    misnamed = {scan.segment.base: scan for scan in scans if _is_misnamed(scan)}
    # For each misnamed file: its scan, and the scan of the file that has its proper name.
    pairs = {
        scan.segment.path: (scan, misnamed[scan.first_offset])
        for scan in misnamed.values()
        if scan.first_offset in misnamed
    }
    if len({other.segment.path for _, other in pairs.values()}) != len(misnamed):
        return findings  # the names cannot be assigned uniquely
    whole = _is_contiguous(scans)
    return [
        _with_right_name(item, *pairs[item.path], whole=whole)
        if item.code == "segment_first_offset_mismatch" and item.path in pairs
        else item
        for item in findings
    ]


def _is_contiguous(scans: Sequence[SegmentScan]) -> bool:
    """Do the offsets of all segments together form one range without gaps?"""
    ranges = sorted((scan.first_offset or 0, scan.expected_next) for scan in scans)
    joined = all(one[1] == other[0] for one, other in pairwise(ranges))
    return joined and all(scan.end == "clean" for scan in scans)


def _with_right_name(
    item: Finding, scan: SegmentScan, other: SegmentScan, *, whole: bool
) -> Finding:
    """Explain in a finding that the file of ``scan`` should have the name of ``other``."""
    name = _file_name(other)
    text = f"the names of some files were swapped, and this one should be {name}"
    if other.first_offset == scan.segment.base:
        text = f"the names of this file and {name} were swapped"
    return replace(
        item,
        message=f"{text}: {item.message}{'. No record is missing' if whole else ''}",
        detail={**item.detail, "names_exchanged_with": other.segment.path},
    )


def _file_name(scan: SegmentScan) -> str:
    return scan.segment.path.rpartition("/")[2]


# -- between segments --------------------------------------------------------------


def _check_boundaries(scans: Sequence[SegmentScan], internal: bool) -> Iterable[Finding]:
    """Check that each segment continues the previous segment. Gaps after compaction are valid.

    A new segment is named after the offset of the next record. So even the name of an empty segment
    shows whether earlier records are missing.
    """
    last: int | None = None
    previous_name = ""  # the name of the file that ends at ``last``
    damaged = False
    may_gap = False
    for scan in scans:
        compacted = scan.segment.gaps_allowed
        if scan.end == "unreadable" or _is_misnamed(scan):
            last, damaged, may_gap = None, False, False
            continue
        first = scan.first_offset
        if first is None and scan.segment.active and scan.end in {"clean", "torn"}:
            # After the broker has removed the torn tail, the segment is empty.
            first = scan.segment.base
        if first is None:
            may_gap = may_gap or compacted
            damaged = damaged or scan.end == "damaged"
            if last is None and not compacted and scan.end == "clean":
                last, previous_name = scan.segment.base - 1, _file_name(scan)
            continue
        if last is not None and (first <= last or not damaged):
            # If the previous segment is damaged, the finding about the damage already reports the
            # missing records.
            yield from _check_boundary(
                last, previous_name, first, scan, internal, may_gap or compacted
            )
        if scan.last_offset is not None:
            last, previous_name, may_gap = scan.last_offset, _file_name(scan), compacted
            damaged = scan.end == "damaged"


def _report_short_segments(scans: Sequence[SegmentScan], step: Step) -> Iterable[Finding]:
    """Report gaps that a broker accepts only because a neighbouring segment was compacted."""
    for scan, following in pairwise(scans):
        first, last = scan.expected_next, following.segment.base - 1
        if scan.end == "clean" and not scan.segment.gaps_allowed and first <= last:
            text = (
                f"the segment has no compaction marker, but lacks {spanned('offset', first, last)}"
            )
            yield finding("segment_ends_early", scan.segment.path, message=text, step=step)


def _is_misnamed(scan: SegmentScan) -> bool:
    """Does the base offset in the file name differ from the offset of the first record?"""
    return any(item.code == "segment_first_offset_mismatch" for item in scan.findings)


def seam_problem(last: int, first: int, *, gaps: bool) -> str | None:
    """Compare the ``first`` offset of a segment with the ``last`` offset before the segment.

    Returns the code of the problem, or ``None``.
    """
    if follows(last, first, gaps=gaps):
        return None
    return "segment_offsets_overlap" if first <= last else "segment_offsets_gap"


def _check_boundary(
    last: int, previous_name: str, first: int, scan: SegmentScan, internal: bool, may_gap: bool
) -> Iterable[Finding]:
    """Report a gap or an overlap between the offset ``last`` and the segment ``scan``.

    ``previous_name`` is the name of the previous segment, and ``first`` is the first offset of
    ``scan``.
    """
    code = seam_problem(last, first, gaps=may_gap)
    if code is None:
        return
    empty = scan.first_offset is None
    lost = None
    if code == "segment_offsets_overlap":
        begins = f"is empty but named {first}" if empty else f"begins at offset {first}"
        text = (
            f"this segment {begins}, but the segment before it, {previous_name}, "
            f"ends at offset {last}"
        )
    else:
        lost = Lost(records=first - last - 1, first_offset=last + 1, last_offset=first - 1)
        what, are = spanned("record", last + 1, first - 1), "is" if first == last + 2 else "are"
        text = f"{what} {are} missing before this segment"
    yield finding(
        code,
        scan.segment.path,
        position=0,
        message=text,
        effect="refuses" if internal else None,
        step=3 if internal else 2,
        lost=lost,
        topic=scan.segment.topic,
        partition=scan.segment.partition,
        first=first,
        previous_last=last,
    )


def _combine_scans(
    files: SurveyedPartition,
    scans: list[SegmentScan],
    deleted: list[SegmentScan],
    findings: list[Finding],
) -> CheckedLog:
    """Compute the offsets and the torn tail of the whole log from its segments."""
    first: int | None = None
    end = start = scans[0].segment.base if scans else 0
    older = has_older_segments(scans)
    for scan in scans:
        if scan.first_offset is not None and scan.last_offset is not None:
            if first is None:
                first = scan.first_offset
            if older:  # a late record can be in the next segment
                first, end = min(first, scan.first_offset), max(end, scan.last_offset + 1)
            else:
                end = scan.last_offset + 1
    if older and first is not None:
        start = min(start, first)
    cut = None
    next_offset = end
    if scans:
        active = scans[-1]
        next_offset = max(active.expected_next, end if older else 0)
        if active.end == "torn":
            left = active.segment.size - active.end_position
            cut = (active.segment.path, active.end_position, left)
    return CheckedLog(
        topic=files.topic,
        partition=files.partition,
        internal=files.internal,
        log_start=start,
        first_offset=first,
        log_end=end,
        next_offset=next_offset,
        record_count=sum(scan.record_count for scan in scans),
        segments=tuple(scans),
        deleted=tuple(deleted),
        findings=tuple(findings),
        cut=cut,
        readable=all(scan.end != "unreadable" for scan in scans),
        damaged=any(scan.end == "damaged" for scan in scans),
    )
