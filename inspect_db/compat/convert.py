"""Migrate a temporary copy of an older database to the current schema.

:mod:`inspect_db.db.database` calls :func:`convert` when it opens a database of an earlier release.

A *step* moves the data of one schema into tables that have the names and columns of the next. It
need not care about types, keys, indexes or views: after the last step, these are taken from the
current schema. So a step does not change when later schemas are added.

To add a schema, raise ``SCHEMA_VERSION``, add its predecessor to ``READABLE_VERSIONS`` and to
``_STEPS``, and store a database of the last release in ``tests/stored/databases``. A table that
has become a view can stay as it is, because a table or view that a step leaves in place of the
other kind is kept. Schemas 10 to 13 are read in place, so extend ``in_place.py`` too.
List added and withdrawn names in :mod:`inspect_db.load.publish.additions`.

A database may have been built from *partial evidence*, such as one topic directory or the JSON
reports of ``cursus-storage``. An empty ``transactions`` table would then wrongly say that there are
no transactions. So ``restrict`` replaces each table outside the database's ``coverage`` with a view
that fails with an explanation. The conversion drops these views, and restores them last.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

import apsw

from inspect_db.schema import read_sql_script
from inspect_db.schema.coverage import coverage_of, missing_evidence_message, why_no_staged_records
from inspect_db.schema.partial import replace_with_failing_view, restrict


def _migrate_from_2(copy: apsw.Connection) -> None:
    from inspect_db.compat import schema2  # imports numpy, which no query needs

    schema2.convert(copy)


def _migrate_from_4(copy: apsw.Connection) -> None:
    copy.execute(read_sql_script("compat", "from_4.sql"))


def _migrate_from_6(copy: apsw.Connection) -> None:
    if "journal_frames" in _read_definitions(copy, "table"):  # partial evidence has no journal
        copy.execute(read_sql_script("compat", "from_6.sql"))


def _migrate_from_7(copy: apsw.Connection) -> None:
    copy.execute("drop table if exists orphan_contents")
    tables = _read_definitions(copy, "table")
    if "topics" in tables and "segments" in tables:  # reports may have no logs
        copy.execute(read_sql_script("compat", "from_7.sql"))


def _migrate_from_9(copy: apsw.Connection) -> None:
    copy.execute(read_sql_script("compat", "from_9.sql"))


def _migrate_from_12(copy: apsw.Connection) -> None:
    if copy.execute(
        "select 1 from pragma_table_info('_record_headers') where name = 'shared_key'"
    ).get:
        copy.execute(read_sql_script("compat", "from_12.sql"))


#: The step that leaves each released schema. Schemas 1 and 3 were never released, and schemas 5,
#: 8, 10, 11 and 13 need no step, because their successors only add to them.
_STEPS: Final[Mapping[int, Callable[[apsw.Connection], None]]] = {
    2: _migrate_from_2,
    4: _migrate_from_4,
    6: _migrate_from_6,
    7: _migrate_from_7,
    9: _migrate_from_9,
    12: _migrate_from_12,
}


def convert(copy: apsw.Connection, current: apsw.Connection) -> None:
    """Give ``copy`` the schema of the empty database ``current``.

    Tables, views and columns that a user has added are kept, unless the schema now uses their
    names. ``build.schema_version`` still tells with which schema the database was built.
    """
    version = copy.pragma("user_version")
    tables, views = _read_definitions(current, "table"), _read_definitions(current, "view")
    # Renaming a table must not rewrite, or check, what refers to it.
    copy.pragma("legacy_alter_table", True)
    copy.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    copy.execute("begin")
    # Before schema 13, a build filled every table from an incremental archive. They stay readable.
    filled_tables = {*_read_definitions(copy, "table")} if version >= 6 else set()
    _drop_views(copy, _read_definitions(copy, "view").keys() & {*tables, *views})
    for step_version, step in _STEPS.items():
        if step_version >= version:
            step(copy)
    for name in _read_definitions(copy, "table").keys() & tables.keys():
        if _column_layout(copy, name) != _column_layout(current, name):
            # The step from schema 2 leaves surplus columns. Any others are those of a user.
            _rebuild_table(copy, name, tables[name], keep_surplus=version > 2)
    for kind in ("table", "view", "index"):
        present = {name for (name,) in copy.execute("select name from sqlite_schema")}
        for name, statement in _read_definitions(current, kind).items():
            if name not in present:
                copy.execute(statement)
    copy.execute(read_sql_script("compat", "columns.sql"))
    copy.execute(read_sql_script("load", "totals.sql"))
    copy.execute(read_sql_script("load", "stalls.sql"))
    copy.execute("commit")
    if coverage := coverage_of(copy):
        # The tables that partial evidence could not fill were recreated above, as empty tables.
        restrict(copy, replace(coverage, tables=coverage.tables | filled_tables))
    elif message := why_no_staged_records(copy):
        replace_with_failing_view(copy, "staged_records", message)
    copy.execute(read_sql_script("load", "statistics.sql")).fetchall()


def _drop_views(copy: apsw.Connection, views: set[str]) -> None:
    """Drop the views, but fail if a user has dropped a table that they read.

    The conversion would otherwise recreate that table without rows.
    """
    for name in views:
        try:
            copy.execute(f"select * from {name} limit 0")
        except apsw.SQLError as error:
            if missing_evidence_message(error) is None:
                raise
    for name in views:
        copy.execute(f"drop view {name}")


def _read_definitions(connection: apsw.Connection, kind: str) -> dict[str, str]:
    """Return the ``create`` statement of each table, view or index, by name."""
    rows = connection.execute(
        "select name, sql from sqlite_schema where type = ? and sql is not null", (kind,)
    )
    return {str(name): str(statement) for name, statement in rows}


def _column_layout(connection: apsw.Connection, table: str) -> list[tuple[apsw.SQLiteValue, ...]]:
    # The order of the columns of an internal table is not worth rewriting every record.
    order = "name" if table.startswith("_") else "cid"
    return connection.execute(
        f"select name, type, pk, hidden from pragma_table_xinfo(?) order by {order}", (table,)
    ).fetchall()


def _rebuild_table(
    copy: apsw.Connection, table: str, statement: str, *, keep_surplus: bool
) -> None:
    """Create a table again and copy its rows. What the older schema did not store is null."""
    copy.execute(f"alter table {table} rename to _replaced")
    copy.execute(statement.replace(" not null", ""))
    surplus = copy.execute(
        "select name, iif(type in ('INT', 'INTEGER', 'REAL', 'TEXT', 'BLOB'), type, 'any') "
        "from pragma_table_xinfo('_replaced') "
        "where ? and lower(name) not in (select name from pragma_table_xinfo(?))",
        (keep_surplus, table),
    ).fetchall()
    for name, declared_type in surplus:
        copy.execute(f"alter table {table} add column {_quote_name(name)} {declared_type!s}")
    shared_columns = copy.execute(
        "select name from pragma_table_info(?) "
        "intersect select name from pragma_table_xinfo('_replaced')",
        (table,),
    )
    columns = ", ".join(_quote_name(name) for (name,) in shared_columns)
    copy.execute(f"insert into {table} ({columns}) select {columns} from _replaced")
    copy.execute("drop table _replaced")


def _quote_name(name: apsw.SQLiteValue) -> str:
    return '"{}"'.format(str(name).replace('"', '""'))
