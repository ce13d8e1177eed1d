"""Open our databases in Datasette, and limit the cost of a request.

:class:`EvidenceDatabase` overrides the documented methods of Datasette's ``Database`` that use the
file. It does not use private members. There are three differences:

- Datasette keeps connections open, but a build or an update replaces the file. So before each use,
  a connection to an old file is replaced.
- There are three groups of threads (*lanes*): for our pages, for Datasette's tables, and for SQL
  from clients. So SQL from a client cannot delay other pages. If a client disconnects, its query is
  stopped.
- The values in one response have at most :data:`ANSWER` bytes. The values in all responses that are
  not yet sent have at most :data:`ALL_ANSWERS` bytes.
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

from inspect_db.datasette import csv_files, permissions, queries
from inspect_db.datasette.metadata import LABELS
from inspect_db.datasette.urls import QUERY
from inspect_db.db.database import DatabaseFileError, read_only_uri, readable_path
from inspect_db.schema import hidden_tables
from inspect_db.schema.coverage import lacking
from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.checks import with_nearest_columns
from inspect_db.sql.lexer import column_keys
from inspect_db.sql.parameters import Adapted
from inspect_db.sql.search import SEARCHES, Found

#: Maximum size in bytes of the values in one response. This is enough for 100 payloads of 64 KiB.
ANSWER: Final = 8 << 20
#: Maximum size in bytes of the values in all unsent responses. The same values need more memory as
#: JSON.
ALL_ANSWERS: Final = 24 << 20
#: What a number, and each row, counts towards these limits in a long download.
_VALUE: Final = 16
#: Number of SQLite instructions between two checks of the time limit.
_INSTRUCTIONS: Final = 10_000

#: Tables that SQLite uses internally.
_STATISTICS: Final = ("sqlite_stat1", "sqlite_stat4")
#: Views that were tables in an earlier release. Their rows keep their addresses.
_KEYS: Final = {
    "consumer_records": ["file_id", "position"],
    "snapshots": ["file_id", "position"],
    "snapshot_offsets": ["file_id", "position", "partition"],
}

Lane = Literal["page", "table", "sql"]
Signature = tuple[int, int, int, int]


def signature(path: str) -> Signature | None:
    """Values that identify the file at ``path``, or ``None`` if it is not a regular file."""
    try:
        found = os.stat(path)
    except (OSError, ValueError):
        return None
    if not stat.S_ISREG(found.st_mode):
        return None  # opening a pipe could block
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns


# -- cost of a request ---------------------------------------------------------------------


@dataclass
class Cost:
    """The memory that the response to a request uses.

    ``query`` is true if the page can report that rows were omitted. On other pages, a response that
    is too large is an error. ``table`` is the requested table or named query, and ``export`` is
    true if the client asks for JSON or CSV. ``row`` is true if it asks for one row by its key.
    ``shape`` is the ``_shape`` of JSON, and empty for the default.
    """

    lane: Lane
    query: bool = False
    csv: bool = False
    table: str = ""
    export: bool = False
    database: str | None = None
    row: bool = False
    shape: str | None = None
    held: int = 0
    ended: bool = False
    remarks: queries.Remarks = field(default_factory=queries.Remarks)

    @property
    def statement(self) -> bool:
        """Is the request for SQL or a named query? These have no next page, unlike a table."""
        return self.query and (self.table in {"", "-"} or self.table.startswith(QUERY))


class _Memory:
    """Counts the bytes of the values in all unsent responses."""

    def __init__(self) -> None:
        self._held = 0
        self._lock = threading.Lock()

    def take(self, cost: Cost, size: int) -> bool:
        """Count more bytes for a response. Return False if this would exceed the limit."""
        if cost.csv:  # CSV is sent in parts, so count only the largest part
            size = max(size - cost.held, 0)
        with self._lock:
            if cost.ended:
                return True  # the client has disconnected, so the response is discarded
            if self._held + size > ALL_ANSWERS:
                return False
            self._held += size
            cost.held += size
            return True

    def give_back(self, cost: Cost) -> None:
        """Subtract the bytes of a response that was sent or cancelled."""
        with self._lock:
            self._held -= cost.held
            cost.held, cost.ended = 0, True


_memory: Final = _Memory()
_current: Final[ContextVar[Cost | None]] = ContextVar("cursus_cost", default=None)


def current_cost() -> Cost | None:
    """The cost of the current request.

    It is ``None`` if the request is not for one of our databases.
    """
    return _current.get()


@contextmanager
def counted(cost: Cost) -> Iterator[None]:
    """Count the bytes of a response towards the limits until the response is sent."""
    token = _current.set(cost)
    try:
        yield
    finally:
        _current.reset(token)
        _memory.give_back(cost)


def _fetch(
    cursor: Iterable[Any], most: int | None, cost: Cost | None, whole: bool
) -> tuple[list[Any], bool]:
    """Return the rows of a query, and whether there are more rows.

    ``most`` is the maximum number of rows to return. A download that should be ``whole`` continues
    after that, until it reaches the limit of size or time.
    """
    rows: list[Any] = []
    held = 0
    cut = False
    for row in cursor:
        size = sum(len(value) for value in row if isinstance(value, str | bytes))
        large = held + size > ANSWER
        if large and (cost is None or cost.csv or not cost.query):
            raise BadRequest(
                f"The answer has more than {ANSWER >> 20} MiB. Ask for fewer rows or columns."
            )
        cut = large or len(rows) == most
        if cut:
            break
        rows.append(row)
        held += size
    if cut and whole:
        try:
            for more in chain([row], cursor):
                held += sum(len(it) if isinstance(it, str | bytes) else _VALUE for it in more)
                if held + _VALUE * len(rows) > ANSWER:
                    break
                rows.append(more)
            else:
                cut = False
        except sqlite3.OperationalError as error:
            if error.args != ("interrupted",):
                raise
    if cost is not None and not _memory.take(cost, held):
        raise BadRequest("The server is sending other large answers. Ask again, or for fewer rows.")
    return rows, cut


def _as_text(row: Any) -> Any:
    """Convert binary values to text, because Datasette cannot write them to a CSV file."""
    if not any(isinstance(value, bytes) for value in row):
        return row
    texts = (csv_files.carried(value) if isinstance(value, bytes) else value for value in row)
    return CustomRow(row.keys(), dict(zip(row.keys(), texts, strict=True)))


def _as_written(statement: Adapted, results: Results, *, keyed: bool) -> Results:
    """Give the columns the names that they had before the statement was adapted.

    If the rows become JSON objects, they are ``keyed``, and each column needs its own name.
    """
    columns = [item[0] for item in results.description or ()]
    names = list(statement.named(columns))
    names = column_keys(names) if keyed else names
    if names == columns:
        return results
    rows = results.rows
    if keyed:
        rows = [CustomRow(names, dict(zip(names, row, strict=True))) for row in rows]
    return Results(rows, results.truncated, [(name,) for name in names])


# -- connections ---------------------------------------------------------------------------


class EvidenceConnection(sqlite3.Connection):
    """A connection. ``refusal`` is the error message of an SQL function that failed."""

    seen: Signature | None = None
    refusal: str | None = None
    _authorizer: Callable[..., int] | None = None

    def set_authorizer(self, authorizer_callback: Callable[..., int] | None) -> None:
        """Set the function that allows or refuses each operation."""
        self._authorizer = authorizer_callback
        super().set_authorizer(authorizer_callback)

    def note_reads(self, reads: set[str]) -> None:
        """Add what is read from now on to ``reads``. SQLite compiles cached statements again."""

        def noted(action: int, first: Any, second: Any, database: Any, view: Any) -> int:
            permissions.note_read(reads, action, first, second, view)
            if self._authorizer is None:
                return sqlite3.SQLITE_OK
            return self._authorizer(action, first, second, database, view)

        super().set_authorizer(noted)


class Mistake(sqlite3.OperationalError, BadRequest):  # type: ignore[misc]  # no types
    """SQLite rejects the SQL or a parameter. Datasette returns the HTTP status 400."""


class _Work:
    """A function that a thread calls for one request, and its time limit."""

    def __init__(self, function: Callable[[Any], Any], seconds: float) -> None:
        self.function = function
        self.seconds = seconds
        self.abandoned = False
        self.reads: set[str] = set()

    def run(self, connection: EvidenceConnection) -> Any:
        """Call the function. SQLite stops after the time limit or when the client disconnects."""
        end = time.monotonic() + self.seconds
        connection.refusal = None
        connection.note_reads(self.reads)
        connection.set_progress_handler(
            lambda: self.abandoned or time.monotonic() > end, _INSTRUCTIONS
        )
        try:
            answer = self.function(connection)
        except MemoryError:
            raise sqlite3.OperationalError("The query needs too much memory.") from None
        except Exception as error:
            connection.refusal = connection.refusal or lacking(error)
            if connection.refusal is None:
                raise
        finally:
            connection.set_progress_handler(None, _INSTRUCTIONS)
        if connection.refusal is not None:
            raise sqlite3.OperationalError(connection.refusal) from None
        return answer


class EvidenceDatabase(Database):  # type: ignore[misc]  # Datasette has no types
    """A read-only database in Datasette that always uses the current file."""

    def __init__(self, datasette: Any, path: str, is_mutable: bool) -> None:
        super().__init__(datasette, path=path, is_mutable=is_mutable)
        self._of_thread = threading.local()
        self._lanes: dict[Lane, ThreadPoolExecutor] = {}

    @property
    def size(self) -> int:
        """The size of the current file in bytes, or 0 if there is no file."""
        seen = signature(self.path)
        return seen[2] if seen is not None else 0

    @property
    def mtime_ns(self) -> int | None:
        """The modification time of the current file, or ``None`` if there is no file."""
        seen = signature(self.path)
        return seen[3] if seen is not None else None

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
        """The rows of every table. Datasette 1.0 counts on a query's page, and hides the denied."""
        with permissions.visiting(None):
            return await super().table_counts(limit)

    async def primary_keys(self, table: str) -> list[str]:
        """The columns in the address of a row. The page of a view needs none."""
        cost = _current.get()
        if cost is not None and cost.row and table in _KEYS:
            return list(_KEYS[table])
        return list(await super().primary_keys(table))

    def connect(self, write: bool = False) -> sqlite3.Connection:
        """Open the file for reading.

        If the file does not exist, open an empty database. Datasette reads the schema of every
        database for every page, and an error here would break all pages.
        """
        if write:
            raise sqlite3.OperationalError("a database is read-only")
        seen = signature(self.path)
        path = str(self.path)
        with suppress(DatabaseFileError):  # Datasette can still show the tables as they are
            path = readable_path(path)
        connection = sqlite3.connect(
            read_only_uri(path) if seen is not None else ":memory:",
            uri=seen is not None,
            check_same_thread=False,
            factory=EvidenceConnection,
        )
        connection.seen = seen
        connection.row_factory = sqlite3.Row
        connection.text_factory = partial(str, encoding="utf-8", errors="replace")
        # This import makes Datasette load our hooks, so our package must already be imported.
        from datasette.plugins import pm

        pm.hook.prepare_connection(conn=connection, database=self.name, datasette=self.ds)
        return connection

    def _connection(self) -> Any:
        """The connection of this thread to the current file."""
        known = getattr(self._of_thread, "connection", None)
        if known is not None and known.seen == signature(self.path):
            return known
        if known is not None:
            known.close()
        self._of_thread.connection = self.connect()
        return self._of_thread.connection

    async def execute_fn(
        self,
        fn: Callable[[sqlite3.Connection], Any],
        seconds: float | None = None,
        *,
        ours: bool = True,
    ) -> Any:
        """Run ``fn`` on a connection to the current file.

        Raises ``Forbidden`` if it has read what the user may not view, in place of its result or
        its own error. If the SQL is not ``ours``, Datasette has checked all but the evidence.
        """
        work = _Work(fn, seconds or self.ds.setting("sql_time_limit_ms") / 1000)
        try:
            return await self._run(work)
        except asyncio.CancelledError:
            work.reads = set()  # nobody receives the result
            raise
        finally:
            reads = work.reads if ours else work.reads & {permissions.EVIDENCE}
            await permissions.require(self.ds, self.name, reads)

    async def _run(self, work: _Work) -> Any:
        threads = self.ds.setting("num_sql_threads")
        if not threads:
            return work.run(self._connection())
        cost = _current.get()
        lane = cost.lane if cost else "page"
        if lane not in self._lanes:
            self._lanes[lane] = ThreadPoolExecutor(threads, f"cursus-{lane}")
        future = self._lanes[lane].submit(lambda: work.run(self._connection()))
        try:
            return await asyncio.wrap_future(future)
        finally:
            work.abandoned = True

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
        """Run one statement as Datasette does, but limit the size of the result."""
        setting = self.ds.setting
        milliseconds = min(custom_time_limit or 1 << 31, setting("sql_time_limit_ms"))
        most = setting("max_returned_rows")
        if most == (page_size or setting("default_page_size")):
            most += 1  # Datasette reads one more row to find out whether there is another page
        cost = _current.get()
        download = truncate and cost is not None and cost.export and cost.statement
        whole = download and cost is not None and cost.csv and setting("allow_csv_stream")
        # Datasette 1.0, which has `allowed`, returns objects by default.
        objects = {"objects", "object", "array", *[""] * hasattr(self.ds, "allowed")}
        keyed = cost is not None and cost.shape in objects

        def run(connection: sqlite3.Connection, statement: Adapted, values: Any) -> Results:
            # Close the cursor here. Otherwise, the garbage collector could close the cursor in
            # another thread, and that thread would have to wait for the next query of this
            # connection.
            with closing(connection.execute(statement.sql, values)) as cursor:
                rows, cut = _fetch(cursor, most if truncate and most else None, cost, whole)
                if cost is not None and cost.csv and not cost.query:
                    rows = list(map(_as_text, rows))
                return _as_written(statement, Results(rows, cut, cursor.description), keyed=keyed)

        def searched(connection: sqlite3.Connection, found: Found) -> Results:
            # Datasette expects the rows of sqlite3, which take their names from a cursor.
            names = ", ".join(f'null as "{column}"' for column in found.columns)
            with closing(connection.execute(f"select {names}")) as cursor:
                made = (sqlite3.Row(cursor, row) for row in found.rows)
                rows, cut = _fetch(made, most or None, cost, whole)
                return Results(rows, cut or found.stopped, cursor.description)

        # Only the statement whose rows the client gets is truncated. Others count or sample.
        shown = truncate and cost is not None and cost.lane != "page"
        remarks = queries.Remarks()
        # A user who may not view the evidence still searches the payloads in the database.
        evidence = False
        if shown and cost is not None and cost.table.removeprefix(QUERY) in SEARCHES:
            with suppress(Forbidden):
                await permissions.require(self.ds, self.name, {permissions.EVIDENCE})
                evidence = True

        def ask(connection: sqlite3.Connection) -> Results:
            if cost is None or cost.lane == "page":
                return run(connection, Adapted(sql, {}), {} if params is None else params)
            if shown and isinstance(params, dict):
                found = queries.named(
                    connection,
                    cost.table,
                    sql,
                    params,
                    remarks,
                    export=cost.export,
                    most=None if whole else most or None,
                    seconds=milliseconds / 1000,
                    evidence=evidence,
                )
                if isinstance(found, Found):
                    return searched(connection, found)
                if found is not None:
                    return run(connection, *found)
            from_client = cost.lane == "sql" and cost.table in {"", "-"}
            statement, values = queries.statement(connection, sql, params, typed=from_client)
            remarks.notes += statement.notes
            results = run(connection, statement, values)
            if shown and from_client:
                queries.require_known(connection, str(self.path), sql)
            return results

        visit = permissions.current_visit()
        try:
            # For the page of a query, Datasette 1.0 also counts the rows of all tables.
            aside = cost is not None and cost.table.startswith(QUERY) and not truncate
            ours = bool(visit and visit.added) and not aside
            results = await self.execute_fn(ask, milliseconds / 1000, ours=ours)
            if shown and cost is not None:
                # Notes come from tables, so a reader gets them only with permission.
                cost.remarks.lack, cost.remarks.asked = remarks.lack, remarks.asked
                cost.remarks.cut = len(results.rows) if download and results.truncated else None
                for more in queries.further_notes(sql, remarks, milliseconds / 1000, evidence):
                    with suppress(Forbidden):
                        remarks.notes += await self.execute_fn(more)
                cost.remarks.notes = remarks.notes
            return results
        except (sqlite3.Error, QueryError) as error:
            if error.args == ("interrupted",):
                raise QueryInterrupted(error, sql, params) from None
            message = with_nearest_columns(str(error), sql)
            if cost is not None and cost.csv:
                raise BadRequest(message) from None  # Datasette would send an empty CSV file
            raise Mistake(message) from None

    def close(self) -> None:
        """Stop all queries. Each connection is closed when its thread exits."""
        for lane in self._lanes.values():
            lane.shutdown(wait=False, cancel_futures=True)
        super().close()
