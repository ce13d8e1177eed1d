"""Find the logs that have lost records, according to their own checksum files.

A log is a *suspect* if the startup check has found damage in it, if it is shorter than its checksum
file says, or if it is gone. Only a suspect is read again, to list its lost offsets.

A checksum file has a *slot* for each record that the broker has written with a checksum.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import numpy as np

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.evidence.scan.vectorized import revisit
from cursus.formats.crc32c import crc32c
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment.record_checksums import INTACT, ChecksumFile
from cursus.formats.segment.text_column import Mask, UInt64s
from cursus.layout import MAX_OFFSET, FileKind
from cursus.replay.changed_records import RECORD_CHANGED, open_checksums
from cursus.replay.interfaces import Entry, Evidence, RecordBatch, SegmentRef, SegmentScan
from cursus.replay.losses import has_bad_blocks
from cursus.replay.plan import Plan
from cursus.replay.scan import scan_segment
from cursus.replay.survey.partition_files import segment_ref
from cursus.replay.survey.survey import survey

_CHUNK_BYTES: Final = 1 << 18
_MIN_FRAME_BYTES: Final = len(encode_frame(Record()))


class ScannedLogs(NamedTuple):
    """The scans of all logs that may be damaged, and the findings about their changed records."""

    scans: Sequence[SegmentScan]
    changed: Sequence[Finding]

    @property
    def has_bad_blocks(self) -> bool:
        """Has the disk failed to read a part of a log?"""
        return any(has_bad_blocks(item) for scan in self.scans for item in scan.findings)

    @classmethod
    def of(cls, plan: Plan) -> ScannedLogs:
        """Take them from a startup check."""
        scans = [scan for it in plan.partitions.values() for scan in it.log.segments]
        return cls(scans, [it for it in plan.findings if it.code == RECORD_CHANGED])

    @classmethod
    def read(cls, evidence: Evidence) -> ScannedLogs:
        """Find them without a startup check, which takes several times as long for intact logs."""
        segments = (it for it in survey(evidence).segments if not it.ref.deleted)
        reports = [scan_segment(evidence, it) for it in segments if _needs_scan(evidence, it.ref)]
        return cls([it.scan for it in reports], [item for it in reports for item in it.changed])


def _needs_scan(evidence: Evidence, ref: SegmentRef) -> bool:
    """Has the log checksums that do not prove it whole? The last one covers all earlier bytes."""
    with open_checksums(evidence, ref) as file:
        if file is None:
            return False  # nothing could be repaired
        if file.is_packed or not ref.size:
            return True  # no single checksum can prove a compacted or empty log whole
        crc, position, buffer = 0, 0, memoryview(bytearray(min(ref.size, _CHUNK_BYTES)))
        with suppress(OSError), evidence.open(ref.path) as log:
            while count := log.pread_into(buffer, position):
                crc, position = crc32c(buffer[:count], crc), position + count
        return position != ref.size or crc != file.read_crc_before(file.end_offset)


class Suspect(NamedTuple):
    """A log that may have lost records. ``scan`` is ``None`` if the log is gone.

    Unless it ``is_damaged``, it has at most lost its end.
    """

    ref: SegmentRef
    checksums: Entry
    scan: SegmentScan | None
    is_compacted: bool
    is_damaged: bool


def list_suspects(evidence: Evidence, scanned: ScannedLogs) -> Iterator[Suspect]:
    """Yield the suspects whose checksum files say what they were. No log is read.

    Each checksum file is compared with its log. The first row that applies decides::

        The log                                  What has happened                 Suspect
        exists, and needed no scan               nothing                           no
        is gone with its index, or renamed       retention or compaction           no
        has markers that the checksums deny      compacted without its checksums   no
        has a changed record, or a bad middle    corrupted or overwritten          yes, damaged
        is gone, but its index is there          deleted by accident               yes, if short
        is shorter than the checksums say        truncated or rolled back          yes
        has a finding at its end                 its last records are unreadable   yes
    """
    scans = {it.segment.path: it for it in scanned.scans}
    changed_logs = {it.path for it in scanned.changed}
    marked_sizes = list_marked_sizes(evidence)
    for checksums in evidence.entries:
        if checksums.kind is not FileKind.SEGMENT_CHECKSUMS or checksums.type != "file":
            continue
        log = describe_missing_log(checksums)
        if scan := scans.get(log.path):
            ref = scan.segment
            is_damaged = ref.path in changed_logs or _has_damage_before_end(scan)
        elif _is_deleted_by_accident(evidence, log):
            ref, is_damaged = segment_ref(evidence, log, active=False, gaps=True), False
        else:
            continue
        with open_checksums(evidence, ref) as file:
            if file is None or not _agrees_with_markers(file, marked_sizes.get(ref.path)):
                continue
            is_short = _is_short(file, ref, scan)
        has_findings = scan is not None and bool(scan.findings)
        if is_damaged or is_short or has_findings:
            yield Suspect(ref, checksums, scan, file.is_packed, is_damaged)


def _agrees_with_markers(file: ChecksumFile, marked_sizes: set[int | None] | None) -> bool:
    """Do the checksums describe the log as its last compaction has left it, if it had one?

    A compaction *packs* the checksum file, and states the log's new size there and in a marker.
    They disagree after a crash in a compaction, or after one by a broker without checksums. The
    file can then list records that were removed on purpose, and that must not come back.
    """
    if marked_sizes is None:
        return not file.is_packed
    return marked_sizes == {file.packed_log_bytes}


def _is_short(file: ChecksumFile, ref: SegmentRef, scan: SegmentScan | None) -> bool:
    """Does the log end before its checksums do? A log that is gone counts as empty."""
    if file.packed_log_bytes is not None:
        return ref.size < file.packed_log_bytes
    end_offset = scan.expected_next if scan else ref.base
    return end_offset < file.end_offset


def list_marked_sizes(evidence: Evidence) -> dict[str, set[int | None]]:
    """Return the sizes that the compaction markers of each log state, by the path of the log."""
    sizes: dict[str, set[int | None]] = {}
    for marker in (it for it in evidence.entries if it.kind is FileKind.COMPACTION_MARKER):
        sizes.setdefault(layout.log_of_marker(marker.path) or "", set()).add(marker.number)
    return sizes


def describe_missing_log(checksums: Entry) -> Entry:
    """Return the entry of an empty log beside a checksum file, with its time and mode."""
    name = layout.segment_log(checksums.partition or 0, checksums.base or 0)
    path = layout.topic_file(checksums.topic or "", name)
    return replace(checksums, path=path, kind=FileKind.SEGMENT_LOG, size=0)


def _is_deleted_by_accident(evidence: Evidence, log: Entry) -> bool:
    """Retention and compaction remove the index first, and their records must not come back."""
    index = layout.segment_index(log.partition or 0, log.base or 0)
    has_index = evidence.get(layout.topic_file(log.topic or "", index)) is not None
    return has_index and not any(map(evidence.get, (log.path, layout.deleted_file_name(log.path))))


def _has_damage_before_end(scan: SegmentScan) -> bool:
    """Is more wrong with a log than the bytes after its last readable record?"""
    return bool(scan.unreachable) or any(it.position != scan.end_position for it in scan.findings)


def has_resized_records(evidence: Evidence, suspect: Suspect) -> bool:
    """Has a well-formed log records of other lengths than their slots state?

    No disk does that. A broker serves them as unchecked, and they may be the right ones.
    """
    if (scan := suspect.scan) is None or suspect.is_compacted or _has_damage_before_end(scan):
        return False
    with open_checksums(evidence, suspect.ref) as file:
        if file is None:
            return False
        slots = sum(map(len, file.iter_offsets(suspect.ref.base, scan.expected_next)))
    return slots > scan.checked_records


class _IntactRun(NamedTuple):
    """Adjacent intact records: offsets ``first`` to ``stop``, bytes ``position`` to ``end``.

    Both ranges exclude their end.
    """

    first: int
    stop: int
    position: int
    end: int


class _Gap(NamedTuple):
    """The offsets and bytes between two runs. ``end`` is ``None`` after the last run."""

    first: int
    stop: int
    position: int
    end: int | None


@dataclass(frozen=True, slots=True)
class LostRecords:
    """The ascending ``offsets`` that a log has lost. They were between ``start`` and ``end``.

    ``end`` is ``None`` if they may reach to the end of the log.
    """

    suspect: Suspect
    offsets: UInt64s
    start: int
    end: int | None


def find_lost_records(evidence: Evidence, suspect: Suspect) -> LostRecords | None:
    """Return the records that have a slot and are not intact in the log, if there are any.

    They are the slots in the gaps around the runs of intact records::

        slots         0 1 2 3 4 5 6 7
        intact runs   0 1     4 5
        gaps              2 3     6 7
    """
    pages: list[UInt64s] = []
    gaps_with_loss: list[_Gap] = []
    with open_checksums(evidence, suspect.ref) as file:
        if file is None:
            return None
        runs = _find_intact_runs(evidence, suspect, file)
        for gap in _list_gaps(suspect.ref.base, runs):
            if lost := list(file.iter_offsets(gap.first, gap.stop)):
                pages += lost
                gaps_with_loss.append(gap)
    if not pages:
        return None
    start, end = gaps_with_loss[0].position, gaps_with_loss[-1].end
    return LostRecords(suspect, np.concatenate(pages), start, end)


def _find_intact_runs(evidence: Evidence, suspect: Suspect, file: ChecksumFile) -> list[_IntactRun]:
    """Return the runs of a log in their order.

    ::

        The log                   Its intact records
        is gone                   none
        has only lost its end     all that the scan has read, so it is not read again
        is damaged or compacted   those that match their slots
    """
    ref, scan = suspect.ref, suspect.scan
    if scan is None:
        return []
    if not suspect.is_damaged and not suspect.is_compacted:
        return [_IntactRun(ref.base, scan.expected_next, 0, scan.end_position)]
    runs: list[_IntactRun] = []

    def visit(batch: RecordBatch) -> None:
        runs.extend(_list_intact_runs(file, batch))

    if spans := scan.list_inner_spans():
        with suppress(OSError), evidence.open(ref.path) as source:
            if revisit(source, scan, visit, spans):
                runs += (
                    _IntactRun(it.first_offset, it.first_offset + it.records, it.position, it.end)
                    for it in spans
                )
                return _drop_misplaced_runs(ref.base, runs)
        runs.clear()
    evidence.scan(ref, visit)
    return sorted(runs) if file.is_packed else _drop_misplaced_runs(ref.base, runs)


def _drop_misplaced_runs(base: int, runs: Iterable[_IntactRun]) -> list[_IntactRun]:
    """A sector that was written to the wrong place has intact records too.

    Only packed slots state a position. So of two runs that cannot both be in their place, the
    longer one stays. A wrong choice asks more of the copies, or fails the check of the result.
    """
    kept = [_IntactRun(base, base, 0, 0)]
    for run in sorted(runs, key=lambda it: it.position - it.end):
        at = bisect_left(kept, run, lo=1)
        if _can_follow(kept[at - 1], run) and (at == len(kept) or _can_follow(run, kept[at])):
            kept.insert(at, run)
    return kept[1:]


def _can_follow(earlier: _IntactRun, later: _IntactRun) -> bool:
    records, size = later.first - earlier.stop, later.position - earlier.end
    return size >= records * _MIN_FRAME_BYTES if records > 0 else records == size == 0


def _list_gaps(base: int, runs: Iterable[_IntactRun]) -> Iterator[_Gap]:
    """Yield the gap before each run of a log, which can be empty, and the gap after the last."""
    previous = _IntactRun(base, base, 0, 0)
    for run in runs:
        yield _Gap(previous.stop, run.first, previous.end, run.position)
        previous = run
    yield _Gap(previous.stop, MAX_OFFSET, previous.end, end=None)


def _list_intact_runs(file: ChecksumFile, batch: RecordBatch) -> Iterable[_IntactRun]:
    """Return the runs of the records in a batch that match their slots."""
    if not len(batch) or batch.has_older_format:
        return ()
    data, starts, lengths, positions, offsets = batch.frames()
    ends = positions + lengths
    if file.confirms(data[starts[0] : starts[-1] + lengths[-1]], int(offsets[0]), len(batch)):
        rows: Iterable[tuple[int, int]] = [(0, len(batch) - 1)]  # one checksum proves them all
    else:
        slots = file.look_up(offsets)
        is_intact = slots.check(data, starts, lengths) == INTACT
        continues = positions[1:] == ends[:-1]
        if file.is_packed:  # a stale sector can have the record where it was before a compaction
            is_intact &= slots.positions == positions
        else:
            continues &= offsets[1:] == offsets[:-1] + np.uint64(1)
        rows = split_into_runs(is_intact, continues)
    return [
        _IntactRun(
            int(offsets[first]), int(offsets[last]) + 1, int(positions[first]), int(ends[last])
        )
        for first, last in rows
    ]


def split_into_runs(is_selected: Mask, continues: Mask) -> Iterator[tuple[int, int]]:
    """Yield the first and last row of each run of selected rows that continue one another.

    ``continues`` has an element for each row but the first.
    """
    is_joined = is_selected[1:] & is_selected[:-1] & continues
    firsts = np.flatnonzero(is_selected & ~np.append(False, is_joined))
    lasts = np.flatnonzero(is_selected & ~np.append(is_joined, False))
    return zip(firsts.tolist(), lasts.tolist(), strict=True)
