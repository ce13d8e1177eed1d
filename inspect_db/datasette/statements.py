"""Run one statement for Datasette, and fetch its rows within the limits of a response.

An ``AdaptedStatement`` is SQL that may have been rewritten to suit its parameters.
"""

import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from typing import Any, Final

import datasette
from datasette.database import Results
from datasette.utils.asgi import BadRequest

from inspect_db.datasette import csv_files, queries
from inspect_db.datasette.next_rows import Place, RowRange, read_place
from inspect_db.datasette.request_state import (
    MAX_RESPONSE_BYTES,
    RequestState,
    memory_budget,
)
from inspect_db.sql.parameters import AdaptedStatement
from inspect_db.sql.search import SearchResult
from inspect_db.sql.statement import NoteFinder, prepare_statement
from inspect_db.syntax.lexer import column_keys
from inspect_db.syntax.structure import sources_of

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
    #: The number of rows that earlier responses have had.
    skip: int = 0


def run_statement(
    connection: sqlite3.Connection, statement: AdaptedStatement, values: Any, options: FetchOptions
) -> Results:
    request = options.request
    # Close the cursor here. Otherwise, the garbage collector could close it in another thread,
    # and that thread would have to wait for the next query of this connection.
    with closing(connection.execute(statement.sql, values)) as cursor:
        rows, truncated = _fetch(
            islice(cursor, options.skip, None), options.max_rows, request, options.fetch_all
        )
        # Datasette 1.0 converts the rows to its own class, but only if the first one needs that.
        results = Results(rows, truncated, cursor.description)
        if request is not None and request.csv and not request.query:
            results.rows = list(map(_as_text, results.rows))
        return _restore_column_names(statement, results, keyed=options.keyed)


def _convert_search_result(
    connection: sqlite3.Connection, result: SearchResult, start: Place, options: FetchOptions
) -> tuple[Results, Place | None]:
    """Return the rows of a search that fit into a response, and the place of the next ones."""
    # Datasette expects the rows of sqlite3, which take their names from a cursor.
    names = ", ".join(f'null as "{column}"' for column in result.columns)
    skipped = sum(1 for _ in islice(result.rows, start.skip))
    with closing(connection.execute(f"select {names}")) as cursor:
        converted = (sqlite3.Row(cursor, row) for row in result.rows)
        rows, truncated = _fetch(converted, options.max_rows, options.request, options.fetch_all)
        results = Results(rows, truncated or result.stopped, cursor.description)
    following = start.after(len(rows))
    if truncated:  # not all hits fit, so the next response repeats this part of the search
        return results, following
    if result.stopped:
        return results, replace(following, skip=start.skip - skipped, record=result.stopped_at)
    return results, None


@dataclass
class ClientQuery:
    """A statement whose SQL or parameters can come from the client."""

    sql: str
    params: Any
    request: RequestState
    options: FetchOptions
    may_read_files: bool
    #: Notes can reveal data, so they wait here until the query has passed the permission check.
    pending: queries.ResponseNotes = field(default_factory=queries.ResponseNotes)

    def list_note_finders(self, rows: Sequence[Any]) -> list[NoteFinder]:
        """The searches for notes on a result with these rows."""
        return queries.list_note_finders(
            rows, self.pending, self.options.seconds, self.may_read_files
        )

    def run(self, connection: sqlite3.Connection) -> Results:
        """Run the statement. A query of the client continues at the place that ``_next`` names."""
        request, options = self.request, self.options
        if not (options.is_main_query and request.is_unpaginated and isinstance(self.params, dict)):
            return self._run_sql(connection, options)
        start = read_place(connection, self.params.get("_next"))
        options = replace(options, skip=start.skip)
        named = queries.prepare_named_query(
            connection,
            request.table,
            self.sql,
            self.params,
            self.pending,
            start=start,
            export=request.export,
            max_rows=None if options.fetch_all else options.max_rows,
            seconds=options.seconds,
            may_read_files=self.may_read_files,
        )
        if isinstance(named, SearchResult):  # a search has already run
            results, following = _convert_search_result(connection, named, start, options)
        else:
            if named is None:
                results = self._run_sql(connection, options)
            else:
                results = run_statement(connection, *named, options)
            following = start.after(len(results.rows)) if results.truncated else None
        if following == start:  # no row has fitted, so the next response would be this one
            following = start.after(1)
            self.pending.notes.append(
                f"row {following.rows_before:,} is left out, because it has more than "
                f"{MAX_RESPONSE_BYTES >> 20} MiB. `inspect-db query` prints it."
            )
        request.response.rows = RowRange(start, len(results.rows), following)
        return results

    def _run_sql(self, connection: sqlite3.Connection, options: FetchOptions) -> Results:
        """Run a statement that is not a named query."""
        request = self.request
        is_client_sql = request.pool == "sql" and request.table in {"", "-"}
        values = {} if self.params is None else self.params
        if not isinstance(values, Mapping):  # only Datasette's own lookups pass a list
            return run_statement(connection, AdaptedStatement(self.sql, {}), values, options)
        # A query in Datasette's metadata has a name of its own, and is as free as a client's.
        is_table_page = ("main", request.table.lower()) in sources_of(self.sql)
        statement = self.pending.statement = prepare_statement(
            connection,
            self.sql,
            dict(values.items()),
            entered_as_text=is_client_sql,
            is_generated=is_table_page or not options.is_main_query,
            is_main_query=options.is_main_query,
            may_read_files=self.may_read_files,
        )
        self.pending.notes += statement.adapted.notes
        return run_statement(connection, statement.adapted, statement.values, options)
