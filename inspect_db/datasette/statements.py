"""Run one statement for Datasette, and fetch its rows within the limits of a response.

An ``AdaptedStatement`` is SQL that may have been rewritten to suit its parameters.
"""

import sqlite3
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Final

import datasette
from datasette.database import Results
from datasette.utils.asgi import BadRequest

from inspect_db.datasette import csv_files, queries
from inspect_db.datasette.request_state import (
    MAX_RESPONSE_BYTES,
    RequestState,
    memory_budget,
)
from inspect_db.db.database import ReadableFile
from inspect_db.sql.lexer import column_keys
from inspect_db.sql.notes.quoted_names import notes_on_quoted_names
from inspect_db.sql.parameters import AdaptedStatement
from inspect_db.sql.search import SearchResult

#: What a number, and each row, counts towards the memory limits in a long download.
_VALUE_BYTES: Final = 16


def _fetch(
    cursor: Iterable[Any], max_rows: int | None, request: RequestState | None, fetch_all: bool
) -> tuple[list[Any], bool]:
    """Return the rows of a query, and whether there are more rows.

    ``max_rows`` is the maximum number of rows to return. With ``fetch_all``, a download continues
    after that, until it reaches the limit of size or time.
    """
    rows: list[Any] = []
    total_bytes = 0
    truncated = False
    for row in cursor:
        size = sum(len(value) for value in row if isinstance(value, str | bytes))
        too_large = total_bytes + size > MAX_RESPONSE_BYTES
        if too_large and (request is None or request.csv or not request.query):
            raise BadRequest(
                f"The result has more than {MAX_RESPONSE_BYTES >> 20} MiB. "
                "Select fewer rows or columns."
            )
        truncated = too_large or len(rows) == max_rows
        if truncated:
            break
        rows.append(row)
        total_bytes += size
    if truncated and fetch_all:
        try:
            for extra_row in chain([row], cursor):
                total_bytes += sum(
                    len(value) if isinstance(value, str | bytes) else _VALUE_BYTES
                    for value in extra_row
                )
                if total_bytes + _VALUE_BYTES * len(rows) > MAX_RESPONSE_BYTES:
                    break
                rows.append(extra_row)
            else:
                truncated = False
        except sqlite3.OperationalError as error:
            if error.args != ("interrupted",):
                raise
    if request is not None and not memory_budget.reserve(request, total_bytes):
        raise BadRequest(
            "The server is sending other large responses. Retry, or select fewer rows."
        )
    return rows, truncated


def _create_row(names: Sequence[str], values: Iterable[Any]) -> Any:
    """Return a row of the class that this release of Datasette expects."""
    if hasattr(datasette, "Row"):  # the later pre-releases of 1.0
        return datasette.Row(values, datasette.rows.Columns(names))
    return datasette.utils.CustomRow(names, dict(zip(names, values, strict=True)))


def _as_text(row: Any) -> Any:
    """Convert binary values to text, because Datasette cannot write them to a CSV file."""
    if not any(isinstance(value, bytes) for value in row):
        return row
    texts = (
        csv_files.encode_blob_cell(value) if isinstance(value, bytes) else value for value in row
    )
    return _create_row(row.keys(), texts)


def _restore_column_names(statement: AdaptedStatement, results: Results, *, keyed: bool) -> Results:
    """Give the columns their original names, which adapting the statement can have changed.

    If the rows become JSON objects, they are ``keyed``, and each column needs its own name.
    """
    columns = [item[0] for item in results.description or ()]
    names = list(statement.restore_column_names(columns))
    names = column_keys(names) if keyed else names
    if names == columns:
        return results
    rows = results.rows
    if keyed:
        rows = [_create_row(names, row) for row in rows]
    return Results(rows, results.truncated, [(name,) for name in names])


@dataclass(frozen=True, slots=True)
class FetchOptions:
    """The limits of one statement, and the form of its rows."""

    request: RequestState | None
    seconds: float
    max_rows: int | None
    #: Does the client get these rows? The other statements of a request count or sample.
    is_main_query: bool
    #: Are the rows exported without a next page? Then a note must report omitted rows.
    is_download: bool
    fetch_all: bool
    #: Will each row become a JSON object with the column names as its keys?
    keyed: bool


def run_statement(
    connection: sqlite3.Connection, statement: AdaptedStatement, values: Any, options: FetchOptions
) -> Results:
    request = options.request
    # Close the cursor here. Otherwise, the garbage collector could close it in another thread,
    # and that thread would have to wait for the next query of this connection.
    with closing(connection.execute(statement.sql, values)) as cursor:
        rows, truncated = _fetch(cursor, options.max_rows, request, options.fetch_all)
        # Datasette 1.0 converts the rows to its own class, but only if the first one needs that.
        results = Results(rows, truncated, cursor.description)
        if request is not None and request.csv and not request.query:
            results.rows = list(map(_as_text, results.rows))
        return _restore_column_names(statement, results, keyed=options.keyed)


def _convert_search_result(
    connection: sqlite3.Connection, result: SearchResult, options: FetchOptions
) -> Results:
    # Datasette expects the rows of sqlite3, which take their names from a cursor.
    names = ", ".join(f'null as "{column}"' for column in result.columns)
    with closing(connection.execute(f"select {names}")) as cursor:
        converted = (sqlite3.Row(cursor, row) for row in result.rows)
        rows, truncated = _fetch(converted, options.max_rows, options.request, options.fetch_all)
        return Results(rows, truncated or result.stopped, cursor.description)


@dataclass
class ClientQuery:
    """A statement whose SQL or parameters can come from the client."""

    file: ReadableFile
    sql: str
    params: Any
    request: RequestState
    options: FetchOptions
    may_read_files: bool
    #: Notes can reveal data, so they wait here until the query has passed the permission check.
    pending: queries.ResponseNotes = field(default_factory=queries.ResponseNotes)

    def run(self, connection: sqlite3.Connection) -> Results:
        """Run the statement as a named query if it is one, and otherwise as ordinary SQL."""
        request, options = self.request, self.options
        if options.is_main_query and isinstance(self.params, dict):
            named = queries.prepare_named_query(
                connection,
                request.table,
                self.sql,
                self.params,
                self.pending,
                export=request.export,
                max_rows=None if options.fetch_all else options.max_rows,
                seconds=options.seconds,
                may_read_files=self.may_read_files,
            )
            if isinstance(named, SearchResult):  # a search has already run
                return _convert_search_result(connection, named, options)
            if named is not None:
                return run_statement(connection, *named, options)
        is_client_sql = request.pool == "sql" and request.table in {"", "-"}
        statement, values = queries.prepare_statement(
            connection, self.sql, self.params, entered_as_text=is_client_sql
        )
        self.pending.notes += statement.notes
        if isinstance(values, dict):
            self.pending.values = values
        results = run_statement(connection, statement, values, options)
        if options.is_main_query:  # Datasette puts the column of a filter in double quotes too
            self.pending.notes[:0] = notes_on_quoted_names(connection, self.sql)
        # Reject SQL that uses a column for which the build had no data.
        if options.is_main_query and is_client_sql:
            queries.require_available_columns(connection, self.file, self.sql)
        return results
