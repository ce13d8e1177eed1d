"""Combine the scans of a partition's segments into one result, for ``startup``.

A scan checks only one file. This module compares the segments of a partition with each other. A gap
between them means that records are missing, and an overlap means that offsets are repeated. If the
gap or overlap is in an application topic, the broker starts anyway. If it is in
``__consumer_offsets``, the broker refuses to start.

The input is one ``SegmentScan`` for each file, with its range of offsets and its findings (the
problems in it). Its ``end`` says how the file ends: ``clean``, ``torn`` (inside an unfinished
record), ``damaged`` or ``unreadable``. Compaction leaves legitimate gaps, so a compacted segment
has ``gaps_allowed``. Segments that retention has renamed for deletion are scanned too, but only the
others, the *live* ones, form the log.

Source: docs/spec/segments.md, sections 9, 11, 12 and 18; docs/spec/README.md, decisions 22, 27 and
28.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import NamedTuple

from cursus import layout
from cursus.catalogue.findings import Finding, Lost, Step, finding
from cursus.console.terminal import format_range
from cursus.formats.metadata.log_start import Removal, StartRecord
from cursus.formats.segment.compaction_marker import is_valid_next_offset
from cursus.formats.segment.loss_record import Loss, count_lost
from cursus.formats.segment.older_records import OlderLayout
from cursus.replay.changed_records import index_by_offset
from cursus.replay.checks.older_offsets import check_older_offsets, has_older_segments
from cursus.replay.interfaces import SegmentScan
from cursus.replay.scan import SegmentReport
from cursus.replay.survey.partition_files import SurveyedPartition
from cursus.replay.verdicts import startup_step_of_log


class TornTail(NamedTuple):
    """The bytes at the end of the active segment that the broker truncates at startup."""

    path: str
    position: int
    length: int


@dataclass(frozen=True, slots=True)
class CheckedLog:
    """The combined result for all segments of a partition.

    ``internal`` is True for ``__consumer_offsets``. ``log_start`` is the base offset of the first
    segment. ``first_offset`` is the offset of the first record, which compaction can make higher.

    ``log_end`` is the offset after the last record, or ``log_start`` if there is none.
    ``next_offset`` is the offset that a broker assigns next. The two differ if the active segment
    is empty, and its name does not continue the records before it.

    ``readable`` is False if a segment could not be read. ``record_count``, ``log_end`` and
    ``next_offset`` are then unreliable.

    ``removals`` says why each offset below ``log_start`` is gone (``checks.log_start``). If no
    segment is left, they end at the recorded start.

    ``lost_offsets`` has the ascending ranges that a rebuild has filled with loss records.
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
    torn_tail: TornTail | None
    readable: bool
    damaged: bool
    start_record: StartRecord | None = None
    removals: tuple[Removal, ...] = ()
    lost_offsets: tuple[Loss, ...] = ()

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
            # Valid records after damage (``unreachable``) count too, unless the segment has records
            # in an older format (``layouts``).
            scan.record_count > scan.older_records or (scan.unreachable and not scan.layouts)
            for scan in (*self.segments, *self.deleted)
        )

    @property
    def gap(self) -> Finding | None:
        """The first finding about missing offsets between two segments, or ``None``."""
        return next((item for item in self.findings if item.code == "segment_offsets_gap"), None)

    @property
    def changed_offsets(self) -> frozenset[int]:
        """The offsets of the changed records that have a finding of their own."""
        return frozenset(index_by_offset(self.findings))

    def is_compacted(self, scan: SegmentScan) -> bool:
        """Does this segment have a valid compaction marker that no loss records explain?"""
        return _is_compacted(scan, self.lost_offsets)

    @property
    def was_compacted(self) -> bool:
        """May compaction have removed records from any segment?"""
        return any(map(self.is_compacted, self.segments))

    @property
    def lacks_newest_segment(self) -> bool:
        """Does a compaction marker show that another segment has followed the last one?"""
        return any(item.code == "newest_segment_missing" for item in self.findings)

    @property
    def has_full_history(self) -> bool:
        """Is the log complete, with no records removed by retention or compaction?"""
        return self.log_start == 0 and not self.was_compacted


def _is_compacted(scan: SegmentScan, lost: Sequence[Loss]) -> bool:
    if not (scan.segment.gaps_allowed and lost):
        return scan.segment.gaps_allowed
    base, end = scan.segment.base, scan.expected_next
    # Compaction too can leave only loss records in a segment, but then they have no gap.
    holds_long_range = scan.record_count < end - base == count_lost(lost, base, end)
    return not holds_long_range


