"""Convert batches to the record frames of a segment, and record frames to batches.

A batch to publish arrives in the format ``CBV2`` and is stored as ``CDM2`` frames
(:mod:`cursus.formats.record`). A fetch needs the opposite conversion. This module converts whole
batches as columns, without creating an object for each record. The offsets are written to the
finished frames, because the log assigns them last::

    published = frames_of_batch(payload)             # in any thread
    published.frames.number(first_offset)            # in the thread that owns the log

    columns = columns_of_frames(frames_in(data))     # then select the visible records
    payload = batch_of_columns(head, [columns.rows(visible)])

For fewer than :data:`FEW_RECORDS` records, it is faster to use
:func:`cursus.wire.batch.decode_batch` and :func:`cursus.wire.batch.encode_batch`.

Source: docs/spec/wire-v2.md, section 6; docs/spec/segments.md, sections 3 and 4.
"""

from __future__ import annotations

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
from cursus.formats.segment.columns import SLACK, RecordColumns, decode_frames, from_records
from cursus.formats.segment.frames import RecordFrames, item_starts
from cursus.formats.segment.text_column import TextColumn
from cursus.wire.batch import BatchHead, decode_batch, decode_head, encode_head
from cursus.wire.columnar.reader import Cursor, NotGoodError
from cursus.wire.columnar.records import OPTIONAL, read_records, write_records
from cursus.wire.columnar.uniform_batch import Sent, consecutive, even_frames
from cursus.wire.columnar.writer import (
    Numbers,
    Part,
    join_rows,
    largest,
    packed,
    repeated,
    simplest,
)
from cursus.wire.errors import WireError
from cursus.wire.frame import MAX_PAYLOAD_BYTES, Payload
from cursus.wire.record import PRODUCER, to_stored
from cursus.wire.simple_records import plain_records

#: Minimum number of records for which processing by column is faster than processing one record at
#: a time.
FEW_RECORDS: Final = 32

_TRANSACTION_FIELDS: Final = (
    "transactional_id",
    "transaction_state",
    "transaction_marker",
    "control_type",
)


@dataclass(frozen=True, eq=False)
class PublishedBatch:
    """A batch to publish, after decoding. The broker checks it and appends it to the log.

    ``sent`` contains the properties that the broker checks.
    """

    head: BatchHead
    frames: RecordFrames
    sent: Sent

    def __len__(self) -> int:
        return len(self.frames)

    @cached_property
    def events(self) -> list[tuple[bytes, int, int]]:
        """The key, the aggregate version and the place in the batch of each event."""
        columns = columns_of_frames(self.frames)
        places = np.flatnonzero(columns.key.present & (columns.aggregate_version != 0))
        keys, versions = columns.key.rows(places).values(), columns.aggregate_version[places]
        return list(zip(keys, versions.tolist(), places.tolist(), strict=True))

    def records(self) -> list[Record]:
        """Decode every record."""
        data, start = self.frames.data.tobytes(), self.frames.start.tolist()
        return [decode(data, at + 4, end) for at, end in pairwise(start)]


