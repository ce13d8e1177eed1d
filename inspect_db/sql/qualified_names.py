"""Let ``main.records`` or ``backup.records`` have all its columns in a database of an older schema.

:mod:`inspect_db.compat.in_place` adds columns through temporary views, which SQLite finds only for
a name without a schema.
"""

from typing import Final

from inspect_db.compat.in_place import SUPPLEMENTED, name_temporary_view
from inspect_db.schema import RECORD_VIEWS, SLOT_COLUMNS, SqlConnection
from inspect_db.sql.lexer import has_star, sources_of, tokens_of, words_of

_EXTENDED: Final = ("offset_losses", *SUPPLEMENTED)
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
    sources = sources_of(words)
    for schema, table in (it for it in sources if it[0] in words and it[1] in _EXTENDED):
        names_column = f" {schema} . {table} . " in " ".join(words)
        if needs_slots or names_column or table not in RECORD_VIEWS:
            view = name_temporary_view(schema, table)
            has_view = "select 1 from sqlite_temp_master where name = ? collate nocase"
            if connection.execute(has_view, (view,)).fetchall():
                # With one alias, ``a.records.key`` and ``b.records.key`` would become the same.
                has_twin = any(it != schema and name == table for it, name in sources)
                alias = view if names_column and has_twin else table
                sql = _replace_table(sql, schema, table, view, alias)
    return sql


def _replace_table(sql: str, schema: str, table: str, view: str, alias: str) -> str:
    words, tokens = words_of(sql), list(tokens_of(sql))
    following = [*(token[0].lower() for token in tokens[3:]), ""]
    places = [it for it in range(len(words)) if words[it : it + 3] == [schema, ".", table]]
    for it in reversed(places):
        name = f'temp."{alias if following[it] == "." else view}"'
        name += f' as "{alias}"' if following[it] in _AFTER_TABLE else ""
        sql = f"{sql[: tokens[it].start()]} {name} {sql[tokens[it + 2].end() :]}"
    return sql
