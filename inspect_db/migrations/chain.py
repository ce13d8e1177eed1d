"""Run the migration scripts on a copy of a database, and then give it the current definitions.

A database may have been built from *partial evidence*, such as one topic directory. Each table that
the evidence could not fill is then a view that fails with an explanation
(:mod:`inspect_db.schema.partial`). For the scripts, these are empty tables, and they fail again at
the end.
"""

import json
from contextlib import closing
from dataclasses import replace

import apsw

from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import finding
from cursus.replay.losses import find_signs_of_loss
from cursus.replay.verdicts import with_possible_loss
from inspect_db.migrations import SCHEMA_VERSION, SCRIPTS
from inspect_db.migrations.names import Definition, list_columns, list_definitions, read_script
from inspect_db.migrations.user_objects import UserObjects
from inspect_db.schema import empty_database, quote_name, read_sql_script
from inspect_db.schema.coverage import coverage_of, select_if_covered, why_no_staged_records
from inspect_db.schema.partial import replace_with_failing_view, restrict
from inspect_db.schema.unrecorded import OLD_VERDICT, is_unrecorded
lazy from inspect_db.migrations import schema2


def write_migrated(original: apsw.Connection, target: str) -> list[str]:
    """Fill the empty file ``target`` with ``original`` in the current schema. Return warnings.

    After an error, the file is useless. ``build.schema_version`` stays that of the build.
    """
    with closing(apsw.Connection(target)) as copy, empty_database() as current:
        copy.pragma("journal_mode", "off")
        copy.pragma("synchronous", "off")
        with copy.backup("main", original, "main") as backup:
            while not backup.done:
                backup.step(10_000)  # in steps, so that Python can react to Ctrl-C
        copy.pragma("journal_mode", "off")  # the original may have brought a write-ahead log
        copy.set_progress_handler(lambda: False, 100_000)  # also for Ctrl-C
        # Otherwise no table can be altered if a user's view is broken, or an index needs a function
        # or a collation that only the user's program has.
        copy.pragma("writable_schema", True)
        user_objects = UserObjects(copy, current)
        _migrate(copy, current, user_objects)
        _count_possible_loss(copy)
        with copy:
            user_objects.keep_lost_columns(original)
            user_objects.restore()
        _update_statistics(copy)
        copy.pragma("user_version", SCHEMA_VERSION)
        if is_unrecorded(copy, "verdict"):
            return [*user_objects.warnings, OLD_VERDICT]
        return user_objects.warnings


def _migrate(copy: apsw.Connection, current: apsw.Connection, user_objects: UserObjects) -> None:
    # Renaming a table must not rewrite, or check, what refers to it.
    copy.pragma("legacy_alter_table", True)
    copy.execute("begin")
    filled_tables = _list_names(copy, "table")
    failing_tables = _drop_views(copy, current)
    _run_scripts(copy)
    needs_totals = "_group_totals" not in _list_names(copy, "table")
    _take_definitions(copy, current, user_objects)
    if needs_totals:
        copy.execute(read_sql_script("load", "totals.sql"))
        copy.execute(read_sql_script("load", "stalls.sql"))
        copy.execute(read_sql_script("load", "passes.sql"))
    copy.execute("commit")
    if coverage := coverage_of(copy):
        # Before schema 15, reports gave groups only if they had no later records.
        failing_tables.discard("later_consumer_records")
        # What a build has filled stays readable, even if a new build would not fill it.
        tables = (coverage.tables | filled_tables) - failing_tables
        restrict(copy, replace(coverage, tables=tables))
    if is_unrecorded(copy, "staged records"):
        replace_with_failing_view(copy, "staged_records", str(why_no_staged_records(copy)))


def _count_possible_loss(copy: apsw.Connection) -> None:
    """Before schema 15, the stored verdict said only what a broker notices at startup."""
    verdict = copy.execute("select verdict from build").get
    if with_possible_loss(verdict) == verdict:
        return
    rows = copy.execute("select code, detail from findings").fetchall()
    findings = [
        replace(finding(str(code), ""), detail=json.loads(str(detail)))
        for code, detail in rows
        if code in FINDINGS
    ]
    is_assessed = not is_unrecorded(copy, "assessment")
    has_impact = is_assessed and copy.execute("select exists (select 1 from impact)").get
    if has_impact or find_signs_of_loss(findings):
        copy.execute("update build set verdict = ?", (with_possible_loss(verdict),))


