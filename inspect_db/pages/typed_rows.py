"""Read rows into structs, whose fields are both the selected columns and the keys of the JSON."""

from collections.abc import Sequence
from typing import Any

import msgspec

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import JsonObject, fetch_all


def list_columns(row_type: type[msgspec.Struct]) -> str:
    """Return the fields without a default, for a ``select``. The caller computes the others."""
    fields = row_type.__struct_fields__
    return ", ".join(fields[: len(fields) - len(row_type.__struct_defaults__)])


def fetch_rows[Row: msgspec.Struct](
    connection: SqlConnection, row_type: type[Row], source: str, values: Sequence[Any] = ()
) -> list[Row]:
    """Select the columns of ``row_type``. ``source`` is the SQL after ``from``."""
    rows = fetch_all(connection, f"select {list_columns(row_type)} from {source}", values)
    return [row_type(**row) for row in rows]


def to_json_rows(rows: Sequence[msgspec.Struct]) -> list[JsonObject]:
    """Convert rows to the objects of a page's document."""
    return list(map(msgspec.structs.asdict, rows))
