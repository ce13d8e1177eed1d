"""Encode and decode the record format ``CDM2`` of partition logs, one record at a time.

A segment file is a sequence of frames without header, footer or gaps::

    u32   length L          1 <= L <= 67,108,864 (MAX_RECORD_BYTES)
    byte  record[L]

    record, CDM2 (all integers big-endian)
    ---------------------------------------------------------------
    4     magic "CDM2"
    2+n   topic                      u16 length + bytes
    4     partition                  u32, at most 2^31-1
    8     offset                     u64
    2+n   producer_id                empty = no producer
    8     sequence                   u64, 0 = none
    8     epoch                      u64, at most 2^63-1
    4+n   payload                    u32 length + bytes
    2+n   event_type
    4     schema_version             u32
    8     aggregate_version          u64
    2+n   metadata
    2+n   key                        empty = no key
    2+n   transactional_id
    2+n   transaction_state          "", open, committed, aborted
    2+n   transaction_marker         "", commit, abort
    2+n   control_type               "" or transaction
    2     control_version            i16
    8     control_coordinator_epoch  i64
    2+n   control_key
    2+n   control_value
    ---------------------------------------------------------------
    80 bytes when every field is empty

A record contains no timestamp and no checksum. ``record_checksums`` keeps both in a separate file.
Text fields are bytes. The codec does not check whether they are valid UTF-8 or have a valid
value. :mod:`cursus.formats.segment.versions` reads the formats of other upstream releases.

*Upstream* is the original Cursus broker, which is written in Go. The *tail* of a record is all
fields after the key. An *aggregate* is the sequence of events with one key in an event-sourcing
topic, and ``aggregate_version`` is the number of an event in it.

Source: docs/spec/segments.md, sections 1, 3 and 4.
"""

import struct
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from cursus.catalogue.findings import FormatError
from cursus.formats.record_fields import (
    FIELDS,
    MAX_EPOCH,
    VARIABLE_FIELDS,
    FieldReader,
    walk_fields,
)
from cursus.layout import MAX_PARTITION

MAGIC: Final = b"CDM2"
MAX_RECORD_BYTES: Final = 67_108_864
#: The maximum record size in builds that wrote unversioned records.
OLDER_MAX_RECORD_BYTES: Final = 16_777_216
MIN_RECORD_BYTES: Final = 80
MAX_TEXT: Final = 65_535


assert len(MAGIC) + sum(form.size for form in FIELDS.values()) == MIN_RECORD_BYTES

_U16 = struct.Struct(">H")
_U32 = struct.Struct(">I")
#: Each of these structs packs the neighbouring fields in its name. For a field of variable length,
#: it packs only the length.
_PARTITION_OFFSET = struct.Struct(">IQ")
_SEQUENCE_EPOCH_PAYLOAD = struct.Struct(">QQI")
_SCHEMA_AGGREGATE = struct.Struct(">IQ")
#: control_version and control_coordinator_epoch.
_CONTROL = struct.Struct(">hq")
#: The magic and the length of the topic.
_HEAD = struct.Struct(">4sH")
_OFFSET_PRODUCER = struct.Struct(">QH")
#: Empty event_type, schema_version, aggregate_version and metadata.
_NO_EVENT: Final = bytes(2 + 12 + 2)
#: Empty event_type, schema_version, aggregate_version and metadata, and the length of the key.
_NO_EVENT_KEY = struct.Struct(">16xH")
#: The fields after the key in a record without a transaction: all are empty or zero.
_NO_TRANSACTION: Final = bytes(4 * 2 + 10 + 2 * 2)
assert _PARTITION_OFFSET.size == 12
assert _SEQUENCE_EPOCH_PAYLOAD.size == 20
assert _SCHEMA_AGGREGATE.size == 12
assert _CONTROL.size == 10


class Record(msgspec.Struct, frozen=True, gc=False):
    """The fields of one record, in their order on disk.

    This is not a dataclass, because a scan creates an object for each frame, and a dataclass takes
    four times as long.
    """

    topic: bytes = b""
    partition: int = 0
    offset: int = 0
    producer_id: bytes = b""
    sequence: int = 0
    epoch: int = 0
    payload: bytes = b""
    event_type: bytes = b""
    schema_version: int = 0
    aggregate_version: int = 0
    metadata: bytes = b""
    key: bytes = b""
    transactional_id: bytes = b""
    transaction_state: bytes = b""
    transaction_marker: bytes = b""
    control_type: bytes = b""
    control_version: int = 0
    control_coordinator_epoch: int = 0
    control_key: bytes = b""
    control_value: bytes = b""

    @property
    def is_control(self) -> bool:
        """Is the record a commit or abort marker (docs/spec/segments.md, section 4.3)?"""
        return bool(self.control_type or self.transaction_marker)


