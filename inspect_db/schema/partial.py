"""Remove the tables and values that partial evidence, such as one topic directory, cannot provide.

A build or a migration calls :func:`restrict` last, so that no empty table or placeholder is
mistaken for a fact. :mod:`inspect_db.schema.coverage` says what is available.
"""

import re
from collections.abc import Collection

import apsw

from inspect_db.schema import hidden_tables, quote_name, schema_objects
from inspect_db.schema.coverage import Coverage


def restrict(connection: apsw.Connection, coverage: Coverage) -> None:
    """Replace unknown tables by views that fail, and set unknown columns to null."""
    our_names = {*schema_objects(), *hidden_tables()}  # a user may have added others
    listed = connection.execute("select type, name, sql from sqlite_schema")
    objects = [(str(kind), str(name), str(sql)) for kind, name, sql in listed if name in our_names]
    connection.execute("begin")
    for kind, name, sql in objects:
        unknown_columns = coverage.unknown.get(name, ())
        if kind == "table" and name not in coverage.tables:
            replace_with_failing_view(connection, name, coverage.explain_missing())
        elif unknown_columns and kind == "table":
            _clear_table(connection, name, sql, unknown_columns)
        elif unknown_columns:
            _clear_view(connection, name, sql, unknown_columns)
    if coverage.omits_manifest:
        connection.execute("update topics set state = 'unknown'")
        replace_with_failing_view(connection, "orphan_directories", coverage.explain_missing())
    connection.execute("commit")


def _column_names(connection: apsw.Connection, table: str, *, generated: bool = True) -> list[str]:
    sql = "select name from pragma_table_xinfo(?) where ? or not hidden"
    return [str(name) for (name,) in connection.execute(sql, (table, generated))]


def replace_with_failing_view(connection: apsw.Connection, table: str, message: str) -> None:
    """Replace a table or view by a view that fails with ``message``, which has no quotes."""
    # Only a trigger can call raise(). An invalid JSON path is an error that quotes any text.
    columns = ", ".join(f'null as "{name}"' for name in _column_names(connection, table))
    ((kind,),) = connection.execute("select type from sqlite_schema where name = ?", (table,))
    connection.execute(
        f"drop {kind!s} {table}; "
        f"create view {table} as select {columns} where json_extract('{{}}', '{message}')"
    )


def _clear_table(
    connection: apsw.Connection, table: str, sql: str, unknown_columns: Collection[str]
) -> None:
    """Set ``unknown_columns`` to null. Recreate the table if they are ``not null``."""
    nullable_sql = re.sub(rf"(?m)^(    (?:{'|'.join(unknown_columns)}) \w+) not null", r"\1", sql)
    if nullable_sql == sql:
        connection.execute(
            f"update {table} set {', '.join(f'{name} = null' for name in unknown_columns)}"
        )
        return
    indexes = connection.execute(
        "select sql from sqlite_schema where type = 'index' and tbl_name = ? and sql is not null",
        (table,),
    ).fetchall()
    stored = _column_names(connection, table, generated=False)
    kept_columns = ", ".join(quote_name(name) for name in stored if name not in unknown_columns)
    # The unary plus keeps a copy from converting text that looks like a number.
    select_list = ", ".join(
        f"+{quote_name(name)}" for name in stored if name not in unknown_columns
    )
    connection.execute(
        f"create temp table held as select {select_list} from {table}; drop table {table}; "
        f"{nullable_sql}; insert into {table} ({kept_columns}) select * from held; drop table held"
    )
    for (index,) in indexes:
        connection.execute(str(index))


def _clear_view(
    connection: apsw.Connection, view: str, sql: str, unknown_columns: Collection[str]
) -> None:
    """Recreate a view with null in ``unknown_columns``."""
    head, _, body = sql.partition("\n) as\n")
    names = _column_names(connection, view)
    shown = ", ".join("null" if name in unknown_columns else name for name in names)
    connection.execute(
        f"drop view {view}; {head}\n) as\n"
        f"with whole ({', '.join(names)}) as ({body}) select {shown} from whole"
    )
