"""Encode records into batches and decode batches into records, column by column.

:mod:`cursus.wire.batch` defines the format of a batch and processes one record at a time. This
module processes all records of a batch together, which is faster. The producer encodes an
:class:`Outgoing` with :func:`encode`, and the consumer decodes each response into a
:class:`FetchedPage`.

A column holds one field of all records. Numbers are NumPy arrays, and byte strings are a
``TextColumn``: for example, ``b"ab"`` and ``b"c"`` become the single buffer ``b"abc"`` with the
starts 0 and 2 and the lengths 2 and 1. Columns pay off only for many records, so small batches are
still processed one record at a time. The column decoder also returns ``presence_bits``, with one
bit (such as ``KEY``) for each optional field that occurs in the batch.

A response can contain the control markers that end transactions. They occupy offsets, so the next
fetch must begin after them, but the application never receives them.

Source: docs/spec/wire-v2.md, sections 5 and 6.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import repeat, zip_longest
from typing import Any, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.text_column import TextColumn
from cursus.wire.batch import Batch, BatchHead, decode_batch, decode_head, encode_batch, encode_head
from cursus.wire.columnar.records import read_records, write_records
from cursus.wire.columnar.writer import constant_column, scalar_if_constant
from cursus.wire.frame import Payload
from cursus.wire.record import CONTROL_TYPE, KEY, PRODUCER, TIMESTAMP, TRANSACTIONAL_ID, WireRecord
from cursus.wire.simple_records import encode_simple_batch

#: Minimum numbers of records for which decoding and encoding by column are faster than processing
#: one record at a time.
_MIN_COLUMNAR_DECODE: Final = 16
_MIN_COLUMNAR_ENCODE: Final = 128


class Record(msgspec.Struct, frozen=True, gc=False):
    """A record that a consumer receives."""

    topic: str
    partition: int
    offset: int
    value: bytes
    key: bytes = b""
    producer_id: bytes = b""
    sequence: int = 0
    epoch: int = 0
    event_type: str = ""
    schema_version: int = 0
    aggregate_version: int = 0
    metadata: bytes = b""
    transactional_id: str = ""
    transaction_state: str = ""
    transaction_marker: str = ""
    timestamp: int = 0


class Extras(msgspec.Struct, frozen=True):
    """Optional fields that few records have.

    The event type and the metadata can each have at most 65,535 bytes. Text in ``metadata`` is
    encoded as UTF-8.
    """

    event_type: str = ""
    schema_version: int = 0
    aggregate_version: int = 0
    metadata: bytes = b""


class Outgoing:
    """Records to send to one partition.

    ``keys`` can be shorter than ``values``. The remaining records have no key. ``extras`` maps the
    position of a record in ``values`` to its optional fields.
    """

    __slots__ = ("extras", "keys", "values")

    def __init__(self) -> None:
        self.values: list[bytes] = []
        self.keys: list[bytes] = []
        self.extras: dict[int, Extras] = {}

    def add_optional_fields(self, key: bytes, extras: Extras | None) -> None:
        """Add the key and the optional fields of the last record in ``values``."""
        position = len(self.values) - 1
        if key:
            if len(self.keys) < position:
                self.keys += [b""] * (position - len(self.keys))
            self.keys.append(key)
        if extras is not None:
            self.extras[position] = extras

    def remove(self, positions: Iterable[int]) -> None:
        """Remove the records at these positions."""
        remaining = sorted(set(range(len(self.values))).difference(positions))
        self.values = [self.values[position] for position in remaining]
        self.keys = [self.keys[position] for position in remaining if position < len(self.keys)]
        self.extras = {
            new: self.extras[position]
            for new, position in enumerate(remaining)
            if position in self.extras
        }


class Numbering(msgspec.Struct, frozen=True):
    """The producer ID and epoch of a batch, and the sequence number of its first record."""

    producer: str
    epoch: int
    first_sequence: int


def encode(records: Outgoing, head: BatchHead, numbering: Numbering) -> Payload:
    """Encode the payload of a ``PUBLISH``. Raises :class:`cursus.wire.errors.WireError`."""
    count = len(records.values)
    first = numbering.first_sequence
    last = first + count - 1
    head = BatchHead(head.topic, head.partition, head.acks, head.idempotent, first, last)
    if records.extras:
        return encode_batch(Batch(head, _to_wire_records(records, head, numbering)))
    if count < _MIN_COLUMNAR_ENCODE:
        producer = numbering.producer.encode()
        return encode_simple_batch(head, records.values, records.keys, producer, numbering.epoch)
    fields = {"payload": make_text_column(records.values)}
    if records.keys:
        fields["key"] = make_text_column(records.keys + [b""] * (count - len(records.keys)))
    return encode_columns(fields, head, numbering)


def _to_wire_records(records: Outgoing, head: BatchHead, numbering: Numbering) -> list[WireRecord]:
    producer = numbering.producer.encode()
    wire_records = []
    for position, (value, key) in enumerate(
        zip_longest(records.values, records.keys, fillvalue=b"")
    ):
        extra = records.extras.get(position, _NO_EXTRAS)
        wire_records.append(
            WireRecord(
                topic=head.topic,
                partition=head.partition,
                payload=value,
                key=key,
                producer_id=producer,
                sequence=numbering.first_sequence + position,
                epoch=numbering.epoch,
                event_type=extra.event_type.encode("utf-8", "surrogateescape"),
                schema_version=extra.schema_version,
                aggregate_version=extra.aggregate_version,
                metadata=extra.metadata,
            )
        )
    return wire_records


_NO_EXTRAS: Final = Extras()


def encode_columns(fields: Mapping[str, Any], head: BatchHead, numbering: Numbering) -> Payload:
    """Encode the payload of a ``PUBLISH`` from records that are already in columns.

    ``fields`` maps field names of ``RecordColumns`` to their columns, and must include ``payload``.
    """
    count = len(fields["payload"])
    first = numbering.first_sequence
    head = msgspec.structs.replace(head, first_sequence=first, last_sequence=first + count - 1)
    return write_records(_build_columns(fields, count, numbering), head, encode_head(head, count))


def _build_columns(fields: Mapping[str, Any], count: int, numbering: Numbering) -> RecordColumns:
    """Complete ``fields`` with the producer's numbering, and with empty columns for the rest."""
    producer = numbering.producer.encode()
    data = np.frombuffer(producer, np.uint8)
    zeros = constant_column(0, count)
    empty = TextColumn(data, zeros, zeros)
    absent: dict[str, Any] = {
        **dict.fromkeys(("key", *_EMPTY_TEXTS), empty),
        **dict.fromkeys(_ZERO_NUMBERS, zeros),
    }
    # The positions and lengths of the records in ``data`` are not needed for encoding.
    return RecordColumns(
        data,
        position=zeros,
        length=zeros,
        offset=constant_column(0, count, "u8"),
        partition=zeros,
        sequence=np.arange(
            numbering.first_sequence, numbering.first_sequence + count, dtype=np.uint64
        ),
        epoch=constant_column(numbering.epoch, count),
        producer_id=TextColumn(data, zeros, constant_column(len(producer), count)),
        **{**absent, **fields},
    )


