"""Decode and encode batches whose records have no optional fields except a producer and a key.

Most records are such *simple* records. The producer encodes them here, and the broker decodes
them. This module is several times as fast as the general codec
(:mod:`cursus.wire.record`), and has the same results. All other records need the general codec.

Source: docs/spec/wire-v2.md, sections 5 and 6.
"""

import struct
from collections.abc import Sequence
from itertools import zip_longest
from typing import Final

from cursus.formats.record import Record
from cursus.wire.batch import BatchHead, encode_head
from cursus.wire.reader import encode_string
from cursus.wire.record import KEY, PRODUCER, READ_VERSIONS, RECORD_VERSION

#: The length, the version and the presence bits of a record.
_RECORD_HEAD: Final = struct.Struct(">IHQ")
_U32: Final = struct.Struct(">I")
_PARTITION_OFFSET: Final = struct.Struct(">iQ")
_SEQUENCE_EPOCH: Final = struct.Struct(">Qq")
_SIMPLE_BITS: Final = PRODUCER | KEY


def decode_simple_records(
    data: bytes, head: BatchHead, count: int, position: int
) -> list[Record] | None:
    """Decode the ``count`` records between ``position`` and the end of ``data``.

    Returns ``None`` if a record is invalid, has other optional fields, or has an offset above 0.
    """
    # The topic, the partition and the offset 0, which are the same in every record.
    routing = encode_string(head.topic) + _PARTITION_OFFSET.pack(head.partition, 0)
    unpack_length = _U32.unpack_from
    records = []
    try:
        for _ in range(count):
            length, version, bits = _RECORD_HEAD.unpack_from(data, position)
            end, position = position + 4 + length, position + _RECORD_HEAD.size
            if (
                version not in READ_VERSIONS
                or bits & ~_SIMPLE_BITS
                or not data.startswith(routing, position)
            ):
                return None
            value_start = position + len(routing) + 4
            position = value_start + unpack_length(data, value_start - 4)[0]
            payload = data[value_start:position]
            producer = b""
            sequence = 0
            epoch = 0
            key = b""
            if bits & PRODUCER:
                value_start = position + 4
                position = value_start + unpack_length(data, position)[0]
                producer = data[value_start:position]
                sequence, epoch = _SEQUENCE_EPOCH.unpack_from(data, position)
                position += _SEQUENCE_EPOCH.size
            if bits & KEY:
                value_start = position + 4
                position = value_start + unpack_length(data, position)[0]
                key = data[value_start:position]
            if position != end:
                return None
            # Topic, partition and offset are left empty, because the log supplies them.
            records.append(Record(b"", 0, 0, producer, sequence, epoch, payload, key=key))
    except struct.error:
        return None
    return records if position == len(data) else None


def encode_simple_batch(
    head: BatchHead, values: Sequence[bytes], keys: Sequence[bytes], producer: bytes, epoch: int
) -> bytes:
    """Encode the records of a producer, which are numbered from the first sequence of ``head``.

    ``keys`` can be shorter than ``values``. Raises the errors of
    :func:`cursus.wire.batch.encode_head`.
    """
    parts = [encode_head(head, len(values))]
    # The topic, the partition and the offset 0, which are the same in every record.
    routing = encode_string(head.topic) + _PARTITION_OFFSET.pack(head.partition, 0)
    producer_field = encode_string(producer)
    sequence = head.first_sequence
    # _RECORD_HEAD includes the 4-byte length field, which a record does not count in its length.
    # Here, these 4 bytes stand in for the length field of the value.
    fixed_bytes = _RECORD_HEAD.size + len(routing) + len(producer_field) + _SEQUENCE_EPOCH.size
    for value, key in zip_longest(values, keys, fillvalue=b""):
        key_field = encode_string(key) if key else b""
        size = len(value)
        start = _RECORD_HEAD.pack(
            fixed_bytes + size + len(key_field), RECORD_VERSION, _SIMPLE_BITS if key else PRODUCER
        )
        numbers = _SEQUENCE_EPOCH.pack(sequence, epoch)
        parts += start, routing, _U32.pack(size), value, producer_field, numbers, key_field
        sequence += 1
    return b"".join(parts)
