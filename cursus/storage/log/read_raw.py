"""Read frames as bytes from a segment, without creating an object for each record.

A fetch of thousands of records only copies their bytes. If the offsets in a segment are not
consecutive, ``log_reading`` reads the frames again and reports the problem.

Source: docs/spec/segments.md, sections 5 and 11.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final

import numpy as np

from cursus.formats.record import MIN_RECORD_BYTES
from cursus.formats.segment.frames import RecordFrames, frames_in, window
from cursus.formats.segment.text_column import UInt64s
from cursus.storage.disk.durable import FileSystem
from cursus.storage.errors import ReadError
from cursus.storage.log.read import Extent, opened, read
from cursus.storage.log.segment_files import PartitionPaths
from cursus.storage.log.segment_reader import SegmentView, locate

#: Extra bytes to read, because a read begins at an index entry before the requested record.
_BEFORE: Final = 8192
#: Number of bytes in a frame before its offset field, not counting the topic name.
_BEFORE_OFFSET: Final = 14
#: If two wanted records are at most this many offsets apart, one read returns both.
_NEAR: Final = 256
#: The assumed size of a record before one was read, and the largest read, in bytes.
_USUAL_RECORD: Final = 256
_PAGE: Final = 1 << 20


class _Careful(Exception):
    """The segment has something unusual: a large record, a gap, or damage.

    ``size`` is the size of the frame that did not fit, or 0.
    """

    def __init__(self, size: int = 0) -> None:
        super().__init__()
        self.size = size


class LargeRecordError(Exception):
    """The first record needs ``size`` bytes, which is more than the caller has reserved."""

    def __init__(self, size: int) -> None:
        super().__init__(f"a record of {size} bytes")
        self._size = size

    def handled(self) -> int:
        """Return ``size``, and drop the traceback.

        The traceback is part of a reference cycle. It would keep the variables of the caller, and
        with them the large answer, until the next garbage collection.
        """
        self.__traceback__ = None
        return self._size


def read_raw(
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    offset: int,
    end: int,
    *,
    max_records: int,
    max_bytes: int,
    strict: bool = False,
) -> list[RecordFrames]:
    """Read frames from ``offset`` onwards, below ``end``; see ``log_reading.read``.

    Returns one item for each segment. If ``strict`` is true and the first record exceeds
    ``max_bytes``, this raises :class:`LargeRecordError` instead of reading the record.
    """
    found: list[RecordFrames] = []
    records, room = max_records, max_bytes
    try:
        for base in extent.bases[max(bisect_right(extent.bases, offset) - 1, 0) :]:
            if base >= end or records <= 0 or room <= 0:
                break
            run, whole = _run(fs, paths, extent, base, (offset, end), records, room)
            if len(run):
                found.append(run)
                records -= len(run)
                room -= int(run.start[-1])
            if not whole:
                break
    except _Careful as unusual:
        size = unusual.size
    else:
        return found
    # Outside the handler, so that no traceback keeps the bytes that were read.
    if strict and size > room:
        if not found:
            raise LargeRecordError(size)
        return found
    frames = read(fs, paths, extent, offset, end, max_records=max_records, max_bytes=max_bytes)
    return [frames_in(b"".join(frame.data for frame in frames))] if frames else []


def read_at(
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    offsets: Sequence[int],
    end: int,
    *,
    max_bytes: int,
) -> list[RecordFrames]:
    """Read the frames with the ascending ``offsets``, which are all below ``end``.

    Stops before the frame that would exceed ``max_bytes``, unless it is the first one. Raises
    :class:`ReadError` if the log has no record at one of the offsets.
    """
    wanted = np.array(offsets, np.uint64)
    stops = [*(np.flatnonzero(np.diff(wanted) > _NEAR) + 1).tolist(), len(offsets)]
    pieces: list[memoryview] = []
    at, room, record_bytes = 0, max_bytes, _USUAL_RECORD
    while at < len(offsets) and room >= 0:
        first, stop = offsets[at], offsets[stops[bisect_right(stops, at)] - 1] + 1
        size = min((stop - first) * record_bytes * 2, _PAGE)
        runs = read_raw(
            fs, paths, extent, first, min(stop, end), max_records=stop - first, max_bytes=size
        )
        if not runs or runs[0].last_offset != first + len(runs[0]) - 1:
            text = f"the log has no record at offset {first}"
            raise ReadError("record_offset_not_contiguous", text)
        run = runs[0]
        record_bytes = len(run.data) // len(run)
        reached = bisect_left(offsets, first + len(run), at)
        rows = (wanted[at:reached] - np.uint64(first)).astype(np.int64)
        starts, ends = run.start[rows], run.start[rows + 1]
        sizes = np.cumsum(ends - starts)
        fit = max(int(np.searchsorted(sizes, room, "right")), 0 if pieces else 1)
        data = run.data.data
        if len(rows) == len(run) == fit:
            pieces.append(data)
        else:  # copied, so that the other records do not stay in memory
            spans = zip(starts[:fit].tolist(), ends[:fit].tolist(), strict=True)
            pieces.append(memoryview(b"".join(data[start:stop] for start, stop in spans)))
        at, room = reached, room - int(sizes[-1])
    return [frames_in(b"".join(pieces))] if pieces else []


def _run(
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    base: int,
    wanted: tuple[int, int],
    records: int,
    room: int,
) -> tuple[RecordFrames, bool]:
    """Return the requested frames of one segment, and whether they include its last frame."""
    with opened(fs, paths, base) as segment:
        active, gaps = base == extent.bases[-1], base in extent.gaps
        size = extent.active_bytes if active else segment.log.size
        position = locate(segment, SegmentView(base, size, gaps, active), wanted[0])
        most = min(size - position, room + _BEFORE)
        length = records * _USUAL_RECORD * 2 + _BEFORE
        while True:  # ``room`` can be far more than the wanted number of records need
            data = segment.log.pread(min(length, most), position)
            frames = frames_in(data)
            if length >= most or _count_from(frames, wanted[0]) >= records:
                break
            length = max(2 * length, length * (records + 1) // max(len(frames), 1) + _BEFORE)
    to_the_end = position + len(data) == size
    if to_the_end and frames.start[-1] != len(data):
        raise _Careful
    if not len(frames):
        if size > position:
            raise _Careful(_frame_bytes(data, 0, size - position))
        return frames, True
    offsets = _offsets(frames, base if position == 0 else None, gaps=gaps and not active)
    first = int(np.searchsorted(offsets, np.uint64(wanted[0])))
    below = max(int(np.searchsorted(offsets, np.uint64(wanted[1]))), first)
    fits = int(np.searchsorted(frames.start, frames.start[first] + room, "right")) - 1
    last = min(below, fits, first + records)
    if first == len(frames) and to_the_end:
        last = first
    elif last <= first < below or first == len(frames):
        # The record is too large, or too far from its index entry.
        raise _Careful(_frame_bytes(data, int(frames.start[first]), size - position))
    start = frames.start[first : last + 1]
    run = RecordFrames(frames.data[start[0] : start[-1]], start - start[0])
    return run, to_the_end and last == len(frames)


def _count_from(frames: RecordFrames, offset: int) -> int:
    """Return how many of the frames have ``offset`` or a higher one."""
    if not len(frames):
        return 0
    return int(np.count_nonzero(_offsets(frames, None, gaps=True) >= np.uint64(offset)))


def _frame_bytes(data: bytes, start: int, end: int) -> int:
    """Return the size of the frame at ``start``, or 0 if the frame would extend past ``end``."""
    size = 4 + int.from_bytes(data[start : start + 4], "big")
    return size if start + size <= end else 0


def _offsets(frames: RecordFrames, base: int | None, *, gaps: bool) -> UInt64s:
    """Return the ascending offsets of the frames.

    They must be consecutive unless ``gaps`` is true.
    """
    topic_length = int.from_bytes(frames.data[8:10], "big")
    start = frames.start
    if (np.diff(start) < 4 + MIN_RECORD_BYTES + topic_length).any():
        raise _Careful
    view = window(frames.data, 8)[start[:-1] + (_BEFORE_OFFSET + topic_length)]
    offsets = view.view(">u8").astype(np.uint64)
    steps = offsets[1:] - offsets[:-1]
    wrong = (offsets[1:] <= offsets[:-1]) if gaps else (steps != 1)
    if wrong.any() or (base is not None and not gaps and int(offsets[0]) != base):
        raise _Careful
    return offsets
