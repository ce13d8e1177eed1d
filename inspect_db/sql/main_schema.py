"""Let ``main.offset_losses`` have all its columns in a database that is read in place.

:mod:`inspect_db.compat.in_place` adds a column through a temporary view, which SQLite finds only
for a name without ``main.``.
"""

from __future__ import annotations

from typing import Final

from inspect_db.schema import SqlConnection
from inspect_db.sql.lexer import sources_of, tokens_of, words_of

_TABLE: Final = "offset_losses"


def redirect_to_view(connection: SqlConnection, sql: str) -> str:
    """Return the statement with ``temp`` in place of ``main``, if the connection has the view."""
    if "main" not in (lowered := sql.lower()) or _TABLE not in lowered:
        return sql
    words = words_of(sql)
    has_view = f"select 1 from sqlite_temp_master where name = '{_TABLE}'"
    if ("main", _TABLE) in sources_of(words) and connection.execute(has_view).fetchall():
        for index, token in reversed(list(enumerate(tokens_of(sql)))):
            if words[index : index + 3] == ["main", ".", _TABLE]:
                sql = f"{sql[: token.start()]} temp{sql[token.end() :]}"
    return sql
