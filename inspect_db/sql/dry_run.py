"""Ask SQLite about a statement by compiling it, without running it.

This works on the connections of ``apsw``, and on those of ``sqlite3`` that Datasette and SQLAlchemy
use.
"""

import re
from collections import defaultdict
from typing import Any, NamedTuple

import apsw

from inspect_db.schema import SqlConnection
from inspect_db.syntax.lexer import remove_comments


class Read(NamedTuple):
    """A column that a statement reads. ``view`` is the view or ``with`` table that does so."""

    schema: str
    table: str
    column: str
    view: str | None


def find_error(connection: SqlConnection, sql: str) -> str | None:
    """Return SQLite's message if it cannot compile a query. Other statements are not compiled."""
    query = re.sub(r"(?i)\Aexplain(\s+query\s+plan)?\s+", "", remove_comments(sql))
    if not re.match(r"(?i)select|with|values", query):  # compiling a pragma can execute it
        return None
    try:
        connection.execute(f"explain {query}", defaultdict(lambda: None)).close()
    except Exception as error:  # the real run reports the others, such as a missing value
        return str(error) if type(error).__name__ in {"SQLError", "OperationalError"} else None
    return None


def list_reads(connection: Any, sql: str) -> list[Read]:
    """List the columns that a query reads, also through ``*`` and inside views."""
    reads = []
    previous = getattr(connection, "authorizer", None)

    def authorize(action: int, table: Any, column: Any, schema: Any, view: Any) -> int:
        if action == apsw.SQLITE_READ:
            reads.append(Read(schema, table, column, view))
        return previous(action, table, column, schema, view) if previous else apsw.SQLITE_OK

    # SQLite asks a new authorizer even about the statements that it has compiled before.
    connection.set_authorizer(authorize)
    try:
        find_error(connection, sql)  # the real run reports a wrong statement
    finally:
        connection.set_authorizer(previous)
    return reads
