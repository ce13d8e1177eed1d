"""Name the files of a partition, and append to its active segment, for ``PartitionFiles``.

Closed segments are only read. The active segment has a log and an index. Frames (stored records
with their length) are appended to the log. A record gets an index entry if it begins at least one
interval after the record of the last entry. The index file is created at its full size. Entries are
written one after another, beginning at byte 0.

An index *entry* is (offset, byte position in the log). A segment is identified by its *base*
offset.

Source: docs/spec/segments.md, sections 2 and 5 to 7.
"""

import os
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, groupby
from typing import Final

import msgspec

from cursus import layout
from cursus.formats.segment import offset_index
from cursus.formats.segment.frames import RecordFrames
from cursus.storage.disk.durable import FileSystem, LinkedFile, WritableFile
from cursus.storage.disk.in_place import OpenExisting, open_to_change

#: An index is read in pieces of this size, because most indexes have few entries and many zeros.
_INDEX_CHUNK_BYTES: Final = 64 << 10
#: Smaller frames are joined and written together. Larger frames are not joined, because copying
#: them would block the event loop.
_LARGE_FRAME_BYTES: Final = 64 << 10
#: Stands for the last entry of an empty index.
_NO_ENTRY: Final = (0, 0)


@dataclass(frozen=True, slots=True)
class PartitionPaths:
    """The paths of the files of one partition. ``directory`` is the directory of its topic."""

    log_dir: str
    topic: str
    partition: int
    directory: str = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "directory", os.path.join(self.log_dir, self.topic))

    def file(self, name: str) -> str:
        """Return the path of a file in the topic directory."""
        return f"{self.directory}/{name}"

    def log(self, base: int) -> str:
        """Return the path of a segment's log."""
        return self.file(layout.segment_log(self.partition, base))

    def index(self, base: int) -> str:
        """Return the path of a segment's index."""
        return self.file(layout.segment_index(self.partition, base))

    def checksums(self, base: int) -> str:
        """Return the path of a segment's checksum file."""
        return self.file(layout.segment_checksums(self.partition, base))

    def marker(self, base: int, size: int) -> str:
        """Return the path of the compaction marker for a segment whose log has ``size`` bytes."""
        name = layout.segment_log(self.partition, base)
        return self.file(layout.compaction_marker(name, size))


@dataclass(frozen=True, slots=True)
class IndexSizes:
    """The size of an index file, and the number of log bytes between two entries."""

    size: int
    interval: int
    #: The number of log bytes between two entries; 4096 if ``interval`` is 0 or less.
    step: int = field(init=False)

    def __post_init__(self) -> None:
        step = self.interval if self.interval > 0 else offset_index.DEFAULT_INTERVAL
        object.__setattr__(self, "step", step)


class PendingFrames(msgspec.Struct, frozen=True):
    """Frames with consecutive offsets, which begin with ``first``.

    ``size`` is their total size in bytes. ``data`` contains one item for each frame, or is a batch
    that is already encoded. If ``batch`` is true, all frames are written to the same segment.
    """

    data: Sequence[bytes] | RecordFrames
    first: int
    count: int
    size: int
    batch: bool

    @property
    def pieces(self) -> Sequence[bytes | memoryview]:
        """The bytes to write, in order."""
        if isinstance(self.data, RecordFrames):
            byte_array = self.data.data
            return (byte_array.data,)  # a memoryview, without a copy
        return self.data

    def starts(self) -> list[int]:
        """Return the start of each frame, and the end of the last frame.

        These positions are relative to the start of the first frame.
        """
        if isinstance(self.data, RecordFrames):
            positions: list[int] = self.data.start.tolist()
            return positions
        return list(accumulate(map(len, self.data), initial=0))


