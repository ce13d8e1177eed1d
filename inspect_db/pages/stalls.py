"""List the rows of the query ``stalled_partitions``, for the overview and the page of a group."""

from __future__ import annotations

from typing import Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import LIST_LIMIT, JsonObject, fetch_all, fetch_int, read_if_available
from inspect_db.sql.catalogue import named_queries, require_group_filter
from inspect_db.values import SqlName

#: A user who may not view these tables gets the pages without this section.
TABLES: Final = ("_stalls",)
_OVERVIEW_ROWS: Final = 3


def list_stalls(connection: SqlConnection, group: SqlName | None = None) -> JsonObject:
    """List the longest stalls of one group or of all. A partial database gives nulls."""
    sql = named_queries()["stalled_partitions"].sql
    limit, where, values = _OVERVIEW_ROWS, "", []
    if group is not None:
        limit, where, values = LIST_LIMIT, "where group_name = ?", [group]
        sql = require_group_filter(sql)
    return read_if_available(
        lambda: {
            "stalled_total": fetch_int(connection, f"select count(*) from _stalls {where}", values),
            "stalled": fetch_all(connection, f"{sql} limit {limit}", {"group": group}),
        }
    ) or {"stalled_total": None, "stalled": None}
