"""Convert batches to the record frames of a segment, and record frames to batches.

A batch to publish arrives in the format ``CBV2`` and is stored as ``CDM2`` frames
(:mod:`cursus.formats.record`). A fetch needs the opposite conversion. This module converts whole
batches as columns, without creating an object for each record. The offsets are written to the
finished frames, because the log assigns them last::

    published = convert_batch_to_frames(payload)   # in any thread
    published.frames.assign_offsets(first_offset)  # in the thread that owns the log

    columns = decode_frames_to_columns(find_complete_frames(data))
    payload = encode_columns_as_batch(head, [columns.rows(visible)])

For fewer than :data:`MIN_COLUMNAR_RECORDS` records, it is faster to use
:func:`cursus.wire.batch.decode_batch` and :func:`cursus.wire.batch.encode_batch`.

A *frame* here is one stored record, not a network frame. Its fields have these sizes in bytes,
where ``2+n`` is a 2-byte length followed by the value::

    length 4
    magic 4, topic 2+n, partition 4       the "prefix", equal in all frames of a partition
    offset 8, producer ID 2+n, sequence 8, epoch 8, payload 4+n
    event fields                          16 zero bytes if they are empty
    key 2+n
    transaction fields                    22 zero bytes if they are empty

A frame always has all fields. A record in a batch omits the empty ones, and has a *presence bit*
for each field that it contains. So the conversion to frames fills in zeros for absent fields.

``RecordFrames`` holds the bytes of consecutive frames (``data``) and their boundaries (``start``).
``RecordColumns`` has a NumPy array for each numeric field, and a ``TextColumn`` for each text
field: a buffer with the start and length of each record's value.

Source: docs/spec/wire-v2.md, section 6; docs/spec/segments.md, sections 3 and 4.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import Any, Final

import msgspec
import numpy as np

from cursus.formats.record import (
    MAGIC,
    MAX_RECORD_BYTES,
    MAX_TEXT,
    MIN_RECORD_BYTES,
    Record,
    decode,
    encode_frame,
)
from cursus.formats.record_fields import FIELDS
from cursus.formats.segment.columns import PADDING_BYTES, RecordColumns, decode_frames, from_records
from cursus.formats.segment.frames import RecordFrames, find_item_starts
from cursus.formats.segment.text_column import TextColumn
from cursus.wire.batch import BatchHead, decode_batch, decode_head, encode_head
from cursus.wire.columnar.reader import Cursor, UnsupportedRecordError
from cursus.wire.columnar.records import OPTIONAL_FIELDS, read_records, write_records
from cursus.wire.columnar.uniform_batch import (
    BatchProducerInfo,
    are_consecutive,
    encode_uniform_frames,
)
from cursus.wire.columnar.writer import (
    FieldValues,
    Numbers,
    constant_column,
    join_rows,
    max_value,
    pack_numbers,
    scalar_if_constant,
)
from cursus.wire.errors import WireError
from cursus.wire.frame import MAX_PAYLOAD_BYTES, Payload
from cursus.wire.record import PRODUCER, to_stored
from cursus.wire.simple_records import decode_simple_records

#: Minimum number of records for which processing by column is faster than processing one record at
#: a time.
MIN_COLUMNAR_RECORDS: Final = 32

_LENGTH_BYTES: Final = 4
_TOPIC_POSITION: Final = _LENGTH_BYTES + len(MAGIC) + 2
_PREFIX_BYTES_WITHOUT_TOPIC: Final = len(MAGIC) + 2 + 4
#: The type of the length of every text field except the payload.
_SHORT_TEXT: Final = ">u2"

_TRANSACTION_FIELDS: Final = (
    "transactional_id",
    "transaction_state",
    "transaction_marker",
    "control_type",
)


@dataclass(frozen=True, eq=False)
class PublishedBatch:
    """A batch to publish, after decoding. The broker checks it and appends it to the log.

    :attr:`producer_info` contains the properties that the broker checks.
    """

    head: BatchHead
    frames: RecordFrames
    producer_info: BatchProducerInfo

    def __len__(self) -> int:
        return len(self.frames)

    @cached_property
    def events(self) -> list[tuple[bytes, int, int]]:
        """The key, the version and the index in the batch of each event-sourcing record.

        The broker adds them to its index of the events of each key.
        """
        columns = decode_frames_to_columns(self.frames)
        rows = np.flatnonzero(columns.key.is_nonempty & (columns.aggregate_version != 0))
        keys = columns.key.rows(rows).values()
        versions = columns.aggregate_version[rows]
        return list(zip(keys, versions.tolist(), rows.tolist(), strict=True))

    def records(self) -> list[Record]:
        """Decode every record."""
        data = self.frames.data.tobytes()
        start = self.frames.start.tolist()
        return [decode(data, begin + _LENGTH_BYTES, end) for begin, end in pairwise(start)]


def convert_batch_to_frames(
    data: bytes, decoded_head: tuple[BatchHead, int, int] | None = None
) -> PublishedBatch:
    """Convert the records of a batch to frames with offset 0.

    ``decoded_head`` is the result of :func:`cursus.wire.batch.decode_head`, if the caller already
    has it.

    Raises the same errors as :func:`cursus.wire.batch.decode_batch`. For a record that cannot be
    stored in a segment, it raises the same errors as :func:`cursus.formats.record.encode`.
    """
    head, count, position = decoded_head or decode_head(data)
    # Try the fastest converter first: that for records of identical layout, then that for any
    # columns. Each returns None if it cannot convert the batch. Only the last one reports errors.
    uniform = encode_uniform_frames(data, head, count, position) if count else None
    if uniform is not None:
        frame_bytes, producer_info = uniform
        starts = np.arange(0, len(frame_bytes) + 1, len(frame_bytes) // count)
        return PublishedBatch(head, RecordFrames(frame_bytes, starts), producer_info)
    decoded = read_records(data, position, count, head)
    if decoded is not None:
        columns, presence_bits = decoded
        frames = _write_frames(columns, presence_bits, head.topic, head.partition)
        if frames is not None:
            return PublishedBatch(head, frames, _summarize_producers(columns))
    return convert_record_by_record(data)


def decode_small_batch(data: bytes, decoded_head: tuple[BatchHead, int, int]) -> Sequence[Record]:
    """Decode a batch with fewer than :data:`MIN_COLUMNAR_RECORDS` records.

    ``decoded_head`` is the result of :func:`cursus.wire.batch.decode_head`. Raises the same errors
    as :func:`cursus.wire.batch.decode_batch`.
    """
    records = decode_simple_records(data, *decoded_head)
    if records is None:
        return [to_stored(record, offset=0) for record in decode_batch(data).records]
    return records


def convert_record_by_record(data: bytes) -> PublishedBatch:
    """Do the same as :func:`convert_batch_to_frames`, but convert one record at a time."""
    batch = decode_batch(data)
    _, count, position = decode_head(data)
    record_starts = find_item_starts(data, position, count)
    records = [to_stored(record, offset=0) for record in batch.records]
    columns = from_records(records, record_starts[:-1], np.diff(record_starts))
    frames = b"".join(map(encode_frame, records))
    start = find_item_starts(frames)
    stored = RecordFrames(np.frombuffer(bytearray(frames), np.uint8), start)
    return PublishedBatch(batch.head, stored, _summarize_producers(columns))


def _summarize_producers(columns: RecordColumns) -> BatchProducerInfo:
    """Summarize the producer and transaction fields of a batch, for the broker's checks."""
    if not len(columns):
        return BatchProducerInfo(
            producers=frozenset(),
            producer=b"",
            epoch=0,
            first_sequence=0,
            last_sequence=0,
            has_one_producer=False,
            is_consecutive=False,
            transactional=False,
        )
    sequence, epoch = columns.sequence, columns.epoch
    producers, _ = columns.producer_id.factorize()
    return BatchProducerInfo(
        producers=frozenset(producers),
        producer=columns.producer_id.at(-1),
        epoch=int(epoch[-1]),
        first_sequence=int(sequence[0]),
        last_sequence=int(sequence[-1]),
        has_one_producer=len(producers) == 1 and bool((epoch == epoch[0]).all()),
        is_consecutive=are_consecutive(sequence),
        transactional=not all(columns.text(name).all_empty for name in _TRANSACTION_FIELDS),
    )