_EMPTY_RECORD: Final = Record()


def require_bytes_fields(records: Iterable[Record]) -> None:
    """Raise a ``TypeError`` that names the first field that should be bytes, but is not.

    This is too slow for every append, so callers use it to explain an append that has failed.
    """
    names = [it.name for it in msgspec.structs.fields(Record) if it.type is bytes]
    names.remove("topic")  # an append ignores it
    for record in records:
        for name in names:
            value = getattr(record, name, b"")
            if not isinstance(value, bytes | bytearray | memoryview):
                raise TypeError(
                    f"Record.{name} must be bytes, not {type(value).__name__}"
                ) from None


def encode(record: Record) -> bytes:
    """Encode a record without its length field.

    Raises :class:`FormatError` ``encode_field_too_long``, ``encode_partition_negative``,
    ``encode_epoch_negative`` or ``record_too_large``. The checks are in the order of
    docs/spec/segments.md, section 4.1. If a number does not fit into its field, the code is
    ``encode_value_out_of_range``.
    """
    try:
        head = _HEAD.pack(MAGIC, len(record.topic)) + record.topic + _U32.pack(record.partition)
        return _encode_after_head(head, record, record.offset)
    except struct.error:
        raise _encoding_error(record) from None


class FrameEncoder:
    """Encodes frames of one partition. The topic and the partition are encoded only once.

    Raises :class:`FormatError` ``encode_field_too_long`` for the topic and
    ``record_partition_out_of_range`` for a partition outside 0 to 2^31-1.
    """

    __slots__ = ("_fixed_bytes", "_front", "_head", "_partition", "_topic")

    def __init__(self, topic: bytes, partition: int) -> None:
        _check_length("topic", topic, MAX_TEXT)
        if not 0 <= partition <= MAX_PARTITION:
            raise FormatError(
                "record_partition_out_of_range",
                f"partition {partition} is not between 0 and {MAX_PARTITION}",
                found=partition,
            )
        self._topic = topic
        self._partition = partition
        self._head = _HEAD.pack(MAGIC, len(topic)) + topic + _U32.pack(partition)
        self._fixed_bytes = MIN_RECORD_BYTES + len(topic)
        # The length field, the head, the offset, and the length of the producer ID.
        self._front = struct.Struct(f">I{len(self._head)}sQH")

    def frame(self, record: Record, offset: int) -> bytes:
        """Encode ``record`` as a frame with this ``offset``.

        The topic, partition and offset in ``record`` are ignored. Raises the same errors as
        :func:`encode`.
        """
        return self.frames((record,), offset)[0]

    def frames(self, records: Iterable[Record], offset: int) -> list[bytes]:
        """Encode ``records`` with consecutive offsets. Raises the same errors as :func:`encode`."""
        pack_front = self._front.pack
        head = self._head
        fixed_bytes = self._fixed_bytes
        pack_middle = _SEQUENCE_EPOCH_PAYLOAD.pack
        pack_key_length = _NO_EVENT_KEY.pack
        join = b"".join
        frames = []
        record = _EMPTY_RECORD
        try:
            for record in records:
                producer, payload, key = record.producer_id, record.payload, record.key
                epoch = record.epoch
                size = fixed_bytes + len(producer) + len(payload) + len(key)
                if size > MAX_RECORD_BYTES or epoch > MAX_EPOCH:
                    raise struct.error  # handled below, like a value that does not fit its field
                if is_simple(record):
                    frames.append(
                        join(
                            (
                                pack_front(size, head, offset, len(producer)),
                                producer,
                                pack_middle(record.sequence, epoch, len(payload)),
                                payload,
                                pack_key_length(len(key)),
                                key,
                                _NO_TRANSACTION,
                            )
                        )
                    )
                else:
                    data = _encode_after_head(head, record, offset)
                    frames.append(_U32.pack(len(data)) + data)
                offset += 1
        except struct.error:
            failed_record = msgspec.structs.replace(
                record, topic=self._topic, partition=self._partition, offset=offset
            )
            raise _encoding_error(failed_record) from None
        return frames


def is_simple(record: Record) -> bool:
    """Check whether the record has no event fields and no transaction, as most records do."""
    return not (
        record.event_type
        or record.transactional_id
        or record.schema_version
        or record.aggregate_version
        or record.metadata
        or record.transaction_state
        or record.transaction_marker
        or record.control_type
        or record.control_version
        or record.control_coordinator_epoch
        or record.control_key
        or record.control_value
    )


