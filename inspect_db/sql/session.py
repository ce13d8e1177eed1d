"""Open a database for queries, with SQL functions that read records."""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Final

import apsw

from inspect_db import sources
from inspect_db.database import (
    NO_TEMPORARY_SPACE,
    DatabaseFileError,
    read_only_uri,
    readable_path,
    reading,
)
from inspect_db.reading import EvidenceReader, open_directory
from inspect_db.schema.coverage import coverage_of, lacking, statement_refusal
from inspect_db.sql import functions
from inspect_db.sql.catalogue import NamedQuery, QueryError, deprecated_queries, named_queries
from inspect_db.values import SqlValue

#: Parameters whose value must exist in the database. Each has a noun for messages, and SQL that
#: returns all valid values.
_NAMED: Final[Mapping[str, tuple[str, str]]] = {
    "group": (
        "group",
        "select group_name from group_lives union select group_name from _histories "
        "union select group_name from historical_offsets",
    ),
    "topic": (
        "topic",
        "select topic from topics union select topic from partitions "
        "union select topic from group_lives union select topic from _histories "
        "union select topic from historical_offsets union select topic from staged_offsets",
    ),
    "transaction": (
        "transactional id",
        "select transactional_id from transactions "
        "union select transactional_id from transaction_partitions "
        "union select transactional_id from journal_frames",
    ),
}


@contextmanager
def questioned(
    path: str, log_dir: str | None, attached: Mapping[str, str] | None = None
) -> Iterator[apsw.Connection]:
    """Open a read-only connection to a database and the ``attached`` databases.

    SQL statements cannot attach other files. ``payload()`` and similar functions read records below
    ``log_dir``. Without ``log_dir``, they raise an error. Raises :class:`Failure`.
    """
    with reading(path) as connection, _reader(log_dir) as reader:
        functions.register(connection, reader, connection.create_scalar_function)
        for name, other in (attached or {}).items():
            attach(connection, name, other)
        connection.authorizer = _allow
        # The handler lets Python react to Ctrl-C during a long statement.
        connection.set_progress_handler(lambda: False, 100_000)
        yield connection


@contextmanager
def _reader(log_dir: str | None) -> Iterator[EvidenceReader | None]:
    if log_dir is None:
        yield None
        return
    with sources.opened(log_dir) as source:
        open_directory(source.files(), walk=False).close()
        with closing(EvidenceReader(source.files())) as reader:
            yield reader


def require_known(connection: apsw.Connection, sql: str) -> None:
    """Raise :class:`QueryError` if a statement of a user needs more than the evidence had."""
    try:
        refusal = statement_refusal(connection, sql)
    except apsw.Error as error:
        raise QueryError(str(error)) from None
    if refusal is not None:
        raise QueryError(refusal)


def _allow(operation: int, *_: object) -> int:
    denied = {apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH}
    return apsw.SQLITE_DENY if operation in denied else apsw.SQLITE_OK


def run(
    connection: apsw.Connection, query: NamedQuery, given: Mapping[str, str]
) -> tuple[tuple[str, ...], Iterator[tuple[SqlValue, ...]]]:
    """Run a query, and return the column names and the rows. Raises :class:`QueryError`.

    Other databases remain attached, because the rows are read after this function returns.
    """
    old = deprecated_queries().get(query.name)
    if old and any(item.name in given for item in {*old.parameters} - {*query.parameters}):
        query = old
    values = query.bind(given)
    _check(connection, query, "main")
    # If the query also reads another database, a name might be only in that database.
    # A deprecated query answers with no rows, as it did when it was released.
    if not query.databases and query.name in named_queries():
        _check_names(connection, {key: values[key] for key in given if key in _NAMED})
    for item in query.databases:
        attach(connection, item.name, given[item.name])
        _check(connection, query, item.name)
    return execute(connection, query.sql, values)


def _check(connection: apsw.Connection, query: NamedQuery, schema: str) -> None:
    """Raise :class:`QueryError` if the database lacks data that the query needs."""
    coverage = coverage_of(connection, schema)
    if coverage and (refusal := coverage.refusal(query.name)):
        raise QueryError(refusal if schema == "main" else f"{schema}: {refusal}")
    ((records, payload_bytes, version),) = connection.execute(
        f"select records, payload_bytes, schema_version from {schema}.build"
    ).fetchall()
    missing = query.missing(str(records), int(str(payload_bytes)), int(str(version)))
    if missing is not None:
        raise QueryError(missing if schema == "main" else f"{schema}: {missing}")


def _check_names(connection: apsw.Connection, given: Mapping[str, SqlValue]) -> None:
    """Raise :class:`QueryError` if a name does not exist in the database."""
    for parameter, value in given.items():
        what, names = _NAMED[parameter]
        if coverage := coverage_of(connection):
            selects = names.split(" union ")
            names = " union ".join(it for it in selects if it.split()[-1] in coverage.tables)
        known_names = f"with known(name) as ({names}) select name from known"
        found = connection.execute(f"{known_names} where name = ?", (value,))
        if found.fetchone() is None:
            known = connection.execute(f"{known_names} limit 1000")
            texts = [str(name) for (name,) in known if isinstance(name, str)]
            near = difflib.get_close_matches(str(value), texts, n=1)
            hint = f"; did you mean {near[0]!r}?" if near else ""
            raise QueryError(f"the database has no {what} {str(value)!r}{hint}")


def attach(connection: apsw.Connection, schema: str, path: str) -> None:
    """Attach another database with the name ``schema``.

    Raises :class:`QueryError` unless this release can read it.
    """
    try:
        readable = readable_path(path)
    except DatabaseFileError as error:
        raise QueryError(str(error)) from None
    authorizer, connection.authorizer = connection.authorizer, None
    try:
        if schema in connection.db_names():
            connection.execute(f'detach "{schema}"')
        connection.execute(f'attach ? as "{schema}"', (read_only_uri(readable),))
    except apsw.Error as error:
        raise QueryError(f"{path} cannot be attached: {error}") from None
    finally:
        connection.authorizer = authorizer


def execute(
    connection: apsw.Connection, sql: str, values: Mapping[str, SqlValue] | None = None
) -> tuple[tuple[str, ...], Iterator[tuple[SqlValue, ...]]]:
    """Run one statement. Raises :class:`QueryError` with the error message from SQLite."""
    columns: list[str] = []

    def described(at: apsw.Cursor, _: str, __: object) -> bool:
        columns[:] = [str(item[0]) for item in at.get_description()]
        return True

    try:
        cursor = connection.cursor()
        cursor.exec_trace = described
        rows = iter(cursor.execute(sql, dict(values) if values else None))
    except (apsw.Error, ValueError, TypeError, OverflowError) as error:
        raise _failed(error) from None
    return tuple(columns), _rows(rows)


def _rows(rows: Iterator[tuple[SqlValue, ...]]) -> Iterator[tuple[SqlValue, ...]]:
    try:
        yield from rows
    except (apsw.Error, ValueError) as error:
        raise _failed(error) from None


def _failed(error: Exception) -> QueryError:
    if isinstance(error, apsw.FullError):  # temporary files have filled the disk
        return QueryError(NO_TEMPORARY_SPACE)
    return QueryError(lacking(error) or str(error))
