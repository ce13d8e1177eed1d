"""Name each field in the bytes of a record.

:mod:`cursus.formats.record` describes the format. This module finds the fields in the bytes of one
frame. In a damaged frame, it stops at the first field that would extend past the end of the frame,
and marks the remaining bytes. Newer formats have additional fields, and older formats have no
magic.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from cursus.formats import record as codec
from cursus.formats.record_fields import FIELDS, FORMS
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


def fields_of(frame: bytes, *, unversioned: bool = False) -> Iterator[Field]:
    """Find as many fields as possible in a frame, which consists of a length and a record.

    ``unversioned`` means that the record is in an older format. Layout A is recognised without it.
    """
    at, end = min(4, len(frame)), len(frame)
    yield Field("frame length", 0, at, int.from_bytes(frame[:4], "big") if at == 4 else None)
    names = tuple(FIELDS)
    if _has_envelope(frame):
        names = ("topic", "partition", *A.fields)
    elif not unversioned:
        magic = frame[at : at + 4]
        if magic not in _LAYOUTS:
            if at < end:
                yield Field("not a record that is known", at, end, frame[at:])
            return
        yield Field("magic", at, at + 4, magic)
        at += 4
        names = _LAYOUTS[magic]
    for name in names:
        if unversioned and at == end:
            return  # the last fields are optional
        width, prefix, signed = FORMS[name]
        if at + width > end:
            yield from _rest(f"{name}, cut off", at, end, frame)
            return
        number = int.from_bytes(frame[at : at + width], "big", signed=signed)
        yield Field(f"{name} length" if prefix else name, at, at + width, number)
        at += width
        if prefix and at + number > end:
            yield from _rest(f"{name}, cut off", at, end, frame)
            return
        if prefix and number:
            yield Field(name, at, at + number, frame[at : at + number])
            at += number
    yield from _rest("left over", at, end, frame)


def _has_envelope(frame: bytes) -> bool:
    """Does the number after the offset give the size of the rest, as in layout A?"""
    topic = int.from_bytes(frame[4:6], "big")
    at = 4 + 2 + topic + 12
    size = int.from_bytes(frame[at : at + 4], "big")
    return 0 < topic < 256 and size > 0 and size == int.from_bytes(frame[:4], "big") - at


def _rest(name: str, at: int, end: int, frame: bytes) -> Iterator[Field]:
    if at < end:
        yield Field(name, at, end, frame[at:])