def _encode_after_head(head: bytes, record: Record, offset: int) -> bytes:
    """Encode the fields after ``head``, which contains magic, topic and partition.

    Most records have no event fields and no transaction. The zeros of these fields are added in one
    step. Raises ``struct.error`` if a value does not fit. :func:`_encoding_error` then finds the
    cause.
    """
    producer, payload, key = record.producer_id, record.payload, record.key
    epoch = record.epoch
    if len(payload) > MAX_RECORD_BYTES or epoch > MAX_EPOCH:
        raise struct.error
    event_type, metadata = record.event_type, record.metadata
    if event_type or metadata or record.schema_version or record.aggregate_version:
        event = b"".join(
            (
                _U16.pack(len(event_type)),
                event_type,
                _SCHEMA_AGGREGATE.pack(record.schema_version, record.aggregate_version),
                _U16.pack(len(metadata)),
                metadata,
            )
        )
    else:
        event = _NO_EVENT
    if (
        record.transactional_id
        or record.transaction_state
        or record.transaction_marker
        or record.control_type
        or record.control_version
        or record.control_coordinator_epoch
        or record.control_key
        or record.control_value
    ):
        tail = _encode_tail(record)
    else:
        tail = _NO_TRANSACTION
    data = b"".join(
        (
            head,
            _OFFSET_PRODUCER.pack(offset, len(producer)),
            producer,
            _SEQUENCE_EPOCH_PAYLOAD.pack(record.sequence, epoch, len(payload)),
            payload,
            event,
            _U16.pack(len(key)),
            key,
            tail,
        )
    )
    if len(data) > MAX_RECORD_BYTES:
        raise struct.error
    return data


def _encode_tail(record: Record) -> bytes:
    """Encode the transaction and control fields, which follow the key."""
    return b"".join(
        (
            _encode_text(record.transactional_id),
            _encode_text(record.transaction_state),
            _encode_text(record.transaction_marker),
            _encode_text(record.control_type),
            _CONTROL.pack(record.control_version, record.control_coordinator_epoch),
            _encode_text(record.control_key),
            _encode_text(record.control_value),
        )
    )


def _encoding_error(record: Record) -> FormatError:
    """Return the error for a record that cannot be encoded.

    The checks are in the order of docs/spec/segments.md, section 4.1.
    """
    try:
        _check_encodable(record)
    except FormatError as error:
        return error
    return FormatError("encode_value_out_of_range", "a number of the record does not fit its field")


def _check_encodable(record: Record) -> None:
    """Raise :class:`FormatError` for the first field that cannot be encoded."""
    _check_length("topic", record.topic, MAX_TEXT)
    _check_length("producer_id", record.producer_id, MAX_TEXT)
    _check_length("payload", record.payload, 2**32 - 1)
    _check_length("event_type", record.event_type, MAX_TEXT)
    _check_length("metadata", record.metadata, MAX_TEXT)
    if record.partition < 0:
        raise FormatError("encode_partition_negative", f"partition {record.partition} is negative")
    for name in VARIABLE_FIELDS[VARIABLE_FIELDS.index("key") :]:
        _check_length(name, getattr(record, name), MAX_TEXT)
    if record.epoch < 0:
        raise FormatError("encode_epoch_negative", f"epoch {record.epoch} is negative")
    size = encoded_size(record)
    if size > MAX_RECORD_BYTES:
        raise FormatError(
            "record_too_large",
            f"record of {size} bytes is over the limit of {MAX_RECORD_BYTES}",
            size=size,
        )


def encoded_size(record: Record) -> int:
    """Return the size of the record in bytes, without its length field."""
    return MIN_RECORD_BYTES + sum(len(getattr(record, name)) for name in VARIABLE_FIELDS)


def encode_frame(record: Record) -> bytes:
    """Encode a record with its length field, as in a segment."""
    data = encode(record)
    return _U32.pack(len(data)) + data


def _check_length(name: str, value: bytes, limit: int) -> None:
    if len(value) > limit:
        raise FormatError(
            "encode_field_too_long",
            f"{name} has {len(value)} bytes; the limit is {limit}",
            field=name,
        )


def _encode_text(value: bytes) -> bytes:
    return _U16.pack(len(value)) + value


def unsupported_format_error(data: bytes) -> FormatError:
    """Return the error for bytes that are not a record."""
    first_bytes = data[:4].hex(" ") or "nothing"
    return FormatError(
        "unsupported_record_format", f"record starts with {first_bytes}, not with CDM2", position=0
    )