def _write_frames(
    columns: RecordColumns, presence_bits: int, topic: bytes, partition: int
) -> RecordFrames | None:
    """Encode columns as frames. Returns ``None`` if a value may be too large for its field.

    ``presence_bits`` contains the presence bit of each field that at least one record has.

    ``parts`` collects the encoded fields in frame order, and ``join_rows`` interleaves them into
    one frame per record. A number that is equal in all records, which ``size`` may also be, stays a
    single ``int`` instead of an array.
    """
    count = len(columns)
    size: Numbers = MIN_RECORD_BYTES + len(topic)
    parts: list[FieldValues] = []
    for item in _plan_frame_layout(presence_bits):
        if isinstance(item, bytes):
            parts.append(item)
            continue
        name, type_code = item
        column = getattr(columns, name)
        if not isinstance(column, TextColumn):
            parts.append(pack_numbers(scalar_if_constant(column), type_code))
            continue
        length = scalar_if_constant(column.length)
        if type_code == _SHORT_TEXT and max_value(length) > MAX_TEXT:
            return None
        parts += (pack_numbers(length, type_code), column)
        size = size + length
    if max_value(size) > MAX_RECORD_BYTES or len(topic) > MAX_TEXT:
        return None
    if partition < 0 or columns.epoch.min() < 0:
        return None
    prefix = MAGIC + len(topic).to_bytes(2, "big") + topic + partition.to_bytes(4, "big")
    # After a leading 0, the running sum of the sizes gives the start of each frame.
    frame_sizes = np.empty(count + 1, np.int64)
    frame_sizes[0] = 0
    frame_sizes[1:] = size + _LENGTH_BYTES
    # The 8 zero bytes are the offset, which the log fills in later.
    data = join_rows([pack_numbers(size, ">u4"), prefix + bytes(8), *parts], count)
    return RecordFrames(data, frame_sizes.cumsum())