def _update_statistics(copy: apsw.Connection) -> None:
    # A user's index can have a collation of the user's program. Any order will do for estimates.
    copy.collation_needed(lambda _, name: copy.create_collation(name, lambda a, b: int(a != b)))
    copy.execute(read_sql_script("load", "statistics.sql")).fetchall()


def _list_names(connection: apsw.Connection, *kinds: str) -> set[str]:
    return {it.name for it in list_definitions(connection, *kinds)}


def _drop_views(copy: apsw.Connection, current: apsw.Connection) -> set[str]:
    """Drop our views. Return those that stood for tables, which are now empty tables.

    This fails if a user has dropped a table that a view reads. The migration would otherwise create
    that table again, without rows.
    """
    views, tables = _list_names(copy, "view"), _list_names(current, "table")
    failing = {}
    for view in views & _list_names(current):
        sql = f"select count(*) from (select * from {view} limit {int(view in tables)})"
        if not select_if_covered(copy, sql) and view in tables:
            failing[view] = ", ".join(map(quote_name, list_columns(copy, view)))
    for view in views:
        copy.execute(f"drop view {view}")
    for table, columns in failing.items():
        copy.execute(f"create table {table} ({columns})")
    return set(failing)


def _run_scripts(copy: apsw.Connection) -> None:
    version = copy.pragma("user_version")
    copy.execute("create table if not exists _unrecorded (subject, description)")
    copy.create_scalar_function("current_advice", _get_advice, 1)
    if version == 2:
        schema2.prepare(copy)
    for number in SCRIPTS:
        if number > version:
            copy.execute(read_script(number))


def _get_advice(*values: apsw.SQLiteValue) -> str | None:
    return FINDINGS[code].action if (code := str(values[0])) in FINDINGS else None


def _take_definitions(
    copy: apsw.Connection, current: apsw.Connection, user_objects: UserObjects
) -> None:
    """Give ``copy`` exactly the objects of ``current``, beside those of the user."""
    tables = {it.name: it for it in list_definitions(current, "table")}
    for index in {*list_definitions(copy, "index")} - {*list_definitions(current, "index")}:
        if index.name not in user_objects.names:
            copy.execute(f"drop index {index.name}")
    for name in sorted(_list_names(copy, "table") - user_objects.names):
        user_columns = user_objects.columns.get(name, [])
        if name not in tables:
            copy.execute(f"drop table {name}")
        elif _read_layout(copy, name, user_columns) != _read_layout(current, name, []):
            _rebuild_table(copy, tables[name], user_columns)
    present = _list_names(copy)
    for item in list_definitions(current):
        if item.name not in present:
            copy.execute(item.sql)


def _read_layout(
    connection: apsw.Connection, table: str, left_out: list[str]
) -> list[tuple[apsw.SQLiteValue, ...]]:
    # The order of the columns of an internal table is not worth rewriting every record.
    order = "name" if table.startswith("_") else "cid"
    sql = f"select name, type, pk, hidden from pragma_table_xinfo(?) order by {order}"
    return [row for row in connection.execute(sql, (table,)) if row[0] not in left_out]


def _rebuild_table(copy: apsw.Connection, table: Definition, user_columns: list[str]) -> None:
    """Create a table again and copy its rows. What the older schema did not store is null."""
    copy.execute(f"alter table {table.name} rename to _replaced")
    copy.execute(table.sql.replace(" not null", ""))
    for name, declared_type in copy.execute(
        "select name, iif(type in ('INT', 'INTEGER', 'REAL', 'TEXT', 'BLOB'), type, 'any') "
        "from pragma_table_xinfo('_replaced')"
    ).fetchall():
        if name in user_columns:
            copy.execute(f"alter table {table.name} add {quote_name(str(name))} {declared_type!s}")
    shared_columns = copy.execute(
        "select name from pragma_table_info(?) "
        "intersect select name from pragma_table_xinfo('_replaced')",
        (table.name,),
    )
    columns = ", ".join(quote_name(str(name)) for (name,) in shared_columns)
    copy.execute(f"insert into {table.name} ({columns}) select {columns} from _replaced")
    copy.execute("drop table _replaced")
