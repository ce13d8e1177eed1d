"""Tell the tables, views, indexes, triggers and columns of any schema from those of a user.

Our names in an older schema are the current ones, with the changes of the later scripts undone. A
script lists its changes in its header::

    -- adds: restores topics(read_acl write_acl)
    -- removes: file_blocks topics(directory)

A name alone is an object, and a name with a list means these columns of a table. A removed table
has its columns listed too. Added indexes, triggers and internal tables need no entry.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

import apsw

from inspect_db.migrations import SCRIPTS
from inspect_db.schema import empty_database, read_sql_script


class Definition(NamedTuple):
    """A table, view, index or trigger, and the statement that has created it."""

    kind: str
    name: str
    sql: str


class UserAdditions(NamedTuple):
    """The ``objects`` that a user has added, and the ``columns`` added to each of our tables."""

    objects: list[Definition]
    columns: dict[str, list[str]]


def read_script(number: int) -> str:
    """The SQL that leads to this schema."""
    return read_sql_script("migrations", f"{number:03}.sql")


def list_definitions(connection: apsw.Connection, *kinds: str) -> list[Definition]:
    """List the objects of these kinds, or of all kinds, in the order of their creation."""
    rows = connection.execute(
        "select type, name, sql from main.sqlite_schema "
        "where name not glob 'sqlite_*' order by rowid"
    )
    definitions = (Definition(*map(str, row)) for row in rows)
    return [it for it in definitions if not kinds or it.kind in kinds]


def list_columns(connection: apsw.Connection, table: str) -> list[str]:
    """List the columns of a table or view, with the generated ones."""
    rows = connection.execute("select name from pragma_table_xinfo(?, 'main')", (table,))
    return [str(name) for (name,) in rows]


def find_user_additions(connection: apsw.Connection) -> UserAdditions:
    """Find what a database has beyond the schema of its version."""
    with empty_database() as current:
        our_triggers = {it.name for it in list_definitions(current, "trigger")}
        ours = _list_our_columns(current, connection.pragma("user_version"))
    additions = UserAdditions([], {})
    for item in list_definitions(connection):
        # A trigger can have the name of a table, but the other kinds share their names.
        if item.name not in (our_triggers if item.kind == "trigger" else ours):
            additions.objects.append(item)
        elif item.kind == "table":
            stored = list_columns(connection, item.name)
            if columns := [name for name in stored if name not in ours[item.name]]:
                additions.columns[item.name] = columns
    return additions


def _list_our_columns(current: apsw.Connection, version: int) -> dict[str, set[str]]:
    """Return the tables, views and indexes of a schema. Only the tables have their columns."""
    ours = {
        it.name: set(list_columns(current, it.name) if it.kind == "table" else ())
        for it in list_definitions(current, "table", "view", "index")
    }
    for number in reversed([it for it in SCRIPTS if it > version]):
        for name, columns in _read_header(number, "adds"):
            if columns:
                ours[name] -= columns
            else:
                del ours[name]
        for name, columns in _read_header(number, "removes"):
            ours.setdefault(name, set()).update(columns)
    return ours


def _read_header(number: int, field: str) -> Iterator[tuple[str, set[str]]]:
    text = " ".join(re.findall(rf"(?m)^-- {field}: (.+)", read_script(number)))
    for name, columns in re.findall(r"(\w+)(?:\(([\w ]+)\))?", text):
        yield name, set(columns.split())