def check_partition(
    surveyed: SurveyedPartition, reports: Sequence[SegmentReport], lost: tuple[Loss, ...] = ()
) -> CheckedLog:
    """Check all segments of a partition. ``reports`` contains one report per segment, in order."""
    step = startup_step_of_log(surveyed.internal)
    findings = list(surveyed.findings)
    live_reports = [item for item in reports if not item.scan.segment.deleted]
    for item in live_reports:
        findings.extend(item.scan.findings)
        findings.extend(item.changed)
        findings.extend(item.index)
    scans = [item.scan for item in live_reports]
    findings = _explain_swapped_names(
        [_explain_wrong_name(item, scans) for item in findings], scans
    )
    findings.extend(_report_lost_successor(scans, step))
    findings.extend(_report_indexes_without_log(surveyed, step))
    deleted = [item.scan for item in reports[len(live_reports) :]]
    # Older releases of upstream Cursus wrote records out of order, and need another comparison.
    if has_older_segments(scans):
        findings.extend(check_older_offsets(scans, deleted))
    else:
        boundaries = list(_check_boundaries(scans, lost, surveyed.internal))
        findings.extend(boundaries or _report_short_segments(scans, lost, step))
    for scan in deleted:
        findings.extend(scan.findings)
    return replace(_combine_scans(surveyed, scans, deleted, findings), lost_offsets=lost)


def _report_lost_successor(scans: Sequence[SegmentScan], step: Step) -> Iterable[Finding]:
    """Report a last segment that was compacted, which happens only to closed segments."""
    if not (scans and (last := scans[-1]).segment.gaps_allowed):
        return
    # No broker starts on an active segment with gaps. Without any, it is a lost end like others.
    # Compaction leaves no torn tail, so the marker of such a log is a stray one.
    has_gaps = last.record_count < last.expected_next - last.segment.base
    if has_gaps or last.end == "clean":
        yield finding(
            "newest_segment_missing",
            last.segment.path,
            message="the newest segment is missing: this one was compacted, so it was not the last",
            effect="refuses" if has_gaps else "data_missing",
            step=step,
            topic=last.segment.topic,
            partition=last.segment.partition,
        )


def _report_indexes_without_log(surveyed: SurveyedPartition, step: Step) -> Iterable[Finding]:
    """Report each index whose log is missing, and whether a crash explains that."""
    log_bases = {entry.base for entry in surveyed.listing.logs}
    # Two crashes leave such an index: one while retention deletes a segment, and one while the very
    # first startup creates ``__consumer_offsets``, before the manifest declares it.
    deleted_bases = {entry.base for entry in surveyed.listing.deleted}
    broker_opens_partition = surveyed.is_opened_by_broker
    never_created = surveyed.internal and not broker_opens_partition
    for base, entry in sorted(surveyed.listing.indexes.items()):
        if base not in log_bases:
            explained = never_created or base in deleted_bases
            yield finding("index_without_log", entry.path, step=step, explained=explained)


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
    nothing_missing = _is_contiguous(scans)
    explained = []
    for item in findings:
        if item.code == "segment_first_offset_mismatch" and item.path in pairs:
            scan, other = pairs[item.path]
            item = _with_right_name(item, scan, other, nothing_missing=nothing_missing)
        explained.append(item)
    return explained


def _is_contiguous(scans: Sequence[SegmentScan]) -> bool:
    """Do the offsets of all segments together form one range without gaps?"""
    ranges = sorted((scan.first_offset or 0, scan.expected_next) for scan in scans)
    joined = all(end == next_start for (_, end), (next_start, _) in pairwise(ranges))
    return joined and all(scan.end == "clean" for scan in scans)


def _with_right_name(
    item: Finding, scan: SegmentScan, other: SegmentScan, *, nothing_missing: bool
) -> Finding:
    """Explain in a finding that the file of ``scan`` should have the name of ``other``."""
    name = _file_name(other)
    text = f"the names of some files were swapped, and this one should be {name}"
    if other.first_offset == scan.segment.base:
        text = f"the names of this file and {name} were swapped"
    return replace(
        item,
        message=f"{text}: {item.message}{'. No record is missing' if nothing_missing else ''}",
        detail={**item.detail, "names_exchanged_with": other.segment.path},
    )


def _file_name(scan: SegmentScan) -> str:
    return scan.segment.path.rpartition("/")[2]


# -- between segments --------------------------------------------------------------


def _check_boundaries(
    scans: Sequence[SegmentScan], lost: Sequence[Loss], internal: bool
) -> Iterable[Finding]:
    """Check that each segment continues the previous segment. Gaps after compaction are valid.

    A new segment is named after the offset of the next record. So even the name of an empty segment
    shows whether earlier records are missing.
    """
    previous_offset: int | None = None
    previous_name = ""  # the name of the file that ends at ``previous_offset``
    follows_damage = False
    gap_allowed = False
    for scan in scans:
        compacted = _is_compacted(scan, lost)
        if scan.end == "unreadable" or _is_misnamed(scan):
            previous_offset = None  # the next segment has nothing to be compared with
            follows_damage = gap_allowed = False
            continue
        first_offset = scan.first_offset
        if first_offset is None and scan.segment.active and scan.end in {"clean", "torn"}:
            # After the broker has removed the torn tail, the segment is empty.
            first_offset = scan.segment.base
        if first_offset is None:
            # A segment without records has no boundary to check. If it was compacted or is damaged,
            # it explains a gap before the next one. Otherwise its name can show where a log begins.
            gap_allowed = gap_allowed or compacted
            follows_damage = follows_damage or scan.end == "damaged"
            if previous_offset is None and not compacted and scan.end == "clean":
                previous_offset, previous_name = scan.segment.base - 1, _file_name(scan)
            continue
        if previous_offset is not None and (first_offset <= previous_offset or not follows_damage):
            # If the previous segment is damaged, the finding about the damage already reports the
            # missing records.
            yield from _check_boundary(
                previous_offset,
                previous_name,
                first_offset,
                scan,
                internal,
                gap_allowed or compacted,
            )
        if scan.last_offset is not None:
            previous_offset, previous_name = scan.last_offset, _file_name(scan)
            gap_allowed = compacted
            follows_damage = scan.end == "damaged"


