"""Read the long runs of records after a damaged part of a segment by columns.

Only the plain search (``after_damage``) begins a run or changes its format. After each frame that
it has found, this module reads as many following frames as it can, and the search continues there.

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

#: Layout A counts its offsets. Near their limit, only the plain search does that.
COUNTABLE: Final = MAX_OFFSET // 2


class RunReader:
    """Implements ``after_damage.Following``.

    Bytes beyond the end of a run are read in vain. So a window is only a little larger than what
    has just been useful, and a file of short runs stays with the plain search.
    """

    def __init__(self, source: ByteSource, ref: SegmentRef, prefix: bytes, tuning: Tuning) -> None:
        self._source, self._size, self._tuning = source, ref.size, tuning
        self._topic, self._partition = prefix[6:-4], ref.partition
        self._address = prefix[4:]
        self._frames: FrameWindow | None = None
        #: The number of bytes that the last attempt has read successfully.
        self._useful = tuning.window
        #: The start and the end of the consecutive frames that the search has found since then.
        self._start = self._end = 0

    def __call__(
        self, frame: ScannedRecord, form: OlderLayout | bytes, longest: int
    ) -> Iterator[RecordColumns]:
        if frame.position != self._end:
            self._start = frame.position
        self._end = position = frame.position + frame.length
        reach = max(self._useful, self._end - self._start)
        counted = frame.record.offset + 1
        known = form in MAGICS if isinstance(form, bytes) else counted < COUNTABLE
        if reach < self._tuning.plain_below or not known:
            return
        usual, going = frame.length, True
        while going and position < self._size:
            frames = self._read(position, reach + reach // 4)
            starts, stop, going = self._walk(frames, form, usual)
            lengths = np.diff(starts, append=stop)
            for begin in range(0, len(starts), self._tuning.records):
                part = slice(begin, begin + self._tuning.records)
                columns = self._decode(frames, starts[part], lengths[part], form, counted)
                too_long = np.flatnonzero(columns.length > 4 + longest)
                if len(too_long):
                    columns = columns.rows(slice(int(too_long[0])))
                count = len(columns)
                if count:
                    position, counted = position + int(columns.length.sum()), counted + count
                    yield columns
                del columns  # so that the buffer can be reused
                if count < len(starts[part]):
                    going = False
                    break
            usual = stop // max(len(starts), 1)
            reach = max(reach, 2 * (position - self._end))
        self._useful = position - self._end
        self._start = self._end = position

    def _read(self, position: int, length: int) -> FrameWindow:
        """After an error, the window is short. The plain search then gets the same error."""
        length = min(length, self._tuning.window)
        if self._frames is None:
            self._frames = FrameWindow(self._source, self._size, length, None, position)
        self._frames.jump(position, length)
        return self._frames

    def _walk(
        self, frames: FrameWindow, form: OlderLayout | bytes, usual: int
    ) -> tuple[Int64s, int, bool]:
        """Return the starts of the frames, their end, and whether more frames can follow."""
        older = not isinstance(form, bytes)
        walked = walk(
            frames.buffer.raw,
            frames.buffer.data,
            frames.filled,
            record_prefix=form + self._address if isinstance(form, bytes) else self._address,
            least=MIN_OLDER_BYTES if older else MIN_RECORD_BYTES,
            frame_bytes=usual,
            lanes=self._tuning.lanes,
        )
        return walked.starts, walked.stop, bool(walked.stop) and not walked.invalid

    def _decode(
        self,
        frames: FrameWindow,
        starts: Int64s,
        lengths: Int64s,
        form: OlderLayout | bytes,
        counted: int,
    ) -> RecordColumns:
        """Decode the frames up to the first one that is invalid or of another partition."""
        place = (frames.buffer.data, starts, lengths, starts + frames.start)
        if not isinstance(form, bytes):
            return decode_older(*place, self._address, form, counted)
        columns, alike = decode_frames(*place, form + self._address)
        if alike:
            return columns
        ours = columns.topic.equals(self._topic) & (columns.partition == self._partition)
        return columns if ours.all() else columns.rows(slice(int(ours.argmin())))
