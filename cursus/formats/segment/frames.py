"""Consecutive record frames in one array, which the log stores and reads without decoding them.

A *frame* is a record after a 4-byte length field, as in a segment file.

Source: docs/spec/segments.md, sections 3 and 4.
"""

import struct
import sys
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.text_column import Bytes, Int64s

_LENGTH_FIELD: Final = struct.Struct(">I")
#: A frame begins with its length (4 bytes), the magic (4), the topic length (2), the topic name and
#: the partition (4). The offset follows.
_TOPIC_LENGTH_FIELD: Final = slice(8, 10)
_BEFORE_OFFSET: Final = 14  # without the topic name


@dataclass(frozen=True, slots=True, eq=False)
class RecordFrames:
    """Consecutive frames of one partition.

    Frame ``n`` is ``data[start[n] : start[n + 1]]``. So ``start`` has one more element than there
    are frames.
    """

    data: Bytes
    start: Int64s

    def __len__(self) -> int:
        return len(self.start) - 1

    @property
    def last_offset(self) -> int:
        """Return the offset in the last frame."""
        frame = self.data[int(self.start[-2]) :]
        position = _BEFORE_OFFSET + int.from_bytes(frame[_TOPIC_LENGTH_FIELD], "big")
        return int.from_bytes(frame[position : position + 8], "big")

    def assign_offsets(self, first_offset: int) -> None:
        """Write consecutive offsets into the frames."""
        if not len(self):
            return
        topic_length = int.from_bytes(self.data[_TOPIC_LENGTH_FIELD], "big")
        offsets = np.arange(len(self), dtype=np.uint64) + np.uint64(first_offset)
        field_positions = self.start[:-1] + (_BEFORE_OFFSET + topic_length)
        sliding_view(self.data, width=8)[field_positions] = offsets.astype(">u8").view("V8")


def find_complete_frames(data: bytes) -> RecordFrames:
    """Find the complete frames at the start of ``data``, which was read from a segment."""
    return RecordFrames(np.frombuffer(data, np.uint8), find_item_starts(data))


def sliding_view(data: Bytes, width: int) -> NDArray[Any]:
    """Return a view of ``data`` in which each element consists of ``width`` bytes.

    Element ``n`` begins at position ``n``, so the elements overlap. They have the type ``V``,
    because NumPy copies such elements in one step. It would copy a structure field by field.
    """
    return np.ndarray((len(data) - width + 1,), f"V{width}", data, strides=(1,))


def find_item_starts(data: bytes, position: int = 0, max_items: int = sys.maxsize) -> Int64s:
    """Return the start of each item, and the end of the last item.

    Each item begins with a length field of 4 bytes. The function stops at the end of ``data`` or
    before an incomplete item. ``max_items`` is the maximum number of items.
    """
    remaining = len(data) - position
    if remaining >= 4 and max_items:
        # If all items have the size of the first, no loop is needed.
        item_bytes = 4 + _LENGTH_FIELD.unpack_from(data, position)[0]
        if remaining % item_bytes == 0 and remaining // item_bytes <= max_items:
            length_fields: NDArray[Any] = np.ndarray(
                (remaining // item_bytes,),
                ">u4",
                buffer=data,
                offset=position,
                strides=(item_bytes,),
            )
            if (length_fields == item_bytes - 4).all():
                return np.arange(position, len(data) + 1, item_bytes)
    starts: list[int] = []
    unpack_length = _LENGTH_FIELD.unpack_from
    append_start = starts.append
    cursor = position
    try:
        for _ in range(max_items):
            append_start(cursor)
            cursor += 4 + unpack_length(data, cursor)[0]
    except struct.error:  # fewer than 4 bytes are left
        cursor = starts.pop()
    if cursor > len(data):  # the last item is incomplete
        cursor = starts.pop()
    append_start(cursor)
    return np.fromiter(starts, np.int64, len(starts))
