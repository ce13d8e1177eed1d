"""Scan many small segments together, for thousands of partitions with a few records each.

For ten records, array operations are slower than a Python loop, and decoding the records one by one
takes longer than opening their file. The segments that :meth:`SmallSegments.prefetch` announces are
therefore read into one buffer, and their frames are found and decoded together.

This module returns results only for intact segments. An intact segment has complete frames from
the first byte to the end, with the topic and partition of the file, and consecutive offsets from
its base. The normal scan reads any other segment again and creates the findings.

A *frame* is a 4-byte length field and the record that follows it. A *chunk* is a group of files
that are read together. *Columns* are arrays with one element (*row*) for each record. ``ref``
describes a segment file, and ``visit`` is the callback that receives its records.

Source: docs/spec/segments.md, sections 3, 4, 10 and 11; docs/design.md, principles 6 and 10.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Protocol

import numpy as np
from numpy.typing import NDArray

from cursus.evidence.scan.index_comparison import IndexComparison
from cursus.formats.record import MAX_RECORD_BYTES, MIN_RECORD_BYTES
from cursus.formats.segment.columns import (
    PADDING_BYTES,
    RecordColumns,
    decode_frames,
    record_prefix,
)
from cursus.formats.segment.offset_index import IndexPrefix
from cursus.formats.segment.text_column import Bytes, Int64s, UInt64s
from cursus.replay.batches import Batch, ColumnBatch
from cursus.replay.interfaces import (
    ByteSource,
    Entry,
    SegmentRef,
    SegmentScan,
    UnreadableError,
    Visit,
)
from cursus.replay.rows.records import ScannedRecord, iter_scanned_records

#: Maximum number of bytes and files that are read together. A frame has at least 84 bytes, so a
#: chunk has no more records than a window of a large segment.
CHUNK_BYTES: Final = 2 << 20
CHUNK_FILES: Final = 4096
#: If this many files of a chunk have a record that cannot be decoded, every file of the chunk is
#: scanned separately, which is slower.
_MAX_UNDECODABLE_FILES: Final = 4
#: Segments with at least this many records are delivered as columns. Smaller segments are delivered
#: as single records.
_MIN_COLUMN_RECORDS: Final = 64
_PADDING: Final = bytes(PADDING_BYTES)


class _OpenFile(ByteSource, Protocol):
    def close(self) -> None: ...


OpenFunction = Callable[[str], _OpenFile]


class SmallSegments:
    """Reads small segments in advance. A small segment has fewer than ``size_limit`` bytes."""

    def __init__(self, size_limit: int) -> None:
        self._size_limit = size_limit
        self._waiting: deque[Entry] = deque()
        self._intact_by_path: dict[str, _IntactSegment] = {}

    def prefetch(self, entries: Iterable[Entry]) -> None:
        """Announce the segments that will be scanned next, in this order.

        This replaces earlier announcements.
        """
        self._intact_by_path = {}
        self._waiting = deque(filter(self._is_small, entries))

    def _is_small(self, entry: Entry) -> bool:
        return (
            entry.type == "file"
            and 0 < entry.size < self._size_limit
            and entry.base is not None
            and entry.base < 1 << 63  # so that adding row numbers cannot overflow
        )

    def scan(
        self,
        open_file: OpenFunction,
        ref: SegmentRef,
        visit: Visit | None,
        index: IndexPrefix | None,
    ) -> SegmentScan | None:
        """Return the scan result of an intact segment, and ``None`` for any other segment.

        ``open_file`` opens a file in the log directory, or raises ``UnreadableError``.
        """
        if self._waiting and self._waiting[0].path == ref.path:
            self._read_next_chunk(open_file)
        intact = self._intact_by_path.pop(ref.path, None)
        if intact is None or not intact.matches(ref):
            return None
        index_match = None
        if index is not None:
            comparison = IndexComparison(index)
            if comparison.has_entries_before(ref.size):
                comparison.compare_records(*intact.positions_and_offsets(), ref.size)
            index_match = comparison.result()
        if visit is not None:
            intact.deliver(ref, visit)
        next_offset = ref.base + intact.count
        return SegmentScan(
            segment=ref,
            end="clean",
            end_position=ref.size,
            first_offset=ref.base,
            last_offset=next_offset - 1,
            record_count=intact.count,
            expected_next=next_offset,
            findings=(),
            index=index_match,
        )

    def _read_next_chunk(self, open_file: OpenFunction) -> None:
        """Read the next waiting files, and replace ``_intact_by_path`` with the intact ones."""
        files: list[Entry] = []
        parts: list[bytes] = []
        size = 0
        self._intact_by_path = {}
        while self._waiting and size < CHUNK_BYTES and len(files) < CHUNK_FILES:
            entry = self._waiting.popleft()
            data = _read_whole_file(open_file, entry)
            if data is not None:
                files.append(entry)
                parts.append(data)
                size += len(data)
        if files:
            self._intact_by_path = _find_intact_segments(files, b"".join((*parts, _PADDING)))


def _read_whole_file(open_file: OpenFunction, entry: Entry) -> bytes | None:
    """Return the whole file, or ``None`` if the normal scan must read it."""
    try:
        source = open_file(entry.path)
    except UnreadableError:
        return None
    try:
        data = source.pread(entry.size, 0)
    except OSError:
        return None
    finally:
        source.close()
    return data if len(data) == entry.size else None


class _Chunk:
    """Records of several files. All are decoded to objects when the first one is needed."""

    def __init__(self, columns: RecordColumns) -> None:
        self.columns = columns
        self._records: list[ScannedRecord] | None = None

    def records(self, begin: int, end: int) -> list[ScannedRecord]:
        if self._records is None:
            self._records = list(iter_scanned_records(self.columns))
        return self._records[begin:end]


@dataclass(slots=True)
class _IntactSegment:
    """An intact file. Its records are ``count`` rows of the chunk, from ``first_row`` onwards."""

    chunk: _Chunk
    entry: Entry
    first_row: int
    count: int

    def matches(self, ref: SegmentRef) -> bool:
        """Was this file read with the size and identity that ``ref`` expects?"""
        entry = self.entry
        return (
            ref.size == entry.size
            and ref.marked_tail is None
            and ref.base == entry.base
            and ref.partition == entry.partition
            and ref.topic == entry.topic
        )

    def positions_and_offsets(self) -> tuple[Int64s, UInt64s]:
        """Return the positions and the offsets of the records."""
        rows = slice(self.first_row, self.first_row + self.count)
        return self.chunk.columns.position[rows], self.chunk.columns.offset[rows]

    def deliver(self, ref: SegmentRef, visit: Visit) -> None:
        begin, end = self.first_row, self.first_row + self.count
        if self.count < _MIN_COLUMN_RECORDS:
            visit(Batch(ref, self.chunk.records(begin, end), reachable=True))
        else:
            columns = self.chunk.columns.rows(slice(begin, end))
            visit(ColumnBatch(ref, columns, reachable=True))


def _find_intact_segments(files: list[Entry], raw: bytes) -> dict[str, _IntactSegment]:
    """Return the ``files`` that are intact segments.

    ``raw`` contains the content of all files, followed by :data:`PADDING_BYTES` bytes.
    """
    data: Bytes = np.frombuffer(raw, np.uint8)
    sizes = np.array([entry.size for entry in files], np.int64)
    ends = np.cumsum(sizes)
    begins = ends - sizes
    start, length, file_number, is_intact = _find_frames(data, begins, ends)
    # The first bytes of every record of the first file. Records of the other files have the same
    # topic, but can have another partition.
    topic = (files[0].topic or "").encode("utf-8", "surrogateescape")
    prefix = record_prefix(topic, files[0].partition or 0)
    # Decoding stops at the first invalid record. Exclude its file, and decode again.
    for _ in range(_MAX_UNDECODABLE_FILES):
        keep = is_intact[file_number]
        start, length, file_number = start[keep], length[keep], file_number[keep]
        columns, same_prefix = decode_frames(
            data, start, length, start - begins[file_number], prefix
        )
        if len(columns) == len(start):
            break
        is_intact[file_number[len(columns)]] = False
    else:
        return {}
    # Row n of a file must have the file's base offset plus n, and the file's topic and partition.
    counts = np.bincount(file_number, minlength=len(files))
    first_rows = np.cumsum(counts) - counts
    bases = np.array([entry.base for entry in files], np.uint64)
    partitions = np.array([entry.partition for entry in files], np.int64)
    row_in_file = (np.arange(len(file_number)) - first_rows[file_number]).astype(np.uint64)
    is_expected = columns.offset == bases[file_number] + row_in_file
    is_expected &= columns.partition == partitions[file_number]
    if not same_prefix:
        is_expected &= columns.topic.equals(topic)
    is_intact[file_number[~is_expected]] = False
    chunk = _Chunk(columns)
    rows = zip(files, is_intact.tolist(), first_rows.tolist(), counts.tolist(), strict=True)
    return {
        entry.path: _IntactSegment(chunk, entry, first, count)
        for entry, intact, first, count in rows
        if intact and entry.topic == files[0].topic
    }


def _find_frames(
    data: Bytes, begins: Int64s, ends: Int64s
) -> tuple[Int64s, Int64s, NDArray[np.intp], NDArray[np.bool_]]:
    """Follow the frames of all files at once.

    Returns the start, the length and the file number of each frame in the order of ``data``. Also
    returns whether the last frame of each file ends at the end of the file.
    """
    # Overlapping view: element ``i`` is the big-endian 32-bit number at byte ``i``.
    length_fields: NDArray[np.uint32] = np.ndarray((len(data) - 3,), ">u4", data, strides=(1,))
    ends_cleanly = np.zeros(len(begins), np.bool_)
    file_number, position = np.arange(len(begins)), begins
    steps: list[tuple[Int64s, Int64s, NDArray[np.intp]]] = []
    while len(position):
        length = length_fields[position].astype(np.int64) + 4
        next_position = position + length
        # If the file ends inside a length field, the calculated end of the frame is past the end of
        # the file. The incomplete length field is therefore not counted as a frame.
        fits = (length >= 4 + MIN_RECORD_BYTES) & (length <= 4 + MAX_RECORD_BYTES)
        fits &= next_position <= ends[file_number]
        if not fits.all():
            file_number, position, length, next_position = (
                file_number[fits],
                position[fits],
                length[fits],
                next_position[fits],
            )
        steps.append((position, length, file_number))
        arrived = next_position == ends[file_number]
        if arrived.any():
            ends_cleanly[file_number[arrived]] = True
            file_number, position = file_number[~arrived], next_position[~arrived]
        else:
            position = next_position
    start, length, file_number = (np.concatenate(part) for part in zip(*steps, strict=True))
    order = np.argsort(start)
    return start[order], length[order], file_number[order], ends_cleanly
