"""Adapt a named query to an older database that is read without conversion.

Plain Datasette, for example, opens the file as it is on disk. Where a missing column is optional,
the adapted query reads null in its place.
"""

import re
from typing import Final

import apsw
import apsw.ext

NEEDS_PACKAGE: Final = (
    "An earlier inspect-db release built this database, so this query needs inspect-db query or "
    "inspect-db serve. To run it here, build the database again."
)
#: The columns that schemas 7, 9, 11 and 13 added. A query still makes sense if they are null.
_OPTIONAL_COLUMNS: Final = {
    "events": ("backup", "initialisation", "outcome", "unconfirmed"),
    "journal_frames": ("initialisation", "outcome", "topics"),
    "offset_history": ("backup", "unconfirmed"),
    "offset_losses": ("began_again", "explanation", "possibly_skipped", "repeated_at_most"),
    "snapshot_runs": ("unconfirmed",),
    "transactions": ("initialisation",),
}
#: The values of these columns are known, because an older database has no rows from backups.
_KNOWN_VALUES: Final = {"backup": "null", "unconfirmed": "0"}


def adapt_to_stored_schema(stored: apsw.Connection, sql: str) -> tuple[str | None, list[str]]:
    """Return a form of ``sql`` that runs on ``stored``, and the columns that are unknown in it.

    The statement is ``None`` if no such form exists.
    """
    if _compiles(stored, sql):
        return sql, []
    words = set(re.findall(r"\w+", sql))
    padded_tables, null_columns = [], set()
    for table in sorted(_OPTIONAL_COLUMNS.keys() & words):
        present = {
            name for (name,) in stored.execute("select name from pragma_table_xinfo(?)", (table,))
        }
        if missing := [
            name for name in _OPTIONAL_COLUMNS[table] if name in words and name not in present
        ]:
            added = ", ".join(f"{_KNOWN_VALUES.get(it, 'null')} as {it}" for it in missing)
            padded_tables.append(f"{table} as (select *, {added} from main.{table})")
            null_columns.update(set(missing) - _KNOWN_VALUES.keys())
    sql = f"with {', '.join(padded_tables)}\nselect * from (\n{sql}\n)"
    return (sql, sorted(null_columns)) if padded_tables and _compiles(stored, sql) else (None, [])


def _compiles(stored: apsw.Connection, sql: str) -> bool:
    try:
        apsw.ext.query_info(stored, sql)
    except apsw.SQLError:
        return False
    return True
