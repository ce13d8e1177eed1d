"""Read and write the records of a batch as columns, with one array for each field.

The columns have the type :class:`cursus.formats.segment.columns.RecordColumns`, which is also used
for the records of a segment. So thousands of records can be copied between the network and a
segment without creating an object for each record.

:func:`read_records` returns the same values as the codec in :mod:`cursus.wire.record`, which reads
one record at a time. If it returns ``None``, that codec must read the batch and report any error.

Source: docs/spec/wire-v2.md, section 5.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.frames import item_starts
from cursus.formats.segment.text_column import Bytes, Mask, TextColumn, UInt64s
from cursus.wire import record as scalar
from cursus.wire.batch import BatchHead
from cursus.wire.columnar.reader import Cursor, NotGoodError
from cursus.wire.columnar.writer import Numbers, Part, join_rows, packed, repeated, simplest

_U32: Final = np.dtype(">u4")
_I64: Final = np.dtype(">i8")
_SEQUENCE_EPOCH: Final = np.dtype([("sequence", ">u8"), ("epoch", ">i8")])
_VERSION: Final = scalar.RECORD_VERSION.to_bytes(2, "big")

#: The optional fields after the producer: presence bit, name, and type (``None`` for text).
OPTIONAL: Final[tuple[tuple[int, str, str | None], ...]] = (
    (scalar.KEY, "key", None),
    (scalar.EVENT_TYPE, "event_type", None),
    (scalar.SCHEMA_VERSION, "schema_version", ">u4"),
    (scalar.AGGREGATE_VERSION, "aggregate_version", ">u8"),
    (scalar.METADATA, "metadata", None),
    (scalar.TRANSACTIONAL_ID, "transactional_id", None),
    (scalar.TRANSACTION_STATE, "transaction_state", None),
    (scalar.TRANSACTION_MARKER, "transaction_marker", None),
    (scalar.CONTROL_TYPE, "control_type", None),
    (scalar.CONTROL_VERSION, "control_version", ">i2"),
    (scalar.CONTROL_EPOCH, "control_coordinator_epoch", ">i8"),
    (scalar.CONTROL_KEY, "control_key", None),
    (scalar.CONTROL_VALUE, "control_value", None),
)
_DOMAINS: Final = {
    scalar.TRANSACTION_STATE: ("transaction_state", scalar.STATES),
    scalar.TRANSACTION_MARKER: ("transaction_marker", scalar.MARKERS),
    scalar.CONTROL_TYPE: ("control_type", scalar.CONTROL_TYPES),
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
    start = item_starts(data, position, count)
    if not count or len(start) != count + 1 or start[-1] != len(data):
        return None
    try:
        return _Reader(np.frombuffer(data, np.uint8), start).read(_routing(head))
    except NotGoodError:
        return None


def _routing(head: BatchHead) -> bytes:
    """Encode the topic and partition, which every record of a batch repeats."""
    partition = head.partition.to_bytes(4, "big", signed=True)
    return len(head.topic).to_bytes(4, "big") + head.topic + partition


@lru_cache(64)
def _head(routing_size: int) -> np.dtype[Any]:
    """Return the type of the first fields of a record.

    The last of these fields is the length of the payload.
    """
    return np.dtype(
        [("size", ">u4"), ("head", f"V{10 + routing_size}"), ("offset", ">u8"), ("payload", ">u4")]
    )


class _Reader(Cursor):
    """Reads the records of a batch."""

    def read(self, routing: bytes) -> tuple[RecordColumns, int]:
        count = len(self.position)
        found = self.take(_head(len(routing)))
        bits = _presence(found["head"].tobytes(), routing, count)
        columns: dict[str, Any] = {
            "offset": found["offset"].astype(np.uint64),
            "payload": self.value(found["payload"]),
            "topic": TextColumn(self.data, self.position + 18, repeated(len(routing) - 8, count)),
            "partition": repeated(int.from_bytes(routing[-4:], "big", signed=True), count),
        }
        union = self._optional(columns, bits)
        self.finish()
        for bit, (name, allowed) in _DOMAINS.items():
            if union & bit and not allowed.issuperset(columns[name].distinct()[0]):
                raise NotGoodError
        return RecordColumns(self.data, self.position, self.length, **columns), union

    def _optional(self, columns: dict[str, Any], bits: UInt64s) -> int:
        """Read the optional fields.

        Returns the presence bits that are set in at least one record.
        """
        common = simplest(bits)
        union = common if isinstance(common, int) else int(np.bitwise_or.reduce(bits))

        def present(bit: int) -> Mask | None:
            return None if isinstance(common, int) else (bits & np.uint64(bit)) != 0

        count = len(bits)
        empty = TextColumn(self.data, repeated(0, count), repeated(0, count))
        if union & scalar.TIMESTAMP:
            self.some(_I64, present(scalar.TIMESTAMP))
        if union & scalar.PRODUCER:
            mask = present(scalar.PRODUCER)
            columns["producer_id"] = self.value(self.some(_U32, mask))
            found = self.some(_SEQUENCE_EPOCH, mask)
            columns["sequence"] = found["sequence"].astype(np.uint64)
            columns["epoch"] = found["epoch"].astype(np.int64)
        else:
            columns["producer_id"] = empty
            columns["sequence"], columns["epoch"] = repeated(0, count, "u8"), repeated(0, count)
        for bit, name, form in OPTIONAL:
            if not union & bit:
                columns[name] = empty if form is None else repeated(0, count, form[1:])
            elif form is None:
                columns[name] = self.value(self.some(_U32, present(bit)))
            else:
                columns[name] = self.some(np.dtype(form), present(bit)).astype(form[1:])
        return union


def _presence(heads: bytes, routing: bytes, count: int) -> UInt64s:
    """Check the first fields of all records, and return the presence bits."""
    size = 10 + len(routing)
    first = heads[:size]
    if heads == first * count:
        bits = repeated(int.from_bytes(first[2:10], "big"), count, "u8")
        good = int.from_bytes(first[:2], "big") in scalar.READ_VERSIONS and first[10:] == routing
    else:
        kind = np.dtype([("version", ">u2"), ("bits", ">u8"), ("routing", f"V{len(routing)}")])
        fields = np.frombuffer(heads, kind)
        bits = fields["bits"].astype(np.uint64)
        good = (
            bool(np.isin(fields["version"], scalar.READ_VERSIONS).all())
            and fields["routing"].tobytes() == routing * count
        )
    if not good or int(bits.max()) > scalar.ALL_BITS:
        raise NotGoodError
    return bits


def write_records(columns: RecordColumns, head: BatchHead, before: bytes = b"") -> Bytes:
    """Encode records with the topic and partition of ``head``.

    There must be at least one record. The result is ``before``, followed by the encoded records.
    """
    count = len(columns)
    routing = _routing(head)
    payload = simplest(columns.payload.length)
    optional = _OptionalFields(count)
    optional.add_producer(columns)
    for bit, name, form in OPTIONAL:
        if form is None:
            optional.add_text(bit, getattr(columns, name))
        else:
            optional.add_number(bit, getattr(columns, name), form)
    parts: list[Part] = [
        packed(optional.size + payload + (22 + len(routing)), ">u4"),
        _VERSION,
        packed(optional.bits, ">u8"),
        routing,
        packed(columns.offset, ">u8"),
        packed(payload, ">u4"),
        columns.payload,
        *optional.parts,
    ]
    return join_rows(parts, count, before)


class _OptionalFields:
    """The optional fields of all records. Zero and empty values are left out.

    ``bits`` contains the presence bits of each record, and ``size`` contains the size of its
    optional fields.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self.bits: Numbers = 0
        self.size: Numbers = 0
        self.parts: list[Part] = []

    def add_producer(self, columns: RecordColumns) -> None:
        """Add producer ID, sequence and epoch. A record has either all three fields or none."""
        producer = columns.producer_id
        size = simplest(producer.length)
        present = _present(size)
        if present is not True:
            present = _present((columns.sequence != 0) | (columns.epoch != 0) | (size != 0))
        if present is False:
            return
        numbers = np.empty(self.count, _SEQUENCE_EPOCH)
        numbers["sequence"], numbers["epoch"] = columns.sequence, columns.epoch
        self._add(scalar.PRODUCER, present, packed(size, ">u4"))
        self.parts.append(producer)
        self._add(scalar.PRODUCER, present, numbers)
        self.size = self.size + size

    def add_text(self, bit: int, column: TextColumn) -> None:
        """Add a value with its length field."""
        size = simplest(column.length)
        present = _present(size)
        if present is not False:
            self._add(bit, present, packed(size, ">u4"))
            self.parts.append(column)
            self.size = self.size + size

    def add_number(self, bit: int, column: NDArray[Any], form: str) -> None:
        """Add a number."""
        numbers = simplest(column)
        present = _present(numbers)
        if present is not False:
            self._add(bit, present, packed(numbers, form))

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
        rows = np.frombuffer(values * self.count if isinstance(values, bytes) else values, np.uint8)
        start = np.arange(0, self.count * width, width)
        self.parts.append(TextColumn(rows, start, present * width))


def _present(numbers: Numbers) -> bool | Mask:
    """Return a mask of the numbers that are not zero.

    If the mask has the same value for all records, return that value as a single bool.
    """
    if isinstance(numbers, int):
        return numbers != 0
    present: Mask = numbers != 0
    if present.all():
        return True
    return present if present.any() else False