def frames_of_batch(data: bytes, start: tuple[BatchHead, int, int] | None = None) -> PublishedBatch:
    """Convert the records of a batch to frames with offset 0.

    ``start`` is the result of :func:`cursus.wire.batch.decode_head`, if the caller already has it.

    Raises the same errors as :func:`cursus.wire.batch.decode_batch`. For a record that cannot be
    stored in a segment, it raises the same errors as :func:`cursus.formats.record.encode`.
    """
    head, count, position = start or decode_head(data)
    even = even_frames(data, head, count, position) if count else None
    if even is not None:
        place = np.arange(0, len(even[0]) + 1, len(even[0]) // count)
        return PublishedBatch(head, RecordFrames(even[0], place), even[1])
    found = read_records(data, position, count, head)
    if found is not None:
        frames = _write_frames(*found, head.topic, head.partition)
        if frames is not None:
            return PublishedBatch(head, frames, _sent(found[0]))
    return frames_record_by_record(data)


def few_records(data: bytes, start: tuple[BatchHead, int, int]) -> Sequence[Record]:
    """Decode a batch with fewer than :data:`FEW_RECORDS` records.

    ``start`` is the result of :func:`cursus.wire.batch.decode_head`. Raises the same errors as
    :func:`cursus.wire.batch.decode_batch`.
    """
    found = plain_records(data, *start)
    if found is None:
        return [to_stored(record, 0) for record in decode_batch(data).records]
    return found


def frames_record_by_record(data: bytes) -> PublishedBatch:
    """Do the same as :func:`frames_of_batch`, but convert one record at a time."""
    batch = decode_batch(data)
    _, count, position = decode_head(data)
    place = item_starts(data, position, count)
    records = [to_stored(record, 0) for record in batch.records]
    columns = from_records(records, place[:-1], np.diff(place))
    frames = b"".join(map(encode_frame, records))
    start = item_starts(frames)
    stored = RecordFrames(np.frombuffer(bytearray(frames), np.uint8), start)
    return PublishedBatch(batch.head, stored, _sent(columns))


def _sent(columns: RecordColumns) -> Sent:
    if not len(columns):
        return Sent(frozenset(), b"", 0, 0, 0, False, False, False)
    sequence, epoch, producers = columns.sequence, columns.epoch, columns.producer_id.distinct()[0]
    return Sent(
        frozenset(producers),
        columns.producer_id.at(-1),
        int(epoch[-1]),
        int(sequence[0]),
        int(sequence[-1]),
        len(producers) == 1 and bool((epoch == epoch[0]).all()),
        consecutive(sequence),
        not all(columns.text(name).all_empty for name in _TRANSACTION_FIELDS),
    )


def _write_frames(
    columns: RecordColumns, present: int, topic: bytes, partition: int
) -> RecordFrames | None:
    """Encode columns as frames. Returns ``None`` if a value may be too large for its field.

    ``present`` contains the presence bit of each field that at least one record has.
    """
    count = len(columns)
    size: Numbers = MIN_RECORD_BYTES + len(topic)
    parts: list[Part] = []
    for field in _layout(present):
        if isinstance(field, bytes):
            parts.append(field)
            continue
        name, form = field
        column = getattr(columns, name)
        if not isinstance(column, TextColumn):
            parts.append(packed(simplest(column), form))
            continue
        length = simplest(column.length)
        if form == ">u2" and largest(length) > MAX_TEXT:
            return None
        parts += (packed(length, form), column)
        size = size + length
    if largest(size) > MAX_RECORD_BYTES or len(topic) > MAX_TEXT:
        return None
    if partition < 0 or columns.epoch.min() < 0:
        return None
    begins = MAGIC + len(topic).to_bytes(2, "big") + topic + partition.to_bytes(4, "big")
    start = np.empty(count + 1, np.int64)
    start[0], start[1:] = 0, size + 4
    data = join_rows([packed(size, ">u4"), begins + bytes(8), *parts], count)
    return RecordFrames(data, start.cumsum())


#: The fields of a stored record after the offset, with their types. For a text field, this is the
#: type of its length field. ``epoch`` is unsigned on disk, but signed in batches and columns.
_STORED: Final = tuple(
    (name, f">{'i' if form.signed or name == 'epoch' else 'u'}{form.size}")
    for name, form in FIELDS.items()
    if name not in {"topic", "partition", "offset"}
)
#: The presence bits of the optional fields.
_BITS: Final = {
    **dict.fromkeys(("producer_id", "sequence", "epoch"), PRODUCER),
    **{name: bit for bit, name, _ in OPTIONAL},
}


@lru_cache(256)
def _layout(present: int) -> Sequence[tuple[str, str] | bytes]:
    """Return the name and type of each field after the offset.

    For a field that no record has, the result contains bytes with the value 0 instead.
    """
    found: list[tuple[str, str] | bytes] = []
    for name, form in _STORED:
        if name not in _BITS or present & _BITS[name]:
            found.append((name, form))
            continue
        before = found.pop() if found and isinstance(found[-1], bytes) else b""
        assert isinstance(before, bytes)
        found.append(before + bytes(int(form[2:])))
    return found


def batch_of_columns(head: BatchHead, runs: Sequence[RecordColumns]) -> Payload:
    """Encode all records as the payload of one batch.

    The records are encoded with the topic and partition of ``head``. If ``first_sequence`` or
    ``last_sequence`` is 0, the sequence of the first or last record is used. Raises the same errors
    as :func:`cursus.wire.batch.encode_batch`.
    """
    runs = [run for run in runs if len(run)]
    count = sum(map(len, runs))
    if runs:
        head = msgspec.structs.replace(
            head,
            first_sequence=head.first_sequence or int(runs[0].sequence[0]),
            last_sequence=head.last_sequence or int(runs[-1].sequence[-1]),
        )
    before = encode_head(head, count)
    if len(runs) == 1:
        data: Payload = write_records(runs[0], head, before)
    else:
        data = b"".join([before, *(bytes(write_records(run, head)) for run in runs)])
    if len(data) > MAX_PAYLOAD_BYTES:
        raise WireError("frame_too_large", f"a batch of {len(data)} bytes")
    return data


def columns_of_frames(frames: RecordFrames) -> RecordColumns:
    """Decode frames with the fastest codec that can read them.

    Raises :class:`cursus.findings.FormatError` for an invalid frame.
    """
    if not len(frames):
        return from_records([], [], [])
    start, length = frames.start[:-1], np.diff(frames.start)
    begins = _begins(frames)
    if begins is not None:
        try:
            return _read_plain(frames, begins)
        except NotGoodError:
            pass
        data = np.empty(len(frames.data) + SLACK, np.uint8)
        data[: len(frames.data)] = frames.data
        columns, _ = decode_frames(data, start, length, start, begins)
        if len(columns) == len(frames):
            return columns
    raw = frames.data.tobytes()
    ends = (start + length).tolist()
    records = [decode(raw, a + 4, b) for a, b in zip(start.tolist(), ends, strict=True)]
    return from_records(records, start, length)


def _begins(frames: RecordFrames) -> bytes | None:
    """Return magic, topic and partition of the first record, or ``None`` if they are invalid."""
    first = int(frames.start[0]) + 4
    head = frames.data[first : int(frames.start[1])].tobytes()
    size = 10 + int.from_bytes(head[4:6], "big")
    good = head.startswith(MAGIC) and len(head) >= size and head[size - 4] < 128
    return head[:size] if good else None


def _read_plain(frames: RecordFrames, begins: bytes) -> RecordColumns:
    """Decode records that have no event fields and no transaction fields.

    Most records have neither. Raises :class:`NotGoodError` if any record has such fields.
    """
    count = len(frames)
    cursor = Cursor(frames.data, frames.start)
    head = cursor.take(_plain_head(len(begins)))
    producer = cursor.value(head["producer"])
    middle = cursor.take(_PLAIN_MIDDLE)
    payload = cursor.value(middle["payload"])
    event = cursor.take(_PLAIN_EVENT)
    key = cursor.value(event["key"])
    rest = cursor.take(_PLAIN_REST)
    cursor.finish()
    epoch = middle["epoch"].astype(np.int64)
    if (
        head["begins"].tobytes() != begins * count
        or event["nothing"].tobytes() != bytes(16 * count)
        or rest.tobytes() != bytes(22 * count)
        or epoch.min() < 0
    ):
        raise NotGoodError
    nothing = repeated(0, count)
    empty = TextColumn(frames.data, nothing, nothing)
    absent = {
        name: empty if form == ">u2" else repeated(0, count, form[1:]) for name, form in _STORED[4:]
    }
    values: dict[str, Any] = {
        "topic": TextColumn(frames.data, cursor.position + 10, repeated(len(begins) - 10, count)),
        "partition": repeated(int.from_bytes(begins[-4:], "big"), count),
        "offset": head["offset"].astype(np.uint64),
        "producer_id": producer,
        "sequence": middle["sequence"].astype(np.uint64),
        "epoch": epoch,
        "payload": payload,
        "key": key,
    }
    return RecordColumns(frames.data, cursor.position, cursor.length, **{**absent, **values})


@lru_cache(64)
def _plain_head(size: int) -> np.dtype[Any]:
    return np.dtype(
        [("size", ">u4"), ("begins", f"V{size}"), ("offset", ">u8"), ("producer", ">u2")]
    )


_PLAIN_MIDDLE: Final = np.dtype([("sequence", ">u8"), ("epoch", ">i8"), ("payload", ">u4")])
_PLAIN_EVENT: Final = np.dtype([("nothing", "V16"), ("key", ">u2")])
_PLAIN_REST: Final = np.dtype("V22")
