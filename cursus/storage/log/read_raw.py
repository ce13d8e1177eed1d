"""Read frames (stored records) as bytes, without creating an object for each record.

This is the fast path for fetches and for reads of event streams: a fetch of thousands of records
only copies their bytes. A *run* is a series of adjacent frames in one buffer (``RecordFrames``). If
a segment has anything unusual, the slower :func:`read` reads the frames again, one by one, and
reports any damage.

``run.start`` has the byte position of each frame in ``run.data``, and then the end of the last
frame. A *row* is the index of a frame in its run. In an ``Extent``, ``bases`` has the base offsets
of the segments, of which the last is active, and ``gaps`` has those of the compacted ones.

Source: docs/spec/segments.md, sections 5 and 11.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final

import numpy as np

from cursus.formats.record import MIN_RECORD_BYTES
from cursus.formats.segment.frames import RecordFrames, frames_in, sliding_view
from cursus.formats.segment.text_column import UInt64s
from cursus.storage.disk.durable import FileSystem
from cursus.storage.errors import ReadError
from cursus.storage.log.read import Extent, open_for_reading, read
from cursus.storage.log.segment_files import PartitionPaths
from cursus.storage.log.segment_reader import SegmentView, locate

#: Extra bytes to read, because a read begins at an index entry before the requested record.
_INDEX_SLACK_BYTES: Final = 8192
#: Number of bytes in a frame before its offset field, not counting the topic name.
_BYTES_BEFORE_OFFSET: Final = 14
#: If two wanted records are at most this many offsets apart, one read returns both.
_MAX_OFFSET_DISTANCE: Final = 256
#: The assumed size of a record before one was read, and the largest read, in bytes.
_TYPICAL_RECORD_BYTES: Final = 256
_PAGE_BYTES: Final = 1 << 20


class _NeedsSlowPath(Exception):
    """The fast path has met a large record, a gap or damage, so the slow path must take over.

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

    def take_size(self) -> int:
        """Return ``size``, and drop the traceback.

        The traceback is part of a reference cycle. It would keep the variables of the caller, and
        with them the large response, until the next garbage collection.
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
    """Read frames from ``offset`` onwards, below ``end``; see :func:`read`.

    Returns one item for each segment. If ``strict`` is true and the first record exceeds
    ``max_bytes``, this raises :class:`LargeRecordError` instead of reading the record.
    """
    runs: list[RecordFrames] = []
    records_left, bytes_left = max_records, max_bytes
    try:
        # Begin with the segment that contains ``offset``.
        for base in extent.bases[max(bisect_right(extent.bases, offset) - 1, 0) :]:
            if base >= end or records_left <= 0 or bytes_left <= 0:
                break
            run, reached_segment_end = _read_run(
                fs, paths, extent, base, (offset, end), records_left, bytes_left
            )
            if len(run):
                runs.append(run)
                records_left -= len(run)
                bytes_left -= int(run.start[-1])
            if not reached_segment_end:
                break
    except _NeedsSlowPath as unusual:
        size = unusual.size
    else:
        return runs
    # Outside the handler, so that no traceback keeps the bytes that were read.
    if strict and size > bytes_left:
        if not runs:
            raise LargeRecordError(size)
        return runs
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
    # A cluster is a series of nearby offsets. These are the indexes at which the clusters end.
    cluster_ends = [
        *(np.flatnonzero(np.diff(wanted) > _MAX_OFFSET_DISTANCE) + 1).tolist(),
        len(offsets),
    ]
    pieces: list[memoryview] = []
    index, bytes_left, record_bytes = 0, max_bytes, _TYPICAL_RECORD_BYTES
    while index < len(offsets) and bytes_left >= 0:
        # The range of offsets from the next wanted one to the end of its cluster.
        first, stop = (
            offsets[index],
            offsets[cluster_ends[bisect_right(cluster_ends, index)] - 1] + 1,
        )
        size = min((stop - first) * record_bytes * 2, _PAGE_BYTES)
        runs = read_raw(
            fs, paths, extent, first, min(stop, end), max_records=stop - first, max_bytes=size
        )
        if not runs or runs[0].last_offset != first + len(runs[0]) - 1:
            text = f"the log has no record at offset {first}"
            raise ReadError("record_offset_not_contiguous", text)
        run = runs[0]
        record_bytes = len(run.data) // len(run)
        next_index = bisect_left(offsets, first + len(run), index)
        rows = (wanted[index:next_index] - np.uint64(first)).astype(np.int64)
        starts, ends = run.start[rows], run.start[rows + 1]
        sizes = np.cumsum(ends - starts)
        # How many of the wanted frames fit into ``bytes_left``; the very first one always does.
        fitting_count = max(int(np.searchsorted(sizes, bytes_left, "right")), 0 if pieces else 1)
        data = run.data.data
        if len(rows) == len(run) == fitting_count:
            pieces.append(data)
        else:  # copied, so that the other records do not stay in memory
            spans = zip(starts[:fitting_count].tolist(), ends[:fitting_count].tolist(), strict=True)
            pieces.append(memoryview(b"".join(data[start:stop] for start, stop in spans)))
        index, bytes_left = next_index, bytes_left - int(sizes[-1])
    return [frames_in(b"".join(pieces))] if pieces else []


def _read_run(
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    base: int,
    offset_range: tuple[int, int],
    max_records: int,
    max_bytes: int,
) -> tuple[RecordFrames, bool]:
    """Return the requested frames of one segment, and whether they include its last frame."""
    offset, end = offset_range
    with open_for_reading(fs, paths, base) as segment:
        active, gaps = base == extent.bases[-1], base in extent.gaps
        size = extent.active_bytes if active else segment.log.size
        # The byte position of the last index entry at or before ``offset``.
        position = locate(segment, SegmentView(base, size, gaps, active), offset)
        max_length = min(size - position, max_bytes + _INDEX_SLACK_BYTES)
        length = max_records * _TYPICAL_RECORD_BYTES * 2 + _INDEX_SLACK_BYTES
        while True:  # ``max_bytes`` can be far more than the wanted number of records need
            data = segment.log.pread(min(length, max_length), position)
            frames = frames_in(data)
            if length >= max_length or _count_from(frames, offset) >= max_records:
                break
            # Estimate the length from the frames read so far, and at least double it.
            length = max(
                2 * length, length * (max_records + 1) // max(len(frames), 1) + _INDEX_SLACK_BYTES
            )
    reaches_end = position + len(data) == size
    if reaches_end and frames.start[-1] != len(data):
        raise _NeedsSlowPath
    if not len(frames):
        if size > position:
            raise _NeedsSlowPath(_frame_bytes(data, 0, size - position))
        return frames, True
    offsets = _checked_offsets(frames, base if position == 0 else None, gaps=gaps and not active)
    # The rows ``first`` to ``last`` (exclusive) are within the offsets and both limits.
    first = int(np.searchsorted(offsets, np.uint64(offset)))
    end_row = max(int(np.searchsorted(offsets, np.uint64(end))), first)
    fitting_end = int(np.searchsorted(frames.start, frames.start[first] + max_bytes, "right")) - 1
    last = min(end_row, fitting_end, first + max_records)
    if first == len(frames) and reaches_end:
        last = first
    elif last <= first < end_row or first == len(frames):
        # The record is too large, or too far from its index entry.
        raise _NeedsSlowPath(_frame_bytes(data, int(frames.start[first]), size - position))
    start = frames.start[first : last + 1]
    run = RecordFrames(frames.data[start[0] : start[-1]], start - start[0])
    return run, reaches_end and last == len(frames)


def _count_from(frames: RecordFrames, offset: int) -> int:
    """Return how many of the frames have ``offset`` or a higher one."""
    if not len(frames):
        return 0
    return int(np.count_nonzero(_checked_offsets(frames, None, gaps=True) >= np.uint64(offset)))


def _frame_bytes(data: bytes, start: int, end: int) -> int:
    """Return the size of the frame at ``start``, or 0 if the frame would extend past ``end``."""
    size = 4 + int.from_bytes(data[start : start + 4], "big")
    return size if start + size <= end else 0


def _checked_offsets(frames: RecordFrames, base: int | None, *, gaps: bool) -> UInt64s:
    """Return the ascending offsets of the frames.

    They must be consecutive unless ``gaps`` is true.
    """
    # A frame begins with its length (4 bytes), the magic (4), the topic's length (2), the topic,
    # the partition (4) and the offset (8). All frames of a log have the same topic.
    topic_length = int.from_bytes(frames.data[8:10], "big")
    start = frames.start
    if (np.diff(start) < 4 + MIN_RECORD_BYTES + topic_length).any():
        raise _NeedsSlowPath
    # The 8 bytes of the offset in each frame.
    view = sliding_view(frames.data, 8)[start[:-1] + (_BYTES_BEFORE_OFFSET + topic_length)]
    offsets = view.view(">u8").astype(np.uint64)
    steps = offsets[1:] - offsets[:-1]
    out_of_order = (offsets[1:] <= offsets[:-1]) if gaps else (steps != 1)
    if out_of_order.any() or (base is not None and not gaps and int(offsets[0]) != base):
        raise _NeedsSlowPath
    return offsets
