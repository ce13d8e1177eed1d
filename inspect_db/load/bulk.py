"""Insert many rows from columns, without a loop over the rows.

One SQL statement inserts 100 rows. If all of these rows have the same value in a column, the
statement binds this value only once. This is faster than a statement for each row.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

import apsw
import numpy as np
from numpy.typing import NDArray

from cursus.console.progress import tick
from cursus.formats.segment.text_column import Int64s, UInt64s
from inspect_db.values import SIGNED_MAX, name, number

#: Number of rows that one statement inserts.
ROWS: Final = 100
#: Number of rows whose values are Python objects at the same time.
_AT_ONCE: Final = 100 * ROWS
#: The values of a column: a list with one value for each row, or one value for all rows.
Column = list[Any] | None | int | str | bytes


def insert_arrays(
    connection: apsw.Connection,
    table: str,
    count: int,
    columns: Mapping[str, NDArray[Any] | int | str | bytes],
) -> None:
    """Insert ``count`` rows. Unsigned arrays are converted, all else has its stored form."""
    for at in range(0, count, _AT_ONCE):
        tick()
        some: dict[str, Column] = {}
        for column, values in columns.items():
            if isinstance(values, np.ndarray):
                part = values[at : at + _AT_ONCE]
                some[column] = store_unsigned(part) if part.dtype == np.uint64 else part.tolist()
            else:
                some[column] = values
        insert_lists(connection, table, min(_AT_ONCE, count - at), some)


def store_names(names: Iterable[bytes], codes: Int64s) -> NDArray[np.object_]:
    """The stored form of the name that each code stands for."""
    return np.array([name(item) for item in names], np.object_)[codes]


def store_unsigned(values: UInt64s) -> list[Any]:
    """Convert one or more unsigned numbers to their stored form."""
    found: list[Any] = values.tolist()
    return found if int(values.max()) <= SIGNED_MAX else [number(value) for value in found]


def insert_lists(
    connection: apsw.Connection,
    table: str,
    count: int,
    columns: Mapping[str, Column],
    verb: str = "insert",
) -> None:
    """Insert ``count`` rows, whose values have their stored form."""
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
        connection.executemany(_statement(verb, table, form, ROWS), bindings())
    if whole < count:
        connection.execute(
            _statement(verb, table, form, count - whole), common + values[width * whole :]
        )


@lru_cache(maxsize=1024)
def _statement(verb: str, table: str, form: tuple[tuple[str, str], ...], rows: int) -> str:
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
    return f"{verb} into {table} ({', '.join(names)}) values {', '.join(lines)}"
