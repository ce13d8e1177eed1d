"""The format of a batch of records, which is used to publish, fetch and stream records.

::

    u32      magic "CBV2"
    u16      version          2
    u16      flags            bit 0 idempotent, no others
    string   topic
    i32      partition
    string   acks             one of "", 0, none, 1, -1, all
    u64      first sequence   ignored by brokers, which read the sequences of the records
    u64      last sequence
    u32      record count     at most 100,000
    bytes    record * n       a u32 length and a record (cursus.wire.record)

Every record repeats the topic and partition of the batch. In the response to a fetch, ``acks`` is
``1``, and the topic is the topic or pattern from the request.

Source: docs/spec/wire-v2.md, section 6.
"""

import struct
from collections.abc import Sequence
from typing import Final

import msgspec

from cursus.wire.errors import WireError
from cursus.wire.frame import MAX_PAYLOAD_BYTES
from cursus.wire.reader import Reader, encode_string
from cursus.wire.record import WireRecord, decode_record, encode_record

MAGIC: Final = b"CBV2"
BATCH_VERSION: Final = 2
MAX_RECORDS: Final = 100_000
ACKS: Final = frozenset({b"", b"0", b"none", b"1", b"-1", b"all"})

_IDEMPOTENT: Final = 1
_HEAD: Final = struct.Struct(">4sHH")
#: Magic, version, flags and the length of the topic. Then partition and the length of ``acks``.
_HEAD_TOPIC: Final = struct.Struct(">4sHHI")
_PARTITION_ACKS: Final = struct.Struct(">iI")
_I32: Final = struct.Struct(">i")
_RANGE_COUNT: Final = struct.Struct(">QQI")


class BatchHead(msgspec.Struct, frozen=True):
    """The fields before the records."""

    topic: bytes = b""
    partition: int = 0
    acks: str = "1"
    idempotent: bool = False
    first_sequence: int = 0
    last_sequence: int = 0


class Batch(msgspec.Struct, frozen=True):
    """A decoded batch."""

    head: BatchHead
    records: Sequence[WireRecord] = ()


def decode_head(data: bytes) -> tuple[BatchHead, int, int]:
    """Decode the head of a batch.

    Returns the head, the number of records, and the position of the first record. Raises
    :class:`WireError` ``bad_batch_magic``, ``unsupported_batch_version``, ``unknown_batch_flags``,
    ``truncated``, ``invalid_acks`` or ``too_many_records``.
    """
    try:
        magic, version, flags, size = _HEAD_TOPIC.unpack_from(data)
        position = _HEAD_TOPIC.size + size
        topic = data[_HEAD_TOPIC.size : position]
        partition, size = _PARTITION_ACKS.unpack_from(data, position)
        start = position + _PARTITION_ACKS.size
        position = start + size
        acks = data[start:position]
        first, last, count = _RANGE_COUNT.unpack_from(data, position)
    except struct.error:
        return _decode_head_by_field(data)
    is_valid = magic == MAGIC and version == BATCH_VERSION and flags <= _IDEMPOTENT and acks in ACKS
    if not is_valid or count > MAX_RECORDS:
        return _decode_head_by_field(data)
    head = BatchHead(topic, partition, acks.decode("ascii"), flags == _IDEMPOTENT, first, last)
    return head, count, position + _RANGE_COUNT.size


def _decode_head_by_field(data: bytes) -> tuple[BatchHead, int, int]:
    """Decode the head field by field, to find the first error."""
    if data[:4] != MAGIC:
        raise WireError(
            "bad_batch_magic", f"the payload starts with {data[:4].hex(' ')}", position=0
        )
    reader = Reader(data, 4)
    version = reader.read_u16()
    if version != BATCH_VERSION:
        raise WireError("unsupported_batch_version", f"batch version {version}", position=4)
    flags = reader.read_u16()
    if flags & ~_IDEMPOTENT:
        raise WireError("unknown_batch_flags", f"batch contains unknown flags {flags}", position=6)
    topic = reader.read_string()
    partition = reader.read_i32()
    acks_position = reader.position
    acks = reader.read_string()
    if acks not in ACKS:
        raise WireError("invalid_acks", f"acks {acks!r}", acks_position)
    first, last = reader.read_u64(), reader.read_u64()
    count = reader.read_u32()
    if count > MAX_RECORDS:
        message = f"{count} records; the limit is {MAX_RECORDS}"
        raise WireError("too_many_records", message, reader.position - 4)
    idempotent = bool(flags & _IDEMPOTENT)
    head = BatchHead(topic, partition, acks.decode("ascii"), idempotent, first, last)
    return head, count, reader.position


def decode_batch(data: bytes) -> Batch:
    """Decode a batch, one record at a time.

    Raises :class:`WireError` ``routing_conflict`` or ``trailing_bytes``, or one of the errors of
    :func:`decode_head` and :func:`cursus.wire.record.decode_record`.
    """
    head, count, position = decode_head(data)
    reader = Reader(data, position)
    records = []
    for _ in range(count):
        size = reader.read_u32()
        start = reader.position
        if size > reader.end - start:
            message = f"a record of {size} bytes runs past the end"
            raise WireError("truncated", message, start - 4)
        reader.position = start + size
        record = decode_record(data, start, start + size)
        if record.topic != head.topic or record.partition != head.partition:
            message = f"a record for {record.topic!r} {record.partition} in this batch"
            raise WireError("routing_conflict", message, start)
        records.append(record)
    reader.require_end()
    return Batch(head, records)


def encode_head(head: BatchHead, count: int) -> bytes:
    """Encode the fields before the records.

    Raises :class:`WireError` ``invalid_acks``, ``too_many_records`` or
    ``value_out_of_range``.
    """
    acks = head.acks.encode("utf-8", "replace")
    if acks not in ACKS:
        raise WireError("invalid_acks", f"acks {head.acks!r}")
    if count > MAX_RECORDS:
        raise WireError("too_many_records", f"{count} records; the limit is {MAX_RECORDS}")
    try:
        return b"".join(
            (
                _HEAD.pack(MAGIC, BATCH_VERSION, head.idempotent),
                encode_string(head.topic),
                _I32.pack(head.partition),
                encode_string(acks),
                _RANGE_COUNT.pack(head.first_sequence, head.last_sequence, count),
            )
        )
    except struct.error as error:
        raise WireError("value_out_of_range", f"a number of the batch: {error}") from None


def encode_batch(batch: Batch) -> bytes:
    """Encode a batch, one record at a time.

    The records are encoded with the topic and partition of the batch. If ``first_sequence`` or
    ``last_sequence`` is 0, the sequence of the first or last record is used. Raises
    :class:`WireError` ``frame_too_large``, or one of the errors of :func:`encode_head` and
    :func:`cursus.wire.record.encode_record`.
    """
    head, records = batch.head, batch.records
    if records:
        head = msgspec.structs.replace(
            head,
            first_sequence=head.first_sequence or records[0].sequence,
            last_sequence=head.last_sequence or records[-1].sequence,
        )
    parts = [encode_head(head, len(records))]
    for record in records:
        if record.topic != head.topic or record.partition != head.partition:
            record = msgspec.structs.replace(record, topic=head.topic, partition=head.partition)
        parts.append(encode_string(encode_record(record)))
    size = sum(map(len, parts))
    if size > MAX_PAYLOAD_BYTES:
        raise WireError("frame_too_large", f"a batch of {size} bytes")
    return b"".join(parts)