def _report_short_segments(
    scans: Sequence[SegmentScan], lost: Sequence[Loss], step: Step
) -> Iterable[Finding]:
    """Report gaps that a broker accepts only because a neighbouring segment was compacted."""
    for scan, following in pairwise(scans):
        first, last = scan.expected_next, following.segment.base - 1
        if scan.end == "clean" and not _is_compacted(scan, lost) and first <= last:
            text = (
                "the segment has no compaction marker, "
                f"but lacks {format_range('offset', first, last)}"
            )
            yield finding("segment_ends_early", scan.segment.path, message=text, step=step)


def _is_misnamed(scan: SegmentScan) -> bool:
    """Does the base offset in the file name differ from the offset of the first record?"""
    return any(item.code == "segment_first_offset_mismatch" for item in scan.findings)


def find_gap_or_overlap(last: int, first: int, *, gaps: bool) -> str | None:
    """Compare the ``first`` offset of a segment with the ``last`` offset before the segment.

    Returns the code of the problem, or ``None``.
    """
    if is_valid_next_offset(last, first, gaps_allowed=gaps):
        return None
    return "segment_offsets_overlap" if first <= last else "segment_offsets_gap"


def _check_boundary(
    previous_offset: int,
    previous_name: str,
    first_offset: int,
    scan: SegmentScan,
    internal: bool,
    gap_allowed: bool,
) -> Iterable[Finding]:
    """Report a gap or an overlap between ``previous_offset`` and the segment ``scan``."""
    code = find_gap_or_overlap(previous_offset, first_offset, gaps=gap_allowed)
    if code is None:
        return
    empty = scan.first_offset is None
    lost = None
    if code == "segment_offsets_overlap":
        begins = (
            f"is empty but named {first_offset}" if empty else f"begins at offset {first_offset}"
        )
        text = (
            f"this segment {begins}, but the segment before it, {previous_name}, "
            f"ends at offset {previous_offset}"
        )
    else:
        lost = Lost(
            records=first_offset - previous_offset - 1,
            first_offset=previous_offset + 1,
            last_offset=first_offset - 1,
        )
        verb = "is" if lost.records == 1 else "are"
        records = format_range("record", previous_offset + 1, first_offset - 1)
        text = f"{records} {verb} missing before this segment"
    yield finding(
        code,
        scan.segment.path,
        position=0,
        message=text,
        effect="refuses" if internal else None,
        step=startup_step_of_log(internal),
        lost=lost,
        topic=scan.segment.topic,
        partition=scan.segment.partition,
        first=first_offset,
        previous_last=previous_offset,
    )


def _combine_scans(
    surveyed: SurveyedPartition,
    scans: list[SegmentScan],
    deleted: list[SegmentScan],
    findings: list[Finding],
) -> CheckedLog:
    """Compute the offsets and the torn tail of the whole log from its segments."""
    first: int | None = None
    end = start = scans[0].segment.base if scans else 0
    has_older_records = has_older_segments(scans)
    for scan in scans:
        if scan.first_offset is not None and scan.last_offset is not None:
            if first is None:
                first = scan.first_offset
            if has_older_records:  # a late record can be in the next segment
                first, end = min(first, scan.first_offset), max(end, scan.last_offset + 1)
            else:
                end = scan.last_offset + 1
    if has_older_records and first is not None:
        start = min(start, first)
    torn_tail = None
    next_offset = end
    if scans:
        active = scans[-1]
        next_offset = max(active.expected_next, end if has_older_records else 0)
        if active.end == "torn":
            torn_bytes = active.segment.size - active.end_position
            torn_tail = TornTail(active.segment.path, active.end_position, torn_bytes)
    return CheckedLog(
        topic=surveyed.topic,
        partition=surveyed.partition,
        internal=surveyed.internal,
        log_start=start,
        first_offset=first,
        log_end=end,
        next_offset=next_offset,
        record_count=sum(scan.record_count for scan in scans),
        segments=tuple(scans),
        deleted=tuple(deleted),
        findings=tuple(findings),
        torn_tail=torn_tail,
        readable=all(scan.end != "unreadable" for scan in scans),
        damaged=any(scan.end == "damaged" for scan in scans),
    )
