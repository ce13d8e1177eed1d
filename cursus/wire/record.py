"""The format of a record in a batch.

::

    u16      record version    2; 3 is read in the same way
    u64      presence          one bit for each optional field
    string   topic
    i32      partition
    u64      offset            0 in a publish; the broker assigns it
    string   payload
    bit 0    i64      timestamp
    bit 1    string   producer id, then u64 sequence and i64 epoch
    bit 2    string   key
    bit 3    string   event type
    bit 4    u32      schema version
    bit 5    u64      aggregate version
    bit 6    string   metadata
    bit 7    string   transactional id
    bit 8    string   transaction state        open, committed, aborted
    bit 9    string   transaction marker       commit, abort
    bit 10   string   control type             transaction
    bit 11   i16      control version
    bit 12   i64      control coordinator epoch
    bit 13   bytes    control key
    bit 14   bytes    control value

If a field is absent, its value is zero or empty. The control key and the control value are
exceptions: for these two fields, absent and empty are different.

Later upstream releases mark every record as version 3, which only adds the bits 15 (event ID) and
16 (payload digest). A stored record cannot hold these two fields, so they are refused.

A stored record (``CDM2``) has the same fields except the timestamp. Its text fields other than the
payload can have at most 65,535 bytes.

Source: docs/spec/wire-v2.md, section 5; docs/spec/later-generations.md, section 7.
"""

import struct
from collections.abc import Callable
from typing import Any, Final

import msgspec

from cursus.formats.record import Record
from cursus.wire.errors import WireError
from cursus.wire.reader import Reader, encode_string

RECORD_VERSION: Final = 2
READ_VERSIONS: Final = (RECORD_VERSION, 3)

TIMESTAMP: Final = 1 << 0
PRODUCER: Final = 1 << 1
KEY: Final = 1 << 2
EVENT_TYPE: Final = 1 << 3
SCHEMA_VERSION: Final = 1 << 4
AGGREGATE_VERSION: Final = 1 << 5
METADATA: Final = 1 << 6
TRANSACTIONAL_ID: Final = 1 << 7
TRANSACTION_STATE: Final = 1 << 8
TRANSACTION_MARKER: Final = 1 << 9
CONTROL_TYPE: Final = 1 << 10
CONTROL_VERSION: Final = 1 << 11
CONTROL_EPOCH: Final = 1 << 12
CONTROL_KEY: Final = 1 << 13
CONTROL_VALUE: Final = 1 << 14
ALL_BITS: Final = (1 << 15) - 1

_HEAD: Final = struct.Struct(">HQ")
_I16: Final = struct.Struct(">h")
_U32: Final = struct.Struct(">I")
_I64: Final = struct.Struct(">q")
_U64: Final = struct.Struct(">Q")
_PARTITION_OFFSET: Final = struct.Struct(">iQ")
_SEQUENCE_EPOCH: Final = struct.Struct(">Qq")

STATES: Final = frozenset({b"", b"open", b"committed", b"aborted"})
MARKERS: Final = frozenset({b"", b"commit", b"abort"})
CONTROL_TYPES: Final = frozenset({b"", b"transaction"})


class WireRecord(msgspec.Struct, frozen=True):
    """The fields of one record. Text fields can contain any bytes."""

    topic: bytes = b""
    partition: int = 0
    offset: int = 0
    payload: bytes = b""
    timestamp: int = 0
    producer_id: bytes = b""
    sequence: int = 0
    epoch: int = 0
    key: bytes = b""
    event_type: bytes = b""
    schema_version: int = 0
    aggregate_version: int = 0
    metadata: bytes = b""
    transactional_id: bytes = b""
    transaction_state: bytes = b""
    transaction_marker: bytes = b""
    control_type: bytes = b""
    control_version: int = 0
    control_coordinator_epoch: int = 0
    control_key: bytes | None = None
    control_value: bytes | None = None


def decode_record(data: bytes, start: int = 0, end: int | None = None) -> WireRecord:
    """Decode the record in ``data[start:end]``.

    Raises :class:`WireError` ``truncated``, ``unsupported_record_version``,
    ``unknown_presence_bits``, ``trailing_bytes``, ``invalid_transaction_state``,
    ``invalid_transaction_marker`` or ``invalid_control_batch_type``. The position of the error is
    relative to the start of ``data``.
    """
    reader = Reader(data, start, end)
    version = reader.read_u16()
    if version not in READ_VERSIONS:
        raise WireError("unsupported_record_version", f"record version {version}", start)
    bits = reader.read_u64()
    if bits > ALL_BITS:
        if version != RECORD_VERSION:
            message = f"record version {version} with presence bits {bits:#x}"
            raise WireError("unsupported_record_version", message, start)
        raise WireError("unknown_presence_bits", f"presence bits {bits:#x}", start + 2)
    topic = reader.read_string()
    partition = reader.read_i32()
    offset = reader.read_u64()
    payload = reader.read_string()
    timestamp = reader.read_number(_I64) if bits & TIMESTAMP else 0
    producer_id = b""
    sequence = 0
    epoch = 0
    if bits & PRODUCER:
        producer_id = reader.read_string()
        sequence = reader.read_u64()
        epoch = reader.read_number(_I64)
    record = WireRecord(
        topic,
        partition,
        offset,
        payload,
        timestamp,
        producer_id,
        sequence,
        epoch,
        key=reader.read_string() if bits & KEY else b"",
        event_type=reader.read_string() if bits & EVENT_TYPE else b"",
        schema_version=reader.read_u32() if bits & SCHEMA_VERSION else 0,
        aggregate_version=reader.read_u64() if bits & AGGREGATE_VERSION else 0,
        metadata=reader.read_string() if bits & METADATA else b"",
        transactional_id=reader.read_string() if bits & TRANSACTIONAL_ID else b"",
        transaction_state=reader.read_string() if bits & TRANSACTION_STATE else b"",
        transaction_marker=reader.read_string() if bits & TRANSACTION_MARKER else b"",
        control_type=reader.read_string() if bits & CONTROL_TYPE else b"",
        control_version=reader.read_number(_I16) if bits & CONTROL_VERSION else 0,
        control_coordinator_epoch=reader.read_number(_I64) if bits & CONTROL_EPOCH else 0,
        control_key=reader.read_string() if bits & CONTROL_KEY else None,
        control_value=reader.read_string() if bits & CONTROL_VALUE else None,
    )
    reader.require_end()
    _check_allowed_values(record, start)
    return record


