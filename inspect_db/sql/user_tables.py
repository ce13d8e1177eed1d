"""Tell a user's own tables and columns in attached files from ours.

Everywhere else, a name says what a column holds. But the ``at`` or ``version`` of a list of deploys
can have any form, and a foreign table ``build`` says nothing about a log directory.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple
lazy import sqlite3

import apsw

from inspect_db.db.database import APPLICATION_ID
from inspect_db.migrations import READABLE_VERSIONS
from inspect_db.schema import SqlConnection, hidden_tables, quote_name, schema_objects
from inspect_db.syntax.structure import Statement, read_statement, sources_of


class UserColumn(NamedTuple):
    """A column of a user's table."""

    is_text: bool


def list_schemas(connection: SqlConnection) -> list[str]:
    """``main``, and the names of the attached files."""
    if isinstance(connection, apsw.Connection):  # it cannot return a path that is not UTF-8
        names = connection.db_names()
    else:
        try:
            names = [row[1] for row in connection.execute("pragma database_list")]
        except sqlite3.OperationalError:  # such a path; only Datasette forbids this other form
            names = [
                name for (name,) in connection.execute("select name from pragma_database_list")
            ]
    return [name for name in names if name != "temp"]


def is_foreign(connection: SqlConnection, schema: str) -> bool:
    """Is this an attached file that has none of the schemas which this release knows?"""
    return schema not in {"main", "temp"} and (
        connection.execute(f'pragma "{schema}".application_id').fetchall()[0][0] != APPLICATION_ID
        or connection.execute(f'pragma "{schema}".user_version').fetchall()[0][0]
        not in READABLE_VERSIONS
    )


def read_columns(connection: SqlConnection, schema: str, table: str) -> dict[str, str]:
    """Like :func:`read_written_columns`, with the names in lower case."""
    columns = read_written_columns(connection, schema, table)
    return {name.lower(): declared for name, declared in columns.items()}


def read_written_columns(connection: SqlConnection, schema: str, table: str) -> dict[str, str]:
    """The declared type of each column. Like SQL, this looks in attached files after ``main``."""
    prefix = "" if schema == "main" else f"{quote_name(schema)}."
    with suppress(Exception):  # of apsw or sqlite3; the statement itself reports it
        rows = connection.execute(f"pragma {prefix}table_xinfo({quote_name(table)})").fetchall()
        return {row[1]: row[2] for row in rows}
    return {}


def find_our_view(connection: SqlConnection, schema: str, name: str) -> tuple[str, str] | None:
    """The schema and definition of the view with this name, if it is in one of our databases."""
    for owner in list_schemas(connection):
        if schema.lower() in {"", owner.lower()}:
            for kind, sql in connection.execute(
                f"select type, sql from {quote_name(owner)}.sqlite_schema "
                "where type in ('table', 'view') and name = ? collate nocase",
                (name,),
            ).fetchall():
                is_ours = kind == "view" and not is_foreign(connection, owner)
                return (owner, sql) if is_ours else None
    return None


def list_user_tables(connection: SqlConnection) -> dict[str, tuple[str, str]]:
    """The schema and name of each table or view of the user, by the name under which to list it."""
    ours = {*schema_objects(), *hidden_tables()}
    listed = connection.execute(
        "select schema, name from pragma_table_list "
        "where schema <> 'temp' and type <> 'shadow' and name not glob 'sqlite_*' order by 1, 2"
    )
    return {
        f"{schema}.{name}".removeprefix("main."): (schema, name)
        for schema, name in listed.fetchall()
        if name not in ours or is_foreign(connection, schema)
    }


def find_user_columns(connection: SqlConnection, sql: str) -> dict[int, UserColumn]:
    """The columns of users' attached tables in a statement, by the index of their token."""
    if list_schemas(connection) == ["main"]:
        return {}
    statement = read_statement(sql)
    tables = {source: _describe_table(connection, *source) for source in sources_of(sql)}
    names = {name for columns in tables.values() for name, column in columns.items() if column}
    found = {}
    for index in statement.span:
        name = statement.name(index)
        is_whole = statement.words[index + 1] not in {"(", "."}
        if name in names and is_whole and statement.column(range(index, index + 1)):
            owners = (tables[source] for source in _list_likely_sources(statement, index))
            if column := next((columns[name] for columns in owners if name in columns), None):
                found[index] = column
    return found


def find_our_table(connection: SqlConnection, sql: str, index: int) -> str | None:
    """Return the table or view of the main database to which the column at ``index`` belongs.

    The result is ``None`` for a column of a user or of an attached database, and for a column that
    the statement itself defines.
    """
    statement = read_statement(sql)
    column = statement.name(index)
    if _defines_column(statement, column):
        return None
    for schema, table in _list_likely_sources(statement, index):
        if schema == "main" and table in schema_objects():
            if column in schema_objects()[table].columns:
                return table
        elif column in read_columns(connection, schema, table):
            return table if schema == "main" and table in hidden_tables() else None
    return None


def _defines_column(statement: Statement, column: str) -> bool:
    """Does a statement give this name to an expression, or to a column of a ``with`` clause?"""
    items = (item for select in statement.selects for item in select.items if item.name == column)
    tables = (table for level in statement.common_tables.values() for table in level.values())
    # In ``r.topic as topic``, the name keeps its meaning.
    named = (statement.column(item.span) for item in items)
    return any(not it or it.name != column for it in named) or any(
        column in it.columns for it in tables
    )


def _describe_table(
    connection: SqlConnection, schema: str, table: str
) -> dict[str, UserColumn | None]:
    """The columns of a table or view, with ``None`` for each of ours."""
    if schema == "main" and table in schema_objects():
        return dict.fromkeys(schema_objects()[table].columns)
    for owner in list_schemas(connection):
        if schema not in {"main", owner.lower()}:
            continue
        # Unlike this, ``pragma_table_list`` compiles every view of every database.
        for (is_stored,) in connection.execute(
            f"select rootpage > 0 from {quote_name(owner)}.sqlite_schema "
            "where type in ('table', 'view') and name = ? collate nocase",
            (table,),
        ).fetchall():
            is_added = is_stored and table not in schema_objects() and table[0] != "_"
            is_users = (is_added and owner != "main") or is_foreign(connection, owner)
            return {
                name: UserColumn(bool(re.search("(?i)char|clob|text", declared)))
                if is_users
                else None
                for name, declared in read_columns(connection, schema, table).items()
            }
    return {}


def _list_likely_sources(statement: Statement, index: int) -> Iterator[tuple[str, str]]:
    """Yield the tables that a column can be from: those in sight, with their queries, then all."""
    seen = set()
    for visible in statement.find_sources(index):
        sources = [visible]
        for source in sources:  # the list grows
            if (query := statement.find_query(source)) is None:
                yield source.schema or "main", source.table
            elif query not in seen:
                seen.add(query)
                sources += (it for select in statement.parts_of(query) for it in select.sources)
    yield from sources_of(statement.sql)
