"""Check requests for our databases before Datasette handles them.

- Our databases are read-only, so only the HTTP methods for reading are allowed.
- Datasette does not check some parameters. If one of them is invalid, the response names it.
- If the client disconnects, the request and its SQL query are stopped.
- Datasette counts the rows of a table and samples every column for facets. For a view of all
  records, this would read every record several times, so both are turned off (``_nocount``,
  ``_nofacet``, ``_nosuggest``).
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlencode

from datasette.utils import tilde_decode

from inspect_db.datasette import csv_files, databases, metadata, permissions, queries, responses
from inspect_db.datasette.connections import ANSWER, Cost, Lane, counted, current_cost
from inspect_db.datasette.urls import QUERY, addresses_in, query_name
from inspect_db.schema import schema_objects
from inspect_db.sql.catalogue import named_queries

App = Callable[[Any, Any, Any], Awaitable[None]]
_READING: Final = {"GET", "HEAD", "OPTIONS"}
_FACETS: Final = {"_facet", "_facet_array", "_facet_date"}
_FORMATS: Final = ("json", "csv", "blob", "jsono")


@dataclass(frozen=True)
class Place:
    """The target of a request.

    ``table`` is the name of a table or named query, or empty for the page of the database.
    """

    page: bool
    table: str
    format: str
    given: tuple[tuple[str, str], ...]
    database: str | None = None
    row: bool = False
    search: bool = False

    @property
    def sql(self) -> bool:
        """Does the request contain SQL from the client?"""
        return any(key in {"sql", "_where"} for key, _ in self.given)

    def cost(self) -> Cost:
        """The threads that may handle the request, and the limits that apply to it."""
        lane: Lane = "page" if self.page else "sql" if self.sql else "table"
        if self.search:  # it can take as long as SQL, and must not delay the other pages
            lane = "sql"
        query = self.sql or self.table.startswith(QUERY)
        export = self.format in _FORMATS
        cost = Cost(lane, query, self.format == "csv", self.table, export, self.database, self.row)
        cost.shape = dict(self.given).get("_shape", "") if self.format == "json" else None
        return cost


def guard(datasette: Any) -> Callable[[App], App]:
    """Return a wrapper that checks and limits requests before Datasette's application gets them."""
    at_once = max(datasette.setting("num_sql_threads"), 1)
    turns = {"table": asyncio.Semaphore(at_once), "sql": asyncio.Semaphore(at_once)}

    def wrap(app: App) -> App:
        async def guarded(scope: Any, receive: Any, send: Any) -> None:
            if scope["type"] != "http":
                await app(scope, receive, send)
                return
            with suppress(AttributeError, TypeError):  # reported at startup
                databases.adopt(datasette)  # those added since then need our connections too
            place = _place(datasette, scope)
            added = place is not None and permissions.is_added(place.table)
            with permissions.visiting(permissions.Visit(added)):
                await limited(place, scope, receive, send)

        async def limited(place: Place | None, scope: Any, receive: Any, send: Any) -> None:
            base = datasette.setting("base_url")
            if place is None:
                home = {"path": "/", "raw_path": b"/"} if scope["path"] == base else {}
                await app({**scope, **home}, receive, send)  # see _without_base
                return
            reads = scope["method"] in _READING
            message = _mistake(place) if reads else "Databases are read-only: use GET."
            if message is not None:
                refusal = responses.refusal(
                    datasette, scope["path"], message, 400 if reads else 405
                )
                await refusal.asgi_send(send)
                return
            scope = {**scope, "query_string": _query(place, scope.get("query_string", b""))}
            if not place.page:
                scope = _without_base(scope, base)
            cost = place.cost()
            answer = _for_csv(datasette, app, place, cost) if cost.csv else app
            if cost.export:
                shape = dict(place.given).get("_shape", "objects")
                in_body = place.format == "json" and shape in {"objects", "arrays"}
                send = queries.remarking(send, cost.remarks, in_body=in_body, csv=cost.csv)
            if cost.lane == "page":
                work = app(scope, _nothing, send)
            else:
                work = _in_turn(turns[cost.lane], answer, scope, send)
            with counted(cost):
                await _while_there(work, receive)

        return guarded

    return wrap


def _for_csv(datasette: Any, app: App, place: Place, cost: Cost) -> App:
    """Datasette's link to the CSV file of a table gives only one page. Give all rows instead."""
    given = dict(place.given)
    linked = given.get("_size") == "max" and not given.keys() & {"_stream", "_next", "_trace"}
    streams = datasette.setting("allow_csv_stream")
    heading = given.get("_header") != "off"

    def cut(lines: int) -> None:
        cost.remarks.cut = max(lines - heading, 0)

    async def answer(scope: Any, receive: Any, send: Any) -> None:
        if not linked or cost.statement or place.row:
            await app(scope, receive, csv_files.neutralising(send))
            return
        whole = {**scope, "query_string": scope["query_string"] + b"&_stream=on" * bool(streams)}
        await csv_files.collected(
            lambda keep: app(whole, receive, csv_files.neutralising(keep)),
            send,
            cut,
            most_bytes=ANSWER,
            # Without a stream, a full page is the only sign of further rows.
            most_lines=None if streams else datasette.setting("max_returned_rows") - 1 + heading,
            seconds=datasette.setting("sql_time_limit_ms") / 1000,
        )

    return answer