#: The fields of a stored record after the offset, with their types. For a text field, this is the
#: type of its length field. ``epoch`` is unsigned on disk, but signed in batches and columns.
_STORED_FIELDS: Final = tuple(
    (name, f">{'i' if form.signed or name == 'epoch' else 'u'}{form.size}")
    for name, form in FIELDS.items()
    if name not in {"topic", "partition", "offset"}
)
#: The presence bits of the optional fields.
_PRESENCE_BITS: Final = {
    **dict.fromkeys(("producer_id", "sequence", "epoch"), PRODUCER),
    **{name: bit for bit, name, _ in OPTIONAL_FIELDS},
}


@lru_cache(256)
def _plan_frame_layout(presence_bits: int) -> Sequence[tuple[str, str] | bytes]:
    """Return the name and type of each field after the offset, or zeros if no record has it.

    For records with only a payload, the result is ``[bytes(18), ("payload", ">u4"), bytes(40)]``.
    """
    layout: list[tuple[str, str] | bytes] = []
    for name, type_code in _STORED_FIELDS:
        if name not in _PRESENCE_BITS or presence_bits & _PRESENCE_BITS[name]:
            layout.append((name, type_code))
            continue
        # Merge adjacent absent fields into one string of zeros.
        zeros = layout.pop() if layout and isinstance(layout[-1], bytes) else b""
        assert isinstance(zeros, bytes)
        # The digit of a type such as ">u2" is its size in bytes.
        layout.append(zeros + bytes(int(type_code[2:])))
    return layout


def encode_columns_as_batch(head: BatchHead, runs: Sequence[RecordColumns]) -> Payload:
    """Encode all records as the payload of one batch.

    The records are encoded with the topic and partition of ``head``. If ``first_sequence`` or
    ``last_sequence`` is 0, the sequence of the first or last record is used. Raises the same errors
    as :func:`cursus.wire.batch.encode_batch`.

    Each of the ``runs`` has the columns of some consecutive records.
    """
    runs = [run for run in runs if len(run)]
    count = sum(map(len, runs))
    if runs:
        head = msgspec.structs.replace(
            head,
            first_sequence=head.first_sequence or int(runs[0].sequence[0]),
            last_sequence=head.last_sequence or int(runs[-1].sequence[-1]),
        )
    encoded_head = encode_head(head, count)
    if len(runs) == 1:
        data: Payload = write_records(runs[0], head, encoded_head)
    else:
        data = b"".join([encoded_head, *(bytes(write_records(run, head)) for run in runs)])
    if len(data) > MAX_PAYLOAD_BYTES:
        raise WireError("frame_too_large", f"a batch of {len(data)} bytes")
    return data


