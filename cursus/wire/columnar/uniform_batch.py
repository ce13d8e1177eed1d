"""Convert a *uniform* batch, whose records all have the same size and fields, to stored frames.

This is the fastest path of :func:`cursus.wire.columnar.stored_frames.frames_of_batch`. A frame is a
record with its length field, as a segment file stores it.

Producers often send records of the same size, with the same producer ID and epoch. Such records
differ only in payload, sequence and key, and the distance from each record to the next is always
the same. So this module encodes only the first record as a frame, and copies this frame for every
record. Then it writes the three fields of all records into the copies.

The *presence bits* of a record say which optional fields it has.

Source: docs/spec/wire-v2.md, section 5; docs/spec/segments.md, section 3.
"""

from __future__ import annotations

import struct
from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from cursus.findings import FormatError
from cursus.formats.record import FrameEncoder
from cursus.formats.segment.text_column import Bytes
from cursus.wire.batch import BatchHead
from cursus.wire.record import PRODUCER
from cursus.wire.simple_records import decode_simple_records

#: The size and the presence bits of a record in a batch.
_SIZE_BITS: Final = struct.Struct(">I2xQ")
#: Number of bytes before the payload of a record in a batch, not counting the topic.
#: They are size, version, presence bits, topic length, partition, offset and payload length.
_BYTES_BEFORE_PAYLOAD: Final = 4 + 2 + 8 + 4 + 4 + 8 + 4
#: Number of bytes before the producer ID in a frame, not counting the topic.
#: They are size, magic, topic length, partition, offset and the length of the producer ID.
_BYTES_BEFORE_PRODUCER: Final = 4 + 4 + 2 + 4 + 8 + 2
#: Number of bytes between the payload and the key in a frame.
#: They are event type length, schema version, aggregate version, metadata length and key length.
_PAYLOAD_TO_KEY: Final = 2 + 4 + 8 + 2 + 2


class BatchProducerInfo(msgspec.Struct, frozen=True):
    """The properties of a batch that a broker checks before it accepts the batch.

    ``producers`` contains all producer IDs. ``producer`` and ``epoch`` are from the last record.
    ``first`` and ``last`` are the sequences of the first and last record. ``one_producer`` is True
    if all records have the same producer and epoch. :attr:`is_consecutive` is True if the sequences
    are consecutive. ``transactional`` is True if any record has a transaction field.
    """

    producers: frozenset[bytes]
    producer: bytes
    epoch: int
    first: int
    last: int
    one_producer: bool
    is_consecutive: bool
    transactional: bool


def are_consecutive(sequences: NDArray[Any]) -> bool:
    """Check whether each sequence is the previous sequence plus 1.

    ``sequences`` must not be empty.
    """
    span = int(sequences[-1]) - int(sequences[0])
    return span == len(sequences) - 1 and bool((sequences[1:] > sequences[:-1]).all())


def encode_uniform_frames(
    data: bytes, head: BatchHead, count: int, start: int
) -> tuple[Bytes, BatchProducerInfo] | None:
    """Encode ``count`` records, which begin at position ``start``, as frames with offset 0.

    Returns ``None`` if a record is invalid, or if the records differ in any field other than
    payload, sequence and key. Other codecs must then convert the batch.
    """
    record_bytes, remainder = divmod(len(data) - start, count)
    first_records = (
        None if remainder else decode_simple_records(data[: start + record_bytes], head, 1, start)
    )
    if first_records is None:
        return None
    record = first_records[0]
    try:
        frame = FrameEncoder(head.topic, head.partition).frame(record, 0)
    except FormatError:
        return None
    payload_bytes, key_bytes = len(record.payload), len(record.key)
    # Names with ``_from`` are positions in a record of the batch. Names with ``_to`` are positions
    # in a frame.
    payload_from = _BYTES_BEFORE_PAYLOAD + len(head.topic)
    sequence_from = payload_from + payload_bytes + 4 + len(record.producer_id)
    sequence_to = _BYTES_BEFORE_PRODUCER + len(head.topic) + len(record.producer_id)
    payload_to = sequence_to + 8 + 8 + 4  # after the sequence, the epoch and the payload's length
    with_producer = bool(_SIZE_BITS.unpack_from(data, start)[1] & PRODUCER)
    # The start and end of each byte range that must be the same in all records.
    constant_ranges = [(0, payload_from), (payload_from + payload_bytes, record_bytes - key_bytes)]
    # The position in a record, the position in a frame, and the width of each field that varies.
    varying_fields = [(payload_from, payload_to, payload_bytes)]
    varying_fields.append(
        (record_bytes - key_bytes, payload_to + payload_bytes + _PAYLOAD_TO_KEY, key_bytes)
    )
    if with_producer:
        constant_ranges[1:] = [
            (payload_from + payload_bytes, sequence_from),
            (sequence_from + 8, record_bytes - key_bytes),
        ]
        varying_fields.append((sequence_from, sequence_to, 8))

    def field_view(source: Any, position: int, width: int, stride: int) -> NDArray[Any]:
        """Return a view of one field of every record in ``source``."""
        return np.ndarray((count,), f"V{width}", source, position, (stride,))

    for begin, end in constant_ranges:
        if begin < end:
            values = field_view(data, start + begin, end - begin, record_bytes)
            if values.tobytes() != data[start + begin : start + end] * count:
                return None
    frames: Bytes = np.empty(count * len(frame), np.uint8)
    field_view(frames, 0, len(frame), len(frame))[:] = np.void(frame)
    for source, target, width in varying_fields:
        if width:
            field_view(frames, target, width, len(frame))[:] = field_view(
                data, start + source, width, record_bytes
            )
    producer, epoch = record.producer_id, record.epoch
    first = last = 0
    is_consecutive = count == 1
    if with_producer:
        sequences: NDArray[Any] = np.ndarray(
            (count,), ">u8", data, start + sequence_from, (record_bytes,)
        )
        first, last, is_consecutive = (
            int(sequences[0]),
            int(sequences[-1]),
            are_consecutive(sequences),
        )
    return frames, BatchProducerInfo(
        producers=frozenset({producer}),
        producer=producer,
        epoch=epoch,
        first=first,
        last=last,
        one_producer=True,
        is_consecutive=is_consecutive,
        transactional=False,
    )
