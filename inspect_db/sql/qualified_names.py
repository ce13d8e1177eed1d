"""Let ``main.records`` or ``backup.records`` have all its columns in a database of an older schema.

:mod:`inspect_db.compat.in_place` adds columns through temporary views, which SQLite finds only for
a name without a schema.
"""

from __future__ import annotations

from typing import Final

from inspect_db.compat.in_place import name_temporary_view
from inspect_db.schema import RECORD_VIEWS, SLOT_COLUMNS, SqlConnection
from inspect_db.sql.lexer import has_star, sources_of, tokens_of, words_of

_EXTENDED: Final = ("offset_losses", "appends", *RECORD_VIEWS)
#: What can follow a table that has no alias.
_AFTER_TABLE: Final = frozenset(
    (
        *("", ")", ",", ";", "where", "group", "having", "window", "order", "limit", "not"),
        *("union", "intersect", "except", "on", "using"),
        *("join", "natural", "left", "right", "full", "inner", "outer", "cross"),
    )
)


def redirect_to_view(connection: SqlConnection, sql: str) -> str:
    """Return the statement with temporary views in place of the tables that lack something."""
    if "." not in sql or not any(table in sql.lower() for table in _EXTENDED):
        return sql
    words = words_of(sql)
    # A change can show in the name of a result column, so make none without need.
    needs_slots = has_star(words) or not {*words}.isdisjoint(SLOT_COLUMNS)
    for schema, table in sources_of(words):
        if schema in words and table in _EXTENDED and (needs_slots or table not in RECORD_VIEWS):
            view = name_temporary_view(schema, table)
            has_view = "select 1 from sqlite_temp_master where name = ? collate nocase"
            if connection.execute(has_view, (view,)).fetchall():
                sql = _replace_table(sql, schema, table, view)
    return sql


def _replace_table(sql: str, schema: str, table: str, view: str) -> str:
    words, tokens = words_of(sql), list(tokens_of(sql))
    following = [*(token[0].lower() for token in tokens[3:]), ""]
    places = [it for it in range(len(words)) if words[it : it + 3] == [schema, ".", table]]
    # ``records.key`` needs the old name as an alias. ``backup.records.key`` needs none.
    keeps_name = all(following[it] != "." for it in places)
    for it in reversed(places):
        alias = f" as {table}" if keeps_name and following[it] in _AFTER_TABLE else ""
        sql = f'{sql[: tokens[it].start()]} temp."{view}"{alias} {sql[tokens[it + 2].end() :]}'
    return sql
