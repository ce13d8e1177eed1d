"""Recognise databases and open them for reading.

A database is an ordinary SQLite file with our application ID and the schema version of this
release. Databases are not migrated. A database with another version has to be built again.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import cache
from importlib import resources
from typing import Final
from urllib.parse import quote

import apsw

from cursus.evidence.files import open_file
from inspect_db.failure import Failure
from inspect_db.values import from_name

#: ``pragma application_id`` of every database ("CURS").
APPLICATION_ID: Final = 0x43555253
#: ``pragma user_version``: the version of the whole schema.
SCHEMA_VERSION: Final = 4
NO_TEMPORARY_SPACE: Final = (
    "no space left for temporary files; set TMPDIR to a directory with more space"
)
_MAGIC: Final = b"SQLite format 3\0"


class DatabaseFileError(Failure):
    """This release cannot read the file as a database. The message says what to do."""


@cache
def schema_scripts() -> tuple[tuple[str, str], ...]:
    """The name and text of each script in ``schema/``, in the order in which they are executed."""
    folder = resources.files("inspect_db") / "schema"
    scripts = sorted(item.name for item in folder.iterdir() if item.name.endswith(".sql"))
    return tuple((name, (folder / name).read_text("utf-8")) for name in scripts)


@contextmanager
def empty_database() -> Iterator[apsw.Connection]:
    """Create a database in memory that has the schema of this release and no rows."""
    with closing(apsw.Connection(":memory:")) as connection:
        for _, script in schema_scripts():
            connection.execute(script)
        yield connection


def database_version(path: str) -> int | None:
    """The schema version of the database at ``path``, or ``None`` if it is not a database.

    This function never raises an exception and never blocks on a pipe.
    """
    try:
        # The path may point to a broker's file, so do not change the access time of the file.
        with open_file(os.path.realpath(path)) as source:
            head = source.pread(100, 0)
    except (OSError, ValueError):
        return None
    if len(head) < 100 or head[:16] != _MAGIC:
        return None
    if int.from_bytes(head[68:72], "big") != APPLICATION_ID:
        return None
    return int.from_bytes(head[60:64], "big")


def is_database_file(path: str) -> bool:
    """Does ``path`` look like a database of any version? Never raises."""
    return database_version(path) is not None


def open_database(path: str) -> apsw.Connection:
    """Open a database read-only. Raises :class:`DatabaseFileError`."""
    if not os.path.exists(path):
        raise DatabaseFileError(f"{path}: no such file")
    if os.path.isdir(path):
        raise DatabaseFileError(f"{path} is a directory; `inspect-db build` makes a database of it")
    if not is_database_file(path):
        raise DatabaseFileError(f"{path} is not a database made by `inspect-db build`")
    try:
        connection = _connect(path)
        version = int(connection.pragma("user_version"))
    except apsw.Error as error:
        raise DatabaseFileError(
            f"{path} cannot be read ({error}); build it again: "
            f"inspect-db build LOG_DIR -o {shlex.quote(path)}"
        ) from None
    if version != SCHEMA_VERSION:
        where = built_from(path) or "LOG_DIR"
        connection.close()
        raise DatabaseFileError(
            f"{path} has schema version {version}, this release reads {SCHEMA_VERSION}; "
            f"build it again: inspect-db build {shlex.quote(where)} "
            f"-o {shlex.quote(path)}"
        )
    return connection


def read_only_uri(path: str) -> str:
    """The URI with which SQLite opens a file read-only. The path can contain any bytes."""
    return f"file:{quote(os.fsencode(os.path.abspath(path)))}?mode=ro"


def _connect(path: str) -> apsw.Connection:
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    connection = apsw.Connection(read_only_uri(path), flags=flags)
    connection.execute("pragma query_only = 1")
    return connection


def built_from(path: str) -> str | None:
    """The log directory from which a database of any version was built, or ``None`` if unknown."""
    if not is_database_file(path):
        return None
    try:
        with closing(_connect(path)) as connection:
            found = connection.execute("select log_dir from build").fetchone()
    except apsw.Error:
        return None
    name = found[0] if found else None
    return from_name(name) if isinstance(name, str | bytes) else None


@contextmanager
def reading(path: str) -> Iterator[apsw.Connection]:
    """Open a database for reading. SQLite errors are raised as :class:`Failure`."""
    with closing(open_database(path)) as connection:
        try:
            yield connection
        except apsw.Error as error:
            raise Failure(f"{path}: {error}") from None


# -- comments in the schema ------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SchemaObject:
    """A table or view. ``columns`` maps the name of each column to its description."""

    type: str
    name: str
    comment: str
    columns: dict[str, str]

    @property
    def hidden(self) -> bool:
        """Is this an internal table?

        Only ``build --update`` and views use internal tables.
        """
        return self.name.startswith("_")


_OBJECT: Final = re.compile(r"create (table|view) (\w+) \( -- (.+)", re.IGNORECASE)
_COLUMN: Final = re.compile(r"    (\w+)(?: [^-]*)?,? -- (.+)")


def described(statement: str) -> SchemaObject:
    """Read the comments in the statement that creates a table or view."""
    head, *lines = statement.splitlines()
    found = _OBJECT.fullmatch(head)
    if found is None:
        raise ValueError(f"no comment after the name: {head}")
    columns = {}
    for line in lines:
        if line.startswith(")"):
            break
        if match := _COLUMN.fullmatch(line):
            columns[match[1]] = match[2]
    return SchemaObject(found[1].lower(), found[2], found[3], columns)


@cache
def _all_objects() -> tuple[SchemaObject, ...]:
    text = "\n".join(script for _, script in schema_scripts())
    statements = re.findall(r"^create (?:table|view) .+?;$", text, re.MULTILINE | re.DOTALL)
    return tuple(described(statement) for statement in statements)


def schema_objects() -> dict[str, SchemaObject]:
    """Every documented table and view with its comments, by name."""
    return {item.name: item for item in _all_objects() if not item.hidden}


def hidden_tables() -> tuple[str, ...]:
    """The names of all undocumented tables."""
    return tuple(item.name for item in _all_objects() if item.hidden)