def decode_frames_to_columns(frames: RecordFrames) -> RecordColumns:
    """Decode frames with the fastest codec that can read them.

    Raises :class:`cursus.catalogue.findings.FormatError` for an invalid frame.
    """
    if not len(frames):
        return from_records([], [], [])
    start = frames.start[:-1]
    length = np.diff(frames.start)
    # Try the decoder for records without event and transaction fields, then the general column
    # decoder. If that stops early, decode one record at a time, which raises the exact error.
    prefix = _read_first_prefix(frames)
    if prefix is not None:
        try:
            return _read_simple_frames(frames, prefix)
        except UnsupportedRecordError:
            pass
        # The general decoder may read past the end of a damaged frame, so it needs padding.
        data = np.empty(len(frames.data) + PADDING_BYTES, np.uint8)
        data[: len(frames.data)] = frames.data
        columns, _ = decode_frames(data, start, length, start, prefix)
        if len(columns) == len(frames):
            return columns
    raw = frames.data.tobytes()
    ends = (start + length).tolist()
    records = [
        decode(raw, begin + _LENGTH_BYTES, end)
        for begin, end in zip(start.tolist(), ends, strict=True)
    ]
    return from_records(records, start, length)


def _read_first_prefix(frames: RecordFrames) -> bytes | None:
    """Return magic, topic and partition of the first record, or ``None`` if they are invalid."""
    first = int(frames.start[0]) + _LENGTH_BYTES
    head = frames.data[first : int(frames.start[1])].tobytes()
    size = _PREFIX_BYTES_WITHOUT_TOPIC + int.from_bytes(head[4:6], "big")
    # The partition is the last 4 bytes of the prefix, and its sign bit must be clear.
    is_valid = head.startswith(MAGIC) and len(head) >= size and head[size - 4] < 128
    return head[:size] if is_valid else None


def _read_simple_frames(frames: RecordFrames, prefix: bytes) -> RecordColumns:
    """Decode records that have no event fields and no transaction fields.

    Most records have neither. Raises :class:`UnsupportedRecordError` if any record has such fields.
    """
    count = len(frames)
    # Each read returns the next fields of all frames at once, and advances past them.
    cursor = Cursor(frames.data, frames.start)
    head = cursor.read_fixed(_simple_head_dtype(len(prefix)))
    producer = cursor.read_variable(head["producer_length"])
    middle = cursor.read_fixed(_SIMPLE_MIDDLE)
    payload = cursor.read_variable(middle["payload_length"])
    event = cursor.read_fixed(_SIMPLE_EVENT)
    key = cursor.read_variable(event["key_length"])
    tail = cursor.read_fixed(_SIMPLE_TAIL)
    cursor.finish()
    epoch = middle["epoch"].astype(np.int64)
    has_other_prefix = head["prefix"].tobytes() != prefix * count
    has_event_fields = event["zeros"].tobytes() != bytes(event["zeros"].nbytes)
    has_transaction_fields = tail.tobytes() != bytes(tail.nbytes)
    if has_other_prefix or has_event_fields or has_transaction_fields or epoch.min() < 0:
        raise UnsupportedRecordError
    zeros = constant_column(0, count)
    empty = TextColumn(frames.data, zeros, zeros)
    # Defaults for the fields after producer ID, sequence, epoch and payload.
    absent = {
        name: empty if type_code == _SHORT_TEXT else constant_column(0, count, type_code[1:])
        for name, type_code in _STORED_FIELDS[4:]
    }
    values: dict[str, Any] = {
        "topic": TextColumn(
            frames.data,
            cursor.record_starts + _TOPIC_POSITION,
            constant_column(len(prefix) - _PREFIX_BYTES_WITHOUT_TOPIC, count),
        ),
        "partition": constant_column(int.from_bytes(prefix[-4:], "big"), count),
        "offset": head["offset"].astype(np.uint64),
        "producer_id": producer,
        "sequence": middle["sequence"].astype(np.uint64),
        "epoch": epoch,
        "payload": payload,
        "key": key,
    }
    return RecordColumns(
        frames.data, cursor.record_starts, cursor.record_lengths, **{**absent, **values}
    )


@lru_cache(64)
def _simple_head_dtype(size: int) -> np.dtype[Any]:
    """Return the type of the fields up to the length of the producer ID.

    ``size`` is the size of the magic, the topic and the partition.
    """
    return np.dtype(
        [("size", ">u4"), ("prefix", f"V{size}"), ("offset", ">u8"), ("producer_length", ">u2")]
    )


#: The other fixed-size parts of a simple record: after the producer ID, after the payload (empty
#: event fields), and after the key (empty transaction fields).
_SIMPLE_MIDDLE: Final = np.dtype([("sequence", ">u8"), ("epoch", ">i8"), ("payload_length", ">u4")])
_SIMPLE_EVENT: Final = np.dtype([("zeros", "V16"), ("key_length", ">u2")])
_SIMPLE_TAIL: Final = np.dtype("V22")
