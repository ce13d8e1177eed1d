"""Read the long runs of records after a damaged part of a segment by columns.

Only the frame-by-frame search (``resync``) begins a run or changes its format. After each frame
that it has found, this module reads as many following frames as it can, and the search continues
there.

A *frame* is a 4-byte length field and the record that follows it. A *run* is a series of adjacent
valid frames of one format. *Columns* are arrays with one element for each record, and a *window* is
the part of the file that is in memory. ``record_format`` is the four magic bytes that begin each
record, or the field layout of an older release, whose records have no magic.

Source: docs/spec/segments.md, sections 10, 11 and 18; docs/design.md, principle 10.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np

from cursus.evidence.fs.read_buffer import FrameWindow
from cursus.evidence.scan.frame_boundaries import Tuning, walk
from cursus.formats.record import MIN_RECORD_BYTES
from cursus.formats.segment.columns import MAGICS, RecordColumns, decode_frames, decode_older
from cursus.formats.segment.older_records import MIN_OLDER_BYTES, OlderLayout
from cursus.formats.segment.text_column import Int64s
from cursus.layout import MAX_OFFSET
from cursus.replay.interfaces import ByteSource, SegmentRef
from cursus.replay.rows.records import ScannedRecord

#: Layout A stores no offsets, so the scan counts them. Above this value, only the frame-by-frame
#: search does that, because the arrays could overflow.
MAX_IMPLIED_OFFSET: Final = MAX_OFFSET // 2


class RunReader:
    """Reads the frames that directly follow a given frame. Implements ``resync.FastPath``.

    Reading beyond the end of a run is wasted. So a window is only a little larger than the last
    run, and a file of short runs is left to the frame-by-frame search.
    """

    def __init__(self, source: ByteSource, ref: SegmentRef, prefix: bytes, tuning: Tuning) -> None:
        self._source, self._size, self._tuning = source, ref.size, tuning
        # ``prefix`` is the magic (4 bytes), topic length (2), topic, and partition (4).
        self._topic, self._partition = prefix[6:-4], ref.partition
        self._topic_and_partition = prefix[4:]
        self._frames: FrameWindow | None = None
        #: The number of bytes that the last attempt has read successfully.
        self._last_run_bytes = tuning.window
        #: The start and the end of the consecutive frames that the search has found since then.
        self._start = self._end = 0

    def __call__(
        self, frame: ScannedRecord, record_format: OlderLayout | bytes, longest: int
    ) -> Iterator[RecordColumns]:
        """Yield the valid records after ``frame``, up to one with more than ``longest`` bytes."""
        if frame.position != self._end:
            self._start = frame.position
        self._end = position = frame.position + frame.length
        window_bytes = max(self._last_run_bytes, self._end - self._start)
        # The next offset, for the oldest layout, which stores none.
        implied_offset = frame.record.offset + 1
        is_supported = (
            record_format in MAGICS
            if isinstance(record_format, bytes)
            else implied_offset < MAX_IMPLIED_OFFSET
        )
        # Below this size, array operations are slower than the frame-by-frame search.
        if window_bytes < self._tuning.plain_below or not is_supported:
            return
        typical_length, may_continue = frame.length, True
        while may_continue and position < self._size:
            frames = self._read(position, window_bytes + window_bytes // 4)
            starts, stop, may_continue = self._walk(frames, record_format, typical_length)
            lengths = np.diff(starts, append=stop)
            for begin in range(0, len(starts), self._tuning.records):
                part = slice(begin, begin + self._tuning.records)
                columns = self._decode(
                    frames, starts[part], lengths[part], record_format, implied_offset
                )
                too_long = np.flatnonzero(columns.length > 4 + longest)
                if len(too_long):
                    columns = columns.rows(slice(int(too_long[0])))
                count = len(columns)
                if count:
                    position, implied_offset = (
                        position + int(columns.length.sum()),
                        implied_offset + count,
                    )
                    yield columns
                del columns  # so that the buffer can be reused
                if count < len(starts[part]):
                    may_continue = False
                    break
            typical_length = stop // max(len(starts), 1)
            window_bytes = max(window_bytes, 2 * (position - self._end))
        self._last_run_bytes = position - self._end
        self._start = self._end = position

    def _read(self, position: int, length: int) -> FrameWindow:
        """Fill the window. After a read error it is short, and ``resync`` reports the error."""
        length = min(length, self._tuning.window)
        if self._frames is None:
            self._frames = FrameWindow(self._source, self._size, length, None, position)
        self._frames.jump(position, length)
        return self._frames

    def _walk(
        self, frames: FrameWindow, record_format: OlderLayout | bytes, typical_length: int
    ) -> tuple[Int64s, int, bool]:
        """Return the starts of the frames, their end, and whether more frames can follow."""
        older = not isinstance(record_format, bytes)
        walked = walk(
            frames.buffer.raw,
            frames.buffer.data,
            frames.filled,
            record_prefix=record_format + self._topic_and_partition
            if isinstance(record_format, bytes)
            else self._topic_and_partition,
            least=MIN_OLDER_BYTES if older else MIN_RECORD_BYTES,
            frame_bytes=typical_length,
            lanes=self._tuning.lanes,
        )
        return walked.starts, walked.stop, bool(walked.stop) and not walked.invalid

    def _decode(
        self,
        frames: FrameWindow,
        starts: Int64s,
        lengths: Int64s,
        record_format: OlderLayout | bytes,
        implied_offset: int,
    ) -> RecordColumns:
        """Decode the frames up to the first one that is invalid or of another partition."""
        frame_arrays = (frames.buffer.data, starts, lengths, starts + frames.start)
        if not isinstance(record_format, bytes):
            return decode_older(
                *frame_arrays, self._topic_and_partition, record_format, implied_offset
            )
        columns, same_prefix = decode_frames(
            *frame_arrays, record_format + self._topic_and_partition
        )
        # If all records begin with the expected bytes, they belong to this partition.
        if same_prefix:
            return columns
        in_partition = columns.topic.equals(self._topic) & (columns.partition == self._partition)
        return columns if in_partition.all() else columns.rows(slice(int(in_partition.argmin())))
