"""Read the record formats of older and newer builds.

::

    unversioned   no magic, fields 2 to 8 of ``CDM2``, then optional groups of fields
    CDM3          the fields of CDM2, then event_id and payload_digest, or a u32 CRC32C
    CDM4          the fields of CDM3, then a u32 CRC32C of all previous bytes
    CDM5 to CDM9  recognised, but not decoded

The inspector shows these records, but they never change the state of a broker.

Source: docs/spec/segments.md, sections 19 and 20.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, cast

import google_crc32c

from cursus.findings import FormatError
from cursus.formats.record import MAGIC, Record, decode, unsupported
from cursus.formats.record_fields import FIELDS, FieldReader

Generation = Literal["CDM2", "CDM3", "CDM4", "CDM5", "CDM6", "CDM7", "CDM8", "CDM9", "unversioned"]

#: The additional fields of ``CDM3`` and ``CDM4``.
_IDS: Final = ("event_id", "payload_digest")
#: The fields that every unversioned record has, and the optional groups of fields after them.
_HEAD: Final = tuple(FIELDS)[:7]
_TAILS: Final = (
    ("event_type", "schema_version", "aggregate_version", "metadata"),
    ("key",),
    ("transactional_id", "transaction_state", "transaction_marker"),
    ("control_type", "control_version", "control_coordinator_epoch"),
    ("control_key", "control_value"),
    _IDS,
)


@dataclass(frozen=True, slots=True)
class ForeignRecord:
    """A record in the format of another build.

    ``record`` is ``None`` if the format is recognised but not decoded. ``side_line`` is True for
    the ``CDM3`` records of one development branch. They end with a checksum instead of an event ID.
    """

    generation: Generation
    record: Record | None
    event_id: bytes = b""
    payload_digest: bytes = b""
    side_line: bool = False


def crc32c(data: bytes) -> int:
    """Return the CRC32C (Castagnoli) checksum. ``crc32c(b"123456789") == 0xE3069283``."""
    return int(google_crc32c.value(data))


def decode_any(data: bytes, topic: bytes, partition: int) -> ForeignRecord:
    """Decode a record in any known format (docs/spec/segments.md, sections 19 and 20).

    ``topic`` and ``partition`` are from the path of the file. An unversioned record is recognised
    only if it contains the same topic and partition. Raises :class:`FormatError`. The code is
    ``record_checksum_mismatch`` for a wrong checksum, ``unsupported_record_format`` for an unknown
    format, or one of the codes of :func:`decode`.
    """
    magic = data[:4]
    reader = _GENERATIONS.get(magic)
    if reader is not None:
        return reader(data)
    return _decode_unversioned(data, topic, partition)


def _as_current(data: bytes) -> ForeignRecord:
    return ForeignRecord("CDM2", decode(data))


def _decode_cdm3(data: bytes) -> ForeignRecord:
    reader = FieldReader(data, 4)
    record = Record(**reader.read(FIELDS))
    left = data[reader.position :]
    if len(left) == 4 and left != b"\0\0\0\0":
        # If all four bytes are zero, they are the lengths of two empty strings. Otherwise, they are
        # a checksum that was written by a development branch.
        if int.from_bytes(left, "big") == crc32c(data[:-4]):
            return ForeignRecord("CDM3", record, side_line=True)
        raise _wrong_checksum(reader.position)
    more = reader.read(_IDS)
    reader.finish()
    return ForeignRecord("CDM3", record, **more)


def _decode_cdm4(data: bytes) -> ForeignRecord:
    if len(data) < 8 or int.from_bytes(data[-4:], "big") != crc32c(data[:-4]):
        raise _wrong_checksum(max(len(data) - 4, 0))
    reader = FieldReader(data[:-4], 4)
    record = Record(**reader.read(FIELDS))
    more = reader.read(_IDS)
    reader.finish()
    return ForeignRecord("CDM4", record, **more)


def _wrong_checksum(position: int) -> FormatError:
    text = "CRC32C at the end of the record does not match"
    return FormatError("record_checksum_mismatch", text, position=position)


def _name_later(data: bytes) -> ForeignRecord:
    try:
        decode(MAGIC + data[4:])
    except FormatError:
        return ForeignRecord(cast(Generation, data[:4].decode()), None)
    # This is a CDM2 record with a damaged magic. One flipped bit turns "2" into "6".
    raise unsupported(data)


#: The decoder for each magic (docs/spec/README.md, decision 1).
_GENERATIONS = {
    b"CDM2": _as_current,
    b"CDM3": _decode_cdm3,
    b"CDM4": _decode_cdm4,
    **{b"CDM%d" % number: _name_later for number in range(5, 10)},
}


def _decode_unversioned(data: bytes, topic: bytes, partition: int) -> ForeignRecord:
    reader = FieldReader(data, 0)
    try:
        values = reader.read(_HEAD)
        # A group exists only if all earlier groups exist. Old builds ignored bytes after the last
        # group.
        for tail in _TAILS:
            if reader.left >= (2 if tail == ("key",) else 1):
                values |= reader.read(tail)
    except FormatError:
        raise unsupported(data) from None
    if values["topic"] != topic or values["partition"] != partition:
        raise unsupported(data)
    ids = {name: values.pop(name, b"") for name in _IDS}
    return ForeignRecord("unversioned", Record(**values), **ids)
