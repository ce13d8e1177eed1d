"""Fit a query to an older database as it is on disk, for programs that cannot convert it."""

from __future__ import annotations

import re
from typing import Final

import apsw
import apsw.ext

NEEDS_PACKAGE: Final = (
    "An earlier release built this database, so this query needs inspect-db query or inspect-db "
    "serve. To run it here, build the database again."
)
#: The columns that schemas 7 and 9 added. A query still makes sense if they are null.
_OPTIONAL: Final = {
    "events": ("initialisation", "outcome"),
    "journal_frames": ("initialisation", "outcome", "topics"),
    "offset_losses": ("began_again", "explanation", "repeated_at_most"),
    "transactions": ("initialisation",),
}


def runnable(stored: apsw.Connection, sql: str) -> tuple[str | None, list[str]]:
    """A form of ``sql`` that runs on ``stored``, or ``None``, and the columns that it lacks."""
    if _compiles(stored, sql):
        return sql, []
    words = set(re.findall(r"\w+", sql))
    padded, empty = [], set()
    for table in sorted(_OPTIONAL.keys() & words):
        present = {
            it for (it,) in stored.execute("select name from pragma_table_xinfo(?)", (table,))
        }
        if lacking := [it for it in _OPTIONAL[table] if it in words and it not in present]:
            nulls = ", ".join(f"null as {column}" for column in lacking)
            padded.append(f"{table} as (select *, {nulls} from main.{table})")
            empty.update(lacking)
    sql = f"with {', '.join(padded)}\nselect * from (\n{sql}\n)"
    return (sql, sorted(empty)) if padded and _compiles(stored, sql) else (None, [])


def _compiles(stored: apsw.Connection, sql: str) -> bool:
    try:
        apsw.ext.query_info(stored, sql)
    except apsw.SQLError:
        return False
    return True
