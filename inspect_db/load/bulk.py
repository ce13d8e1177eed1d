"""Insert many rows from columns, without a loop over the rows, for the loaders of large tables.

One SQL statement inserts 100 rows. If all of these rows have the same value in a column, the
statement binds this value only once. This is faster than a statement for each row.

The *stored form* of a name or a number is the value that SQLite holds for it. It can represent any
bytes and unsigned 64-bit numbers.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

import apsw
import numpy as np
from numpy.typing import NDArray

from cursus.console.progress import tick
from cursus.formats.segment.text_column import Int64s, UInt64s
from inspect_db.values import SIGNED_MAX, to_sql_name, to_sql_number

#: Number of rows that one statement inserts.
ROWS_PER_STATEMENT: Final = 100
#: Number of rows whose values are Python objects at the same time.
_CHUNK_ROWS: Final = 100 * ROWS_PER_STATEMENT
#: The values of a column: a list with one value for each row, or one value for all rows.
Column = list[Any] | None | int | str | bytes


def insert_arrays(
    connection: apsw.Connection,
    table: str,
    count: int,
    columns: Mapping[str, NDArray[Any] | int | str | bytes],
) -> None:
    """Insert ``count`` rows. Unsigned arrays are converted, all else has its stored form."""
    for start in range(0, count, _CHUNK_ROWS):
        tick()
        chunk: dict[str, Column] = {}
        for column, values in columns.items():
            if isinstance(values, np.ndarray):
                part = values[start : start + _CHUNK_ROWS]
                chunk[column] = to_sql_unsigned(part) if part.dtype == np.uint64 else part.tolist()
            else:
                chunk[column] = values
        insert_lists(connection, table, min(_CHUNK_ROWS, count - start), chunk)


def to_sql_names(names: Iterable[bytes], codes: Int64s) -> NDArray[np.object_]:
    """The stored form of the name that each code stands for."""
    return np.array([to_sql_name(item) for item in names], np.object_)[codes]


def to_sql_unsigned(values: UInt64s) -> list[Any]:
    """Convert one or more unsigned numbers to their stored form."""
    numbers: list[Any] = values.tolist()
    return (
        numbers if int(values.max()) <= SIGNED_MAX else [to_sql_number(value) for value in numbers]
    )


def insert_lists(
    connection: apsw.Connection,
    table: str,
    count: int,
    columns: Mapping[str, Column],
    verb: str = "insert",
) -> None:
    """Insert ``count`` rows, whose values have their stored form."""
    all_columns = columns.values()
    common = [
        column for column in all_columns if column is not None and not isinstance(column, list)
    ]
    per_row = [column for column in all_columns if isinstance(column, list)]
    shape = tuple((name, _classify_column(column)) for name, column in columns.items())
    width = len(per_row)
    # Interleave the columns, so that the values of each row are adjacent.
    values: list[Any] = [None] * (width * count)
    for index, column in enumerate(per_row):
        values[index::width] = column
    in_full_statements = count - count % ROWS_PER_STATEMENT

    def bindings() -> Iterator[list[Any]]:
        step = width * ROWS_PER_STATEMENT
        for index in range(0, width * in_full_statements, step):
            yield common + values[index : index + step]

    if in_full_statements:
        connection.executemany(
            _insert_statement(verb, table, shape, ROWS_PER_STATEMENT), bindings()
        )
    if in_full_statements < count:
        connection.execute(
            _insert_statement(verb, table, shape, count - in_full_statements),
            common + values[width * in_full_statements :],
        )


def _classify_column(column: Column) -> str:
    if column is None:
        return "null"
    return "per_row" if isinstance(column, list) else "common"


@lru_cache(maxsize=1024)
def _insert_statement(verb: str, table: str, shape: tuple[tuple[str, str], ...], rows: int) -> str:
    """The statement that inserts ``rows`` rows.

    ``shape`` has the name and the kind of each column.
    """
    names, kinds = zip(*shape, strict=True)
    # The common values have the first parameter numbers. The values of each row follow.
    per_row_numbers = itertools.count(kinds.count("common") + 1)
    lines = []
    for _ in range(rows):
        numbers = {"common": itertools.count(1), "per_row": per_row_numbers}
        placeholders = ["null" if kind == "null" else f"?{next(numbers[kind])}" for kind in kinds]
        lines.append(f"({', '.join(placeholders)})")
    return f"{verb} into {table} ({', '.join(names)}) values {', '.join(lines)}"