def _check_allowed_values(record: WireRecord, position: int) -> None:
    """Raise :class:`WireError` if a field with a fixed set of values has another value."""
    if record.transaction_state not in STATES:
        message = f"transaction state {record.transaction_state!r}"
        raise WireError("invalid_transaction_state", message, position)
    if record.transaction_marker not in MARKERS:
        message = f"transaction marker {record.transaction_marker!r}"
        raise WireError("invalid_transaction_marker", message, position)
    if record.control_type not in CONTROL_TYPES:
        message = f"control type {record.control_type!r}"
        raise WireError("invalid_control_batch_type", message, position)


def encode_record(record: WireRecord) -> bytes:
    """Encode a record. Optional fields that are zero or empty are left out.

    Raises :class:`WireError` ``invalid_transaction_state``, ``invalid_transaction_marker``,
    ``invalid_control_batch_type`` or ``value_out_of_range``.
    """
    _check_allowed_values(record, 0)
    try:
        return _encode(record)
    except struct.error as error:
        raise WireError("value_out_of_range", f"a number of the record: {error}") from None


def _encode(record: WireRecord) -> bytes:
    bits = 0
    parts = [
        b"",  # for the head, once the presence bits are known
        encode_string(record.topic),
        _PARTITION_OFFSET.pack(record.partition, record.offset),
        encode_string(record.payload),
    ]
    if record.timestamp:
        bits |= TIMESTAMP
        parts.append(_I64.pack(record.timestamp))
    if record.producer_id or record.sequence or record.epoch:
        bits |= PRODUCER
        parts.append(encode_string(record.producer_id))
        parts.append(_SEQUENCE_EPOCH.pack(record.sequence, record.epoch))
    for bit, value, encode_value in _optional_fields(record):
        if value:
            bits |= bit
            parts.append(encode_value(value))
    for bit, control in (
        (CONTROL_KEY, record.control_key),
        (CONTROL_VALUE, record.control_value),
    ):
        if control is not None:
            bits |= bit
            parts.append(encode_string(control))
    parts[0] = _HEAD.pack(RECORD_VERSION, bits)
    return b"".join(parts)


def _optional_fields(record: WireRecord) -> tuple[tuple[int, Any, Callable[[Any], bytes]], ...]:
    """Return the presence bit, the value and the encoding of each optional field."""
    return (
        (KEY, record.key, encode_string),
        (EVENT_TYPE, record.event_type, encode_string),
        (SCHEMA_VERSION, record.schema_version, _U32.pack),
        (AGGREGATE_VERSION, record.aggregate_version, _U64.pack),
        (METADATA, record.metadata, encode_string),
        (TRANSACTIONAL_ID, record.transactional_id, encode_string),
        (TRANSACTION_STATE, record.transaction_state, encode_string),
        (TRANSACTION_MARKER, record.transaction_marker, encode_string),
        (CONTROL_TYPE, record.control_type, encode_string),
        (CONTROL_VERSION, record.control_version, _I16.pack),
        (CONTROL_EPOCH, record.control_coordinator_epoch, _I64.pack),
    )


def to_stored(record: WireRecord, offset: int) -> Record:
    """Convert the record to a stored record. The timestamp is lost."""
    return Record(
        topic=record.topic,
        partition=record.partition,
        offset=offset,
        producer_id=record.producer_id,
        sequence=record.sequence,
        epoch=record.epoch,
        payload=record.payload,
        event_type=record.event_type,
        schema_version=record.schema_version,
        aggregate_version=record.aggregate_version,
        metadata=record.metadata,
        key=record.key,
        transactional_id=record.transactional_id,
        transaction_state=record.transaction_state,
        transaction_marker=record.transaction_marker,
        control_type=record.control_type,
        control_version=record.control_version,
        control_coordinator_epoch=record.control_coordinator_epoch,
        control_key=record.control_key or b"",
        control_value=record.control_value or b"",
    )


def from_stored(record: Record) -> WireRecord:
    """Convert a stored record to the format for consumers."""
    return WireRecord(
        topic=record.topic,
        partition=record.partition,
        offset=record.offset,
        payload=record.payload,
        producer_id=record.producer_id,
        sequence=record.sequence,
        epoch=record.epoch,
        key=record.key,
        event_type=record.event_type,
        schema_version=record.schema_version,
        aggregate_version=record.aggregate_version,
        metadata=record.metadata,
        transactional_id=record.transactional_id,
        transaction_state=record.transaction_state,
        transaction_marker=record.transaction_marker,
        control_type=record.control_type,
        control_version=record.control_version,
        control_coordinator_epoch=record.control_coordinator_epoch,
        control_key=record.control_key or None,
        control_value=record.control_value or None,
    )
