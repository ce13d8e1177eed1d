"""Decode and encode the sparse offset index of a segment, which maps offsets to byte positions.

The index contains entries of 16 bytes, big-endian::

    8   offset     u64   offset of the record
    8   position   u64   byte position of its frame in the log

The file of an active segment is preallocated with zeros, so the list ends at the first zero entry.
``(0, 0)`` is never a real entry, because the first record of a segment has no entry. A record gets
an entry if it begins at least one interval (4096 bytes by default) after the last record with an
entry.

Every entry is checked against the log before use. If the index is lost, the broker does not rebuild
it, but starts with an empty index.

Source: docs/spec/segments.md, section 5.
"""

import struct
from array import array
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

ENTRY_BYTES: Final = 16
DEFAULT_INTERVAL: Final = 4096
_BLOCK_ENTRIES: Final = 4096
_ENTRY = struct.Struct(">QQ")
assert _ENTRY.size == ENTRY_BYTES


@dataclass(frozen=True, slots=True)
class IndexPrefix:
    """The valid entries at the start of an index: they are not zero, and they increase.

    These are rules 1 and 2 of docs/spec/segments.md, section 5.

    ``disorder_position`` is the byte position of the first entry that is not above the previous
    entry. ``stray_byte_position`` is that of the first non-zero byte after the end of the list.
    Rule 3 (the position is inside the log) is not checked here, because it needs the log.
    """

    offsets: array[int]
    positions: array[int]
    disorder_position: int | None
    stray_byte_position: int | None


def decode_valid_prefix(data: bytes) -> IndexPrefix:
    """Return the valid entries. Runs in linear time and never raises an error."""
    count = len(data) // ENTRY_BYTES
    all_entries = np.frombuffer(data, ">u8", 2 * count).reshape(count, 2)
    used_count = _count_used_entries(all_entries)
    entries = all_entries[:used_count].astype(np.uint64)
    offsets, positions = entries[:, 0], entries[:, 1]
    ascends = (entries[1:] > entries[:-1]).all(axis=1)
    if not ascends.all():
        valid_count = int(np.argmin(ascends)) + 1
        return IndexPrefix(
            _to_array(offsets[:valid_count]),
            _to_array(positions[:valid_count]),
            disorder_position=valid_count * ENTRY_BYTES,
            stray_byte_position=None,
        )
    stray = None
    if used_count < count:
        is_nonzero = np.frombuffer(data, np.uint8, offset=used_count * ENTRY_BYTES) != 0
        if is_nonzero.any():
            stray = used_count * ENTRY_BYTES + int(np.argmax(is_nonzero))
    return IndexPrefix(
        _to_array(offsets), _to_array(positions), disorder_position=None, stray_byte_position=stray
    )


def _count_used_entries(all_entries: NDArray[Any]) -> int:
    """Return the number of entries before the first zero entry.

    The entries are checked in blocks. No block after the first zero entry is read.
    """
    for begin in range(0, len(all_entries), _BLOCK_ENTRIES):
        empty = ~all_entries[begin : begin + _BLOCK_ENTRIES].any(axis=1)
        if empty.any():
            return begin + int(np.argmax(empty))
    return len(all_entries)


def _to_array(column: NDArray[np.uint64]) -> array[int]:
    numbers = array("Q")
    numbers.frombytes(column.tobytes())
    return numbers


def clear_entries_from(data: bytes, log_bytes: int) -> bytes:
    """Overwrite entries with zeros if they point beyond the end of the log.

    This affects the first entry with a position of at least ``log_bytes``, and all later entries.
    """
    count = len(data) // ENTRY_BYTES
    positions = np.frombuffer(data, ">u8", 2 * count)[1::2]
    beyond_end = np.flatnonzero(positions >= log_bytes)
    if not len(beyond_end):
        return data
    end = int(beyond_end[0]) * ENTRY_BYTES
    return data[:end] + bytes(len(data) - end)


def encode(entries: Iterable[tuple[int, int]]) -> bytes:
    """Encode entries, which are pairs of offset and position."""
    return b"".join(_ENTRY.pack(offset, position) for offset, position in entries)
