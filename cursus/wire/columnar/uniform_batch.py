"""Convert a *uniform* batch, whose records all have the same size and fields, to stored frames.

This is the fastest path of :func:`cursus.wire.columnar.stored_frames.convert_batch_to_frames`. A
frame is a record with its length field, as a segment file stores it.

Producers often send records of the same size, with the same producer ID and epoch. Such records
differ only in payload, sequence and key, and the distance from each record to the next is always
the same. So this module encodes only the first record as a frame, and copies this frame for every
record. Then it writes the three fields of all records into the copies.

The two formats order these fields differently. Each ``...`` stands for bytes that must be the same
in all records::

    record in the batch:   ... payload ... sequence ... key
    stored frame:          ... sequence ... payload ... key ...

A record without a producer has no sequence. Its *presence bits*, one for each optional field, show
whether that is the case.

Source: docs/spec/wire-v2.md, section 5; docs/spec/segments.md, section 3.
"""

import struct
from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from cursus.catalogue.findings import FormatError
from cursus.formats.record import FrameEncoder, Record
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
_PAYLOAD_TO_PRODUCER: Final = 4  # in a record: the length of the producer ID
_SEQUENCE_TO_PAYLOAD: Final = 8 + 4  # in a frame: the epoch and the payload length
_SEQUENCE_BYTES: Final = 8


class BatchProducerInfo(msgspec.Struct, frozen=True):
    """The properties of a batch that a broker checks before it accepts the batch.

    ``producers`` contains all producer IDs. ``producer`` and ``epoch`` are from the last record.
    ``has_one_producer`` is True if all records have the same producer and epoch, ``is_consecutive``
    if their sequences are consecutive, and ``transactional`` if any has a transaction field.
    """

    producers: frozenset[bytes]
    producer: bytes
    epoch: int
    first_sequence: int
    last_sequence: int
    has_one_producer: bool
    is_consecutive: bool
    transactional: bool


def are_consecutive(sequences: NDArray[Any]) -> bool:
    """Check whether each sequence is the previous sequence plus 1.

    ``sequences`` must not be empty.
    """
    span = int(sequences[-1]) - int(sequences[0])
    return span == len(sequences) - 1 and bool((sequences[1:] > sequences[:-1]).all())


class _Field(msgspec.Struct, frozen=True):
    """Where a field begins in a record of the batch and in a frame."""

    record_position: int
    frame_position: int
    width: int


def _locate_varying_fields(
    record: Record, topic_bytes: int, record_bytes: int
) -> tuple[_Field, _Field, _Field]:
    """Locate the payload, the sequence and the key, which ends a record of the batch."""
    payload_bytes, key_bytes = len(record.payload), len(record.key)
    producer_bytes = len(record.producer_id)
    payload_in_record = _BYTES_BEFORE_PAYLOAD + topic_bytes
    sequence_in_record = payload_in_record + payload_bytes + _PAYLOAD_TO_PRODUCER + producer_bytes
    sequence_in_frame = _BYTES_BEFORE_PRODUCER + topic_bytes + producer_bytes
    payload_in_frame = sequence_in_frame + _SEQUENCE_BYTES + _SEQUENCE_TO_PAYLOAD
    key_in_frame = payload_in_frame + payload_bytes + _PAYLOAD_TO_KEY
    return (
        _Field(payload_in_record, payload_in_frame, payload_bytes),
        _Field(sequence_in_record, sequence_in_frame, _SEQUENCE_BYTES),
        _Field(record_bytes - key_bytes, key_in_frame, key_bytes),
    )


def encode_uniform_frames(
    data: bytes, head: BatchHead, count: int, start: int
) -> tuple[Bytes, BatchProducerInfo] | None:
    """Encode ``count`` records, which begin at position ``start``, as frames with offset 0.

    Returns ``None`` if a record is invalid, or if the records differ in any field other than
    payload, sequence and key. Other codecs must then convert the batch.
    """
    record_bytes, remainder = divmod(len(data) - start, count)
    if remainder:
        return None
    first_records = decode_simple_records(
        data[: start + record_bytes], head, count=1, position=start
    )
    if first_records is None:
        return None
    record = first_records[0]
    try:
        frame = FrameEncoder(head.topic, head.partition).frame(record, 0)
    except FormatError:
        return None
    _size, presence_bits = _SIZE_BITS.unpack_from(data, start)
    payload, sequence, key = _locate_varying_fields(record, len(head.topic), record_bytes)
    has_sequence = bool(presence_bits & PRODUCER)
    varying_fields = (payload, sequence, key) if has_sequence else (payload, key)

    def view_field(buffer: Any, position: int, width: int, stride: int) -> NDArray[Any]:
        """Return a view of ``width`` bytes of every record or frame in ``buffer``."""
        return np.ndarray((count,), f"V{width}", buffer, position, (stride,))

    # All bytes before and between the varying fields must equal those of the first record.
    gap_start = start
    for field in varying_fields:
        gap_end = start + field.record_position
        if gap_start < gap_end:
            gaps = view_field(data, gap_start, gap_end - gap_start, record_bytes)
            if gaps.tobytes() != data[gap_start:gap_end] * count:
                return None
        gap_start = gap_end + field.width

    frames: Bytes = np.empty(count * len(frame), np.uint8)
    view_field(frames, 0, len(frame), len(frame))[:] = np.void(frame)
    for field in varying_fields:
        if field.width:
            values = view_field(data, start + field.record_position, field.width, record_bytes)
            view_field(frames, field.frame_position, field.width, len(frame))[:] = values

    first = last = 0
    is_consecutive = count == 1
    if has_sequence:
        sequences: NDArray[Any] = np.ndarray(
            (count,), ">u8", data, start + sequence.record_position, (record_bytes,)
        )
        first, last = int(sequences[0]), int(sequences[-1])
        is_consecutive = are_consecutive(sequences)
    return frames, BatchProducerInfo(
        producers=frozenset({record.producer_id}),
        producer=record.producer_id,
        epoch=record.epoch,
        first_sequence=first,
        last_sequence=last,
        has_one_producer=True,
        is_consecutive=is_consecutive,
        transactional=False,
    )
