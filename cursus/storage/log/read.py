"""Read the log of a partition. The functions run as file jobs.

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
from cursus.storage.log.segment_reader import Frame, OpenSegment, SegmentView, frames, locate


@dataclass(frozen=True, slots=True)
class Extent:
    """The files of a log at one moment.

    ``bases`` contains the base offsets of the segments in ascending order. The last segment is
    active, and ``active_bytes`` is the size of its log. ``gaps`` contains the base offsets of
    closed segments whose compaction marker permits gaps.
    """

    bases: tuple[int, ...]
    gaps: frozenset[int]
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
    found: list[Frame] = []
    room, at = max_bytes, offset
    for base in extent.bases[max(bisect_right(extent.bases, offset) - 1, 0) :]:
        if base >= end or len(found) >= max_records or room <= 0:
            break
        for frame in segment_frames(fs, paths, extent, base, at):
            record = frame.record
            if record.offset < at:
                continue  # skip earlier records, and duplicates in overlapping segments
            if record.offset >= end or len(found) >= max_records:
                return found
            room -= len(frame.data)
            if room < 0 and found:
                return found
            found.append(frame)
            at = record.offset + 1
    return found


def records(found: list[Frame]) -> list[Record]:
    """Return the records of the frames."""
    return [frame.record for frame in found]


def segment_frames(
    fs: FileSystem, paths: PartitionPaths, extent: Extent, base: int, offset: int
) -> Iterator[Frame]:
    """Yield the frames of one segment, starting at or shortly before ``offset``."""
    with opened(fs, paths, base) as segment:
        if base == extent.bases[-1]:
            view = SegmentView(base, extent.active_bytes, False, True)
        else:
            view = SegmentView(base, segment.log.size, base in extent.gaps, False)
        if view.size:
            yield from frames(segment, view, locate(segment, view, offset))


def end_before(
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
def opened(fs: FileSystem, paths: PartitionPaths, base: int) -> Iterator[OpenSegment]:
    with fs.open_read(paths.log(base)) as log:
        index: ReadableFile | None = None
        with suppress(OSError):  # without an index, a read scans the log
            index = fs.open_read(paths.index(base))
        try:
            yield OpenSegment(base, paths.log(base), log, index)
        finally:
            if index is not None:
                index.close()


def out_of_range(offset: int, earliest: int, latest: int) -> ReadError:
    """Create the error for a read outside the log."""
    return ReadError(
        "offset_out_of_range",
        f"offset {offset} is not between {earliest} and {latest}",
        requested=offset,
        earliest=earliest,
        latest=latest,
    )
