"""Decode the record formats ``CDM3`` to ``CDM6`` of later upstream releases.

The segment scan and the inspector read them. This broker writes only ``CDM2``.

These formats have the frames and the fields of ``CDM2`` (:mod:`cursus.formats.record`), and add
these::

    field            size   position               CDM3  CDM4  CDM5  CDM6
    leader_epoch     8      after epoch                        x     x     at most 2^63-1
    event_id         2+n    after control_value    x     x     x     x
    payload_digest   2+n                           x     x     x     x     no reader checks it
    append_time_ms   8                                               x     Unix time, 1 to 2^63-1
    checksum         4      last                         x     x     x

The checksum is the CRC32C of all bytes from the magic on. It is checked before the fields. One
development branch used the magic ``CDM3`` for the fields of ``CDM2`` followed by a checksum. A
segment can mix all formats.

*Upstream* is the original Cursus broker, which is written in Go. The *magic* is the first four
bytes of a record, which name its format.

Source: docs/spec/segments.md, section 20; docs/spec/later-generations.md, section 1.
"""

import struct
from collections.abc import Callable, Mapping
from typing import Any, Final

from cursus.catalogue.findings import FormatError
from cursus.formats import record as cdm2
from cursus.formats.crc32c import crc32c
from cursus.formats.record import Record
from cursus.formats.record_fields import (
    FIELD_ENCODINGS,
    FIELDS,
    MAX_EPOCH,
    FieldReader,
    walk_fields,
)
from cursus.layout import MAX_PARTITION

EVENT_ID_FIELDS: Final = ("event_id", "payload_digest")
_UP_TO_EPOCH: Final = ("topic", "partition", "offset", "producer_id", "sequence", "epoch")
_AFTER_EPOCH: Final = tuple(FIELDS)[len(_UP_TO_EPOCH) :]
#: The fields after each magic, in their order on disk.
LAYOUTS: Final[Mapping[bytes, tuple[str, ...]]] = {
    b"CDM3": (*FIELDS, *EVENT_ID_FIELDS),
    b"CDM4": (*FIELDS, *EVENT_ID_FIELDS, "checksum"),
    b"CDM5": (*_UP_TO_EPOCH, "leader_epoch", *_AFTER_EPOCH, *EVENT_ID_FIELDS, "checksum"),
    b"CDM6": (
        *_UP_TO_EPOCH,
        "leader_epoch",
        *_AFTER_EPOCH,
        *EVENT_ID_FIELDS,
        "append_time_ms",
        "checksum",
    ),
}
# The sizes of empty records of these two formats, with their magic.
assert 4 + sum(FIELD_ENCODINGS[name].size for name in LAYOUTS[b"CDM5"]) == 96
assert 4 + sum(FIELD_ENCODINGS[name].size for name in LAYOUTS[b"CDM6"]) == 104

_STRUCT_CODES: Final = {2: "H", 4: "I", 8: "Q"}


def _field_reader(name: str) -> tuple[str, Callable[[bytes, int], tuple[Any, ...]], int, bool]:
    """Return how to read a field: its name, an unpack function, its size, and if it is a length."""
    size, has_length, signed = FIELD_ENCODINGS[name]
    code = _STRUCT_CODES[size].lower() if signed else _STRUCT_CODES[size]
    return name, struct.Struct(f">{code}").unpack_from, size, has_length


_FIELD_READERS: Final = {
    magic: tuple(map(_field_reader, names)) for magic, names in LAYOUTS.items()
}


class ExtendedRecord(Record, frozen=True, gc=False):
    """A record of a later release. A number is ``None`` if the format does not have it."""

    record_format: str = ""
    leader_epoch: int | None = None
    event_id: bytes = b""
    payload_digest: bytes = b""
    append_time_ms: int | None = None

    @property
    def has_checksum(self) -> bool:
        """Does every record of this format have a checksum?"""
        return self.record_format != "CDM3"


def checksum_matches(data: bytes | memoryview) -> bool:
    """Does a record end with the checksum of its other bytes?"""
    return len(data) >= 8 and int.from_bytes(data[-4:], "big") == crc32c(data[:-4])


def with_checksum(data: bytes) -> bytes:
    """Return ``data``, followed by its checksum."""
    return data + crc32c(data).to_bytes(4, "big")


def checksum_error(data: bytes) -> FormatError:
    """Return the error for a record that does not match its checksum."""
    text = "CRC32C at the end of the record does not match"
    return FormatError("record_checksum_mismatch", text, position=max(len(data) - 4, 0))


def decode(data: bytes) -> Record:
    """Decode a record of ``CDM2`` to ``CDM6`` without its length field.

    From ``CDM3`` on, the result is an :class:`ExtendedRecord`. Raises :class:`FormatError`:
    ``record_checksum_mismatch``, ``record_append_time_out_of_range``, or one of the codes of
    :func:`cursus.formats.record.decode`.
    """
    magic = data[:4]
    if magic not in LAYOUTS:
        return cdm2.decode(data)
    if magic == b"CDM3":
        values = _read_cdm3_fields(data)
    elif checksum_matches(data):
        values = _read_fields_fast(data) or _read_fields_slowly(data)
    else:
        raise checksum_error(data)
    return ExtendedRecord(record_format=magic.decode(), **values)


def _read_fields_fast(data: bytes) -> dict[str, Any] | None:
    """Read the fields of a valid record quickly. For any other record, the result is ``None``."""
    values: dict[str, Any] = {}
    position = 4
    try:
        for name, unpack, size, has_length in _FIELD_READERS[data[:4]]:
            (number,) = unpack(data, position)
            position += size
            if has_length:
                values[name] = data[position : position + number]
                position += number
            else:
                values[name] = number
    except struct.error:
        return None
    del values["checksum"]
    # The append time must not be 0. For a format without one, use a value that passes.
    append_time = values.get("append_time_ms", 1)
    largest = max(values["epoch"], values.get("leader_epoch", 0), append_time)
    is_valid = append_time > 0 and largest <= MAX_EPOCH and values["partition"] <= MAX_PARTITION
    return values if is_valid and position == len(data) else None


def _read_fields_slowly(data: bytes) -> dict[str, Any]:
    """Read the fields one by one, so that an error names the invalid field."""
    # Skip the magic, and leave out the checksum, which is the last field.
    reader = FieldReader(data[:-4], 4)
    values = reader.read(LAYOUTS[data[:4]][:-1])
    reader.require_end()
    return values


def _read_cdm3_fields(data: bytes) -> dict[str, Any]:
    """Read the fields of a ``CDM3`` record, which ends with either two IDs or a checksum."""
    reader = FieldReader(data, 4)
    values = reader.read(FIELDS)
    # Four zeros are the lengths of two empty IDs. Any other four bytes are a checksum.
    if reader.remaining_bytes == 4 and any(data[-4:]):
        if not checksum_matches(data):
            raise checksum_error(data)
        return values
    values |= reader.read(EVENT_ID_FIELDS)
    reader.require_end()
    return values


def record_length(read: Callable[[int, int], bytes], start: int, end: int) -> int | None:
    """Like :func:`cursus.formats.record.record_length`, for ``CDM2`` to ``CDM6``.

    The checksum is not checked.
    """
    names = LAYOUTS.get(read(start, 4)) if end - start >= 4 else None
    if names is None:
        return cdm2.record_length(read, start, end)
    try:
        # The walk yields the name, start and end of each field. The last field ends the record.
        *_, (_, _, record_end) = walk_fields(read, names, start + 4, end)
    except FormatError:
        return None
    return record_end - start
