"""Recognise our databases among those of Datasette, and restrict their connections.

The file header of our databases contains our application ID and a schema version. The schema
version shows whether this release can read the database. The plugin does not change other
databases.

Clients can only read. The file is opened with ``mode=ro``, and an authorizer refuses everything
except reading this file.
"""

import sqlite3
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from inspect_db import sources
from inspect_db.datasette.connections import EvidenceDatabase
from inspect_db.datasette.jobs import EvidenceConnection, Signature, signature
from inspect_db.db import database as database_files
from inspect_db.db.record_reader import EvidenceReader, ReadRefused
from inspect_db.failure import Failure
from inspect_db.migrations import READABLE_VERSIONS
from inspect_db.sql import functions

#: Name of the plugin in Datasette. It is the name of the Python distribution.
PLUGIN: Final = "cursus-storage"
#: Maximum size of a value in bytes. The inventory of a large directory can be tens of MiB in size.
MAX_VALUE_BYTES: Final = 64 << 20
#: Operations that are allowed, because they only read data.
_ALLOWED: Final = {
    sqlite3.SQLITE_SELECT,
    sqlite3.SQLITE_READ,
    sqlite3.SQLITE_FUNCTION,
    sqlite3.SQLITE_RECURSIVE,
    sqlite3.SQLITE_TRANSACTION,
}
#: Functions of SQLite and of its shell that can access data outside of the database.
_FORBIDDEN_FUNCTIONS: Final = {"load_extension", "readfile", "writefile", "edit", "fts3_tokenizer"}
#: Pragmas that Datasette reads.
_PRAGMAS: Final = {
    *("database_list", "foreign_key_list", "function_list", "index_info", "index_list"),
    *("index_xinfo", "max_page_count", "page_count", "page_size", "schema_version"),
    *("table_info", "table_xinfo", "table_list", "application_id", "user_version"),
    *("encoding", "compile_options", "recursive_triggers", "cache_size", "query_only"),
}
#: Pragmas that may be set, because they affect only the connection.
_SETTABLE: Final = {"cache_size", "recursive_triggers"}
#: Pragmas whose argument names a table or index, and so sets nothing.
_TABLE_PRAGMAS: Final = {
    *("foreign_key_list", "index_info", "index_list", "index_xinfo", "table_info", "table_xinfo"),
}
#: The schema version of each path, cached with the signature (identity, size, time) of its file.
_versions: dict[str, tuple[Signature, int | None]] = {}


def database_version(path: str | None) -> int | None:
    """Return the schema version of the file at ``path``, or ``None`` if it is not our database."""
    current_file = signature(str(path)) if path else None
    if path is None or current_file is None:
        return None
    path = str(path)
    cached = _versions.get(path)
    if cached is None or cached[0] != current_file:
        cached = _versions[path] = (current_file, database_files.database_version(path))
    return cached[1]


def is_ours(datasette: Any, name: str) -> bool:
    """Is the database with this name one of ours, and can this release read it?"""
    database = datasette.databases.get(name)
    return database is not None and database_version(database.path) in READABLE_VERSIONS


def list_ours(datasette: Any) -> Iterator[tuple[str, Any]]:
    """Yield each of our databases that this release can read, with its name."""
    for name, database in datasette.databases.items():
        if database_version(database.path) in READABLE_VERSIONS:
            yield name, database


def remove_copies(datasette: Any) -> None:
    """Remove the temporary copies through which older databases are read."""
    for database in datasette.databases.values():
        if isinstance(database, EvidenceDatabase):
            database.file.remove_copy()


def reopen_ours(datasette: Any) -> None:
    """Open each of our databases as :class:`EvidenceDatabase`."""
    for name, database in list(datasette.databases.items()):
        if isinstance(database, EvidenceDatabase) or database_version(database.path) is None:
            continue
        replacement = EvidenceDatabase(datasette, database.path, database.is_mutable)
        datasette.remove_database(name)
        datasette.add_database(replacement, name=name, route=database.route)


# -- connections -----------------------------------------------------------------------------


def prepare_connection(connection: Any, datasette: Any, name: str) -> None:
    """Add functions and limits to a connection to one of our databases."""
    database = datasette.databases.get(name)
    if database is None:
        return
    # If another file has replaced one of our databases, the limits still apply.
    if not isinstance(database, EvidenceDatabase) and database_version(database.path) is None:
        return
    functions.register(
        connection, reader_of(datasette, name), partial(_register_function, connection)
    )
    connection.execute("pragma query_only = 1")
    connection.setlimit(sqlite3.SQLITE_LIMIT_ATTACHED, 0)
    connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, MAX_VALUE_BYTES)
    connection.set_authorizer(_authorize)


def evidence_of(datasette: Any, name: str) -> str | None:
    """The log directory in the configuration of this database, or ``None``."""
    config = datasette.plugin_config(PLUGIN, database=name) or {}
    evidence = config.get("evidence")
    return str(evidence) if evidence else None


def backup_of(datasette: Any, name: str) -> str | None:
    """The name of the database with which this one is to be compared, or ``None``."""
    other = (datasette.plugin_config(PLUGIN, database=name) or {}).get("compare_with")
    return str(other) if other and other != name else None


def reader_of(datasette: Any, name: str) -> EvidenceReader | None:
    """Create a reader for the log directory or archive of this database, if one is configured."""
    evidence = evidence_of(datasette, name)
    if evidence is None:
        return None
    try:
        return EvidenceReader(sources.open_cached_source(evidence).require_files())
    except Failure:
        return EvidenceReader(evidence)  # pages still work, and each read reports the problem


def _register_function(
    connection: Any, name: str, function: Callable[..., Any], arguments: int
) -> None:
    """Register an SQL function, and store the message of its first error in the connection."""

    def call(*values: Any) -> Any:
        try:
            return function(*values)
        except ReadRefused as error:
            if not isinstance(connection, EvidenceConnection):
                raise
            # If the exception were raised here, SQLite would replace its message.
            connection.refusal = connection.refusal or str(error)
            connection.interrupt()
            return None
        except sqlite3.OperationalError as error:
            if error.args != ("interrupted",):
                raise
            connection.interrupt()  # the time limit has ended a statement of this function
            return None

    connection.create_function(name, arguments, call, deterministic=True)


def _authorize(
    action: int, first: str | None, second: str | None, database: str | None, _: str | None
) -> int:
    """Allow only reading. This is the callback of SQLite's authorizer.

    For a function, ``second`` is its name. For a pragma, ``first`` is its name and ``second`` its
    argument.
    """
    if action == sqlite3.SQLITE_FUNCTION:
        return (
            sqlite3.SQLITE_DENY
            if (second or "").lower() in _FORBIDDEN_FUNCTIONS
            else sqlite3.SQLITE_OK
        )
    if action == sqlite3.SQLITE_PRAGMA:
        name = (first or "").lower()
        settable = second is None or name in _SETTABLE or name in _TABLE_PRAGMAS
        return sqlite3.SQLITE_OK if name in _PRAGMAS and settable else sqlite3.SQLITE_DENY
    return sqlite3.SQLITE_OK if action in _ALLOWED else sqlite3.SQLITE_DENY