def decode(data: bytes, start: int = 0, end: int | None = None) -> Record:
    """Decode one ``CDM2`` record without its length: ``data[start:end]``.

    A scan passes its whole buffer with ``start`` and ``end``, so that it does not copy each record.
    Raises :class:`FormatError` with the codes of docs/spec/segments.md, section 4.2. The
    ``position`` of the error is relative to the start of the record.
    """
    if end is None:
        end = len(data)
    if end - start < 4 or data[start : start + 4] != MAGIC:
        raise unsupported_format_error(data[start : min(end, start + 4)])
    try:
        return _decode_fast(data, start, end)
    except struct.error, IndexError:
        # A field is too long or a number is out of range. The slow decoder finds out which field.
        return _decode_slow(data[start:end])


def _decode_fast(data: bytes, start: int, end: int) -> Record:
    """Decode a valid record. Raises ``struct.error`` or ``IndexError`` for any other record."""
    # A damaged field can extend past ``end`` into the next record. ``_decode_tail`` detects this.
    unpack_u16 = _U16.unpack_from
    (size,) = unpack_u16(data, start + 4)
    position = start + 6
    topic = data[position : position + size]
    position += size
    partition, offset = _PARTITION_OFFSET.unpack_from(data, position)
    position += 12
    (size,) = unpack_u16(data, position)
    position += 2
    producer_id = data[position : position + size]
    position += size
    sequence, epoch, size = _SEQUENCE_EPOCH_PAYLOAD.unpack_from(data, position)
    position += 20
    payload = data[position : position + size]
    position += size
    (size,) = unpack_u16(data, position)
    position += 2
    event_type = data[position : position + size]
    position += size
    schema_version, aggregate_version = _SCHEMA_AGGREGATE.unpack_from(data, position)
    position += 12
    (size,) = unpack_u16(data, position)
    position += 2
    metadata = data[position : position + size]
    position += size
    (size,) = unpack_u16(data, position)
    position += 2
    key = data[position : position + size]
    position += size
    if partition > MAX_PARTITION or epoch > MAX_EPOCH:
        raise IndexError
    tail = () if data[position:end] == _NO_TRANSACTION else _decode_tail(data, position, end)
    return Record(
        topic,
        partition,
        offset,
        producer_id,
        sequence,
        epoch,
        payload,
        event_type,
        schema_version,
        aggregate_version,
        metadata,
        key,
        *tail,
    )


def _decode_tail(data: bytes, position: int, end: int) -> tuple[Any, ...]:
    """Decode the transaction and control fields. They must fill ``data[position:end]`` exactly."""
    unpack_u16 = _U16.unpack_from
    (size,) = unpack_u16(data, position)
    position += 2
    transactional_id = data[position : position + size]
    position += size
    (size,) = unpack_u16(data, position)
    position += 2
    transaction_state = data[position : position + size]
    position += size
    (size,) = unpack_u16(data, position)
    position += 2
    transaction_marker = data[position : position + size]
    position += size
    (size,) = unpack_u16(data, position)
    position += 2
    control_type = data[position : position + size]
    position += size
    control_version, coordinator_epoch = _CONTROL.unpack_from(data, position)
    position += 10
    (size,) = unpack_u16(data, position)
    position += 2
    control_key = data[position : position + size]
    position += size
    (size,) = unpack_u16(data, position)
    position += 2
    control_value = data[position : position + size]
    position += size
    if position != end:
        raise IndexError
    return (
        transactional_id,
        transaction_state,
        transaction_marker,
        control_type,
        control_version,
        coordinator_epoch,
        control_key,
        control_value,
    )


def _decode_slow(data: bytes) -> Record:
    """Decode a record field by field, so that an error names the invalid field."""
    reader = FieldReader(data, 4)
    record = Record(**reader.read(FIELDS))
    reader.require_end()
    return record


def record_length(read: Callable[[int, int], bytes], start: int, end: int) -> int | None:
    """Calculate the length of the ``CDM2`` record at ``start`` from the lengths of its fields.

    ``read(position, length)`` returns bytes of the file. Only lengths and numbers are read, not
    values. Returns ``None`` if the bytes do not start with ``CDM2``, if a field ends after ``end``,
    or if the partition or the epoch is out of range. The scan uses this to distinguish a partly
    written frame from a damaged length field (docs/spec/segments.md, section 10, rule B0).
    """
    if end - start < 4 or read(start, 4) != MAGIC:
        return None
    try:
        # The walk yields the name, start and end of each field. The last field ends the record.
        *_, (_, _, record_end) = walk_fields(read, FIELDS, start + 4, end)
    except FormatError:
        return None
    return record_end - start
