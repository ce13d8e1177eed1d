"""Read the records of a partition from its segments.

``PartitionLog`` runs these functions in a thread, as *jobs*. A *frame* is a stored record with its
length, and a segment is identified by its *base* offset.

Each read opens its own files and closes them at the end. It can therefore continue if another job
removes or replaces these files.

Source: docs/spec/segments.md, section 11.
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Final, NamedTuple

import numpy as np

from cursus.formats.record import Record
from cursus.formats.segment.record_checksums import ChecksumFile, Slots
from cursus.storage.disk.durable import FileSystem, ReadableFile
from cursus.storage.errors import DESCRIPTOR_ERRORS, DISK_ERRORS, ReadError
from cursus.storage.log.damage import ENDS_EARLY, changed_error, early_end_error, unreadable_error
from cursus.storage.log.segment_files import PartitionPaths
from cursus.storage.log.segment_reader import (
    DISK_FAILS,
    Frame,
    OpenSegment,
    SegmentView,
    UnopenedLog,
    find_scan_start,
    iter_frames,
)

_CHUNK_BYTES: Final = 256 << 10


class SegmentEnd(NamedTuple):
    """The ``offset`` after the last record of a closed segment, and the ``size`` of its log."""

    offset: int
    size: int


NO_ENDS: Final[Mapping[int, SegmentEnd]] = frozendict()


@dataclass(frozen=True, slots=True)
class Extent:
    """The files of a log at one moment.

    ``bases`` contains the base offsets of the segments in ascending order. The last segment is
    active, and ``active_bytes`` is the size of its log. ``compacted_bases`` contains the base
    offsets of closed segments whose compaction marker permits gaps. ``truncations`` counts the
    truncations since the log was opened.

    ``ends`` says, by base offset, where each closed segment ended when the startup check read it,
    or when a roll or a compaction made it. The next base offset would not do, because compaction
    and earlier losses leave gaps. A segment without an entry may end anywhere.
    """

    bases: tuple[int, ...]
    compacted_bases: frozenset[int]
    active_bytes: int
    truncations: int = 0
    ends: Mapping[int, SegmentEnd] = field(default_factory=dict, hash=False)

    def get_end_offset(self, base: int) -> int:
        """Return the offset up to which a segment is known to reach."""
        end = self.ends.get(base)
        return base if end is None else end.offset


def is_resized(ends: Mapping[int, SegmentEnd], base: int, size: int) -> bool:
    """Has another program changed a closed segment, if its log now has ``size`` bytes?"""
    return base in ends and ends[base].size != size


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
    frame if there is one. Offsets that compaction removed are skipped. Raises
    ``DamagedRecordError`` if the log is damaged or its disk fails, and ``OSError`` if a file cannot
    be read for another reason.

    The result ends before a changed or lost record. The read fails only if that record comes first.
    """
    result: list[Frame] = []
    bytes_left, next_offset = max_bytes, offset
    # Begin with the segment that contains ``offset``.
    for base in extent.bases[max(bisect_right(extent.bases, offset) - 1, 0) :]:
        if base >= end or len(result) >= max_records or bytes_left <= 0:
            break
        frames: list[Frame] = []
        before, after, is_complete = None, None, False
        with open_for_reading(fs, paths, base) as segment:
            try:
                for frame in iter_from(segment, extent, next_offset, end):
                    if frame.record.offset < next_offset:
                        before = frame
                        continue  # skip earlier records, and duplicates in overlapping segments
                    bytes_left -= len(frame.data)
                    count = len(result) + len(frames)
                    if frame.record.offset >= end or count >= max_records or bytes_left < 0 < count:
                        after, is_complete = frame, True
                        break
                    frames.append(frame)
                    next_offset = frame.record.offset + 1
            except ReadError as error:
                # Without checksums, wrong bytes may have begun in the records before these.
                are_trusted = segment.checksums is not None or error.code in {
                    ENDS_EARLY,
                    DISK_FAILS,
                }
                if not (are_trusted and (result or frames)):
                    raise
                is_complete = True
            if base in extent.compacted_bases:  # a changed offset can move a record out of the read
                frames[:0] = _select_if_written_at(segment, before, offset, end)
                frames += _select_if_written_at(segment, after, 0, end)
            changed = find_changed(segment, frames)
        if changed:
            row = min(changed)
            if result or row:
                return result + frames[:row]
            position = frames[row].position
            raise changed_error(paths.topic, paths.partition, changed[row], segment.path, position)
        result += frames
        if is_complete:
            break
    return result


def require_readable(
    fs: FileSystem, paths: PartitionPaths, extent: Extent, offset: int, end: int
) -> None:
    """Decode the records from ``offset`` up to ``end``, and raise the error of :func:`read`."""
    while offset < end and (
        frames := read(
            fs, paths, extent, offset, end, max_records=end - offset, max_bytes=_CHUNK_BYTES
        )
    ):
        offset = frames[-1].record.offset + 1


