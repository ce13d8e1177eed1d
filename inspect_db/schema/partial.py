"""Remove from a new or converted database everything that its evidence cannot prove.

See :mod:`inspect_db.schema.coverage`.
"""

from __future__ import annotations

import re
from collections.abc import Collection

import apsw

from inspect_db.schema import hidden_tables, schema_objects
from inspect_db.schema.coverage import Coverage


def restrict(connection: apsw.Connection, coverage: Coverage) -> None:
    """Replace unknown tables by views that fail, and set unknown columns to null."""
    ours = {*schema_objects(), *hidden_tables()}  # a user may have added others
    listed = connection.execute("select type, name, sql from sqlite_schema")
    found = [row for row in listed if row[1] in ours]
    connection.execute("begin")
    for kind, name, sql in ((str(kind), str(name), str(sql)) for kind, name, sql in found):
        unknown = coverage.unknown.get(name, ())
        if kind == "table" and name not in coverage.tables:
            fail(connection, name, coverage.lacks())
        elif unknown and kind == "table":
            _clear_table(connection, name, sql, unknown)
        elif unknown:
            _clear_view(connection, name, sql, unknown)
    connection.execute("commit")


def _columns(connection: apsw.Connection, table: str, *, generated: bool = True) -> list[str]:
    sql = "select name from pragma_table_xinfo(?) where ? or not hidden"
    return [str(name) for (name,) in connection.execute(sql, (table, generated))]


def fail(connection: apsw.Connection, table: str, message: str) -> None:
    """Replace a table by a view that fails with ``message``, which must contain no quotes."""
    # Only a trigger can call raise(). An invalid JSON path is an error that quotes any text.
    columns = ", ".join(f'null as "{name}"' for name in _columns(connection, table))
    connection.execute(
        f"drop table {table}; "
        f"create view {table} as select {columns} where json_extract('{{}}', '{message}')"
    )


def _clear_table(
    connection: apsw.Connection, table: str, sql: str, unknown: Collection[str]
) -> None:
    nullable = re.sub(rf"(?m)^(    (?:{'|'.join(unknown)}) \w+) not null", r"\1", sql)
    if nullable == sql:
        connection.execute(f"update {table} set {', '.join(f'{it} = null' for it in unknown)}")
        return
    indexes = connection.execute(
        "select sql from sqlite_schema where type = 'index' and tbl_name = ? and sql is not null",
        (table,),
    ).fetchall()
    stored = _columns(connection, table, generated=False)
    known = ", ".join(name for name in stored if name not in unknown)
    # The unary plus keeps a copy from converting text that looks like a number.
    held = ", ".join(f"+{name}" for name in stored if name not in unknown)
    connection.execute(
        f"create temp table held as select {held} from {table}; drop table {table}; {nullable}; "
        f"insert into {table} ({known}) select * from held; drop table held"
    )
    for (index,) in indexes:
        connection.execute(str(index))


def _clear_view(connection: apsw.Connection, view: str, sql: str, unknown: Collection[str]) -> None:
    head, _, body = sql.partition("\n) as\n")
    names = _columns(connection, view)
    shown = ", ".join("null" if name in unknown else name for name in names)
    connection.execute(
        f"drop view {view}; {head}\n) as\n"
        f"with whole ({', '.join(names)}) as ({body}) select {shown} from whole"
    )
