"""Encode the frames of a batch whose records all have the same size and the same fields.

Producers often send records of the same size, with the same producer ID and epoch. Such records
differ only in payload, sequence and key, and the distance from each record to the next is always
the same. So this module encodes only the first record as a frame, and copies this frame for every
record. Then it writes the three fields of all records into the copies.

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
from cursus.wire.simple_records import plain_records

#: The size and the presence bits of a record in a batch.
_SIZE_BITS: Final = struct.Struct(">I2xQ")
#: Number of bytes before the payload of a record in a batch, not counting the topic.
_TO_PAYLOAD: Final = 4 + 2 + 8 + 4 + 4 + 8 + 4
#: Number of bytes before the producer ID in a frame, not counting the topic.
_TO_PRODUCER: Final = 4 + 4 + 2 + 4 + 8 + 2
#: Number of bytes between the payload and the key in a frame.
_PAYLOAD_TO_KEY: Final = 2 + 4 + 8 + 2 + 2


class Sent(msgspec.Struct, frozen=True):
    """The properties of a batch that a broker checks before it accepts the batch.

    ``producers`` contains all producer IDs. ``producer`` and ``epoch`` are from the last record.
    ``first`` and ``last`` are the sequences of the first and last record. ``one_producer`` is True
    if all records have the same producer and epoch. ``runs_on`` is True if the sequences are
    consecutive. ``transactional`` is True if any record has a transaction field.
    """

    producers: frozenset[bytes]
    producer: bytes
    epoch: int
    first: int
    last: int
    one_producer: bool
    runs_on: bool
    transactional: bool


def consecutive(sequences: NDArray[Any]) -> bool:
    """Check whether each sequence is the previous sequence plus 1.

    ``sequences`` must not be empty.
    """
    span = int(sequences[-1]) - int(sequences[0])
    return span == len(sequences) - 1 and bool((sequences[1:] > sequences[:-1]).all())


def even_frames(data: bytes, head: BatchHead, count: int, at: int) -> tuple[Bytes, Sent] | None:
    """Encode ``count`` records, which start at position ``at``, as frames with offset 0.

    Returns ``None`` if a record is invalid, or if the records differ in any field other than
    payload, sequence and key. Other codecs must then convert the batch.
    """
    step, rest = divmod(len(data) - at, count)
    found = None if rest else plain_records(data[: at + step], head, 1, at)
    if found is None:
        return None
    record = found[0]
    try:
        frame = FrameEncoder(head.topic, head.partition).frame(record, 0)
    except FormatError:
        return None
    payload, key = len(record.payload), len(record.key)
    # Names with ``_from`` are positions in a record of the batch. Names with ``_to`` are positions
    # in a frame.
    payload_from = _TO_PAYLOAD + len(head.topic)
    sequence_from = payload_from + payload + 4 + len(record.producer_id)
    sequence_to = _TO_PRODUCER + len(head.topic) + len(record.producer_id)
    payload_to = sequence_to + 8 + 8 + 4
    with_producer = bool(_SIZE_BITS.unpack_from(data, at)[1] & PRODUCER)
    fixed = [(0, payload_from), (payload_from + payload, step - key)]
    copied = [(payload_from, payload_to, payload)]
    copied.append((step - key, payload_to + payload + _PAYLOAD_TO_KEY, key))
    if with_producer:
        fixed[1:] = [(payload_from + payload, sequence_from), (sequence_from + 8, step - key)]
        copied.append((sequence_from, sequence_to, 8))

    def column(source: Any, position: int, width: int, distance: int) -> NDArray[Any]:
        return np.ndarray((count,), f"V{width}", source, position, (distance,))

    for begin, end in fixed:
        if begin < end:
            values = column(data, at + begin, end - begin, step)
            if values.tobytes() != data[at + begin : at + end] * count:
                return None
    frames: Bytes = np.empty(count * len(frame), np.uint8)
    column(frames, 0, len(frame), len(frame))[:] = np.void(frame)
    for source, target, width in copied:
        if width:
            column(frames, target, width, len(frame))[:] = column(data, at + source, width, step)
    producer, epoch = record.producer_id, record.epoch
    first = last = 0
    runs_on = count == 1
    if with_producer:
        sequences: NDArray[Any] = np.ndarray((count,), ">u8", data, at + sequence_from, (step,))
        first, last, runs_on = int(sequences[0]), int(sequences[-1]), consecutive(sequences)
    sent = Sent(frozenset({producer}), producer, epoch, first, last, True, runs_on, False)
    return frames, sent
