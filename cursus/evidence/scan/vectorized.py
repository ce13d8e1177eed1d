"""Scan one segment by columns, with tens of thousands of records in one operation.

A segment is a series of *frames*, each a 4-byte length and a record. The base class,
``reference.Scan``, has a method ``walk`` that decodes them one by one up to the first invalid
frame. Its ``run`` calls ``walk``, and then diagnoses whatever remains. This module overrides
``walk`` with a faster loop over *windows*, which are parts of the file of a few megabytes::

    _walk_window       finds where the frames in the window begin
    _decode_window     decodes them into columns: one array for each field, one row for each record
    _deliver_columns   checks topic, partition and offsets, and calls the callback ``visit``

At the first frame that it cannot handle, the loop simply stops, and the base class continues from
there. So the result and the findings (the reported problems) are always those of the base class.
Only the batches are larger.

Every record begins with ``record_prefix``: a 4-byte *magic* that names its format, then its topic
and partition. The format can change within a file if the broker was upgraded. Records of *older*
releases of upstream Cursus have no magic, but one of several field *layouts*. Layout A, the oldest,
stores no offsets, so the scan counts them.

Source: docs/spec/segments.md, sections 10, 11 and 18; docs/design.md, principles 6 and 10.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
from numpy.typing import NDArray

from cursus.evidence.fs.read_buffer import FrameWindow, OnBytes, OnHole
from cursus.evidence.scan.findings import NO_OFFSET
from cursus.evidence.scan.frame_boundaries import FrameRun, Tuning, walk, walk_older_frames
from cursus.evidence.scan.reference import MAX_REPORTED_TOPIC_BYTES, Scan, VisitError
from cursus.evidence.scan.resync_vectorized import MAX_IMPLIED_OFFSET, RunReader
from cursus.formats.record import MAGIC, MAX_RECORD_BYTES, MIN_RECORD_BYTES
from cursus.formats.segment.columns import MAGICS, RecordColumns, decode_frames, decode_older
from cursus.formats.segment.compaction_marker import is_valid_next_offset
from cursus.formats.segment.offset_index import IndexPrefix
from cursus.formats.segment.older_records import MIN_OLDER_BYTES, OlderLayout
from cursus.formats.segment.older_records import A as LAYOUT_A
from cursus.formats.segment.text_column import Int64s, Mask, UInt64s
from cursus.replay.batches import ColumnBatch
from cursus.replay.interfaces import ByteSource, PlainSpan, SegmentRef, SegmentScan, Visit
from cursus.replay.unwritten_blocks import add_marked_tail

DEFAULT_TUNING: Final = Tuning()

Rows = NDArray[np.intp]
NO_ROWS: Final[Rows] = np.empty(0, np.intp)
_WRONG_PARTITION: Final = "record_identity_mismatch"
_OFFSET_JUMP: Final = "record_offset_not_contiguous"


def scan_segment(
    source: ByteSource,
    ref: SegmentRef,
    visit: Visit | None = None,
    index: IndexPrefix | None = None,
    *,
    on_bytes: OnBytes | None = None,
    on_hole: OnHole | None = None,
    tuning: Tuning = DEFAULT_TUNING,
    resume_from: SegmentScan | None = None,
) -> SegmentScan:
    """Scan ``ref`` from byte 0, and pass its records to ``visit`` in batches.

    This reads ``ref.size`` bytes and ignores later appends. Damage never raises an exception. If
    the file shrinks, the finding is ``file_changed_while_reading``. If the file cannot be read, the
    finding is ``file_unreadable``. In both cases, ``end`` is ``unreadable``.

    ``index`` is the offset index of the segment. It makes the search for frames faster, and its
    entries are compared with the frames. ``on_bytes`` is called with (position, bytes) for all
    readable bytes in order, including those that follow a damaged part. The bytes are valid only
    during the call. Holes after a damaged part are not read, and ``on_hole`` is called for them.

    ``resume_from`` is an earlier scan of this file that found no problem before its
    ``end_position``. This scan continues there, and returns the result for the whole file. The
    caller guarantees that the earlier bytes and their index entries are unchanged.

    The records from ``ref.marked_tail`` on are neither visited nor counted.
    """
    begin = partial(_ColumnScan, source, on_bytes=on_bytes, on_hole=on_hole, tuning=tuning)
    if ref.marked_tail is None or ref.marked_tail >= ref.size:
        return begin(ref, visit, index, resume_from=resume_from).run()
    head = begin(replace(ref, size=ref.marked_tail), visit, index, resume_from=resume_from).run()
    if head.end != "clean":  # the file has changed since the survey, or cannot be read
        return replace(head, segment=ref)
    return add_marked_tail(head, begin(ref, visit=None, index=None, resume_from=head).run())


def revisit(
    source: ByteSource, scan: SegmentScan, visit: Visit, skipped: Sequence[PlainSpan] = ()
) -> bool:
    """Pass the records that ``scan`` has found to ``visit`` again, without another search.

    ``scan.unreachable`` says where each *run* of valid frames after damage begins and ends. To read
    a run, this function pretends that the file ends with it, and resumes a scan at its start. All
    batches are therefore marked ``reachable``. The ``skipped`` spans, which come from
    ``scan.list_inner_spans``, are neither read nor visited.

    Returns False if that does not give the same records. The caller must then discard the batches,
    and call :func:`scan_segment`.
    """
    ref = scan.segment
    highest_offset = max((run.last_offset for run in scan.unreachable), default=0)
    if LAYOUT_A in scan.layouts and (len(scan.layouts) > 1 or highest_offset >= MAX_IMPLIED_OFFSET):
        return False  # only the search knows from where it has counted these offsets
    first_end = min([scan.end_position, *(it.position for it in skipped)])
    first = scan_segment(source, replace(ref, size=first_end), visit)

    def has_records(start: int, end: int, offset: int, expected: int) -> bool:
        """Visit the frames from ``start`` to ``end``, of which the first has this offset."""
        spans = [it for it in skipped if start <= it.position < end]
        starts = [(start, offset), *((it.end, it.first_offset + it.records) for it in spans)]
        ends = [*(it.position for it in spans), end]
        found = sum(it.records for it in spans)
        for (position, next_offset), stop in zip(starts, ends, strict=True):
            if position == stop:
                continue
            previous = next_offset - 1 if next_offset else None
            resume_at = replace(first, end_position=position, record_count=0, last_offset=previous)
            # After a loss, the offsets of layout A are estimated, by counting on from the last one.
            part = replace(ref, size=stop, estimated=True)
            rescan = scan_segment(source, part, visit, resume_from=resume_at)
            if rescan.end != "clean":
                return False
            found += rescan.record_count
        return found == expected

    remaining = scan.record_count - first.record_count
    return (
        first.end == "clean"
        and has_records(first_end, scan.end_position, first.expected_next, remaining)
        and all(
            has_records(it.position, it.position + it.length, it.first_offset, it.records)
            for it in scan.unreachable
        )
    )


class _ColumnScan(Scan):
    """A :class:`Scan` that reads the valid frames as arrays, one window at a time.

    It advances the state of the base class: ``position`` is the end of the valid frames, and the
    record count and the offsets describe the frames before it. ``older_records`` decodes and counts
    older records.
    """

    def __init__(
        self,
        source: ByteSource,
        ref: SegmentRef,
        visit: Visit | None,
        index: IndexPrefix | None,
        on_bytes: OnBytes | None,
        on_hole: OnHole | None,
        tuning: Tuning,
        resume_from: SegmentScan | None,
    ) -> None:
        super().__init__(source, ref, visit, index, resume_from)
        self.on_bytes = on_bytes
        self.on_hole = on_hole
        self.tuning = tuning
        self.older_layout: OlderLayout | None = None  # ``None`` if the next records have a magic
        # Lets the search after damage read long series of valid frames by columns, too.
        self.after_damage.fast_path = RunReader(source, ref, self.record_prefix, tuning)
        # So few bytes remain that the reference scan is faster than array operations.
        self.is_small = ref.size - self.position < tuning.min_vectorized_bytes
        self.frame_bytes = 0  # approximate frame length in the last window

    def run(self) -> SegmentScan:
        """Scan the segment, and then pass any unread bytes to ``on_bytes``."""
        if self.is_small and self.on_bytes is None:
            return super().run()
        self.frame_window = FrameWindow(
            self.source,
            self.ref.size,
            self.tuning.window,
            self._forward_bytes if self.on_bytes is not None else None,
            start=self.position,
        )
        try:
            result = super().run()
            if self.on_bytes is not None:
                try:
                    self.frame_window.drain(self.on_hole)
                except VisitError as error:
                    raise error.error from None
            return result
        finally:
            del self.frame_window  # breaks a reference cycle, so that the memory is freed

    def _forward_bytes(self, position: int, part: memoryview) -> None:
        """Call ``on_bytes``, and wrap its errors so that they are not taken for read errors."""
        assert self.on_bytes is not None
        try:
            self.on_bytes(position, part)
        except OSError as error:
            raise VisitError(error) from None

    def walk(self) -> None:
        """Read as many frames as possible by columns, and the rest with the reference scan."""
        if not self.is_small:
            self._scan_by_columns()
        if self.position < self.ref.size:
            super().walk()

    def _scan_by_columns(self) -> None:
        """Read window after window, up to the end of the file or the first invalid frame."""
        window = self.frame_window
        # The bytes to drop from the window, and the bytes that the next window must hold.
        consumed_bytes = needed_bytes = 0
        while window.advance(consumed_bytes, needed_bytes):
            # Older records can only be at the start of a file.
            if not consumed_bytes and self.accepts_older:
                self.older_layout = self._detect_older_layout(0)
            boundaries = self._walk_window()
            valid_end = self._decode_window(boundaries)
            if valid_end < boundaries.stop or boundaries.invalid_length_follows or window.at_end:
                return
            consumed_bytes, needed_bytes = boundaries.stop, 4
            remaining = window.filled - consumed_bytes
            # The window ends inside a frame. If its length is valid, read all of it next.
            if remaining >= 4:
                length = int.from_bytes(
                    window.buffer.raw[consumed_bytes : consumed_bytes + 4], "big"
                )
                if not self._min_record_bytes <= length <= MAX_RECORD_BYTES:
                    return
                needed_bytes = 4 + length
                if window.start + consumed_bytes + needed_bytes > self.ref.size:
                    return

    @property
    def _magic(self) -> bytes:
        return self.record_prefix[: len(MAGIC)]

    @property
    def _topic_and_partition(self) -> bytes:
        return self.record_prefix[len(MAGIC) :]

    @property
    def _min_record_bytes(self) -> int:
        return MIN_OLDER_BYTES if self.older_layout else MIN_RECORD_BYTES

    def _detect_older_layout(self, position: int) -> OlderLayout | None:
        """Return the layout of the frame at this position in the buffer, if it is an older one."""
        raw = self.frame_window.buffer.raw
        # Every magic begins with the same three bytes, and older records have none.
        if raw[position + 4 : position + 7] == MAGIC[:3]:
            return None
        end = position + 4 + int.from_bytes(raw[position : position + 4], "big")
        decoded: tuple[OlderLayout, object] | None
        if end > self.frame_window.filled:  # the frame extends past the window, so read the file
            decoded = self.read_older_frame(self.frame_window.start + position, implied_offset=0)
        else:
            decoded = self.older_records.decode(bytes(raw[position + 4 : end]), implied_offset=0)
        if decoded is None:
            return None
        layout, _ = decoded
        return layout

    def _walk_window(self) -> FrameRun:
        """Find where the complete frames of the current window begin and end."""
        window = self.frame_window
        if self.older_layout is not None:
            topic_and_partition = self._topic_and_partition
            if boundaries := walk_older_frames(
                window.buffer.data, window.filled, topic_and_partition, self._min_record_bytes
            ):
                return boundaries
        guesses: Int64s | None = None
        if self.index_comparison is not None:
            start, end = window.start, window.start + window.filled - 4 - MIN_RECORD_BYTES
            guesses = self.index_comparison.positions_between(start + 1, end) - start
        return walk(
            window.buffer.raw,
            window.buffer.data,
            window.filled,
            record_prefix=self._topic_and_partition if self.older_layout else self.record_prefix,
            min_length=self._min_record_bytes,
            guesses=guesses,
            frame_bytes=self.frame_bytes,
            max_chains=self.tuning.max_chains,
        )

    def _decode_window(self, boundaries: FrameRun) -> int:
        """Decode and deliver the frames. Return the end of the valid frames in the buffer."""
        starts = boundaries.starts
        if not len(starts):
            return boundaries.stop
        self.frame_bytes = boundaries.stop // len(starts)
        lengths = np.append(starts[1:], boundaries.stop) - starts
        begin = 0
        while begin < len(starts):
            part = slice(begin, begin + self.tuning.records)
            start, length = starts[part], lengths[part]
            data = self.frame_window.buffer.data
            # The buffer, then each frame's position in it, length, and position in the file.
            frame_arrays = (data, start, length, start + self.frame_window.start)
            if self.older_layout is None:
                # ``same_prefix`` proves that all records have the right topic and partition.
                columns, same_prefix = decode_frames(*frame_arrays, self.record_prefix)
            elif self.older_layout == LAYOUT_A and self.expected_offset >= MAX_IMPLIED_OFFSET:
                return int(start[0])  # counting offsets in arrays could overflow
            else:
                columns = decode_older(
                    *frame_arrays,
                    self._topic_and_partition,
                    self.older_layout,
                    self.expected_offset,
                )
                same_prefix = True
            count = len(columns)
            if count:
                self._deliver_columns(columns, same_prefix=same_prefix)
            # Decoding stopped early: the next frame has another format, or is invalid.
            if count < len(start) and not self._change_format(int(start[count])):
                return int(start[count])
            begin += count
        return boundaries.stop

    def _change_format(self, position: int) -> bool:
        """Switch to the format of the frame at this position in the buffer, if it is newer.

        Returns whether the scan can continue by columns. Upgrades only lead to newer formats. The
        reference scan reads any other mixture.
        """
        magic = bytes(self.frame_window.buffer.raw[position + 4 : position + 8])
        if self.older_layout is not None:
            previous, self.older_layout = self.older_layout, self._detect_older_layout(position)
            if self.older_layout is not None:
                return self.older_layout > previous
            if magic == MAGIC:
                return True
        if not (self.ref.later_formats and magic in MAGICS and magic > self._magic):
            return False
        self.record_prefix = magic + self._topic_and_partition
        return True

    # -- the checks of a batch -------------------------------------------------------------

    def _deliver_columns(self, columns: RecordColumns, *, same_prefix: bool) -> None:
        """Check decoded records, advance the scan past them, and pass them to the visitor."""
        if self.older_layout is not None:
            self.report_older_layout(self.older_layout, int(columns.position[0]))
            self.older_records.count += len(columns)
        elif self._magic != MAGIC:
            self.report_later_format(int(columns.position[0]), self._magic.decode())
        self._check_records(columns, same_prefix=same_prefix)
        end = int(columns.position[-1]) + int(columns.length[-1])
        if self.first_offset is None:
            self.first_offset = int(columns.offset[0])
        self.position = end
        self.record_count += len(columns)
        self.last_offset = int(columns.offset[-1])
        if self.older_records.count:
            # Older records are out of order, so use the lowest and the highest offset instead.
            self.add_unordered_offsets(columns.offset)
        if self.index_comparison is not None and self.index_comparison.has_entries_before(end):
            self.index_comparison.compare_records(columns.position, columns.offset, end)
        if self.visit is not None:
            # Counted offsets are only estimates if earlier records of the log are lost.
            estimated = self.older_layout == LAYOUT_A and self.ref.estimated
            older = self.older_layout is not None
            self.visit(
                ColumnBatch(
                    self.ref, columns, reachable=True, estimated=estimated, has_older_format=older
                )
            )

    def _check_records(self, columns: RecordColumns, *, same_prefix: bool) -> None:
        """Report records that belong to another partition, or whose offset jumps.

        Only a limited number of each kind get a finding, and the rest are counted. Both kinds are
        merged in the order of the file, so that the findings equal those of the base class.
        """
        foreign_rows = self._find_foreign_rows(columns, same_prefix=same_prefix)
        jump_rows = NO_ROWS if self.older_records.count else self._find_offset_jumps(columns.offset)
        if not foreign_rows.size and not jump_rows.size:
            return
        # The offset of the first record is compared with the file name. A mismatch has its own
        # error code.
        first_is_wrong = self.last_offset is None and jump_rows.size > 0 and jump_rows[0] == 0
        if first_is_wrong:
            jump_rows = jump_rows[1:]
        reported_foreign, omitted_foreign = self._split_at_limit(_WRONG_PARTITION, foreign_rows)
        reported_jumps, omitted_jumps = self._split_at_limit(_OFFSET_JUMP, jump_rows)
        if first_is_wrong:
            reported_jumps.add(0)
        previous_offsets = np.append(np.uint64(self.last_offset or 0), columns.offset[:-1])
        for row in sorted(reported_foreign | reported_jumps):
            position_and_length = int(columns.position[row]), int(columns.length[row])
            offset = int(columns.offset[row])
            if row in reported_foreign:
                topic = columns.topic.at(row)[:MAX_REPORTED_TOPIC_BYTES]
                self.findings.report_wrong_partition(
                    *position_and_length, topic, int(columns.partition[row]), offset
                )
            if row in reported_jumps:
                previous_offset = (
                    NO_OFFSET if first_is_wrong and row == 0 else int(previous_offsets[row])
                )
                self.findings.check_offset(*position_and_length, previous_offset, offset)
        omitted = {_WRONG_PARTITION: omitted_foreign, _OFFSET_JUMP: omitted_jumps}
        first_omitted = [(int(rows[0]), code) for code, rows in omitted.items() if rows.size]
        for row, code in sorted(first_omitted):
            self.findings.count_omitted(code, len(omitted[code]), int(columns.position[row]))

    def _split_at_limit(self, code: str, rows: Rows) -> tuple[set[int], Rows]:
        """Return the rows that get a finding with ``code``, and those that are only counted."""
        capacity = self.findings.remaining_capacity(code)
        return set(rows[:capacity].tolist()), rows[capacity:]

    def _find_foreign_rows(self, columns: RecordColumns, *, same_prefix: bool) -> Rows:
        """Return the rows of records that belong to another topic or partition."""
        if same_prefix:
            return NO_ROWS
        in_partition: Mask = columns.topic.equals(self.topic)
        in_partition &= columns.partition == self.ref.partition
        return np.flatnonzero(~in_partition)

    def _find_offset_jumps(self, offset: UInt64s) -> Rows:
        """Return the rows whose offset is not one above the previous offset.

        A compacted segment can have gaps, so there the offsets only need to increase.
        """
        previous_offset, gaps = self.expected_offset - 1, self.ref.gaps_allowed
        jumps = np.zeros(len(offset), np.bool_)
        jumps[1:] = offset[1:] <= offset[:-1]
        if not gaps:
            # The offsets are unsigned. The line above has already found offsets that wrap around.
            jumps[1:] |= offset[1:] != offset[:-1] + np.uint64(1)
        jumps[0] = not is_valid_next_offset(previous_offset, int(offset[0]), gaps_allowed=gaps)
        return np.flatnonzero(jumps)
