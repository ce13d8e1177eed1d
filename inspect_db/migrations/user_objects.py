"""Carry the tables, views, indexes, triggers and columns of a user through a migration.

=====================================================  ==========================================
The user has                                           What becomes of it
=====================================================  ==========================================
a table or column whose name the schema now uses       It is renamed to ``NAME_of_user``.
a column in a table that a script replaces or deletes  That table is kept as ``NAME_of_user``.
a view that reads what the schema no longer has        It stays, and is listed as broken.
a view, index or trigger that cannot be created again  It is only listed as broken.
=====================================================  ==========================================

The table ``broken_definitions`` is that list, with the text of each. Every case gets a warning.
"""

import re
from collections import Counter

import apsw

from inspect_db.migrations.names import (
    Definition,
    find_user_additions,
    list_columns,
    list_definitions,
)
from inspect_db.schema import quote_name
from inspect_db.schema.coverage import missing_evidence_message
from inspect_db.syntax.digests import read_as_blobs


class UserObjects:
    """What a user has added to ``copy``. ``current`` is an empty database of the current schema."""

    def __init__(self, copy: apsw.Connection, current: apsw.Connection) -> None:
        self.warnings: list[str] = []
        self._copy = copy
        self._our_names = {it.name for it in list_definitions(current, "table", "view", "index")}
        self._rename_taken_names(current)
        additions = find_user_additions(copy)
        #: The user's columns in each of our tables.
        self.columns = additions.columns
        self._objects = [
            it._replace(sql=read_as_blobs(it.sql)) if it.kind == "view" else it
            for it in additions.objects
        ]
        self._earlier_errors = {
            it.name: self._find_error(it.name) for it in self._objects if it.kind == "view"
        }
        self._earlier_reads = {view: self._count_reads(view) for view in self._earlier_errors}
        #: The names of the tables and indexes, which stay in place during the migration.
        self.names = {it.name for it in self._objects if it.kind in {"table", "index"}}
        # SQLite checks views and triggers when a script alters a table. They return at the end.
        for item in self._objects:
            is_taken = item.kind == "index" and item.name.lower() in self._our_names
            if item.kind in {"view", "trigger"} or is_taken:
                copy.execute(f"drop {item.kind} if exists {quote_name(item.name)}")
                self.names.discard(item.name)

    def _rename_taken_names(self, current: apsw.Connection) -> None:
        """Rename tables and columns. SQLite changes the views and triggers that use them too."""
        additions = find_user_additions(self._copy)
        for item in additions.objects:
            if item.kind == "table" and item.name.lower() in self._our_names:
                self._copy.execute(f"alter table {item.name} rename to {item.name}_of_user")
                self._warn_of_new_name("table", item.name)
        for table, columns in additions.columns.items():
            for column in (it for it in columns if it.lower() in list_columns(current, table)):
                self._copy.execute(f'alter table {table} rename "{column}" to {column}_of_user')
                self._warn_of_new_name("column", f"{table}.{column}")

    def _warn_of_new_name(self, kind: str, name: str) -> None:
        self.warnings.append(
            f"your {kind} {name} is now {name}_of_user, because the current schema uses its name."
        )

    def keep_lost_columns(self, original: apsw.Connection) -> None:
        """Copy each table from ``original`` that a script has replaced, with the user's columns."""
        for table, columns in self.columns.items():
            if set(columns) <= set(list_columns(self._copy, table)):
                continue
            names = [quote_name(name) for name in list_columns(original, table)]
            self._copy.execute(f"create table {table}_of_user ({', '.join(names)})")
            self._copy.executemany(
                f"insert into {table}_of_user values ({', '.join('?' * len(names))})",
                original.execute(f"select {', '.join(names)} from {table}"),
            )
            self.warnings.append(
                f"your columns of {table} are now in {table}_of_user, because the migration has "
                "replaced that table."
            )

    def restore(self) -> None:
        """Create again what the migration has dropped, and list what no longer works."""
        present = set(list_definitions(self._copy))
        for item in self._objects:
            if item.kind != "table" and item not in present:
                try:
                    self._copy.execute(item.sql)
                except apsw.SQLError as error:
                    self._list_as_broken(item, str(error))
        views = {it for it in list_definitions(self._copy, "view") if it in self._objects}
        problems = {it: self._find_problem(it) for it in self._objects if it in views}
        for view, problem in problems.items():
            if problem:
                self._list_as_broken(view, problem)
                if self._find_error(view.name, strict=False) is None:  # it would give wrong rows
                    self._copy.execute(f"drop view {quote_name(view.name)}")

    def _find_problem(self, view: Definition) -> str | None:
        """Return why the migration has broken a view, if it has."""
        words = set(re.findall(r"\w+", view.sql.lower()))
        for name in words & self._our_names & {*map(str.lower, self._earlier_errors)}:
            return f"the current schema has taken the name of your view {name}"
        if error := self._find_error(view.name):
            return None if error == self._earlier_errors[view.name] else error
        # Without a deleted column, SQLite looks for that name in the other tables of the view.
        before, after = self._earlier_reads[view.name], self._count_reads(view.name)
        newly_read = {column for _, column in after - before}
        for table, column in before - after:
            if column in newly_read & words and column not in list_columns(self._copy, table):
                return f"no such column: {table}.{column}"
        return None

    def _count_reads(self, view: str) -> Counter[tuple[str, str]]:
        """Count how often the text of a view names each table's column."""
        other_views = {it.name for it in list_definitions(self._copy, "view")} - {view}
        reads: Counter[tuple[str, str]] = Counter()

        def count(
            action: int, table: str | None, column: str | None, _: str | None, inside: str | None
        ) -> int:
            if action == apsw.SQLITE_READ and table and column and inside not in other_views:
                reads[table, column.lower()] += 1
            return apsw.SQLITE_OK

        self._copy.authorizer = count
        try:
            self._find_error(view)
        finally:
            self._copy.authorizer = None
        return reads

    def _find_error(self, view: str, *, strict: bool = True) -> str | None:
        """Compile a view. Unless ``strict``, SQLite takes an unknown ``"name"`` for a text."""
        self._copy.config(apsw.SQLITE_DBCONFIG_DQS_DML, int(not strict))
        try:
            self._copy.execute(f"select * from {quote_name(view)} limit 0", can_cache=False)
        except apsw.SQLError as error:
            return None if missing_evidence_message(error) else str(error)
        return None

    def _list_as_broken(self, item: Definition, problem: str) -> None:
        self._copy.execute(
            "create table if not exists broken_definitions (type, name, sql, problem);"
            "insert into broken_definitions values (?, ?, ?, ?)",
            (*item, problem),
        )
        self.warnings.append(
            f"your {item.kind} {item.name} no longer works ({problem}). The table "
            "broken_definitions has its text."
        )
