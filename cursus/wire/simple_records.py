"""Decode and encode batches whose records have no optional fields except a producer and a key.

Most records are like this. This module is several times as fast as the general codec
(:mod:`cursus.wire.record`), and has the same results. All other records need the general codec.

Source: docs/spec/wire-v2.md, sections 5 and 6.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import zip_longest
from typing import Final

from cursus.formats.record import Record
from cursus.wire.batch import BatchHead, encode_head
from cursus.wire.reader import text
from cursus.wire.record import KEY, PRODUCER, READ_VERSIONS, RECORD_VERSION

#: The length, the version and the presence bits of a record.
_START: Final = struct.Struct(">IHQ")
_U32: Final = struct.Struct(">I")
_PARTITION_OFFSET: Final = struct.Struct(">iQ")
_SEQUENCE_EPOCH: Final = struct.Struct(">Qq")
_PLAIN: Final = PRODUCER | KEY


def plain_records(data: bytes, head: BatchHead, count: int, at: int) -> list[Record] | None:
    """Decode the ``count`` records between position ``at`` and the end of ``data``.

    Returns ``None`` if a record is invalid, has other optional fields, or has an offset above 0.
    """
    place = text(head.topic) + _PARTITION_OFFSET.pack(head.partition, 0)
    size, found = _U32.unpack_from, []
    try:
        for _ in range(count):
            length, version, bits = _START.unpack_from(data, at)
            end, at = at + 4 + length, at + _START.size
            if version not in READ_VERSIONS or bits & ~_PLAIN or not data.startswith(place, at):
                return None
            begin = at + len(place) + 4
            at = begin + size(data, begin - 4)[0]
            payload, producer, sequence, epoch, key = data[begin:at], b"", 0, 0, b""
            if bits & PRODUCER:
                begin = at + 4
                at = begin + size(data, at)[0]
                producer = data[begin:at]
                sequence, epoch = _SEQUENCE_EPOCH.unpack_from(data, at)
                at += _SEQUENCE_EPOCH.size
            if bits & KEY:
                begin = at + 4
                at = begin + size(data, at)[0]
                key = data[begin:at]
            if at != end:
                return None
            found.append(Record(b"", 0, 0, producer, sequence, epoch, payload, key=key))
    except struct.error:
        return None
    return found if at == len(data) else None


def plain_batch(
    head: BatchHead, values: Sequence[bytes], keys: Sequence[bytes], producer: bytes, epoch: int
) -> bytes:
    """Encode the records of a producer, which are numbered from the first sequence of ``head``.

    ``keys`` can be shorter than ``values``. Raises the errors of
    :func:`cursus.wire.batch.encode_head`.
    """
    parts = [encode_head(head, len(values))]
    place = text(head.topic) + _PARTITION_OFFSET.pack(head.partition, 0)
    sender, sequence = text(producer), head.first_sequence
    fixed = _START.size + len(place) + len(sender) + _SEQUENCE_EPOCH.size
    for value, key in zip_longest(values, keys, fillvalue=b""):
        tail = text(key) if key else b""
        size = len(value)
        start = _START.pack(fixed + size + len(tail), RECORD_VERSION, _PLAIN if key else PRODUCER)
        numbers = _SEQUENCE_EPOCH.pack(sequence, epoch)
        parts += start, place, _U32.pack(size), value, sender, numbers, tail
        sequence += 1
    return b"".join(parts)
