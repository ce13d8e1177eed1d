"""Read the long runs of records after a damaged part of a segment by columns.

A segment is a series of *frames*, each a 4-byte length and a record. After damage, the slow search
in ``resync`` finds the next valid frame. Usually a long *run* of valid frames follows, often the
whole rest of the file. So the two modules take turns:

1. The search decodes one frame, and calls :class:`RunReader` with it.
2. The reader loads the next part of the file (a *window*), and decodes its frames into one array
   for each field (*columns*). It repeats this up to a frame that is invalid or has another format.
3. The search continues after the last record that the reader has yielded.

The reader may stop early, or yield nothing. That affects only the speed.

``record_format`` is the four magic bytes that begin each record, or the field layout of an older
release, whose records have no magic.

Source: docs/spec/segments.md, sections 10, 11 and 18; docs/design.md, principle 10.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np

from cursus.evidence.fs.read_buffer import FrameWindow
from cursus.evidence.scan.frame_boundaries import Tuning, walk
from cursus.formats.record import MIN_RECORD_BYTES
from cursus.formats.segment.columns import MAGICS, RecordColumns, decode_frames, decode_older
from cursus.formats.segment.older_records import MIN_OLDER_BYTES, OlderLayout
from cursus.formats.segment.text_column import Int64s, Mask
from cursus.layout import MAX_OFFSET
from cursus.replay.interfaces import ByteSource, SegmentRef
from cursus.replay.rows.records import ScannedRecord

#: The oldest layout stores no offsets, so the scan counts them. Above this value, only the
#: frame-by-frame search does that, because the arrays could overflow.
MAX_IMPLIED_OFFSET: Final = MAX_OFFSET // 2


class RunReader:
    """Reads the frames that directly follow a given frame. Implements ``resync.FastPath``.

    Reading beyond the end of a run is wasted, so the reader guesses that a run is as long as the
    previous one. It begins with a window that is a quarter larger, and enlarges it while the run
    continues. After a short run, it yields nothing until the slow search has itself read enough
    adjacent frames (the *slow run*) to show that arrays are worthwhile again.
    """

    def __init__(self, source: ByteSource, ref: SegmentRef, prefix: bytes, tuning: Tuning) -> None:
        self._source, self._size, self._tuning = source, ref.size, tuning
        # ``prefix`` is the magic (4 bytes), topic length (2), topic, and partition (4).
        self._topic, self._partition = prefix[6:-4], ref.partition
        self._topic_and_partition = prefix[4:]
        self._window: FrameWindow | None = None
        #: The number of bytes that the last attempt has read successfully.
        self._last_run_bytes = tuning.window
        #: The start and the end of the consecutive frames that the search has found since then.
        self._slow_run_start = self._slow_run_end = 0

    def __call__(
        self, frame: ScannedRecord, record_format: OlderLayout | bytes, max_length: int
    ) -> Iterator[RecordColumns]:
        """Yield the valid records after ``frame``, up to one that exceeds ``max_length``."""
        if frame.position != self._slow_run_end:  # the search has skipped damage
            self._slow_run_start = frame.position
        self._slow_run_end = position = frame.position + frame.length
        window_bytes = max(self._last_run_bytes, self._slow_run_end - self._slow_run_start)
        # The next offset, for the oldest layout, which stores none.
        implied_offset = frame.record.offset + 1
        if isinstance(record_format, bytes):
            is_supported = record_format in MAGICS
        else:
            is_supported = implied_offset < MAX_IMPLIED_OFFSET
        # Below this size, array operations are slower than the frame-by-frame search.
        if window_bytes < self._tuning.min_vectorized_bytes or not is_supported:
            return
        typical_length = frame.length
        may_continue = True
        while may_continue and position < self._size:
            window = self._fill_window(position, window_bytes + window_bytes // 4)
            starts, stop, may_continue = self._find_frames(window, record_format, typical_length)
            lengths = np.diff(starts, append=stop)
            for begin in range(0, len(starts), self._tuning.records):
                batch = slice(begin, begin + self._tuning.records)
                columns = self._decode(
                    window, starts[batch], lengths[batch], record_format, implied_offset
                )
                columns = _take_until(columns, columns.length > 4 + max_length)
                count = len(columns)
                if count:
                    position += int(columns.length.sum())
                    implied_offset += count
                    yield columns
                del columns  # so that the buffer can be reused
                if count < len(starts[batch]):
                    may_continue = False
                    break
            typical_length = stop // max(len(starts), 1)
            window_bytes = max(window_bytes, 2 * (position - self._slow_run_end))
        self._last_run_bytes = position - self._slow_run_end
        self._slow_run_start = self._slow_run_end = position

    def _fill_window(self, position: int, length: int) -> FrameWindow:
        """Fill the window. After a read error it is short, and ``resync`` reports the error."""
        length = min(length, self._tuning.window)
        if self._window is None:
            self._window = FrameWindow(
                self._source, self._size, length, on_bytes=None, start=position
            )
        self._window.jump(position, length)
        return self._window

    def _find_frames(
        self, window: FrameWindow, record_format: OlderLayout | bytes, typical_length: int
    ) -> tuple[Int64s, int, bool]:
        """Return the starts of the frames, their end, and whether more frames can follow."""
        if isinstance(record_format, bytes):
            magic, min_length = record_format, MIN_RECORD_BYTES
        else:
            magic, min_length = b"", MIN_OLDER_BYTES
        boundaries = walk(
            window.buffer.raw,
            window.buffer.data,
            window.filled,
            record_prefix=magic + self._topic_and_partition,
            min_length=min_length,
            frame_bytes=typical_length,
            max_chains=self._tuning.max_chains,
        )
        return (
            boundaries.starts,
            boundaries.stop,
            boundaries.stop > 0 and not boundaries.invalid_length_follows,
        )

    def _decode(
        self,
        window: FrameWindow,
        starts: Int64s,
        lengths: Int64s,
        record_format: OlderLayout | bytes,
        implied_offset: int,
    ) -> RecordColumns:
        """Decode the frames up to the first one that is invalid or of another partition."""
        frame_arrays = (window.buffer.data, starts, lengths, starts + window.start)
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
        return _take_until(columns, ~in_partition)


def _take_until(columns: RecordColumns, is_rejected: Mask) -> RecordColumns:
    """Return the records before the first rejected one."""
    if not is_rejected.any():
        return columns
    first_rejected = int(is_rejected.argmax())
    return columns.rows(slice(first_rejected))