def _place(datasette: Any, scope: Any) -> Place | None:
    """The target of a request, or ``None`` if the target is not one of our databases."""
    path = scope.get("raw_path") or scope["path"].encode()
    text = path.decode("latin-1").partition("?")[0]
    base = datasette.setting("base_url")
    text = text[len(base) :] if text.startswith(base) else text.lstrip("/")
    given = parse_qsl(scope.get("query_string", b"").decode("latin-1"), keep_blank_values=True)
    first, _, rest = text.partition("/")
    if first == "-":
        ours = rest.startswith("cursus")
        page = rest.split("/", 2)[-1].removesuffix(".json") if rest.count("/") == 2 else ""
        return Place(True, "", "", tuple(given), search=page == "search") if ours else None
    last, dot, ending = text.rpartition(".")
    if dot and ending in _FORMATS:
        first, _, rest = last.partition("/")
    try:
        database = datasette.get_database(route=tilde_decode(first))
    except KeyError:
        return None
    table, _, key = rest.partition("/")
    table = table.partition(".")[0]  # another plugin can add a format
    if not databases.is_ours(datasette, database.name) or (
        table == "-" and scope["method"] == "POST"
    ):
        return None  # Datasette 1.0 saves queries here, in its internal database
    form = ending if dot else ""
    return Place(False, tilde_decode(table), form, tuple(given), database.name, bool(key))


def _without_base(scope: Any, base: str) -> Any:
    """Remove ``base_url`` from the path, because Datasette adds it again in links."""
    path = (scope.get("raw_path") or scope["path"].encode()).partition(b"?")[0]
    prefix = base.encode()
    if base == "/" or not path.startswith(prefix) or path.endswith(b"/"):
        return scope  # for a last slash, Datasette redirects to the path as it is
    if b"/-/queries" in path:
        return scope  # this list of Datasette 1.0 does not add the prefix again
    path = path[len(prefix) - 1 :]
    if path.startswith(prefix):  # a database has this name, and Datasette would remove it too
        path = b"/~%02X%s" % (path[1], path[2:])
    return {**scope, "raw_path": path, "path": unquote(path.decode("latin-1"))}


def _query(place: Place, asked: bytes) -> bytes:
    """Add the default parameters of the table to the query string of the client."""
    names = {key for key, _ in place.given}
    ordered = names & {"_sort", "_sort_desc", "_next"}
    more = {
        key: value
        for key, value in metadata.DEFAULTS.get(place.table, {}).items()
        if key not in names and not (ordered and key.startswith("_sort"))
    }
    return b"&".join(filter(None, [asked, urlencode(more).encode()]))


# -- invalid parameters --------------------------------------------------------------------


def _mistake(place: Place) -> str | None:
    """Check the parameters that Datasette does not check. Return a message if one is invalid."""
    view = place.table in schema_objects() and schema_objects()[place.table].type == "view"
    for name, value in place.given:
        if name == "_timelimit" and not value.isdecimal():
            return f"_timelimit is a number of milliseconds, not '{value}'."
        if name == "_next" and view and not value.isdecimal():
            return f"_next is a number in this view, not '{value}'."
        if name == "_through" and not _names_through(value):
            return '_through is a JSON object: {"table": …, "column": …, "value": …}.'
        if name in _FACETS and value.startswith("{"):
            return f"{name} is the name of a column."
        if name.endswith(("__in", "__notin")) and value.startswith("[") and not _is_list(value):
            return f"{name} is a list of values: a,b or a JSON array."
    return None


def _json(text: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return None


def _names_through(text: str) -> bool:
    found = _json(text)
    return isinstance(found, dict) and {"table", "column", "value"} <= found.keys()


def _is_list(text: str) -> bool:
    found = _json(text)
    return isinstance(found, list)


def blame(exception: BaseException) -> None:
    """Change the HTTP status from 500 to 400 if Datasette rejects a request and explains why."""
    if current_cost() is not None and getattr(exception, "status", None) == 500:
        exception.status = 400  # type: ignore[attr-defined]


def error_page(datasette: Any, exception: BaseException) -> Any:
    """Our page for a mistake in a request for a table or query, or ``None`` for any other error."""
    cost, status = current_cost(), getattr(exception, "status", None)
    if cost is None or cost.database is None or cost.export or status not in {400, 404}:
        return None
    if getattr(exception, "message_is_html", False):
        return None
    at = addresses_in(datasette, datasette.databases[cost.database])
    names = [*schema_objects(), *map(query_name, named_queries())]
    near = [] if cost.table in names else get_close_matches(cost.table[:80], names, 5)
    message = str(getattr(exception, "message", None) or exception)
    return responses.refusal(
        datasette, "", message, status, at, [(it, at.table(it)) for it in near]
    )


async def _in_turn(turn: asyncio.Semaphore, app: App, scope: Any, send: Any) -> None:
    """Wait for the semaphore, then handle a request.

    Release the semaphore when the response begins.
    """
    await turn.acquire()
    made = False

    async def sent(message: Any) -> None:
        nonlocal made
        if not made:
            made = True
            turn.release()
        await send(message)

    try:
        await app(scope, _nothing, sent)
    finally:
        if not made:
            turn.release()


# -- clients that disconnect ---------------------------------------------------------------


async def _nothing() -> dict[str, Any]:
    """An empty request body."""
    return {"type": "http.request", "body": b"", "more_body": False}


async def _left(receive: Any) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


async def _while_there(work: Awaitable[None], receive: Any) -> None:
    """Handle a request, but stop if the client disconnects."""
    answer, left = asyncio.ensure_future(work), asyncio.ensure_future(_left(receive))
    try:
        await asyncio.wait({answer, left}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        left.cancel()
        answer.cancel()
        await asyncio.wait({answer, left})
    if not answer.cancelled():
        answer.result()
