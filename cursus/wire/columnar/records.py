"""Read and write the records of a batch as columns, with one array for each field.

The columns have the type :class:`cursus.formats.segment.columns.RecordColumns`, which is also used
for the records of a segment. So thousands of records can be copied between the network and a
segment without creating an object for each record.

A record has 64 *presence bits*, one for each optional field that it contains.
:func:`read_records` returns the same values as the codec in :mod:`cursus.wire.record`, which reads
one record at a time. If it returns ``None``, that codec must read the batch and report any error.

In a batch, each record has this layout::

    u32 size, u16 version, u64 presence bits
    u32 length + topic, i32 partition                    the "routing", equal in all records
    u64 offset, u32 length + payload
    i64 timestamp                                        only if its presence bit is set
    u32 length + producer ID, u64 sequence, i64 epoch    likewise
    the fields of OPTIONAL_FIELDS                        likewise

Both directions go through this layout once, and handle each field for all records together. Byte
strings are held in a ``TextColumn``: a buffer with the start and length of each record's value. A
number that is equal in all records is reduced to one ``int``, which saves the array operations.

Source: docs/spec/wire-v2.md, section 5.
"""

from functools import lru_cache
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.frames import find_item_starts
from cursus.formats.segment.text_column import Bytes, Mask, TextColumn, UInt64s
from cursus.wire import record as wire_record
from cursus.wire.batch import BatchHead
from cursus.wire.columnar.reader import Cursor, UnsupportedRecordError
from cursus.wire.columnar.writer import (
    FieldValues,
    Numbers,
    constant_column,
    join_rows,
    pack_numbers,
    scalar_if_constant,
)

_U32: Final = np.dtype(">u4")
_I64: Final = np.dtype(">i8")
_SEQUENCE_EPOCH: Final = np.dtype([("sequence", ">u8"), ("epoch", ">i8")])
_VERSION: Final = wire_record.RECORD_VERSION.to_bytes(2, "big")
#: These stand for a mask that has the same value for every record.
_ALL_RECORDS: Final = True
_NO_RECORD: Final = False

#: A record has its size (4 bytes), its version (2), its presence bits (8), and then the routing:
#: the topic's length (4), the topic and the partition (4).
_VERSION_BYTES: Final = 2
_VERSION_AND_BITS_BYTES: Final = _VERSION_BYTES + 8
_TOPIC_POSITION: Final = 4 + _VERSION_AND_BITS_BYTES + 4
_ROUTING_BYTES_WITHOUT_TOPIC: Final = 4 + 4
_OFFSET_AND_PAYLOAD_LENGTH_BYTES: Final = 8 + 4

#: The optional fields after the producer: presence bit, name, and NumPy type (``None`` for text).
#: Without its ``>``, as in ``type_code[1:]``, the type has the native byte order that columns use.
OPTIONAL_FIELDS: Final[tuple[tuple[int, str, str | None], ...]] = (
    (wire_record.KEY, "key", None),
    (wire_record.EVENT_TYPE, "event_type", None),
    (wire_record.SCHEMA_VERSION, "schema_version", ">u4"),
    (wire_record.AGGREGATE_VERSION, "aggregate_version", ">u8"),
    (wire_record.METADATA, "metadata", None),
    (wire_record.TRANSACTIONAL_ID, "transactional_id", None),
    (wire_record.TRANSACTION_STATE, "transaction_state", None),
    (wire_record.TRANSACTION_MARKER, "transaction_marker", None),
    (wire_record.CONTROL_TYPE, "control_type", None),
    (wire_record.CONTROL_VERSION, "control_version", ">i2"),
    (wire_record.CONTROL_EPOCH, "control_coordinator_epoch", ">i8"),
    (wire_record.CONTROL_KEY, "control_key", None),
    (wire_record.CONTROL_VALUE, "control_value", None),
)
#: The fields with a fixed set of values, by presence bit.
_ALLOWED_VALUES: Final = {
    wire_record.TRANSACTION_STATE: ("transaction_state", wire_record.STATES),
    wire_record.TRANSACTION_MARKER: ("transaction_marker", wire_record.MARKERS),
    wire_record.CONTROL_TYPE: ("control_type", wire_record.CONTROL_TYPES),
}


def read_records(
    data: bytes, position: int, count: int, head: BatchHead
) -> tuple[RecordColumns, int] | None:
    """Read ``count`` records.

    Returns the columns, and the presence bits that are set in at least one record.

    The records must fill ``data`` from ``position`` to the end. Returns ``None`` if there are no
    records, if a record is invalid, or if a record has a different topic or partition than the
    batch.
    """
    start = find_item_starts(data, position, count)
    if not count or len(start) != count + 1 or start[-1] != len(data):
        return None
    try:
        return _Reader(np.frombuffer(data, np.uint8), start).read(_encode_routing(head))
    except UnsupportedRecordError:
        return None


