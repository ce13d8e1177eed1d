"""Decode many records into columns: one array for each field, with one element per record.

A segment can contain millions of records, and creating a Python object for each record is slow.
This module decodes the records of a read window into a few arrays. Numbers are stored in the
arrays. For values of variable length, the arrays contain only the position and the length in
``data``. The bytes of a value are copied only when they are needed.

All arrays have one element for each record, in file order, and native byte order::

    position                    int64    position of the frame in the file
    length                      int64    size of the frame with its length field
    partition                   int64    0 .. 2^31-1
    offset                      uint64
    sequence                    uint64   0 = none
    epoch                       int64    0 .. 2^63-1
    schema_version              uint32
    aggregate_version           uint64
    control_version             int16
    control_coordinator_epoch   int64
    topic, key, payload, ...    TextColumn: start int64, length int64, into data

Numbers that are unsigned on disk stay unsigned. Do not mix them with signed numbers: NumPy would
convert both to floating-point numbers, which have a precision of only 53 bits.

The segment scan and the fetch path use this module.
:mod:`cursus.formats.record` decodes one record at a time. Both modules return the same values.

A *frame* is a record with its 4-byte length field. The *read window* is the buffer into which a
part of a segment file was read. The *magic* is the first four bytes of a record, and names its
format: this broker writes ``CDM2``, and later releases of upstream Cursus (the original broker in
Go) write up to ``CDM6``. The *older layouts* ``A``, ``B`` and ``unversioned`` have no magic;
:mod:`cursus.formats.segment.older_records` describes them.

Source: docs/spec/segments.md, section 4; docs/design.md, principle 10.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, fields
from typing import Any, Final, Self

import numpy as np
from msgspec.structs import astuple
from numpy.typing import NDArray

from cursus.formats.record import MAGIC, MAX_TEXT, MIN_RECORD_BYTES, Record
from cursus.formats.record_fields import FIELD_ENCODINGS, VARIABLE_FIELDS
from cursus.formats.segment.frames import sliding_view
from cursus.formats.segment.later_records import EVENT_ID_FIELDS, ExtendedRecord, checksum_matches
from cursus.formats.segment.older_records import OlderLayout
from cursus.formats.segment.text_column import (
    READ_AHEAD_BYTES,
    Bytes,
    Int64s,
    Mask,
    TextColumn,
    UInt64s,
)
from cursus.layout import MAX_PARTITION

#: The number fields of a record, with the type of each column.
NUMBER_FIELDS: Final[dict[str, type[np.generic]]] = {
    "partition": np.int64,
    "offset": np.uint64,
    "sequence": np.uint64,
    "epoch": np.int64,
    "schema_version": np.uint32,
    "aggregate_version": np.uint64,
    "control_version": np.int16,
    "control_coordinator_epoch": np.int64,
}
_TRANSACTION_FIELDS: Final = ("transactional_id", "transaction_state", "transaction_marker")
_CONTROL_FIELDS: Final = ("control_type", "control_key", "control_value")
_CDM2_DEFAULTS: Final = ExtendedRecord(record_format="CDM2")
assert {*VARIABLE_FIELDS, *NUMBER_FIELDS} == set(Record.__struct_fields__)


@dataclass(frozen=True, slots=True, eq=False)
class RecordColumns:
    """The fields of consecutive records. Each field is one array.

    ``data`` is the read window with the values. The scan passes the columns to a callback, and then
    reuses this window. So the callback must copy all values that it needs later. ``values()``,
    ``at()`` and ``factorize()`` return copies. Arrays of numbers stay valid.
    """

    data: Bytes
    position: Int64s
    length: Int64s
    topic: TextColumn
    partition: Int64s
    offset: UInt64s
    producer_id: TextColumn
    sequence: UInt64s
    epoch: Int64s
    payload: TextColumn
    event_type: TextColumn
    schema_version: NDArray[np.uint32]
    aggregate_version: UInt64s
    metadata: TextColumn
    key: TextColumn
    transactional_id: TextColumn
    transaction_state: TextColumn
    transaction_marker: TextColumn
    control_type: TextColumn
    control_version: NDArray[np.int16]
    control_coordinator_epoch: Int64s
    control_key: TextColumn
    control_value: TextColumn

    def __len__(self) -> int:
        return len(self.position)

    def text(self, field: str) -> TextColumn:
        """Return the column of a field with values of variable length."""
        column: TextColumn = getattr(self, field)
        return column

    def rows(self, selected: Mask | NDArray[np.intp] | slice) -> Self:
        """Return the columns with only the given rows."""
        columns: dict[str, Any] = {"data": self.data}
        for item in fields(self):
            value = getattr(self, item.name)
            if isinstance(value, TextColumn):
                columns[item.name] = value.rows(selected)
            elif item.name != "data":
                columns[item.name] = value[selected]
        return type(self)(**columns)

    def sort_by_offset(self) -> Self:
        """Return the rows in the order of their offsets."""
        if (self.offset[1:] >= self.offset[:-1]).all():
            return self
        return self.rows(np.argsort(self.offset, kind="stable"))

    def split_by_transaction(
        self, selected: NDArray[np.intp]
    ) -> tuple[NDArray[np.intp], Iterator[tuple[bytes, int]]]:
        """Divide the given rows into *runs*: consecutive rows with one transactional ID and epoch.

        A commit or abort marker is a run of its own. Returns where in ``selected`` each run begins,
        and the ID and epoch of each run.
        """
        distinct_ids, id_codes = self.transactional_id.rows(selected).factorize()
        epochs = self.epoch[selected]
        is_marker = self.transaction_marker.is_nonempty[selected]
        key_changes = (id_codes[1:] != id_codes[:-1]) | (epochs[1:] != epochs[:-1])
        starts_run = np.ones(len(selected), np.bool_)
        starts_run[1:] = is_marker[1:] | is_marker[:-1] | key_changes
        ids = map(distinct_ids.__getitem__, id_codes[starts_run].tolist())
        return np.flatnonzero(starts_run), zip(ids, epochs[starts_run].tolist(), strict=True)

    def has_transaction_key(
        self, selected: NDArray[np.intp], keys: Collection[tuple[bytes, int]]
    ) -> Mask:
        """For each of the given rows: are its transactional ID and epoch among ``keys``?"""
        if not keys:
            return np.zeros(len(selected), np.bool_)
        run_starts, run_keys = self.split_by_transaction(selected)
        run_matches = np.fromiter(map(keys.__contains__, run_keys), np.bool_, len(run_starts))
        run_lengths = np.diff(run_starts, append=len(selected))
        return np.repeat(run_matches, run_lengths)

    def record(self, row: int) -> Record:
        """Return one row as a :class:`Record`."""
        values: dict[str, Any] = {name: self.text(name).at(row) for name in VARIABLE_FIELDS}
        values |= {name: int(getattr(self, name)[row]) for name in NUMBER_FIELDS}
        return Record(**values)

    def records(self) -> Iterator[Record]:
        """Return all rows as records. This is three times faster than decoding each record."""
        columns = (getattr(self, name) for name in Record.__struct_fields__)
        values = (
            column.values() if isinstance(column, TextColumn) else column.tolist()
            for column in columns
        )
        return map(Record, *values)


@dataclass(frozen=True, slots=True, eq=False)
class ExtendedColumns(RecordColumns):
    """The columns of records of which some or all are from later upstream releases.

    ``generation`` is the digit in the magic. ``leader_epoch`` is -1, and ``append_time_ms`` is 0,
    if the format does not have the field.
    """

    generation: Int64s
    leader_epoch: Int64s
    event_id: TextColumn
    payload_digest: TextColumn
    append_time_ms: Int64s

    @property
    def has_checksum(self) -> Mask:
        """Which records have a checksum in their own bytes? They decode only if it matches."""
        return self.generation >= 4

    def record(self, row: int) -> Record:
        """Return one row as a record."""
        return next(self.rows(np.array([row], np.intp)).records())

    def records(self) -> Iterator[Record]:
        """Return all rows. Those of later releases are of type :class:`ExtendedRecord`."""
        rows = zip(
            RecordColumns.records(self),
            self.generation.tolist(),
            self.leader_epoch.tolist(),
            self.event_id.values(),
            self.payload_digest.values(),
            self.append_time_ms.tolist(),
            strict=True,
        )
        for record, generation, leader_epoch, event_id, digest, append_time_ms in rows:
            if generation == 2:
                yield record
                continue
            values: tuple[Any, ...] = (
                *astuple(record),
                f"CDM{generation}",
                None if leader_epoch < 0 else leader_epoch,
                event_id,
                digest,
                append_time_ms or None,
            )
            yield ExtendedRecord(*values)


def from_records(
    records: Sequence[Record], positions: Iterable[int], lengths: Iterable[int]
) -> RecordColumns:
    """Create columns from decoded records. This is slow."""
    count = len(records)
    columns: dict[str, Any] = {
        name: np.fromiter((getattr(item, name) for item in records), kind, count)
        for name, kind in NUMBER_FIELDS.items()
    }
    columns["position"] = np.fromiter(positions, np.int64, count)
    columns["length"] = np.fromiter(lengths, np.int64, count)
    # The buffer has the values of the first field for all records, then those of the next field.
    text_values = [getattr(item, name) for name in VARIABLE_FIELDS for item in records]
    has_later_records = ExtendedRecord in map(type, records)
    if has_later_records:
        extended_records = [
            item if isinstance(item, ExtendedRecord) else _CDM2_DEFAULTS for item in records
        ]
        text_values += (
            getattr(item, name) for name in EVENT_ID_FIELDS for item in extended_records
        )
        numbers = {
            # The digit of a format name such as "CDM5".
            "generation": (int(item.record_format[3]) for item in extended_records),
            "leader_epoch": (
                -1 if record.leader_epoch is None else record.leader_epoch
                for record in extended_records
            ),
            "append_time_ms": (item.append_time_ms or 0 for item in extended_records),
        }
        columns |= {name: np.fromiter(values, np.int64, count) for name, values in numbers.items()}
    data = np.frombuffer(b"".join([*text_values, bytes(READ_AHEAD_BYTES)]), np.uint8)
    sizes = np.fromiter(map(len, text_values), np.int64, len(text_values))
    starts = np.cumsum(sizes) - sizes
    text_fields = (*VARIABLE_FIELDS, *EVENT_ID_FIELDS) if has_later_records else VARIABLE_FIELDS
    for number, name in enumerate(text_fields):
        field_range = slice(number * count, (number + 1) * count)
        columns[name] = TextColumn(data, starts[field_range], sizes[field_range])
    result_type = ExtendedColumns if has_later_records else RecordColumns
    return result_type(data=data, **columns)


# -- decoding ------------------------------------------------------------------------------

#: Number of additional bytes that the buffer must contain after the last frame. A record has 2
#: values of at most 65,535 bytes before the payload, and up to 11 after it. After each group, the
#: current position is compared with the end of the frame. So the decoder never reads more than this
#: number of bytes after a frame.
PADDING_BYTES: Final = 1 << 20
assert 13 * (2 + MAX_TEXT) + 256 < PADDING_BYTES

#: The sizes of the first fields of a frame. The topic name comes before the partition.
_LENGTH_BYTES: Final = 4
_MAGIC_BYTES: Final = 4
_TOPIC_LENGTH_BYTES: Final = 2
_PARTITION_BYTES: Final = 4
_CHECKSUM_BYTES: Final = 4
#: Number of bytes that the decoder copies from each record at once.
_BLOCK_BYTES: Final = 64
#: The last fields of a record without a transaction: 4 empty values, 2 zeros, 2 empty values.
_NO_TRANSACTION: Final = bytes(4 * 2 + 2 + 8 + 2 * 2)
#: The formats that can be decoded by columns.
MAGICS: Final = (MAGIC, b"CDM5", b"CDM6")


def record_prefix(topic: bytes, partition: int) -> bytes:
    """Return the bytes with which all records of a partition begin: magic, topic and partition."""
    return MAGIC + len(topic).to_bytes(2, "big") + topic + partition.to_bytes(4, "big")


def decode_frames(
    data: Bytes, start: Int64s, length: Int64s, position: Int64s, prefix: bytes
) -> tuple[RecordColumns, bool]:
    """Decode frames with the magic of ``prefix``, and stop before the first other frame.

    For each frame, ``start`` contains its position in ``data``, ``length`` contains its size,
    including the length field, and ``position`` contains its position in the file. ``prefix`` is
    the :func:`record_prefix` of the partition, with one of :data:`MAGICS`.
    ``data`` must contain at least :data:`PADDING_BYTES` bytes
    after the last frame. Otherwise, the function raises ``ValueError``.

    Returns the columns, and True if every record begins with ``prefix``. In that case, the caller
    does not need to compare topics and partitions. The columns have one row for each valid frame.
    If there are more frames, the frame after the last row is invalid. Decode it with
    ``record.decode`` to get the error.
    """
    return _decode_valid_rows(data, start, length, position, lambda decoder: decoder.decode(prefix))


def decode_older(
    data: Bytes,
    start: Int64s,
    length: Int64s,
    position: Int64s,
    prefix: bytes,
    layout: OlderLayout,
    first_offset: int,
) -> RecordColumns:
    """Like :func:`decode_frames`, for frames that have an older ``layout``.

    ``prefix`` is the :func:`cursus.formats.segment.older_records.older_record_prefix` of the
    partition. In layout A, the offsets are counted from ``first_offset``.
    """
    return _decode_valid_rows(
        data,
        start,
        length,
        position,
        lambda decoder: decoder.decode_older(prefix, layout, first_offset),
    )


def _decode_valid_rows[T](
    data: Bytes,
    start: Int64s,
    length: Int64s,
    position: Int64s,
    read: Callable[[_ColumnDecoder], T],
) -> T:
    """Call ``read`` for the frames before the first invalid one, and return its result."""
    while True:
        try:
            return read(_ColumnDecoder(data, start, length, position))
        except _InvalidFrameError as stop:
            # All earlier rows passed the check that failed for this row. The next iteration
            # can therefore fail only at a later check, so this loop runs only a few times.
            start, length, position = start[: stop.row], length[: stop.row], position[: stop.row]


class _InvalidFrameError(Exception):
    """The frame of this row is invalid. Earlier frames can be valid."""

    def __init__(self, row: int) -> None:
        super().__init__(row)
        self.row = row


class _ColumnDecoder:
    """Decodes all records in parallel, field by field.

    Copying 2 bytes of each record takes as long as copying 64 bytes. So the decoder copies a block
    from each record, and reads as many fields from these blocks as it can. It needs new blocks
    after a value that is long, or whose length differs between the records.

    The next field of each record is at ``block_start + consumed``. ``block_start`` is an array, but
    ``consumed`` is one number for all records. For example, if all keys have 8 bytes, reading them
    only increases ``consumed``. If their lengths differ, ``block_start`` moves to the end of each
    key, ``consumed`` becomes 0, and the next read copies new blocks from there.

    A failed check raises :class:`_InvalidFrameError`. :func:`_decode_valid_rows` then starts again
    with only the rows before the invalid one.
    """

    def __init__(self, data: Bytes, start: Int64s, length: Int64s, position: Int64s) -> None:
        self.data = data
        self.start = start
        self.length = length
        self.position = position
        self.end = start + length
        self.block_start, self.consumed = start, _LENGTH_BYTES
        self.block: NDArray[Any] | None = None
        self.empty_column = TextColumn(data, start, np.zeros(len(start), np.int64))
        if len(start) and (int(start.min()) < 0 or int(self.end.max()) + PADDING_BYTES > len(data)):
            raise ValueError("a frame lies outside of the window")

    def decode(self, prefix: bytes) -> tuple[RecordColumns, bool]:
        """Read ``CDM2``, ``CDM5`` or ``CDM6`` records, for :func:`decode_frames`."""
        self._require(self.length >= _LENGTH_BYTES + MIN_RECORD_BYTES)
        same_prefix, topic, partition = self._read_prefix(prefix)
        offset = self._read_number(">u8", np.uint64)
        producer = self._read_text()
        sequence = self._read_number(">u8", np.uint64)
        epoch = self._read_number(">i8", np.int64)
        self._require(epoch >= 0)  # an unsigned number above 2^63-1 reads as negative
        leader_epoch = (
            None if prefix[:_MAGIC_BYTES] == MAGIC else self._read_number(">i8", np.int64)
        )
        payload = self._read_text(">u4")
        self._require(self._next_field_positions() <= self.end)
        columns = RecordColumns(
            data=self.data,
            position=self.position,
            length=self.length,
            topic=topic,
            partition=partition,
            offset=offset,
            producer_id=producer,
            sequence=sequence,
            epoch=epoch,
            payload=payload,
            event_type=self._read_text(),
            schema_version=self._read_number(">u4", np.uint32),
            aggregate_version=self._read_number(">u8", np.uint64),
            metadata=self._read_text(),
            key=self._read_text(),
            **self._read_tail(),
        )
        if leader_epoch is not None:
            # The last byte of the magic is the digit of the format.
            return self._read_extension(columns, int(prefix[3:4]), leader_epoch), same_prefix
        self._require(self._next_field_positions() == self.end)
        return columns, same_prefix

    def decode_older(self, prefix: bytes, layout: OlderLayout, first_offset: int) -> RecordColumns:
        """Read records of an older layout. Fields that ``layout`` does not list are empty.

        After the topic, the partition and the offset, the layouts have::

            A             envelope_length (size of the rest), producer_id, sequence, payload, ...
            B             producer_id, sequence, epoch, payload
            unversioned   the fields of B, then optional fields

        No magic identifies a layout, so a record is valid only if the fields fill it exactly. The
        stored offsets of layout A are meaningless, and are replaced by consecutive numbers.
        """
        count = len(self.start)
        # Compare byte by byte if the prefix is shorter than a word, or to find a row that differs.
        if len(prefix) < 8 or not self._skip_if_equal(prefix):
            for index, byte in enumerate(prefix):
                self._require(self._peek("u1", index) == byte)
            self.consumed += len(prefix)
        columns: dict[str, Any] = {}
        for name in layout.fields:
            size, has_length, signed = FIELD_ENCODINGS[name]
            if has_length:
                columns[name] = self._read_text(f">u{size}")
            else:
                type_code = f">{'i' if signed else 'u'}{size}"
                columns[name] = self._read_number(type_code, NUMBER_FIELDS.get(name, np.int64))
            if name == "payload":  # its 32-bit length can point beyond the padding of the buffer
                self._require(self._next_field_positions() <= self.end)
        self._require((self._next_field_positions() == self.end) & (columns["epoch"] >= 0))
        # The value that the size field of layout A must have: the number of bytes after that field.
        # The 12 bytes are the offset and the size field itself.
        size_in_layout_a = self.length - (_LENGTH_BYTES + len(prefix) + 12)
        if layout.name == "A":
            self._require(columns.pop("envelope_length") == size_in_layout_a)
            columns["offset"] = np.arange(count, dtype=np.uint64) + np.uint64(first_offset)
        elif layout.name == "B":
            self._require_not_layout_a(
                columns["producer_id"], columns["sequence"], size_in_layout_a
            )
        elif "event_id" in columns:
            # These two fields were written only if one of them had a value.
            self._require(
                columns.pop("event_id").is_nonempty | columns.pop("payload_digest").is_nonempty
            )
        columns["topic"], columns["partition"] = self._columns_from_prefix(prefix, magic_bytes=0)
        absent: dict[str, Any] = dict.fromkeys(VARIABLE_FIELDS, self.empty_column)
        absent |= {
            name: np.zeros(count, kind)
            for name, kind in NUMBER_FIELDS.items()
            if name not in columns
        }
        return RecordColumns(self.data, self.position, self.length, **(absent | columns))

    def _require_not_layout_a(
        self, producer_id: TextColumn, sequence: UInt64s, size_in_layout_a: Int64s
    ) -> None:
        """Leave a record of layout B to the decoder for single records if it may also fit layout A.

        Where A has its 32-bit size field, B has the 16-bit length of the producer ID and 2 more
        bytes. Without a producer ID, those are the top 16 bits of the sequence number.
        """
        has_producer = producer_id.is_nonempty
        high_half_matches = (size_in_layout_a >> 16) == producer_id.length
        self._require(~(has_producer & high_half_matches))
        sequence_top_bits = (sequence >> 48).astype(np.int64)
        self._require(has_producer | (sequence_top_bits != size_in_layout_a))

    def _columns_from_prefix(self, prefix: bytes, magic_bytes: int) -> tuple[TextColumn, Int64s]:
        """Return the topics and partitions of records that all begin with ``prefix``."""
        count = len(self.start)
        topic_start = magic_bytes + _TOPIC_LENGTH_BYTES
        topic_lengths = np.full(count, len(prefix) - topic_start - _PARTITION_BYTES, np.int64)
        topics = TextColumn(self.data, self.start + (_LENGTH_BYTES + topic_start), topic_lengths)
        partition = int.from_bytes(prefix[-_PARTITION_BYTES:], "big")
        return topics, np.full(count, partition, np.int64)

    def _read_extension(
        self, columns: RecordColumns, generation: int, leader_epoch: Int64s
    ) -> RecordColumns:
        """Read the last fields of ``CDM5`` or ``CDM6`` records, and check their checksums."""
        count = len(columns)
        event_id, digest = self._read_text(), self._read_text()
        times = self._read_number(">i8", np.int64) if generation == 6 else np.zeros(count, np.int64)
        min_time = 1 if generation == 6 else 0
        only_checksum_left = self._next_field_positions() + _CHECKSUM_BYTES == self.end
        self._require(only_checksum_left & (leader_epoch >= 0) & (times >= min_time))
        spans = map(slice, (self.start + _LENGTH_BYTES).tolist(), self.end.tolist())
        buffer = self.data.data  # a memoryview
        records = map(buffer.__getitem__, spans)
        self._require(np.fromiter(map(checksum_matches, records), np.bool_, count))
        return ExtendedColumns(
            **{item.name: getattr(columns, item.name) for item in fields(columns)},
            generation=np.full(count, generation, np.int64),
            leader_epoch=leader_epoch,
            event_id=event_id,
            payload_digest=digest,
            append_time_ms=times,
        )

    def _require(self, is_valid: Mask) -> None:
        """Stop decoding at the first row for which ``is_valid`` is False."""
        if not is_valid.all():
            raise _InvalidFrameError(int(np.argmin(is_valid)))

    def _next_field_positions(self) -> Int64s:
        """Return the position of the next field of each record."""
        return self.block_start + self.consumed if self.consumed else self.block_start

    def _peek(self, type_code: str, ahead: int = 0) -> NDArray[Any]:
        """Return the number that is ``ahead`` bytes after the current position of each record."""
        size = ahead + np.dtype(type_code).itemsize
        if self.block is None or self.consumed + size > self.block.itemsize:
            self.block_start = self._next_field_positions()
            self.consumed = 0
            # The padding keeps all positions inside the buffer. ``np.take`` would copy the whole
            # view.
            self.block = sliding_view(self.data, max(size, _BLOCK_BYTES))[self.block_start]
        block = self.block
        if not len(block):
            return np.empty(0, type_code)
        # A view of one number in each block.
        return np.ndarray(block.shape, type_code, block, self.consumed + ahead, block.strides)

    def _read_number(self, type_code: str, result_type: type[np.generic]) -> NDArray[Any]:
        """Read a number at the current position of each record, and advance the position."""
        numbers = self._peek(type_code)
        self.consumed += numbers.itemsize
        return numbers.astype(result_type)

    def _read_text(self, length_type: str = ">u2") -> TextColumn:
        """Read a length field, and then a value of that length."""
        length = self._read_number(length_type, np.int64)
        longest = int(length.max(initial=0))
        if not longest:
            return self.empty_column
        start = self._next_field_positions()
        if length[0] == longest and length.min() == longest:
            self.consumed += longest  # all lengths are equal, so the blocks stay aligned
        else:
            self.block_start = start + length
            self.consumed = 0
            self.block = None
        return TextColumn(self.data, start, length)

    def _skip_if_equal(self, expected: bytes) -> bool:
        """Advance past ``expected``, of at least 8 bytes, if all records continue with it.

        The bytes are compared in words of 8 bytes. The last word overlaps the previous word.
        """
        size = len(expected)
        for ahead in (size - 8, *range(0, size - 8, 8)):
            expected_word = np.frombuffer(expected, np.uint64, count=1, offset=ahead)[0]
            if not (self._peek("u8", ahead) == expected_word).all():
                return False
        self.consumed += size
        return True

    def _read_prefix(self, prefix: bytes) -> tuple[bool, TextColumn, Int64s]:
        """Read magic, topic and partition. The first result is True if they equal ``prefix``."""
        if self._skip_if_equal(prefix):
            topic, partition = self._columns_from_prefix(prefix, _MAGIC_BYTES)
            return True, topic, partition
        self._require(
            self._read_number(">u4", np.uint32) == int.from_bytes(prefix[:_MAGIC_BYTES], "big")
        )
        topic = self._read_text()
        partition = self._read_number(">u4", np.int64)
        self._require(partition <= MAX_PARTITION)
        return False, topic, partition

    def _read_tail(self) -> dict[str, Any]:
        """Read all fields after the key."""
        if self._skip_if_equal(_NO_TRANSACTION):
            return {
                **dict.fromkeys((*_TRANSACTION_FIELDS, *_CONTROL_FIELDS), self.empty_column),
                "control_version": np.zeros(len(self.start), np.int16),
                "control_coordinator_epoch": np.zeros(len(self.start), np.int64),
            }
        return {
            **{name: self._read_text() for name in _TRANSACTION_FIELDS},
            "control_type": self._read_text(),
            "control_version": self._read_number(">i2", np.int16),
            "control_coordinator_epoch": self._read_number(">i8", np.int64),
            "control_key": self._read_text(),
            "control_value": self._read_text(),
        }
