"""Insert the columns of a batch into ``_record_rows``, without a loop over records.

Many records have the same values in fields such as the producer. Each combination of these values
is written once, to ``_record_headers``. One SQL statement inserts 100 rows. If all of these rows
have the same value in a column, the statement binds this value only once. This is faster than a
statement for each row.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import Any, Final

import apsw
import numpy as np
from numpy.typing import NDArray

from cursus.formats.record_columns import ExtendedColumns, RecordColumns
from cursus.formats.text_column import Int64s, TextColumn, UInt64s
from cursus.replay.interfaces import SegmentRef
from inspect_db.values import SIGNED_MAX, SqlName, name, name_or_none, number

#: Maximum number of combinations in memory. If there are more, some are written twice.
MAX_HEADERS: Final = 50_000
#: Number of rows that one statement inserts.
ROWS: Final = 100
#: Keys are stored in the headers if a batch has at least this many records for each key.
_SHARED_FROM: Final = 8
#: Fields of a record, by column of ``_record_headers``.
_TEXT_COLUMNS: Final = {
    "producer": "producer_id",
    "event_type": "event_type",
    "transactional_id": "transactional_id",
    "transaction_state": "transaction_state",
    "transaction_marker": "transaction_marker",
    "control_type": "control_type",
    "control_key": "control_key",
    "control_value": "control_value",
}
_NUMBER_COLUMNS: Final = {
    "producer_epoch": "epoch",
    "schema_version": "schema_version",
    "control_version": "control_version",
    "control_coordinator_epoch": "control_coordinator_epoch",
}
_TEXTS: Final = tuple(_TEXT_COLUMNS.values())
_NUMBERS: Final = tuple(_NUMBER_COLUMNS.values())
_HEADER: Final = ("named_topic", "named_partition", *_TEXT_COLUMNS, *_NUMBER_COLUMNS, "shared_key")
#: The values of a column: a list with one value for each row, or one value for all rows.
Column = list[Any] | None | int | str | bytes
#: A code for the value of each row, and the number of different codes.
_Codes = tuple[NDArray[np.int64], int]


class RecordHeaders:
    """Assigns an ID to each combination in ``_record_headers``.

    The first ID is ``first``, and each new ID is ``step`` higher than the previous one. So several
    processes can assign different IDs at the same time.
    """

    def __init__(self, first: int = 1, step: int = 1) -> None:
        self._numbers: dict[tuple[Any, ...], int] = {}
        self._next = first
        self._step = step

    def know(self, connection: apsw.Connection) -> None:
        """Read the combinations and their IDs from an existing database."""
        names = ", ".join(_HEADER)
        for row in connection.execute(
            f"select header_id, {names} from _record_headers order by header_id desc limit ?",
            (MAX_HEADERS // 2,),
        ):
            at, *header = row
            self._numbers[tuple(header)] = int(str(at))
            self._next = max(self._next, int(str(at)) + 1)

    @property
    def next(self) -> int:
        """The next free ID."""
        return self._next

    def of(self, connection: apsw.Connection, header: tuple[Any, ...]) -> int:
        """The ID of the combination ``header``. A new combination is written to the database."""
        found = self._numbers.get(header)
        if found is not None:
            return found
        if len(self._numbers) >= MAX_HEADERS:
            self._numbers.clear()
        at = self._numbers[header] = self._next
        self._next += self._step
        marks = ", ".join("?" * (len(_HEADER) + 1))
        names = ", ".join(_HEADER)
        statement = f"insert into _record_headers (header_id, {names}) values ({marks})"
        connection.execute(statement, (at, *header))
        return at


def insert_rows(
    connection: apsw.Connection,
    headers: RecordHeaders,
    file_id: int,
    segment: SegmentRef,
    columns: RecordColumns,
    payload_bytes: int,
    *,
    estimated: bool = False,
) -> None:
    """Write one row for each record of a batch. ``estimated`` offsets are stored as null."""
    count = len(columns)
    if not count:
        return
    keys = _shared_keys(columns) if segment.internal else None
    _insert(
        connection,
        "_record_rows",
        count,
        {
            "file_id": file_id,
            "position": columns.position.tolist(),
            "length": _same_or_each(columns.length),
            "header_id": _header_numbers(connection, headers, segment, columns, keys),
            "record_offset": None if estimated else _unsigned(columns.offset),
            "sequence": _unsigned_or_none(columns.sequence),
            "aggregate_version": _unsigned_or_none(columns.aggregate_version),
            "key": _names(columns.key) if keys is None else None,
            "metadata": _names(columns.metadata),
            "payload_bytes": _same_or_each(columns.payload.length),
            "payload": _payloads(columns.payload, payload_bytes) if payload_bytes else None,
        },
    )
    if isinstance(columns, ExtendedColumns):
        _insert_later(connection, file_id, columns)


def _insert_later(connection: apsw.Connection, file_id: int, columns: ExtendedColumns) -> None:
    """Write the additional fields of the records that later releases wrote."""
    later = columns.rows(columns.generation > 2)
    values: dict[str, Column] = {
        "file_id": file_id,
        "position": later.position.tolist(),
        "generation": _same_or_each(later.generation),
        "leader_epoch": [None if epoch < 0 else epoch for epoch in later.leader_epoch.tolist()],
        "append_time_ms": _unsigned_or_none(later.append_time_ms.astype(np.uint64)),
        "event_id": _names(later.event_id),
        "payload_digest": _names(later.payload_digest),
    }
    _insert(connection, "_later_records", len(later), values)


def _insert(
    connection: apsw.Connection, table: str, count: int, columns: Mapping[str, Column]
) -> None:
    found = columns.values()
    common = [column for column in found if column is not None and not isinstance(column, list)]
    each = [column for column in found if isinstance(column, list)]
    form = tuple(
        (name, "e" if isinstance(column, list) else "n" if column is None else "c")
        for name, column in columns.items()
    )
    width = len(each)
    values: list[Any] = [None] * (width * count)
    for at, column in enumerate(each):
        values[at::width] = column
    whole = count - count % ROWS

    def bindings() -> Iterator[list[Any]]:
        step = width * ROWS
        for at in range(0, width * whole, step):
            yield common + values[at : at + step]

    if whole:
        connection.executemany(_statement(table, form, ROWS), bindings())
    if whole < count:
        connection.execute(_statement(table, form, count - whole), common + values[width * whole :])


@cache
def _statement(table: str, form: tuple[tuple[str, str], ...], rows: int) -> str:
    """The statement that inserts ``rows`` rows.

    ``form`` has the name and the kind of each column. The kind is ``c`` for a value that all rows
    have in common, ``n`` for null, and ``e`` for a separate value in each row.
    """
    names, kinds = zip(*form, strict=True)
    common, each = kinds.count("c"), kinds.count("e")
    lines = []
    for row in range(rows):
        shared, own = iter(range(1, common + 1)), iter(range(1, each + 1))
        marks = [
            "null"
            if kind == "n"
            else f"?{next(shared) if kind == 'c' else common + row * each + next(own)}"
            for kind in kinds
        ]
        lines.append(f"({', '.join(marks)})")
    return f"insert or ignore into {table} ({', '.join(names)}) values {', '.join(lines)}"


# -- column values -------------------------------------------------------------------------


def _same_or_each(values: Int64s) -> Column:
    first = int(values[0])
    return first if bool((values == first).all()) else values.tolist()


def _unsigned(values: UInt64s) -> list[Any]:
    found: list[Any] = values.tolist()
    return found if int(values.max()) <= SIGNED_MAX else [number(value) for value in found]


def _unsigned_or_none(values: UInt64s) -> Column:
    """Convert numbers to their stored form. 0 becomes null."""
    zeros = values == 0
    if bool(zeros.all()):
        return None
    found = _unsigned(values)
    for at in np.flatnonzero(zeros).tolist():
        found[at] = None
    return found


def _names(column: TextColumn) -> Column:
    """Convert names to their stored form. Empty names become null."""
    present = column.present
    if not present.any():
        return None
    values = column.values()
    found: list[Any]
    try:
        found = list(map(bytes.decode, values))
    except UnicodeDecodeError:
        return [name_or_none(value) for value in values]
    if b"\0" in b"".join(values):
        return [name_or_none(value) for value in values]
    for at in np.flatnonzero(~present).tolist():
        found[at] = None
    return found


def _payloads(column: TextColumn, most: int) -> list[Any]:
    """The beginning of each payload, as text if possible.

    ``most`` is the maximum number of bytes. An incomplete character at the end is omitted.
    """
    values = TextColumn(column.data, column.start, np.minimum(column.length, most)).values()
    try:
        found = list(map(bytes.decode, values))
        if b"\0" not in b"".join(values):
            return found
    except UnicodeDecodeError:
        pass
    return list(map(cut_payload, values, column.length.tolist()))


def cut_payload(start: bytes, length: int) -> SqlName:
    """The stored form of the ``start`` of a payload that has ``length`` bytes."""
    return name(_whole_characters(start) if length > len(start) else start)


def _whole_characters(data: bytes) -> bytes:
    """``data`` without an incomplete character at its end."""
    try:
        data.decode()
    except UnicodeDecodeError as error:
        if error.end == len(data) and error.reason == "unexpected end of data":
            return data[: error.start]
    return data


# -- headers -------------------------------------------------------------------------------


def _shared_keys(columns: RecordColumns) -> _Codes | None:
    """The codes of the keys, if so few keys occur that they belong in the headers.

    The key of an offset snapshot is four times as long as the rest of its row.
    """
    values, codes = columns.key.distinct()
    return (codes, len(values)) if len(values) * _SHARED_FROM <= len(columns) else None


def _header_numbers(
    connection: apsw.Connection,
    headers: RecordHeaders,
    segment: SegmentRef,
    columns: RecordColumns,
    keys: _Codes | None,
) -> Column:
    codes, rows = _combinations([*_codes(columns), *([keys] if keys else [])])
    numbers = [
        headers.of(
            connection,
            (*_header(columns, row, segment), name_or_none(columns.key.at(row)) if keys else None),
        )
        for row in rows
    ]
    if codes is None:
        return numbers[0]
    chosen: list[Any] = np.array(numbers, np.int64)[codes].tolist()
    return chosen


def _combinations(fields: Iterable[_Codes]) -> tuple[NDArray[np.intp] | None, list[int]]:
    """Assign a number to each distinct combination of values.

    Return the number for each row, and an example row for each combination. The first result is
    ``None`` if all rows have the same combination.
    """
    combined: NDArray[np.int64] | None = None
    bound = 1
    for codes, different in fields:
        if different == 1:
            continue
        if combined is None:
            combined, bound = codes, different
            continue
        if bound > 2**62 // different:  # renumber the codes to avoid an overflow
            values, combined = np.unique(combined, return_inverse=True)
            bound = len(values)
        combined = combined * different + codes
        bound *= different
    if combined is None:
        return None, [0]
    _, rows, codes = np.unique(combined, return_index=True, return_inverse=True)
    return codes, rows.tolist()


def _codes(columns: RecordColumns) -> Iterator[_Codes]:
    """For each field of a combination, yield a code for each row, and the number of codes."""
    for field in (*_TEXTS, "topic"):
        column = columns.text(field)
        if not column.all_empty:
            values, codes = column.distinct()
            yield codes, len(values)
    for field in (*_NUMBERS, "partition"):
        numbers = getattr(columns, field)
        if bool((numbers == numbers[0]).all()):
            continue
        different, codes = np.unique(numbers, return_inverse=True)
        yield codes.astype(np.int64), len(different)


def _header(columns: RecordColumns, row: int, segment: SegmentRef) -> tuple[Any, ...]:
    """The values of a row for the columns in :data:`_HEADER`, except the key."""
    texts = [name_or_none(columns.text(field).at(row)) for field in _TEXTS]
    numbers = [int(getattr(columns, field)[row]) for field in _NUMBERS]
    topic, partition = columns.topic.at(row), int(columns.partition[row])
    own = topic == segment.topic.encode("utf-8", "surrogateescape")
    return (
        None if own else name_or_none(topic),
        None if partition == segment.partition else partition,
        *texts,
        *numbers,
    )