def _encode_routing(head: BatchHead) -> bytes:
    """Encode the topic and partition, which every record of a batch repeats."""
    partition = head.partition.to_bytes(4, "big", signed=True)
    return len(head.topic).to_bytes(4, "big") + head.topic + partition


@lru_cache(64)
def _head_dtype(routing_size: int) -> np.dtype[Any]:
    """Return the type of the first fields of a record.

    ``head`` consists of the version (2 bytes), the presence bits (8 bytes) and the routing.
    """
    return np.dtype(
        [
            ("size", ">u4"),
            ("head", f"V{_VERSION_AND_BITS_BYTES + routing_size}"),
            ("offset", ">u8"),
            ("payload_length", ">u4"),
        ]
    )


class _Reader(Cursor):
    """Reads the records of a batch, with one read position in each record.

    Each inherited ``read_*`` method returns the next field of all records, and advances past it.
    """

    def read(self, routing: bytes) -> tuple[RecordColumns, int]:
        count = len(self.record_starts)
        first_fields = self.read_fixed(_head_dtype(len(routing)))
        bits = _read_presence_bits(first_fields["head"].tobytes(), routing, count)
        columns: dict[str, Any] = {
            "offset": first_fields["offset"].astype(np.uint64),
            "payload": self.read_variable(first_fields["payload_length"]),
            "topic": TextColumn(
                self.data,
                self.record_starts + _TOPIC_POSITION,
                constant_column(len(routing) - _ROUTING_BYTES_WITHOUT_TOPIC, count),
            ),
            "partition": constant_column(int.from_bytes(routing[-4:], "big", signed=True), count),
        }
        bits_in_use = self._read_optional_fields(columns, bits)
        self.finish()
        for bit, (name, allowed) in _ALLOWED_VALUES.items():
            if bits_in_use & bit:
                values, _ = columns[name].factorize()
                if not allowed.issuperset(values):
                    raise UnsupportedRecordError
        return RecordColumns(
            self.data, self.record_starts, self.record_lengths, **columns
        ), bits_in_use

    def _read_optional_fields(self, columns: dict[str, Any], bits: UInt64s) -> int:
        """Read the optional fields.

        Returns the presence bits that are set in at least one record.
        """
        common = scalar_if_constant(bits)
        bits_in_use = common if isinstance(common, int) else int(np.bitwise_or.reduce(bits))

        def find_records_with(bit: int) -> Mask | None:
            """Return which records have this field, or ``None`` if all have the same fields."""
            return None if isinstance(common, int) else (bits & np.uint64(bit)) != 0

        count = len(bits)
        empty = TextColumn(self.data, constant_column(0, count), constant_column(0, count))
        # Skip the timestamps. They are not stored, so there is no column for them.
        if bits_in_use & wire_record.TIMESTAMP:
            self.read_optional(_I64, find_records_with(wire_record.TIMESTAMP))
        if bits_in_use & wire_record.PRODUCER:
            mask = find_records_with(wire_record.PRODUCER)
            columns["producer_id"] = self.read_variable(self.read_optional(_U32, mask))
            numbers = self.read_optional(_SEQUENCE_EPOCH, mask)
            columns["sequence"] = numbers["sequence"].astype(np.uint64)
            columns["epoch"] = numbers["epoch"].astype(np.int64)
        else:
            columns["producer_id"] = empty
            columns["sequence"] = constant_column(0, count, "u8")
            columns["epoch"] = constant_column(0, count)
        for bit, name, type_code in OPTIONAL_FIELDS:
            if not bits_in_use & bit:
                columns[name] = (
                    empty if type_code is None else constant_column(0, count, type_code[1:])
                )
            elif type_code is None:
                columns[name] = self.read_variable(self.read_optional(_U32, find_records_with(bit)))
            else:
                numbers = self.read_optional(np.dtype(type_code), find_records_with(bit))
                columns[name] = numbers.astype(type_code[1:])
        return bits_in_use


def _read_presence_bits(heads: bytes, routing: bytes, count: int) -> UInt64s:
    """Check the version and the routing of all records, and return their presence bits.

    ``heads`` is the ``head`` field (see :func:`_head_dtype`) of all records, joined. If they are
    all equal, only the first is parsed.
    """
    size = _VERSION_AND_BITS_BYTES + len(routing)
    first = heads[:size]
    if heads == first * count:
        version = int.from_bytes(first[:_VERSION_BYTES], "big")
        common_bits = int.from_bytes(first[_VERSION_BYTES:_VERSION_AND_BITS_BYTES], "big")
        bits = constant_column(common_bits, count, "u8")
        is_valid = (
            version in wire_record.READ_VERSIONS and first[_VERSION_AND_BITS_BYTES:] == routing
        )
    else:
        dtype = np.dtype([("version", ">u2"), ("bits", ">u8"), ("routing", f"V{len(routing)}")])
        fields = np.frombuffer(heads, dtype)
        bits = fields["bits"].astype(np.uint64)
        is_valid = (
            bool(np.isin(fields["version"], wire_record.READ_VERSIONS).all())
            and fields["routing"].tobytes() == routing * count
        )
    if not is_valid or int(bits.max()) > wire_record.ALL_BITS:
        raise UnsupportedRecordError
    return bits


