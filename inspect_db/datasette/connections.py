"""Open our databases in Datasette, and limit the cost of a request.

:class:`EvidenceDatabase` overrides the documented methods of Datasette's ``Database`` that use the
file. It does not use private members. There are three differences:

- Datasette keeps connections open, but a build or an update replaces the file. So before each use,
  a connection to an old file is replaced.
- There are three thread pools: for our pages, for Datasette's tables, and for SQL
  from clients. So SQL from a client cannot delay other pages. If a client disconnects, its query is
  stopped.
- The values in one response have at most :data:`MAX_RESPONSE_BYTES` bytes. The values in all
  unsent responses have at most :data:`MAX_UNSENT_BYTES` bytes.

Start with :meth:`EvidenceDatabase.execute`. Datasette passes it only SQL, so our middleware puts
what it knows about the HTTP request into a context variable, as a :class:`RequestState`. The
statement runs in a thread, which records the tables that it reads. The result is released only if
the user may view them. Finally, *notes* (warnings such as "the result is incomplete") are left in
the request's state, from where the page or download takes them.

*Evidence* is the log directory from which a database was built. A *named query* comes with the
program, and appears in Datasette as a table name that begins with ``QUERY_PREFIX``. An
``AdaptedStatement`` is SQL that may have been rewritten to suit the stored form of its parameters.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
import stat
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any, Final, Literal

from datasette import Forbidden
from datasette.database import Database, QueryInterrupted, Results
from datasette.utils import CustomRow
from datasette.utils.asgi import BadRequest

from inspect_db.compat.in_place import HIDDEN_KEYS, add_missing_columns
from inspect_db.datasette import csv_files, permissions, queries
from inspect_db.datasette.metadata import LABELS
from inspect_db.datasette.urls import QUERY_PREFIX, PageUrls
from inspect_db.db.database import (
    READABLE_VERSIONS,
    DatabaseFileError,
    database_version,
    read_only_uri,
    readable_path,
)
from inspect_db.schema import hidden_tables
from inspect_db.schema.coverage import missing_evidence_message
from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.checks import add_column_suggestions
from inspect_db.sql.lexer import column_keys
from inspect_db.sql.parameters import AdaptedStatement
from inspect_db.sql.qualified_names import redirect_to_view
from inspect_db.sql.search import SEARCHES, SearchResult
from inspect_db.sql.table_limits import fold_unrelated_notes

#: Maximum size in bytes of the values in one response. This is enough for 100 payloads of 64 KiB.
MAX_RESPONSE_BYTES: Final = 8 << 20
#: Maximum size in bytes of the values in all unsent responses. The same values need more memory as
#: JSON.
MAX_UNSENT_BYTES: Final = 24 << 20
#: What a number, and each row, counts towards these limits in a long download.
_VALUE_BYTES: Final = 16
#: Number of SQLite instructions between two checks of the time limit.
_INSTRUCTIONS: Final = 10_000

#: Tables that SQLite uses internally.
_STATISTICS: Final = ("sqlite_stat1", "sqlite_stat4")
#: Views that were tables in an earlier release. Their rows keep their URLs.
_VIEW_KEYS: Final = {
    "consumer_records": ["file_id", "position"],
    "snapshots": ["file_id", "position"],
    "snapshot_offsets": ["file_id", "position", "partition"],
}

#: The thread pool of a request: our pages, Datasette's tables, or SQL from a client.
PoolName = Literal["page", "table", "sql"]
#: The device, inode, size and modification time of a file.
Signature = tuple[int, int, int, int]


def signature(path: str) -> Signature | None:
    """Values that identify the file at ``path``, or ``None`` if it is not a regular file."""
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return None
    if not stat.S_ISREG(status.st_mode):
        return None  # opening a pipe could block
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns


# -- memory limits -------------------------------------------------------------------------


@dataclass
class RequestState:
    """What the middleware knows about a request, and the memory that its response uses."""

    pool: PoolName
    #: Is it a named query, or has it SQL from the client? Such a page can say that rows were
    #: omitted. On other pages, a response that is too large is an error.
    query: bool = False
    csv: bool = False
    #: The requested table or named query.
    table: str = ""
    #: Does the client ask for data, such as JSON or CSV, instead of HTML?
    export: bool = False
    database: str | None = None
    urls: PageUrls | None = None
    is_single_row: bool = False
    has_facets: bool = False
    #: Datasette's ``_shape`` of JSON. It is empty for the default.
    shape: str | None = None
    #: Counts towards :data:`MAX_UNSENT_BYTES` until the request has ``ended``.
    reserved_bytes: int = 0
    ended: bool = False
    response: queries.ResponseNotes = field(default_factory=queries.ResponseNotes)

    @property
    def is_unpaginated(self) -> bool:
        """Is the request for SQL or a named query? These have no next page, unlike a table."""
        # In the URL of SQL from a client, the table is empty (Datasette 0.65) or "-" (1.0).
        return self.query and (self.table in {"", "-"} or self.table.startswith(QUERY_PREFIX))


class _MemoryBudget:
    """Counts the bytes of the values in all unsent responses."""

    def __init__(self) -> None:
        self._held = 0
        self._lock = threading.Lock()

    def reserve(self, request: RequestState, size: int) -> bool:
        """Count more bytes for a response. Return False if this would exceed the limit."""
        if request.csv:  # CSV is sent in parts, so count only the largest part
            size = max(size - request.reserved_bytes, 0)
        with self._lock:
            if request.ended:
                return True  # the client has disconnected, so the response is discarded
            if self._held + size > MAX_UNSENT_BYTES:
                return False
            self._held += size
            request.reserved_bytes += size
            return True

    def release(self, request: RequestState) -> None:
        """Subtract the bytes of a response that was sent or cancelled."""
        with self._lock:
            self._held -= request.reserved_bytes
            request.reserved_bytes, request.ended = 0, True


_memory: Final = _MemoryBudget()
_current: Final[ContextVar[RequestState | None]] = ContextVar("cursus_request", default=None)


def current_request() -> RequestState | None:
    """Return the current request, or ``None`` if it is not for one of our databases."""
    return _current.get()


@contextmanager
def track_request(request: RequestState) -> Iterator[None]:
    """Make ``request`` the current request, and release its memory when the response is sent."""
    token = _current.set(request)
    try:
        yield
    finally:
        _current.reset(token)
        _memory.release(request)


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
    if request is not None and not _memory.reserve(request, total_bytes):
        raise BadRequest(
            "The server is sending other large responses. Retry, or select fewer rows."
        )
    return rows, truncated


def _as_text(row: Any) -> Any:
    """Convert binary values to text, because Datasette cannot write them to a CSV file."""
    if not any(isinstance(value, bytes) for value in row):
        return row
    texts = (
        csv_files.encode_blob_cell(value) if isinstance(value, bytes) else value for value in row
    )
    return CustomRow(row.keys(), dict(zip(row.keys(), texts, strict=True)))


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
        rows = [CustomRow(names, dict(zip(names, row, strict=True))) for row in rows]
    return Results(rows, results.truncated, [(name,) for name in names])


@dataclass(frozen=True, slots=True)
class _FetchOptions:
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


def _run_statement(
    connection: sqlite3.Connection, statement: AdaptedStatement, values: Any, options: _FetchOptions
) -> Results:
    request = options.request
    # Close the cursor here. Otherwise, the garbage collector could close it in another thread,
    # and that thread would have to wait for the next query of this connection.
    with closing(connection.execute(redirect_to_view(connection, statement.sql), values)) as cursor:
        rows, truncated = _fetch(cursor, options.max_rows, request, options.fetch_all)
        if request is not None and request.csv and not request.query:
            rows = list(map(_as_text, rows))
        results = Results(rows, truncated, cursor.description)
        return _restore_column_names(statement, results, keyed=options.keyed)


def _convert_search_result(
    connection: sqlite3.Connection, result: SearchResult, options: _FetchOptions
) -> Results:
    # Datasette expects the rows of sqlite3, which take their names from a cursor.
    names = ", ".join(f'null as "{column}"' for column in result.columns)
    with closing(connection.execute(f"select {names}")) as cursor:
        converted = (sqlite3.Row(cursor, row) for row in result.rows)
        rows, truncated = _fetch(converted, options.max_rows, options.request, options.fetch_all)
        return Results(rows, truncated or result.stopped, cursor.description)


@dataclass
class _ClientQuery:
    """A statement whose SQL or parameters can come from the client."""

    database_path: str
    sql: str
    params: Any
    request: RequestState
    options: _FetchOptions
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
                return _run_statement(connection, *named, options)
        is_client_sql = request.pool == "sql" and request.table in {"", "-"}
        statement, values = queries.prepare_statement(
            connection, self.sql, self.params, entered_as_text=is_client_sql
        )
        self.pending.notes += statement.notes
        if isinstance(values, dict):
            self.pending.values = values
        results = _run_statement(connection, statement, values, options)
        # Reject SQL that uses a column for which the build had no data.
        if options.is_main_query and is_client_sql:
            queries.require_available_columns(connection, self.database_path, self.sql)
        return results


def _note_missing_facet(request: RequestState | None, seconds: float) -> None:
    """Say that a requested facet has timed out, which Datasette 0.65 leaves out of its JSON."""
    note = (
        f"a facet is missing, because counting its values took more than {seconds * 1000:,.0f} ms. "
        "Filter the rows first, or count them with inspect-db query, which has no time limit."
    )
    if request is not None and request.has_facets and note not in request.response.notes:
        request.response.notes.append(note)


# -- connections ---------------------------------------------------------------------------


class EvidenceConnection(sqlite3.Connection):
    """A connection that knows which file it has opened, and can report the tables that it reads.

    ``refusal`` is the error message of an SQL function that failed. ``conversion_error`` says why
    an older database still has its own schema.
    """

    file_signature: Signature | None = None
    refusal: str | None = None
    conversion_error: str | None = None
    _authorizer: Callable[..., int] | None = None

    def set_authorizer(self, authorizer_callback: Callable[..., int] | None) -> None:
        """Set the function that allows or refuses each operation."""
        self._authorizer = authorizer_callback
        super().set_authorizer(authorizer_callback)

    def note_reads(self, reads: set[str]) -> None:
        """Add each table that is read from now on to ``reads``.

        Setting an authorizer makes SQLite compile cached statements again, so these are covered
        too.
        """

        def authorize(action: int, first: Any, second: Any, database: Any, view: Any) -> int:
            permissions.note_read(reads, action, first, second, view)
            if self._authorizer is None:
                return sqlite3.SQLITE_OK
            return self._authorizer(action, first, second, database, view)

        super().set_authorizer(authorize)


@dataclass
class _ThreadConnection:
    """Closes a thread's connection when the thread replaces it or exits.

    The garbage collector never frees the connection: its SQL functions refer to it, and sqlite3
    does not report that cycle.
    """

    connection: sqlite3.Connection

    def __del__(self) -> None:
        self.connection.close()


class InvalidQuery(sqlite3.OperationalError, BadRequest):  # type: ignore[misc]  # no types
    """SQLite rejects the SQL or a parameter. Datasette returns the HTTP status 400."""


class _Job:
    """A function that a thread calls for one request, and its time limit."""

    def __init__(self, function: Callable[[Any], Any], seconds: float) -> None:
        self.function = function
        self.seconds = seconds
        self.abandoned = False
        self.reads: set[str] = set()

    def run(self, connection: EvidenceConnection) -> Any:
        """Call the function. SQLite stops after the time limit or when the client disconnects."""
        deadline = time.monotonic() + self.seconds
        connection.refusal = None
        connection.note_reads(self.reads)
        connection.set_progress_handler(
            lambda: self.abandoned or time.monotonic() > deadline, _INSTRUCTIONS
        )
        try:
            result = self.function(connection)
        except MemoryError:
            raise sqlite3.OperationalError("The query needs too much memory.") from None
        except Exception as error:
            connection.refusal = connection.refusal or missing_evidence_message(error)
            if connection.conversion_error and "no such " in str(error):
                connection.refusal = f"{error}. The likely cause: {connection.conversion_error}"
            if connection.refusal is None:
                raise
        finally:
            connection.set_progress_handler(None, _INSTRUCTIONS)
        if connection.refusal is not None:
            raise sqlite3.OperationalError(connection.refusal) from None
        return result


class EvidenceDatabase(Database):  # type: ignore[misc]  # Datasette has no types
    """A read-only database in Datasette that always uses the current file."""

    def __init__(self, datasette: Any, path: str, is_mutable: bool) -> None:
        super().__init__(datasette, path=path, is_mutable=is_mutable)
        self._thread_local = threading.local()
        self._pools: dict[PoolName, ThreadPoolExecutor] = {}

    @property
    def size(self) -> int:
        """The size of the current file in bytes, or 0 if there is no file."""
        current_file = signature(self.path)
        return current_file[2] if current_file is not None else 0

    @property
    def mtime_ns(self) -> int | None:
        """The modification time of the current file, or ``None`` if there is no file."""
        current_file = signature(self.path)
        return current_file[3] if current_file is not None else None

    async def hidden_table_names(self) -> list[str]:
        """The tables that Datasette does not list."""
        return [*hidden_tables(), *_STATISTICS]

    async def view_names(self) -> list[str]:
        """The views that Datasette lists. It has no hidden views, but serves unlisted ones."""
        return [name for name in await super().view_names() if name not in hidden_tables()]

    async def label_column_for_table(self, table: str) -> str | None:
        """The column that other tables show when they refer to a row of this table."""
        return LABELS.get(table)

    async def table_counts(self, limit: int = 10) -> Any:
        """Count the rows of every table, without our permission check.

        Datasette 1.0 calls this on the page of a query, and hides the denied tables itself.
        """
        with permissions.checking_as(None):
            return await super().table_counts(limit)

    async def primary_keys(self, table: str) -> list[str]:
        """The columns in the URL of a row. The page of a whole view needs none."""
        request = _current.get()
        if request is not None and request.is_single_row and table in _VIEW_KEYS:
            return list(_VIEW_KEYS[table])
        keys = list(await super().primary_keys(table))
        if not keys and table in HIDDEN_KEYS and await self.table_exists(table):
            return list(HIDDEN_KEYS[table])
        return keys

    def connect(self, write: bool = False) -> sqlite3.Connection:
        """Open the file for reading.

        If the file does not exist, open an empty database. Datasette reads the schema of every
        database for every page, and an error here would break all pages.
        """
        if write:
            raise sqlite3.OperationalError("a database is read-only")
        current_file = signature(self.path)
        path, conversion_error = str(self.path), None
        is_readable = database_version(path) in READABLE_VERSIONS
        try:
            path = readable_path(path, self) if is_readable else path
        except DatabaseFileError as error:  # Datasette can still show the tables as they are
            conversion_error = str(error)
        connection = sqlite3.connect(
            read_only_uri(path) if current_file is not None else ":memory:",
            uri=current_file is not None,
            check_same_thread=False,
            factory=EvidenceConnection,
        )
        connection.file_signature = current_file
        connection.row_factory = sqlite3.Row
        connection.text_factory = partial(str, encoding="utf-8", errors="replace")
        # At their first use, SQLite 3.40 asks the authorizer whether it may update the schema,
        # although it writes nothing. So use these read-only functions before there is one.
        with suppress(sqlite3.Error):  # a damaged file is reported by the statement that reads it
            connection.execute("select 1 from json_each('[]'), json_tree('[]')").fetchall()
        try:
            if is_readable:
                add_missing_columns(connection)
        except sqlite3.Error as error:
            conversion_error = f"{path} cannot be read ({error})"
        connection.conversion_error = conversion_error
        # This import makes Datasette load our hooks, so our package must already be imported.
        from datasette.plugins import pm

        pm.hook.prepare_connection(conn=connection, database=self.name, datasette=self.ds)
        return connection

    def _connection(self) -> Any:
        """The connection of this thread to the current file."""
        current = getattr(self._thread_local, "current", None)
        if current is None or current.connection.file_signature != signature(self.path):
            current = self._thread_local.current = _ThreadConnection(self.connect())
        return current.connection

    async def execute_fn(
        self,
        fn: Callable[[sqlite3.Connection], Any],
        seconds: float | None = None,
        *,
        check_tables: bool = True,
    ) -> Any:
        """Run ``fn`` on a connection to the current file.

        If ``fn`` has read a table that the user may not view, ``Forbidden`` replaces its result or
        its own error. Without ``check_tables``, Datasette has checked the tables itself, and only
        reads of the log directory are checked here.
        """
        job = _Job(fn, seconds or self.ds.setting("sql_time_limit_ms") / 1000)
        try:
            return await self._run(job)
        except asyncio.CancelledError:
            job.reads = set()  # nobody receives the result
            raise
        finally:
            reads = job.reads if check_tables else job.reads & {permissions.EVIDENCE}
            await permissions.require(self.ds, self.name, reads)

    async def _run(self, job: _Job) -> Any:
        threads = self.ds.setting("num_sql_threads")
        if not threads:
            return job.run(self._connection())
        request = _current.get()
        pool = request.pool if request else "page"
        if pool not in self._pools:
            self._pools[pool] = ThreadPoolExecutor(threads, f"cursus-{pool}")
        future = self._pools[pool].submit(lambda: job.run(self._connection()))
        try:
            return await asyncio.wrap_future(future)
        finally:
            job.abandoned = True

    async def execute_isolated_fn(self, fn: Callable[[sqlite3.Connection], Any]) -> Any:
        """Run ``fn`` on a separate connection. ``fn`` can change the limits of that connection."""

        def isolated(_: sqlite3.Connection) -> Any:
            connection = self.connect()
            try:
                return fn(connection)
            finally:
                connection.close()

        return await self.execute_fn(isolated)

    async def execute(
        self,
        sql: str,
        params: Any = None,
        truncate: bool = False,
        custom_time_limit: int | None = None,
        page_size: int | None = None,
        log_sql_errors: bool = True,
    ) -> Results:
        """Run one statement as Datasette does, but limit the size of the result.

        Datasette sets ``truncate`` only for the main query, whose rows the client gets.
        """
        request = _current.get()
        options = self._choose_fetch_options(request, truncate, custom_time_limit, page_size)
        # For the page of a named query, Datasette 1.0 also counts the rows of all tables.
        is_row_count = (
            request is not None and request.table.startswith(QUERY_PREFIX) and not truncate
        )
        state = permissions.current_state()
        check_tables = bool(state and state.check_tables) and not is_row_count
        try:
            if request is None or request.pool == "page":
                # No part of this statement comes from a form, so it runs unchanged.
                statement, values = AdaptedStatement(sql, {}), {} if params is None else params
                return await self.execute_fn(
                    lambda connection: _run_statement(connection, statement, values, options),
                    options.seconds,
                    check_tables=check_tables,
                )
            may_read_files = truncate and await self._may_search_files(request)
            query = _ClientQuery(
                database_path=str(self.path),
                sql=sql,
                params=params,
                request=request,
                options=options,
                may_read_files=may_read_files,
            )
            results = await self.execute_fn(query.run, options.seconds, check_tables=check_tables)
            if options.is_main_query:
                await self._attach_notes(query, results)
            return results
        except (sqlite3.Error, QueryError) as error:
            if error.args == ("interrupted",):
                if not truncate and custom_time_limit == self.ds.setting("facet_time_limit_ms"):
                    _note_missing_facet(request, options.seconds)
                raise QueryInterrupted(error, sql, params) from None
            message = add_column_suggestions(str(error), sql)
            if request is not None and request.csv:
                raise BadRequest(message) from None  # Datasette would send an empty CSV file
            raise InvalidQuery(message) from None

    def _choose_fetch_options(
        self,
        request: RequestState | None,
        is_main_query: bool,
        custom_time_limit: int | None,
        page_size: int | None,
    ) -> _FetchOptions:
        setting = self.ds.setting
        milliseconds = min(custom_time_limit or 1 << 31, setting("sql_time_limit_ms"))
        max_rows = setting("max_returned_rows")
        if max_rows == (page_size or setting("default_page_size")):
            max_rows += 1  # Datasette reads one more row to find out whether there is another page
        is_download = (
            is_main_query and request is not None and request.export and request.is_unpaginated
        )
        is_csv = request is not None and request.csv
        object_shapes = {"objects", "object", "array"}
        if hasattr(self.ds, "allowed"):  # Datasette 1.0, whose default shape has objects too
            object_shapes.add("")
        return _FetchOptions(
            request=request,
            seconds=milliseconds / 1000,
            max_rows=max_rows if is_main_query and max_rows else None,
            is_main_query=is_main_query,
            is_download=is_download,
            fetch_all=is_download and is_csv and setting("allow_csv_stream"),
            keyed=request is not None and request.shape in object_shapes,
        )

    async def _may_search_files(self, request: RequestState) -> bool:
        """Is this a search by a user who may read the log directory?

        Other users search only the payloads in the database.
        """
        if request.table.removeprefix(QUERY_PREFIX) in SEARCHES:
            with suppress(Forbidden):
                await permissions.require(self.ds, self.name, {permissions.EVIDENCE})
                return True
        return False

    async def _attach_notes(self, query: _ClientQuery, results: Results) -> None:
        """Copy the notes of a query to the response, and add those that need other tables."""
        pending, response = query.pending, query.request.response
        response.has_result = True
        response.missing_data = pending.missing_data
        response.executed = pending.executed
        is_incomplete = query.options.is_download and results.truncated
        response.truncated_at = len(results.rows) if is_incomplete else None
        for find_notes in queries.list_note_finders(
            query.sql, pending, query.options.seconds, query.may_read_files
        ):
            with suppress(Forbidden):  # omit the notes from tables that the user may not view
                pending.notes += await self.execute_fn(find_notes)
        response.notes = fold_unrelated_notes(pending.notes)

    def close(self) -> None:
        """Stop all queries. Each connection is closed when its thread exits."""
        for pool in self._pools.values():
            pool.shutdown(wait=False, cancel_futures=True)
        super().close()