def _select_if_written_at(
    segment: OpenSegment, frame: Frame | None, start: int, end: int
) -> list[Frame]:
    """Return the frame if it has changed, and its original offset is in this range."""
    frames = [frame] if frame else []
    return [frames[row] for row, it in find_changed(segment, frames).items() if start <= it < end]


def find_changed(segment: OpenSegment, frames: Sequence[Frame]) -> dict[int, int]:
    """Return the row of each changed frame, with the offset at which it was written."""
    if segment.checksums is None or not frames:
        return {}
    data = b"".join([frame.data for frame in frames])
    if segment.checksums.confirms(data, frames[0].record.offset, len(frames)):
        return {}
    lengths = np.array([len(frame.data) for frame in frames], np.int64)
    slots = look_up_slots(segment.checksums, frames)
    states = slots.check(np.frombuffer(data, np.uint8), lengths.cumsum() - lengths, lengths)
    return {row: slot.offset for row, slot in slots.select_failed(states).items()}


def look_up_slots(checksums: ChecksumFile, frames: Sequence[Frame]) -> Slots:
    """Return the slots of frames of one segment."""
    offsets = np.array([frame.record.offset for frame in frames], np.uint64)
    return checksums.look_up(offsets, np.array([frame.position for frame in frames], np.int64))


def records(stored_frames: list[Frame]) -> list[Record]:
    """Return the records of the frames."""
    return [frame.record for frame in stored_frames]


def iter_from(
    segment: OpenSegment, extent: Extent, offset: int, durable_end: int = 0
) -> Iterator[Frame]:
    """Yield the frames of one segment, starting at or shortly before ``offset``.

    The records below ``durable_end`` are known to be complete. Raises ``DamagedRecordError``.
    """
    is_active = segment.base == extent.bases[-1]
    size = extent.active_bytes if is_active else segment.log.size
    allows_gaps = not is_active and segment.base in extent.compacted_bases
    view = SegmentView(segment.base, size, allows_gaps, is_active, durable_end)
    position = find_scan_start(segment, view, offset) if size else 0
    next_offset = offset if position else segment.base
    end, frame = extent.get_end_offset(segment.base), None
    try:
        for frame in iter_frames(segment, view, position):
            yield frame
            next_offset = frame.record.offset + 1
        if max(next_offset, offset) < end:
            # In a compacted segment, the last record may only have changed its offset.
            written_at = find_changed(segment, [frame] if frame else [])
            if end - 1 not in written_at.values():
                raise early_end_error(segment.path, size, next_offset, end)
    except ReadError as error:
        raise unreadable_error(
            error, segment.topic, segment.partition, next_offset, offset
        ) from None


def iter_chunks(segment: OpenSegment, extent: Extent) -> Iterator[list[Frame]]:
    """Yield all frames of a segment, in lists of a size that suits :func:`find_changed`."""
    frames = iter_from(segment, extent, segment.base)
    return (list(chunk) for _, chunk in groupby(frames, lambda it: it.position // _CHUNK_BYTES))


def size_below_offset(
    fs: FileSystem, paths: PartitionPaths, extent: Extent, base: int, offset: int
) -> int:
    """Return the size of the records below ``offset`` in a segment, in bytes."""
    size = 0
    if offset < extent.get_end_offset(base):  # it does not matter if later records are lost
        extent = replace(extent, ends={base: extent.ends[base]._replace(offset=offset)})
    with open_for_reading(fs, paths, base) as segment:
        for frame in iter_from(segment, extent, base):
            if frame.record.offset >= offset:
                break
            size = frame.position + len(frame.data)
    return size


@contextmanager
def open_for_reading(fs: FileSystem, paths: PartitionPaths, base: int) -> Iterator[OpenSegment]:
    """Open the log of a segment for reading, and its checksums and its index if possible."""
    path = paths.log(base)
    try:
        log = fs.open_read(path)
    except OSError as error:
        if error.errno not in DISK_ERRORS:
            raise
        log = UnopenedLog(error)
    with log:
        slots: ReadableFile | None = None
        index: ReadableFile | None = None
        try:
            slots = fs.open_read(paths.checksums(base))
        except OSError as error:
            if error.errno in DESCRIPTOR_ERRORS:
                raise  # or a busy broker would serve changed records
        try:
            with suppress(OSError):  # without an index, a read scans the log
                index = fs.open_read(paths.index(base))
            checksums = ChecksumFile(slots.pread, slots.size, base, log.size) if slots else None
            yield OpenSegment(base, path, log, index, checksums, paths.topic, paths.partition)
        finally:
            for file in (slots, index):
                if file is not None:
                    file.close()


def out_of_range_error(offset: int, earliest: int, latest: int) -> ReadError:
    """Create the error for a read outside the log."""
    return ReadError(
        "offset_out_of_range",
        f"offset {offset} is not between {earliest} and {latest}",
        requested=offset,
        earliest=earliest,
        latest=latest,
    )
