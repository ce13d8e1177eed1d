"""Open a database for questions, and answer them.

The command, the shell and Python programs only call :func:`ask`. Datasette has its own connections,
so :mod:`inspect_db.datasette.queries` calls the same checks, conversion of parameters and notes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from itertools import chain, compress
from typing import Any

import apsw

from inspect_db import sources
from inspect_db.db.database import (
    NO_TEMPORARY_SPACE,
    DatabaseFileError,
    read_only_uri,
    readable_path,
    reading,
)
from inspect_db.db.record_reader import EvidenceReader, open_directory
from inspect_db.schema import schema_objects
from inspect_db.schema.coverage import lacking, statement_refusal
from inspect_db.sql import checks, functions, limit_notes, notes, parameters, search
from inspect_db.sql.catalogue import NamedQuery, QueryError, Table, named_queries
from inspect_db.sql.lexer import statements, tables_of, words_of
from inspect_db.values import SqlName, SqlValue, from_name

#: A named query, a table, or SQL.
Question = NamedQuery | Table | str


@contextmanager
def questioned(
    path: str, log_dir: str | sources.Source | None, attached: Mapping[str, str] | None = None
) -> Iterator[apsw.Connection]:
    """Open a read-only connection to a database and the ``attached`` databases.

    SQL statements cannot attach other files. ``payload()`` and similar functions read records below
    ``log_dir``. Without ``log_dir``, they raise an error. Raises :class:`Failure`.
    """
    with reading(path) as connection, _reader(log_dir) as reader:
        functions.register(connection, reader, connection.create_scalar_function)
        for schema, other in (attached or {}).items():
            attach(connection, schema, other)
        connection.authorizer = _allow
        # The handler lets Python react to Ctrl-C during a long statement.
        connection.set_progress_handler(lambda: False, 100_000)
        yield connection


@contextmanager
def _reader(log_dir: str | sources.Source | None) -> Iterator[EvidenceReader | None]:
    if log_dir is None:
        yield None
        return
    with sources.opened(log_dir) as source:
        open_directory(source.files(), walk=False).close()
        with closing(EvidenceReader(source.files())) as reader:
            yield reader


def _allow(operation: int, *_: object) -> int:
    denied = {apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH}
    return apsw.SQLITE_DENY if operation in denied else apsw.SQLITE_OK


@dataclass(frozen=True, slots=True)
class Reply:
    """An answer. Reading its ``rows`` can raise :class:`QueryError`.

    ``answer`` names the columns that answer the question, if they are known.
    """

    columns: tuple[str, ...]
    rows: Iterator[tuple[SqlValue, ...]]
    notes: tuple[str, ...]
    answer: tuple[str, ...] = ()


def ask(
    connection: apsw.Connection,
    question: Question,
    given: Mapping[str, Any],
    *,
    typed: bool = True,
) -> Reply:
    """Check a named query or SQL, and run it. Raises :class:`QueryError`.

    The values are text that a person has ``typed``, or else values that a program has chosen.
    Several statements have one answer only if all their rows have the same columns.
    """
    replies = list(ask_each(connection, question, given, typed=typed))
    if len(replies) == 1:
        return replies[0]
    filled = [
        replace(reply, rows=chain([first], reply.rows))
        for reply in replies
        if (first := next(reply.rows, None)) is not None
    ]
    if len({reply.columns for reply in filled}) > 1:
        raise QueryError(
            f"{len(filled)} statements return rows with different columns, but this form of output "
            "has room for one result; run each statement separately"
        )
    return Reply(
        (filled or replies)[-1].columns,
        chain.from_iterable(reply.rows for reply in filled),
        tuple(dict.fromkeys(note for reply in replies for note in reply.notes)),
    )


def ask_each(
    connection: apsw.Connection,
    question: Question,
    given: Mapping[str, Any],
    *,
    typed: bool = True,
) -> Iterator[Reply]:
    """Like :func:`ask`, but yield an answer for each statement that has one, and at least one."""
    try:
        if isinstance(question, NamedQuery):
            yield _named(connection, question, given)
            return
        if isinstance(question, Table):
            yield _table(connection, question, given)
            return
        if typed:
            parameters.require_values(question, given)
        answered = False
        *earlier, last = statements(question)
        for sql in earlier:
            reply = _statement(connection, sql, given, typed)
            words = words_of(sql)
            # Some pragmas repeat the value that they set.
            if reply.columns and not (words[0] == "pragma" and "=" in words):
                answered = True
                yield reply
            else:
                deque(reply.rows, 0)
        reply = _statement(connection, last, given, typed)
        if reply.columns or not answered:
            yield reply
    except apsw.Error as error:
        raise _failed(error) from None


def _named(connection: apsw.Connection, query: NamedQuery, given: Mapping[str, Any]) -> Reply:
    reader = functions.reader_of(connection)
    values: dict[str, SqlValue] = {}
    if search.is_search(query, given):
        found = search.answer(connection, reader, query, given)
        reply = Reply(found.columns, _rows(found.rows), found.notes, query.answer)
    else:
        query, values, said = _prepared(connection, search.with_evidence(query, reader), given)
        said += notes.on_query(connection, query, values)
        reply = Reply(*execute(connection, query.sql, values), tuple(said), query.answer)
    besides = search.on_journal(connection, reader, query, given)
    for note in search.ON_LOGS:
        besides += search.on_logs(connection, note, query, given)
    for check in limit_notes.CHECKS:
        besides += check(connection, query, values)
    return replace(reply, notes=(*reply.notes, *besides))


def _statement(
    connection: apsw.Connection, sql: str, given: Mapping[str, Any], typed: bool
) -> Reply:
    if refusal := statement_refusal(connection, sql):
        raise QueryError(refusal)
    adapted, values = parameters.prepared(connection, sql, given, typed=typed)
    columns, rows = execute(connection, adapted.sql, values)
    said = (*adapted.notes, *notes.on_escapes(sql, values), *notes.on_statement(connection, sql))
    said += notes.on_committed(connection, sql)
    namesakes = (named_queries().get(table) for _, table in tables_of(words_of(sql)))
    answer = tuple(column for query in namesakes if query for column in query.answer)
    return Reply(adapted.named(columns), rows, tuple(dict.fromkeys(said)), answer)


def _table(connection: apsw.Connection, table: Table, given: Mapping[str, Any]) -> Reply:
    reply = _statement(connection, table.sql(given), given, typed=True)
    if table.deprecated_columns:
        return reply
    # The statement cannot list the columns, because partial evidence refuses some by name.
    kept = [column not in schema_objects()[table.name].deprecated for column in reply.columns]
    rows = (tuple(compress(row, kept)) for row in reply.rows)
    return replace(reply, columns=tuple(compress(reply.columns, kept)), rows=rows)


def run(
    connection: apsw.Connection, query: NamedQuery, given: Mapping[str, str]
) -> tuple[tuple[str, ...], Iterator[tuple[SqlValue, ...]]]:
    """The columns and rows of a named query, without notes. Raises :class:`QueryError`."""
    query, values, _ = _prepared(connection, query, given)
    return execute(connection, query.sql, values)


def _prepared(
    connection: apsw.Connection, query: NamedQuery, given: Mapping[str, SqlName]
) -> tuple[NamedQuery, dict[str, SqlValue], list[str]]:
    """Check a query. Its other databases remain attached, because the rows are read later."""
    query, values, said = checks.checked(connection, query, given)
    for item in query.databases:
        attach(connection, item.name, from_name(given[item.name]))
        if message := checks.lack(connection, query, item.name):
            raise QueryError(f"{item.name}: {message}")
    return query, values, said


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
    except KeyError as error:
        raise QueryError(f"the statement has no value for the parameter {error}") from None
    except (apsw.Error, ValueError, TypeError, OverflowError) as error:
        raise QueryError(checks.with_nearest_columns(str(_failed(error)), sql)) from None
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