def write_records(columns: RecordColumns, head: BatchHead, prefix: bytes = b"") -> Bytes:
    """Encode records with the topic and partition of ``head``.

    There must be at least one record. The result is ``prefix``, followed by the encoded records.
    """
    count = len(columns)
    routing = _encode_routing(head)
    payload_length = scalar_if_constant(columns.payload.length)
    optional = _OptionalFields(count)
    optional.add_producer(columns)
    for bit, name, type_code in OPTIONAL_FIELDS:
        if type_code is None:
            optional.add_text(bit, getattr(columns, name))
        else:
            optional.add_number(bit, getattr(columns, name), type_code)
    fixed_bytes = _VERSION_AND_BITS_BYTES + len(routing) + _OFFSET_AND_PAYLOAD_LENGTH_BYTES
    parts: list[FieldValues] = [
        pack_numbers(optional.size + payload_length + fixed_bytes, ">u4"),
        _VERSION,
        pack_numbers(optional.bits, ">u8"),
        routing,
        pack_numbers(columns.offset, ">u8"),
        pack_numbers(payload_length, ">u4"),
        columns.payload,
        *optional.parts,
    ]
    return join_rows(parts, count, prefix)


class _OptionalFields:
    """The optional fields of all records. Zero and empty values are left out.

    ``bits`` contains the presence bits of each record, and ``size`` contains the size of its
    optional fields.

    ``parts`` collects the encoded columns, which :func:`join_rows` interleaves into records. For
    example, adding the keys ``b"ab"`` and ``b""`` gives ``bits = [KEY, 0]`` and ``size = [6, 0]``.
    It appends two parts, the length fields and the keys, which are both empty in the second record.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self.bits: Numbers = 0
        self.size: Numbers = 0
        self.parts: list[FieldValues] = []

    def add_producer(self, columns: RecordColumns) -> None:
        """Add producer ID, sequence and epoch. A record has either all three fields or none."""
        producer = columns.producer_id
        size = scalar_if_constant(producer.length)
        present = _nonzero_mask(size)
        if present is not _ALL_RECORDS:
            present = _nonzero_mask((columns.sequence != 0) | (columns.epoch != 0) | (size != 0))
        if present is _NO_RECORD:
            return
        numbers = np.empty(self.count, _SEQUENCE_EPOCH)
        numbers["sequence"], numbers["epoch"] = columns.sequence, columns.epoch
        self._add(wire_record.PRODUCER, present, pack_numbers(size, ">u4"))
        self.parts.append(producer)
        self._add(wire_record.PRODUCER, present, numbers)
        self.size = self.size + size

    def add_text(self, bit: int, column: TextColumn) -> None:
        """Add a value with its length field."""
        size = scalar_if_constant(column.length)
        present = _nonzero_mask(size)
        if present is not _NO_RECORD:
            self._add(bit, present, pack_numbers(size, ">u4"))
            self.parts.append(column)
            self.size = self.size + size

    def add_number(self, bit: int, column: NDArray[Any], type_code: str) -> None:
        """Add a number."""
        numbers = scalar_if_constant(column)
        present = _nonzero_mask(numbers)
        if present is not _NO_RECORD:
            self._add(bit, present, pack_numbers(numbers, type_code))

    def _add(self, bit: int, present: bool | Mask, values: bytes | NDArray[Any]) -> None:
        """Add values of equal width to the records that have this field."""
        width = len(values) if isinstance(values, bytes) else values.dtype.itemsize
        if isinstance(present, bool):
            self.bits = self.bits | bit
            self.size = self.size + width
            self.parts.append(values)
            return
        self.bits = self.bits | present * np.int64(bit)
        self.size = self.size + present * width
        # Only some records have the field. Give it the length 0 in the others.
        rows = np.frombuffer(values * self.count if isinstance(values, bytes) else values, np.uint8)
        start = np.arange(0, self.count * width, width)
        self.parts.append(TextColumn(rows, start, present * width))


def _nonzero_mask(numbers: Numbers) -> bool | Mask:
    """Return a mask of the numbers that are not zero.

    If the mask has the same value for all records, return that value as a single bool.
    """
    if isinstance(numbers, int):
        return numbers != 0
    present: Mask = numbers != 0
    if present.all():
        return _ALL_RECORDS
    return present if present.any() else _NO_RECORD
