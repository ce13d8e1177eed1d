"""Read the frames of one segment in order, and check each of them, for the module ``read``.

A *frame* is a stored record with its length. A read begins at the position from the index, if the
record at this position has the expected offset. Otherwise it begins at the first byte. Each frame
is then checked against the previous one.

The index is searched in its file and never loaded into memory. Each entry is checked against its
record before use, so a wrong index makes a read slower but does no harm.

Source: docs/spec/segments.md, section 5 (lookup); docs/spec/segments.md, section 11.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from cursus.findings import FormatError
from cursus.formats.record import MAX_RECORD_BYTES, Record, decode
from cursus.formats.segment.offset_index import ENTRY_BYTES
from cursus.storage.disk.durable import ReadableFile
from cursus.storage.errors import ReadError

#: Number of bytes that a read loads in its first step.
_FIRST_WINDOW: Final = 16 << 10
#: Maximum number of bytes that a later step loads, unless a single record is larger.
_LARGEST_WINDOW: Final = 1 << 20
_U32 = struct.Struct(">I")
_ENTRY = struct.Struct(">QQ")


@dataclass(frozen=True, slots=True)
class SegmentView:
    """A segment for a reader.

    ``size`` is the number of valid bytes of the log. ``gaps`` means that a compaction marker
    permits gaps between offsets. ``active`` means that an unfinished frame at the end is not
    damage.
    """

    base: int
    size: int
    gaps: bool
    active: bool


@dataclass(frozen=True, slots=True)
class Frame:
    """A frame at byte ``position``. ``data`` begins with its length."""

    position: int
    data: bytes
    record: Record


@dataclass(frozen=True, slots=True)
class OpenSegment:
    """The log and the index of a segment, open for reading.

    Without an index, a read scans the log.
    """

    base: int
    path: str
    log: ReadableFile
    index: ReadableFile | None


def locate(segment: OpenSegment, view: SegmentView, offset: int) -> int:
    """Return the byte position at which a scan for ``offset`` can begin.

    It is 0 if the index has no usable entry.
    """
    if segment.index is None or offset <= view.base:
        return 0
    entry = _last_entry(segment.index, offset)
    if entry is None:
        return 0
    entry_offset, position = entry
    if position >= view.size:
        return 0
    try:
        return position if _offset_at(segment.log, position, view.size) == entry_offset else 0
    except OSError:
        return 0


def _last_entry(index: ReadableFile, offset: int) -> tuple[int, int] | None:
    """Return the offset and the position in the last entry with an offset up to ``offset``.

    The entries must be in ascending order.
    """
    best_entry = None
    try:
        low, high = 0, index.size // ENTRY_BYTES
        while low < high:
            middle = (low + high) // 2
            data = index.pread(ENTRY_BYTES, middle * ENTRY_BYTES)
            if len(data) < ENTRY_BYTES:
                return None
            entry = _ENTRY.unpack(data)
            # An entry is (offset, position). The unused rest of the index is zeros.
            if entry != (0, 0) and entry[0] <= offset:
                best_entry = entry
                low = middle + 1
            else:
                high = middle
    except OSError:
        return None
    return best_entry


def _offset_at(log: ReadableFile, position: int, size: int) -> int | None:
    """Return the offset of the record at ``position``, or ``None`` if there is no valid record."""
    head = log.pread(4, position)
    if len(head) < 4:
        return None
    (length,) = _U32.unpack(head)
    if not 0 < length <= MAX_RECORD_BYTES or position + 4 + length > size:
        return None
    try:
        return decode(log.pread(length, position + 4)).offset
    except FormatError:
        return None


def frames(segment: OpenSegment, view: SegmentView, position: int = 0) -> Iterator[Frame]:
    """Read frames from ``position`` onwards, and check each against the previous one.

    Raises :class:`ReadError`, with a code from docs/spec/segments.md, section 11, if the log is
    damaged. Raises ``OSError`` if the file cannot be read.
    """
    log, path, size = segment.log, segment.path, view.size
    expected: int | None = view.base if position == 0 else None
    last_offset = -1
    # ``buffer`` has the file's bytes from ``buffer_start`` on, and ``window`` is the next read
    # size.
    buffer, buffer_start, window = b"", position, _FIRST_WINDOW
    while position < size:
        bytes_left = size - position
        buffer_index = position - buffer_start
        if bytes_left < 4:
            if view.active:
                return
            raise _read_error(
                "torn_record_length", path, position, f"{bytes_left} bytes where a length should be"
            )
        if buffer_index + 4 > len(buffer):
            buffer, buffer_start, buffer_index = (
                _read_exactly(log, path, position, min(bytes_left, window)),
                position,
                0,
            )
            window = min(window * 4, _LARGEST_WINDOW)
        (length,) = _U32.unpack_from(buffer, buffer_index)
        if not 0 < length <= MAX_RECORD_BYTES:
            text = f"length {length} is not between 1 and {MAX_RECORD_BYTES}"
            raise _read_error("record_length_invalid", path, position, text, found=length)
        if 4 + length > bytes_left:
            if view.active:
                return
            text = f"frame of {length + 4} bytes, but {bytes_left} are left in the file"
            raise _read_error("torn_record_body", path, position, text)
        if buffer_index + 4 + length > len(buffer):
            read_bytes = min(bytes_left, max(4 + length, window))
            buffer, buffer_start, buffer_index = (
                _read_exactly(log, path, position, read_bytes),
                position,
                0,
            )
        data = buffer[buffer_index : buffer_index + 4 + length]
        try:
            record = decode(data, 4)
        except FormatError as error:
            raise _read_error(error.code, path, position, error.message, **error.detail) from None
        offset = record.offset
        if offset != expected:
            _check_offset(path, position, view, offset, expected, last_offset)
        yield Frame(position, data, record)
        last_offset = offset
        expected = offset + 1
        position += 4 + length


def _check_offset(
    path: str, position: int, view: SegmentView, offset: int, expected: int | None, last_offset: int
) -> None:
    """Raise :class:`ReadError` for an unexpected offset, unless the segment may have this gap."""
    gaps = view.gaps and not view.active
    # The first frame of a read has no predecessor.
    if last_offset < 0:
        if expected is not None and (not gaps or offset < expected):
            text = f"first record has offset {offset}; the name says base {view.base}"
            code = "segment_first_offset_mismatch"
            raise _read_error(code, path, position, text, expected=view.base, found=offset)
    elif offset <= last_offset or not gaps:
        text = f"offset {offset} follows offset {last_offset}"
        code = "record_offset_not_contiguous"
        raise _read_error(
            code, path, position, text, previous=last_offset, expected=last_offset + 1, found=offset
        )


def _read_exactly(log: ReadableFile, path: str, position: int, length: int) -> bytes:
    data = log.pread(length, position)
    while len(data) < length:
        more = log.pread(length - len(data), position + len(data))
        if not more:
            text = f"the file ends at byte {position + len(data)}, before its size"
            raise _read_error("file_changed_while_reading", path, position + len(data), text)
        data += more
    return data


def _read_error(code: str, path: str, position: int, message: str, **detail: object) -> ReadError:
    return ReadError(code, message, path=path, position=position, **detail)
