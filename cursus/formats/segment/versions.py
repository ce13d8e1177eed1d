"""Decode a record in any format that older or newer upstream builds have written.

A *generation* is one such format. This broker writes ``CDM2``. The others are::

    A, unversioned  see ``older_records``; layout B is reported as unversioned
    CDM3 to CDM6    see ``later_records``
    CDM7 to CDM9    recognised, but not decoded

The inspector shows these records, but they never change the state of a broker.

The *magic* is the first four bytes of a record, such as ``CDM2``. The older layouts ``A``, ``B``
and ``unversioned`` have none. *Upstream* is the original Cursus broker, which is written in Go.

Source: docs/spec/segments.md, sections 19 and 20.
"""

from dataclasses import dataclass
from typing import Final, Literal, cast

from cursus.catalogue.findings import FormatError
from cursus.formats.crc32c import crc32c
from cursus.formats.record import MAGIC, Record, decode, unsupported_format_error
from cursus.formats.record_fields import FIELDS, FieldReader
from cursus.formats.segment import later_records, older_records
from cursus.formats.segment.later_records import EVENT_ID_FIELDS, ExtendedRecord

__all__ = ["ForeignRecord", "Generation", "crc32c", "decode_any"]

Generation = Literal[
    "CDM2", "CDM3", "CDM4", "CDM5", "CDM6", "CDM7", "CDM8", "CDM9", "unversioned", "A"
]

#: The fields that every unversioned record has.
_REQUIRED_FIELDS: Final = ("topic", "partition", *older_records.B.fields)


@dataclass(frozen=True, slots=True)
class ForeignRecord:
    """A record in the format of another build.

    ``record`` is ``None`` if the format is recognised but not decoded. ``from_development_branch``
    is True for the ``CDM3`` records of one development branch. They end with a checksum instead of
    an event ID. From ``CDM3`` on, ``extended_record`` has all fields of the record.
    """

    generation: Generation
    record: Record | None
    event_id: bytes = b""
    payload_digest: bytes = b""
    from_development_branch: bool = False
    extended_record: ExtendedRecord | None = None


def decode_any(data: bytes, topic: bytes, partition: int) -> ForeignRecord:
    """Decode a record in any known format (docs/spec/segments.md, sections 19 and 20).

    ``topic`` and ``partition`` are from the path of the file. An unversioned record is recognised
    only if it contains the same topic and partition. Raises :class:`FormatError`. The code is
    ``record_checksum_mismatch`` for a wrong checksum, ``unsupported_record_format`` for an unknown
    format, or one of the codes of :func:`decode`. A record in layout A gets the offset 0.
    """
    magic = data[:4]
    decoder = _DECODERS.get(magic)
    if decoder is not None:
        return decoder(data)
    if decoded := older_records.decode(data, topic, partition, (older_records.A,)):
        _, record = decoded
        return ForeignRecord("A", record)
    return _decode_unversioned(data, topic, partition)


def _decode_current(data: bytes) -> ForeignRecord:
    return ForeignRecord("CDM2", decode(data))


def _decode_later(data: bytes) -> ForeignRecord:
    """Decode ``CDM3`` to ``CDM6``.

    If that fails for ``CDM5`` or ``CDM6``, there are three cases. With a correct checksum, the
    record is intact, and is returned undecoded. If its fields fit ``CDM2``, the magic is damaged,
    and the error says so. Otherwise, the error of the decoder is raised.
    """
    try:
        extended = later_records.decode(data)
    except FormatError:
        if data[:4] >= b"CDM5":
            if later_records.checksum_matches(data):
                # No byte has changed, so some build wrote a layout that is unknown here.
                return ForeignRecord(cast(Generation, data[:4].decode()), record=None)
            _refuse_changed_magic(data)
        raise
    assert isinstance(extended, ExtendedRecord)
    record = Record(*(getattr(extended, name) for name in FIELDS))
    has_ids = extended.event_id or extended.payload_digest
    # Without IDs, an ordinary CDM3 record ends with four zeros. Anything else is a checksum.
    from_branch = extended.record_format == "CDM3" and not has_ids and any(data[-4:])
    return ForeignRecord(
        cast(Generation, extended.record_format),
        record,
        event_id=extended.event_id,
        payload_digest=extended.payload_digest,
        from_development_branch=from_branch,
        extended_record=extended,
    )


def _recognise_unknown(data: bytes) -> ForeignRecord:
    """Recognise ``CDM7`` to ``CDM9``, but refuse a known record whose magic is damaged."""
    _refuse_changed_magic(data)
    if any(later_records.checksum_matches(magic + data[4:]) for magic in later_records.LAYOUTS):
        raise later_records.checksum_error(data)  # only the magic has changed
    return ForeignRecord(cast(Generation, data[:4].decode()), record=None)


def _refuse_changed_magic(data: bytes) -> None:
    """Raise an error for a ``CDM2`` record with a damaged magic. One bit turns "2" into "6"."""
    try:
        decode(MAGIC + data[4:])
    except FormatError:
        return
    raise unsupported_format_error(data) from None


#: The decoder for each magic (docs/spec/README.md, decision 1).
_DECODERS = {
    b"CDM2": _decode_current,
    **dict.fromkeys(later_records.LAYOUTS, _decode_later),
    **dict.fromkeys((b"CDM7", b"CDM8", b"CDM9"), _recognise_unknown),
}


def _decode_unversioned(data: bytes, topic: bytes, partition: int) -> ForeignRecord:
    reader = FieldReader(data, 0)
    try:
        values = reader.read(_REQUIRED_FIELDS)
        # Optional fields come in groups. A group exists only if all earlier groups exist. Old
        # builds ignored bytes after the last group.
        for group in older_records.GROUPS:
            # A single remaining byte cannot be the length field of a key, and is ignored.
            min_bytes = 2 if group == ("key",) else 1
            if reader.remaining_bytes >= min_bytes:
                values |= reader.read(group)
    except FormatError:
        raise unsupported_format_error(data) from None
    if values["topic"] != topic or values["partition"] != partition:
        raise unsupported_format_error(data)
    ids = {name: values.pop(name, b"") for name in EVENT_ID_FIELDS}
    return ForeignRecord("unversioned", Record(**values), **ids)
