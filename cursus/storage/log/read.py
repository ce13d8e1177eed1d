"""Read the records of a partition from its segments.

``PartitionLog`` runs these functions in a thread, as *jobs*. A *frame* is a stored record with its
length, and a segment is identified by its *base* offset.

Each read opens its own files and closes them at the end. It can therefore continue if another job
removes or replaces these files.

Source: docs/spec/segments.md, section 11.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from cursus.formats.record import Record
from cursus.storage.disk.durable import FileSystem, ReadableFile
from cursus.storage.errors import ReadError
from cursus.storage.log.segment_files import PartitionPaths
from cursus.storage.log.segment_reader import (
    Frame,
    OpenSegment,
    SegmentView,
    find_scan_start,
    iter_frames,
)


@dataclass(frozen=True, slots=True)
class Extent:
    """The files of a log at one moment.

    ``bases`` contains the base offsets of the segments in ascending order. The last segment is
    active, and ``active_bytes`` is the size of its log. ``compacted_bases`` contains the base
    offsets of closed segments whose compaction marker permits gaps.
    """

    bases: tuple[int, ...]
    compacted_bases: frozenset[int]
    active_bytes: int


def read(
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    offset: int,
    end: int,
    *,
    max_records: int,
    max_bytes: int,
) -> list[Frame]:
    """Read frames from ``offset`` onwards, below ``end``.

    Returns at most ``max_records`` frames with at most ``max_bytes`` in total, but at least one
    frame if there is one. Offsets that compaction removed are skipped. Raises :class:`ReadError` if
    the log is damaged. The error code says what is wrong. Raises ``OSError`` if a file cannot be
    read.
    """
    result: list[Frame] = []
    bytes_left, next_offset = max_bytes, offset
    # Begin with the segment that contains ``offset``.
    for base in extent.bases[max(bisect_right(extent.bases, offset) - 1, 0) :]:
        if base >= end or len(result) >= max_records or bytes_left <= 0:
            break
        for frame in segment_frames(fs, paths, extent, base, next_offset):
            record = frame.record
            if record.offset < next_offset:
                continue  # skip earlier records, and duplicates in overlapping segments
            if record.offset >= end or len(result) >= max_records:
                return result
            bytes_left -= len(frame.data)
            if bytes_left < 0 and result:
                return result
            result.append(frame)
            next_offset = record.offset + 1
    return result


def records(stored_frames: list[Frame]) -> list[Record]:
    """Return the records of the frames."""
    return [frame.record for frame in stored_frames]


def segment_frames(
    fs: FileSystem, paths: PartitionPaths, extent: Extent, base: int, offset: int
) -> Iterator[Frame]:
    """Yield the frames of one segment, starting at or shortly before ``offset``."""
    with open_for_reading(fs, paths, base) as segment:
        is_active = base == extent.bases[-1]
        size = extent.active_bytes if is_active else segment.log.size
        allows_gaps = not is_active and base in extent.compacted_bases
        view = SegmentView(base, size, allows_gaps, is_active)
        if view.size:
            yield from iter_frames(segment, view, find_scan_start(segment, view, offset))


def size_below_offset(
    fs: FileSystem, paths: PartitionPaths, extent: Extent, base: int, offset: int
) -> int:
    """Return the size of the records below ``offset`` in a segment, in bytes."""
    size = 0
    for frame in segment_frames(fs, paths, extent, base, base):
        if frame.record.offset >= offset:
            break
        size = frame.position + len(frame.data)
    return size


@contextmanager
def open_for_reading(fs: FileSystem, paths: PartitionPaths, base: int) -> Iterator[OpenSegment]:
    """Open the log of a segment for reading, and its index if possible."""
    with fs.open_read(paths.log(base)) as log:
        index: ReadableFile | None = None
        with suppress(OSError):  # without an index, a read scans the log
            index = fs.open_read(paths.index(base))
        try:
            yield OpenSegment(base, paths.log(base), log, index)
        finally:
            if index is not None:
                index.close()


def out_of_range_error(offset: int, earliest: int, latest: int) -> ReadError:
    """Create the error for a read outside the log."""
    return ReadError(
        "offset_out_of_range",
        f"offset {offset} is not between {earliest} and {latest}",
        requested=offset,
        earliest=earliest,
        latest=latest,
    )