class ActiveSegment:
    """The active segment of a partition. Every method that writes raises ``OSError``.

    ``end`` is the size of the log, including buffered frames. ``index_used`` is the size of the
    index entries.
    """

    def __init__(
        self,
        base: int,
        log: WritableFile,
        index: WritableFile,
        sizes: IndexSizes,
        *,
        index_used: int = 0,
        last_entry: tuple[int, int] = _NO_ENTRY,
    ) -> None:
        self.base = base
        self.log = log
        self.index = index
        self.end = log.size
        self.index_used = index_used
        self._last_offset, self._last_indexed_position = last_entry
        self._sizes = sizes
        self._buffered: list[bytes | memoryview] = []
        self._entries: list[tuple[int, int]] = []
        self._index_dirty = False

    @property
    def is_empty(self) -> bool:
        """Is the segment empty?

        A segment with buffered frames is not empty, even if the frames are not written yet.
        """
        return not self.end

    @property
    def is_linked(self) -> bool:
        """Was a file opened with its hard link? The segment can then only be synced and closed."""
        return isinstance(self.log, LinkedFile) or isinstance(self.index, LinkedFile)

    def is_full_for(self, frames: PendingFrames, limit: int) -> bool:
        """Do these frames have to go into a new segment? ``limit`` is ``log_segment_bytes``."""
        if not self.end:
            return False
        if self.end + frames.size > limit:
            return True
        # The log has space, but the index may be too full for the entries that these frames need.
        if frames.batch:
            entries = frames.size // self._sizes.step + 1
        elif self.end - self._last_indexed_position >= self._sizes.step:
            entries = 1
        else:
            return False
        return self.index_used + offset_index.ENTRY_BYTES * entries > self._sizes.size

    def add(self, frames: PendingFrames) -> None:
        """Buffer frames. :meth:`write_out` writes them."""
        next_entry_position = self._last_indexed_position + self._sizes.step
        if self.end + frames.size > next_entry_position:
            self._add_entries(frames, next_entry_position - self.end)
        self._buffered += frames.pieces
        self.end += frames.size

    def _add_entries(self, frames: PendingFrames, next_entry_position: int) -> None:
        """Add the index entries of ``frames``.

        If an entry does not fit, it is omitted, and the next append begins a new segment. An entry
        is also omitted if its offset is not higher than that of the last entry. After a crash, the
        last entry can contain the offset of a lost record, and this offset is assigned again.
        """
        starts = frames.starts()
        count = frames.count
        step = self._sizes.step
        entries: list[tuple[int, int]] = []
        while (index := bisect_left(starts, next_entry_position, hi=count)) < count:
            if frames.first + index > self._last_offset:
                entries.append((frames.first + index, self.end + starts[index]))
            next_entry_position = starts[index] + step
        free_entries = (self._sizes.size - self.index_used) // offset_index.ENTRY_BYTES
        entries = entries[: max(free_entries, 0)]
        if entries:
            self._entries += entries
            self.index_used += offset_index.ENTRY_BYTES * len(entries)
            self._last_offset, self._last_indexed_position = entries[-1]

    def write_out(self) -> None:
        """Write the buffered frames."""
        buffered, self._buffered = self._buffered, []
        for is_large, pieces in groupby(buffered, lambda piece: len(piece) >= _LARGE_FRAME_BYTES):
            if is_large:
                for piece in pieces:
                    self.log.append(piece)
            else:
                self.log.append(b"".join(pieces))

    def sync_log(self, confirm: Callable[[], None]) -> None:
        """Make all frames durable, and then write their index entries.

        ``confirm`` runs in between. If it or the fsync fails, the frames are removed, so earlier
        entries would point past the end of the log.
        """
        self.write_out()
        self.log.fsync()
        confirm()
        if self._entries:
            self._write_entries()

    def _write_entries(self) -> None:
        data = offset_index.encode(self._entries)
        if self.index.size < self._sizes.size:
            self.index.truncate(self._sizes.size)
        self.index.overwrite(self.index_used - len(data), data)
        self._entries = []
        self._index_dirty = True

    def sync_index(self) -> None:
        """Make the index entries durable, if there are new ones."""
        if self._index_dirty:
            self._index_dirty = False
            self.index.fsync()

    def close(self) -> None:
        """Close both files without an fsync."""
        try:
            self.log.close()
        finally:
            self.index.close()


def create_segment(
    fs: FileSystem, paths: PartitionPaths, base: int, sizes: IndexSizes
) -> ActiveSegment:
    """Create an empty segment.

    The caller must sync the directory, so that the names of the new files are durable.
    """
    log = fs.create(paths.log(base))
    try:
        index = _create_empty_index(fs, paths.index(base), sizes)
    except BaseException:
        log.close()
        raise
    return ActiveSegment(base, log, index, sizes)


def open_segment(
    fs: FileSystem,
    paths: PartitionPaths,
    base: int,
    sizes: IndexSizes,
    open_file: OpenExisting = open_to_change,
) -> ActiveSegment:
    """Open the active segment. The index has zeros after its valid entries."""
    log = open_file(fs, paths.log(base))
    try:
        path = paths.index(base)
        index, used_bytes, last_entry = _open_index(fs, path, log.size, sizes, open_file)
    except BaseException:
        log.close()
        raise
    return ActiveSegment(base, log, index, sizes, index_used=used_bytes, last_entry=last_entry)


def _create_empty_index(fs: FileSystem, path: str, sizes: IndexSizes) -> WritableFile:
    """Create an index filled with zeros.

    If a crash has left an index without its log, this index is cleared and used.
    """
    is_new = fs.status(path) is None
    index = fs.create(path) if is_new else open_to_change(fs, path, keep=0)
    try:
        if not is_new:
            index.truncate(0)
        index.truncate(sizes.size)
    except BaseException:
        index.close()
        raise
    return index


def _open_index(
    fs: FileSystem, path: str, log_bytes: int, sizes: IndexSizes, open_file: OpenExisting
) -> tuple[WritableFile, int, tuple[int, int]]:
    """Open the index. Also return the size of its valid entries, and the last valid entry."""
    if fs.status(path) is None:
        return _create_empty_index(fs, path, sizes), 0, _NO_ENTRY
    used_bytes, last_entry = _find_valid_entries(fs, path, log_bytes, sizes)
    return open_file(fs, path), used_bytes, last_entry


def _find_valid_entries(
    fs: FileSystem, path: str, log_bytes: int, sizes: IndexSizes
) -> tuple[int, tuple[int, int]]:
    """Return the size of the valid entries at the start of an index, and the last valid entry.

    Rules 1 to 3 of docs/spec/segments.md, section 5, define the valid entries.
    """
    with fs.open_read(path) as file:
        usable_bytes = min(file.size, sizes.size)
        usable_bytes -= usable_bytes % offset_index.ENTRY_BYTES
        pieces = []
        position = 0
        while position < usable_bytes:
            piece = file.pread(min(_INDEX_CHUNK_BYTES, usable_bytes - position), position)
            pieces.append(piece)
            position += len(piece)
            if not piece.strip(b"\0"):
                break  # the entries end at the first zeros, or at the end of a truncated file
    prefix = offset_index.decode_valid_prefix(b"".join(pieces))
    positions = prefix.positions
    count = len(positions)
    # Drop the entries that point beyond the end of the log.
    while count and positions[count - 1] >= log_bytes:
        count -= 1
    last_entry = (prefix.offsets[count - 1], positions[count - 1]) if count else _NO_ENTRY
    return count * offset_index.ENTRY_BYTES, last_entry