def make_text_column(values: Sequence[Any]) -> TextColumn:
    """Join values into a column without gaps. All are bytes, or all are text for UTF-8."""
    if not isinstance(values[0], str):
        joined = b"".join(values)
    elif (text := "".join(values)).isascii():
        joined = text.encode()
    else:
        return make_text_column(list(map(str.encode, values)))
    data = np.frombuffer(joined or b"\0", np.uint8)
    sizes = np.fromiter(map(len, values), np.int64, len(values))
    return TextColumn(data, sizes.cumsum() - sizes, sizes)


_EMPTY_TEXTS: Final = (
    "topic",
    "event_type",
    "metadata",
    "transactional_id",
    "transaction_state",
    "transaction_marker",
    "control_type",
    "control_key",
    "control_value",
)
_ZERO_NUMBERS: Final = (
    "schema_version",
    "aggregate_version",
    "control_version",
    "control_coordinator_epoch",
)


class Fingerprint(msgspec.Struct, frozen=True):
    """The offset of a record, a hash of its key and value, and who has written it.

    After a reconnection, the consumer reads its last record again and compares the fingerprints. If
    they differ, the topic was truncated or recreated in the meantime.
    """

    offset: int
    digest: int
    producer: bytes = b""
    sequence: int = 0

    def has_contents_of(self, record: Record) -> bool:
        """Does another record have the same key and value?"""
        return self.digest == hash((record.value, record.key))


def _make_fingerprint(
    offset: int, value: bytes, key: bytes, producer: bytes, sequence: int
) -> Fingerprint:
    return Fingerprint(offset, hash((value, key)), producer, sequence)


