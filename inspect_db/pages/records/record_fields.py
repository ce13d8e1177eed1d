"""Split the bytes of a record into named fields, for the annotated hex view of the record page.

:mod:`cursus.formats.record` describes the format. This module finds the fields in the bytes of one
frame. In a damaged frame, it stops at the first field that would extend past the end of the frame,
and marks the remaining bytes. Newer formats have additional fields, and older formats have no
magic.

*Layout A* is the oldest format. It has an *envelope* (topic, partition, offset, and the size of the
rest) before the other fields. ``A.fields`` names its fields after the partition.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from cursus.formats import record as codec
from cursus.formats.record_fields import FIELD_ENCODINGS, FIELDS
from cursus.formats.segment.later_records import LAYOUTS
from cursus.formats.segment.older_records import A

#: The fields after each magic.
_LAYOUTS: Final = {codec.MAGIC: tuple(FIELDS), **LAYOUTS}


@dataclass(frozen=True, slots=True)
class Field:
    """The bytes of a frame from ``start`` to ``end - 1``.

    ``value`` is a number or the raw bytes, or ``None`` for an incomplete frame length.
    """

    name: str
    start: int
    end: int
    value: int | bytes | None
    #: The frame ends inside this field.
    is_cut: bool = False


def fields_of(frame: bytes, *, unversioned: bool = False) -> Iterator[Field]:
    """Yield as many fields as possible of a frame, which consists of a length and a record.

    ``unversioned`` means that the record is in an older format without a magic. The oldest format,
    layout A of :mod:`cursus.formats.segment.older_records`, is recognised without this flag.
    """
    position, end = min(4, len(frame)), len(frame)
    yield Field(
        "frame length", 0, position, int.from_bytes(frame[:4], "big") if position == 4 else None
    )
    names = tuple(FIELDS)
    if _has_envelope(frame):
        names = ("topic", "partition", *A.fields)
    elif not unversioned:
        magic = frame[position : position + 4]
        if magic not in _LAYOUTS:
            if position < end:
                yield Field("not a record that is known", position, end, frame[position:])
            return
        yield Field("magic", position, position + 4, magic)
        position += 4
        names = _LAYOUTS[magic]
    for name in names:
        if unversioned and position == end:
            return  # the last fields are optional
        # Each field begins with a number of ``width`` bytes: its value, or the length of its bytes.
        width, is_length_prefix, signed = FIELD_ENCODINGS[name]
        if position + width > end:
            yield from _remaining_bytes(name, position, end, frame, is_cut=True)
            return
        number = int.from_bytes(frame[position : position + width], "big", signed=signed)
        yield Field(
            f"{name} length" if is_length_prefix else name, position, position + width, number
        )
        position += width
        if is_length_prefix and position + number > end:
            yield from _remaining_bytes(name, position, end, frame, is_cut=True)
            return
        if is_length_prefix and number:
            yield Field(name, position, position + number, frame[position : position + number])
            position += number
    yield from _remaining_bytes("left over", position, end, frame)


def _has_envelope(frame: bytes) -> bool:
    """Does the number after the offset give the size of the rest, as in layout A?"""
    topic_length = int.from_bytes(frame[4:6], "big")
    # Skip the frame length, the topic with its length, the partition (4) and the offset (8).
    position = 4 + 2 + topic_length + 12
    size = int.from_bytes(frame[position : position + 4], "big")
    return (
        0 < topic_length < 256 and size > 0 and size == int.from_bytes(frame[:4], "big") - position
    )


def _remaining_bytes(
    name: str, position: int, end: int, frame: bytes, *, is_cut: bool = False
) -> Iterator[Field]:
    if position < end:
        yield Field(name, position, end, frame[position:], is_cut)
