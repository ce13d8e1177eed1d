"""Scan many small segments together, for thousands of partitions with a few records each.

For ten records, array operations are slower than plain code, and decoding the records one by one
takes longer than opening their file. The segments that :meth:`SmallSegments.prefetch` announces are
therefore read into one buffer, and their frames are found and decoded together.

This module returns results only for perfect segments. A perfect segment has complete frames from
the first byte to the end, with the topic and partition of the file, and consecutive offsets from
its base. The normal scan reads any other segment again and creates the findings.

Source: docs/spec/segments.md, sections 3, 4, 10 and 11; docs/design.md, principles 6 and 10.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Protocol

import numpy as np
from numpy.typing import NDArray

from cursus.evidence.scan.index_comparison import IndexComparison
from cursus.formats.record import MAX_RECORD_BYTES, MIN_RECORD_BYTES
from cursus.formats.segment.columns import SLACK, RecordColumns, decode_frames, record_prefix
from cursus.formats.segment.offset_index import Prefix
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
from cursus.replay.rows.records import ScannedRecord, scanned

#: Maximum number of bytes and files that are read together. A frame has at least 84 bytes, so a
#: chunk has no more records than a window of a large segment.
CHUNK_BYTES: Final = 2 << 20
CHUNK_FILES: Final = 4096
#: If this many files of a chunk have a record that cannot be decoded, every file of the chunk is
#: scanned separately, which is slower.
_UNDECODABLE: Final = 4
#: Segments with at least this many records are delivered as columns. Smaller segments are delivered
#: as single records.
_COLUMNS_FROM: Final = 64
_BEHIND: Final = bytes(SLACK)


class _Opened(ByteSource, Protocol):
    def close(self) -> None: ...


Open = Callable[[str], _Opened]


class SmallSegments:
    """Reads small segments in advance. A small segment has fewer than ``below`` bytes."""

    def __init__(self, below: int) -> None:
        self._below = below
        self._waiting: deque[Entry] = deque()
        self._ready: dict[str, _Good] = {}

    def prefetch(self, entries: Iterable[Entry]) -> None:
        """Announce the segments that will be scanned next, in this order.

        This replaces earlier announcements.
        """
        self._ready = {}
        self._waiting = deque(filter(self._is_small, entries))

    def _is_small(self, entry: Entry) -> bool:
        return (
            entry.type == "file"
            and 0 < entry.size < self._below
            and entry.base is not None
            and entry.base < 1 << 63
        )

    def scan(
        self, open_file: Open, ref: SegmentRef, visit: Visit | None, index: Prefix | None
    ) -> SegmentScan | None:
        """Return the scan result of a perfect segment, and ``None`` for any other segment.

        ``open_file`` opens a file in the log directory, or raises ``UnreadableError``.
        """
        if self._waiting and self._waiting[0].path == ref.path:
            self._read_on(open_file)
        good = self._ready.pop(ref.path, None)
        if good is None or not good.is_of(ref):
            return None
        compared = None
        if index is not None:
            comparison = IndexComparison(index)
            if comparison.wants(ref.size):
                comparison.records(*good.places(), ref.size)
            compared = comparison.result()
        if visit is not None:
            good.hand_over(ref, visit)
        last = ref.base + good.count - 1
        return SegmentScan(
            ref, "clean", ref.size, ref.base, last, good.count, last + 1, (), (), compared
        )

    def _read_on(self, open_file: Open) -> None:
        files: list[Entry] = []
        parts: list[bytes] = []
        size = 0
        self._ready = {}
        while self._waiting and size < CHUNK_BYTES and len(files) < CHUNK_FILES:
            entry = self._waiting.popleft()
            data = _whole(open_file, entry)
            if data is not None:
                files.append(entry)
                parts.append(data)
                size += len(data)
        if files:
            self._ready = _judge(files, b"".join((*parts, _BEHIND)))


def _whole(open_file: Open, entry: Entry) -> bytes | None:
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
            self._records = list(scanned(self.columns))
        return self._records[begin:end]


@dataclass(slots=True)
class _Good:
    """A perfect file. Its records are ``count`` rows of the chunk, from row ``begin`` onwards."""

    chunk: _Chunk
    entry: Entry
    begin: int
    count: int

    def is_of(self, ref: SegmentRef) -> bool:
        entry = self.entry
        return (
            ref.size == entry.size
            and ref.base == entry.base
            and ref.partition == entry.partition
            and ref.topic == entry.topic
        )

    def places(self) -> tuple[Int64s, UInt64s]:
        rows = slice(self.begin, self.begin + self.count)
        return self.chunk.columns.position[rows], self.chunk.columns.offset[rows]

    def hand_over(self, ref: SegmentRef, visit: Visit) -> None:
        begin, end = self.begin, self.begin + self.count
        if self.count < _COLUMNS_FROM:
            visit(Batch(ref, self.chunk.records(begin, end), reachable=True))
        else:
            columns = self.chunk.columns.rows(slice(begin, end))
            visit(ColumnBatch(ref, columns, reachable=True))


def _judge(files: list[Entry], raw: bytes) -> dict[str, _Good]:
    """Return the ``files`` that are perfect segments.

    ``raw`` contains the content of all files, followed by SLACK bytes.
    """
    data: Bytes = np.frombuffer(raw, np.uint8)
    sizes = np.array([entry.size for entry in files], np.int64)
    ends = np.cumsum(sizes)
    begins = ends - sizes
    start, length, lane, good = _frames(data, begins, ends)
    # The first bytes of every record of the first file. Records of the other files have the same
    # topic, but can have another partition.
    topic = (files[0].topic or "").encode("utf-8", "surrogateescape")
    mark = record_prefix(topic, files[0].partition or 0)
    for _ in range(_UNDECODABLE):
        keep = good[lane]
        start, length, lane = start[keep], length[keep], lane[keep]
        columns, alike = decode_frames(data, start, length, start - begins[lane], mark)
        if len(columns) == len(start):
            break
        good[lane[len(columns)]] = False
    else:
        return {}
    counts = np.bincount(lane, minlength=len(files))
    firsts = np.cumsum(counts) - counts
    bases = np.array([entry.base for entry in files], np.uint64)
    partitions = np.array([entry.partition for entry in files], np.int64)
    within = (np.arange(len(lane)) - firsts[lane]).astype(np.uint64)
    right = columns.offset == bases[lane] + within
    right &= columns.partition == partitions[lane]
    if not alike:
        right &= columns.topic.equals(topic)
    good[lane[~right]] = False
    chunk = _Chunk(columns)
    rows = zip(files, good.tolist(), firsts.tolist(), counts.tolist(), strict=True)
    return {
        entry.path: _Good(chunk, entry, first, count)
        for entry, fine, first, count in rows
        if fine and entry.topic == files[0].topic
    }


def _frames(
    data: Bytes, begins: Int64s, ends: Int64s
) -> tuple[Int64s, Int64s, NDArray[np.intp], NDArray[np.bool_]]:
    """Follow the frames of all files at once.

    Returns the start, the length and the file number of each frame in the order of ``data``. Also
    returns whether the last frame of each file ends at the end of the file.
    """
    prefixes: NDArray[np.uint32] = np.ndarray((len(data) - 3,), ">u4", data, strides=(1,))
    whole = np.zeros(len(begins), np.bool_)
    lane, at = np.arange(len(begins)), begins
    steps: list[tuple[Int64s, Int64s, NDArray[np.intp]]] = []
    while len(at):
        length = prefixes[at].astype(np.int64) + 4
        following = at + length
        # If the file ends inside a length field, the calculated end of the frame is past the end of
        # the file. The incomplete length field is therefore not counted as a frame.
        fits = (length >= 4 + MIN_RECORD_BYTES) & (length <= 4 + MAX_RECORD_BYTES)
        fits &= following <= ends[lane]
        if not fits.all():
            lane, at, length, following = lane[fits], at[fits], length[fits], following[fits]
        steps.append((at, length, lane))
        arrived = following == ends[lane]
        if arrived.any():
            whole[lane[arrived]] = True
            lane, at = lane[~arrived], following[~arrived]
        else:
            at = following
    start, length, lane = (np.concatenate(part) for part in zip(*steps, strict=True))
    order = np.argsort(start)
    return start[order], length[order], lane[order], whole