class FetchedPage:
    """The records in the response to a fetch, for one partition.

    The offsets and the fingerprint are ``None`` if the response has no such record.

    :meth:`records` creates the record objects only when the application needs them. The constructor
    raises :class:`cursus.wire.errors.WireError`.
    """

    def __init__(self, data: bytes, topic: str) -> None:
        head, count, position = decode_head(data)
        self.size = len(data)
        #: The number of records, including control markers.
        self.count = count
        self._make_records: Callable[[], list[Record]]
        self.first_offset: int | None = None
        #: The offset of the first record that is not a control marker.
        self.first_data_offset: int | None = None
        self.next_offset: int | None = None
        self.last_fingerprint: Fingerprint | None = None
        #: Has a transaction written the last record, so that a marker may follow?
        self.ends_in_transaction = False
        #: The offset after the last record that is not a control marker.
        self._records_end: int | None = None
        if count >= _MIN_COLUMNAR_DECODE and (decoded := read_records(data, position, count, head)):
            columns, presence_bits = decoded
            # Columns have no timestamps. A broker sends none, because its logs have none.
            if not presence_bits & TIMESTAMP:
                self._read_columns(columns, presence_bits, topic, head.partition)
                return
        records = decode_batch(data).records
        data_records = [
            _from_wire_record(topic, record) for record in records if not record.control_type
        ]
        self._make_records = partial(list, data_records)
        if records:
            last = records[-1]
            self.first_offset = records[0].offset
            self.next_offset = last.offset + 1
            self.last_fingerprint = _make_fingerprint(
                last.offset, last.payload, last.key, last.producer_id, last.sequence
            )
            self.ends_in_transaction = bool(last.transactional_id)
        if data_records:
            self.first_data_offset = data_records[0].offset
            self._records_end = data_records[-1].offset + 1

    def _read_columns(
        self, columns: RecordColumns, presence_bits: int, topic: str, partition: int
    ) -> None:
        """Set the attributes from a batch that was decoded by column."""
        self.first_offset = int(columns.offset[0])
        self.next_offset = int(columns.offset[-1]) + 1
        value_key_producer = columns.payload.at(-1), columns.key.at(-1), columns.producer_id.at(-1)
        self.last_fingerprint = _make_fingerprint(
            self.next_offset - 1, *value_key_producer, int(columns.sequence[-1])
        )
        self.ends_in_transaction = bool(columns.transactional_id.length[-1])
        if presence_bits & CONTROL_TYPE:
            columns = columns.rows(~columns.control_type.is_nonempty)
        self._make_records = partial(
            _records_from_columns, columns, presence_bits, topic, partition
        )
        if len(columns):
            self.first_data_offset = int(columns.offset[0])
            self._records_end = int(columns.offset[-1]) + 1

    def find_records_end(self, end: int | None) -> int | None:
        """Return the offset after the last record of ``records(end)``, or ``None`` without any.

        ``end`` is the offset at which the consumer stops reading, if it has one. Unlike
        ``next_offset``, the result does not include markers that follow the last record.
        """
        if end is None or self._records_end is None or self._records_end <= end:
            return self._records_end
        records = self.records(end)
        self._make_records = partial(list, records)  # so that the records are not created twice
        return records[-1].offset + 1 if records else None

    def records(self, end: int | None = None) -> Sequence[Record]:
        """Return the records with offsets below ``end``, without control markers."""
        records = self._make_records()
        if end is None or self.next_offset is None or self.next_offset <= end:
            return records
        return [record for record in records if record.offset < end]


def _records_from_columns(
    columns: RecordColumns, presence_bits: int, topic: str, partition: int
) -> list[Record]:
    """Build records from columns."""
    if not len(columns):
        return []
    fields: list[Iterable[Any]] = [
        repeat(topic),
        repeat(partition),
        columns.offset.tolist(),
        columns.payload.values(),
        _bytes_values(columns.key),
        _interned_values(columns.producer_id, bytes),
        columns.sequence.tolist(),
        _int_values(columns.epoch),
    ]
    # ``fields`` is in the order of Record's fields. Trailing ones that no record has are left to
    # their defaults.
    if presence_bits & ~(PRODUCER | KEY):
        fields += [
            _interned_values(columns.event_type, _decode_text),
            _int_values(columns.schema_version),
            _int_values(columns.aggregate_version),
            _bytes_values(columns.metadata),
        ]
    # The transaction and control fields have the highest bits.
    if presence_bits >= TRANSACTIONAL_ID:
        fields += [
            _interned_values(columns.transactional_id, _decode_text),
            _interned_values(columns.transaction_state, _decode_text),
            _interned_values(columns.transaction_marker, _decode_text),
        ]
    return list(map(Record, *fields))


def _bytes_values(column: TextColumn) -> Iterable[bytes]:
    return repeat(b"") if column.all_empty else column.values()


def _interned_values(column: TextColumn, convert: Callable[[bytes], object]) -> Iterable[object]:
    """Convert a field that usually has few different values. Equal values share one object."""
    distinct, codes = column.factorize()
    names = list(map(convert, distinct))
    return repeat(names[0]) if len(names) == 1 else map(names.__getitem__, codes.tolist())


def _int_values(column: NDArray[Any]) -> Iterable[int]:
    values = scalar_if_constant(column)
    return repeat(values) if isinstance(values, int) else values.tolist()


def _from_wire_record(topic: str, record: WireRecord) -> Record:
    return Record(
        topic,
        record.partition,
        record.offset,
        record.payload,
        record.key,
        record.producer_id,
        record.sequence,
        record.epoch,
        _decode_text(record.event_type),
        record.schema_version,
        record.aggregate_version,
        record.metadata,
        _decode_text(record.transactional_id),
        _decode_text(record.transaction_state),
        _decode_text(record.transaction_marker),
        record.timestamp,
    )


def _decode_text(value: bytes) -> str:
    return value.decode("utf-8", "surrogateescape") if value else ""
