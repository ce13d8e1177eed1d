"""Handle requests for our pages.

A template turns the JSON document for a page into HTML. Clients can also request the document
itself. One connection reads the whole document, so all of it comes from the same file, even if the
database is being replaced.

Our pages need no scripts, and their content security policy forbids scripts. They have a separate
template environment, so that the templates of other plugins cannot change them. This environment
escapes every text automatically.
"""

from __future__ import annotations

import json
import logging
import sqlite3
from collections.abc import Callable
from functools import cache
from typing import Any, Final

import msgspec
from datasette.utils import tilde_decode
from datasette.utils.asgi import Response
from jinja2 import Environment, PackageLoader, StrictUndefined

from cursus import __version__
from cursus.formats.display import safe_text
from inspect_db import verdict
from inspect_db.compat.page_keys import add_old_keys
from inspect_db.coverage import lacking
from inspect_db.datasette import databases, drawing, releases
from inspect_db.datasette.addresses import addresses_in, decode
from inspect_db.datasette.show import FILTERS, finalize
from inspect_db.documents import Object, groups, overview, records, topics
from inspect_db.failure import Failure
from inspect_db.inventory import reference_inventory
from inspect_db.judging import stored_judgement
from inspect_db.reading import Rows
from inspect_db.values import DIGITS, number

HEADERS: Final = {
    "content-security-policy": (
        "default-src 'none'; style-src 'self'; img-src 'self'; form-action 'self'; "
        "base-uri 'none'; frame-ancestors 'none'"
    ),
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cache-control": "no-cache",
}
_LOG: Final = logging.getLogger(__name__)


class _Absent(Exception):
    """The page does not exist. The message says why."""

    def __init__(self, message: str, status: int = 404) -> None:
        super().__init__(message)
        self.status = status


@cache
def environment() -> Environment:
    """The environment of our templates. :func:`show.finalize` escapes every text."""
    found = Environment(
        loader=PackageLoader("inspect_db.datasette", "templates/cursus"),
        autoescape=True,
        finalize=finalize,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    found.filters.update(FILTERS)
    return found


class Page:
    """A request for a page of one database, with a connection to it."""

    def __init__(self, datasette: Any, database: Any, request: Any, rows: Rows) -> None:
        self.addresses = addresses_in(datasette, database)
        self.datasette = datasette
        self.database = database
        self.rows = rows
        self.given: dict[str, str] = request.url_vars
        self.request_path = "/-/cursus" + str(request.path).partition("/-/cursus")[2]
        self.json = bool(self.given.get("json"))

    def name(self, kind: str, part: str) -> Any:
        """Decode a name in the URL to its stored form."""
        found = decode(self.rows, kind, self.given[part])
        if found is None:
            raise _Absent(f"no {kind} of this name is in the database")
        return found

    def number(self, part: str) -> int:
        """Parse a number in the URL."""
        text = self.given[part]
        if len(text) > DIGITS or int(text) >= 1 << 64:
            raise _Absent("no number in the database is that large")
        return int(text)

    def answer(self, template: str, document: Object | None, **more: Any) -> Any:
        """Return the document as an HTML page or as JSON."""
        if document is None:
            raise _Absent("nothing in the database has this URL")
        if self.json:
            add_old_keys(self.rows, template.removesuffix(".html"), document)
            return json_answer(document)
        return html_answer(
            self.datasette, template, at=self.addresses, doc=document, twin=self._twin(), **more
        )

    def _twin(self) -> str:
        """The URL of the JSON version of this page."""
        path = str(self.datasette.urls.path(self.request_path))
        home = self.addresses.home
        return f"{home}/overview.json" if path.rstrip("/") == home else f"{path}.json"


def html_answer(datasette: Any, template: str, status: int = 200, **values: Any) -> Any:
    """Create an HTML response."""
    urls = datasette.urls
    text = (
        environment()
        .get_template(template)
        .render(
            style=str(urls.static_plugins(databases.PLUGIN, "cursus.css")),
            instance=str(urls.instance()),
            list=str(urls.path("/-/cursus")),
            version=__version__,
            **values,
        )
    )
    return Response.html(text, status=status, headers=dict(HEADERS))


def json_answer(document: Any, status: int = 200) -> Any:
    """Create a JSON response. In names, bytes that are not valid UTF-8 become lone surrogates."""
    return _json(f"{_indented(document)}\n", status)


def _indented(document: Any) -> str:
    """``json.dumps(document, indent=2)``, but several times faster if all names are UTF-8."""
    text = json.dumps(document)
    try:
        return msgspec.json.format(text, indent=2)
    except msgspec.DecodeError:  # the text has a lone surrogate
        return json.dumps(document, indent=2)


def _json(text: str, status: int = 200) -> Any:
    return Response(
        text, status=status, headers=dict(HEADERS), content_type="application/json; charset=utf-8"
    )


# -- request handling ------------------------------------------------------------------------

View = Callable[[Page], Any]


def _on_database(view: View) -> Callable[..., Any]:
    """Create the request handler for a view of one database.

    The handler finds the database, checks the permissions, and calls the view with a connection
    that has a time limit.
    """

    async def handle(datasette: Any, request: Any) -> Any:
        try:
            database = _database(datasette, tilde_decode(request.url_vars["database"]))
            await releases.check(datasette, request.actor, database.name)
            return await database.execute_fn(
                lambda connection: view(Page(datasette, database, request, connection))
            )
        except _Absent as absent:
            return refusal(datasette, request.path, str(absent), absent.status)
        except sqlite3.Error as error:
            if lacked := lacking(error):
                return refusal(datasette, request.path, lacked, 404)
            late = str(error) == "interrupted"
            message = "this took too long and was ended" if late else f"SQLite says: {error}"
            return refusal(datasette, request.path, message, 503)
        except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
            # A build never writes such values, so another program has changed the database.
            _LOG.error("%s: %r", safe_text(request.path, 200), error)
            message = (
                "the database contains a value that a build never writes; build the database again"
            )
            return refusal(datasette, request.path, message, 500)

    return handle


def _database(datasette: Any, route: str) -> Any:
    try:
        database = datasette.get_database(route=route)
    except KeyError:
        raise _Absent("there is no database of this name") from None
    version = databases.database_version(database.path)
    if version is None:
        raise _Absent("this database is not a database made by `inspect-db build`")
    if not databases.is_ours(datasette, database.name):
        raise _Absent(
            f"this database has schema version {version}, which this release does not read; "
            "build it again: inspect-db build LOG_DIR -o DATABASE"
        )
    return database


def refusal(datasette: Any, path: str, message: str, status: int) -> Any:
    """Create a response that explains why the page cannot be shown."""
    if path.endswith(".json"):
        return json_answer({"ok": False, "error": message}, status)
    return html_answer(datasette, "absent.html", status, message=message, status_code=status)


# -- pages -------------------------------------------------------------------------------------


async def _list(datasette: Any, request: Any) -> Any:
    found = [
        {"name": name, "href": addresses_in(datasette, database).home}
        for name, database in databases.ours(datasette)
        if await releases.may_see(datasette, request.actor, name)
    ]
    return html_answer(datasette, "list.html", databases=found)


def _overview(page: Page) -> Any:
    found = overview.overview(page.rows)
    evidence = databases.evidence_of(page.datasette, page.database.name)
    return page.answer("overview.html", found, evidence=evidence)


def _verdict(page: Page) -> Any:
    return json_answer(verdict.verdict_json(stored_judgement(page.rows)))


def _inventory(page: Page) -> Any:
    try:
        text = reference_inventory(page.rows, most=databases.MAX_VALUE)
    except Failure as failure:
        raise _Absent(str(failure)) from None
    if text is None:
        error = page.rows.execute("select inventory_error from build").fetchone()[0]
        shown = safe_text(str(error)) if error is not None else "the manifest was refused"
        raise _Absent(f"there is no inventory: {shown}")
    return _json(text.decode("utf-8"))


def _group(page: Page) -> Any:
    return page.answer("group.html", groups.group(page.rows, page.name("group", "group")))


def _topic(page: Page) -> Any:
    return page.answer("topic.html", topics.topic(page.rows, page.name("topic", "topic")))


def _partition(page: Page) -> Any:
    address = page.name("topic", "topic"), number(page.number("partition"))
    found = topics.partition(page.rows, *address)
    image = None
    if found is not None and not page.json:
        image = drawing.partition(found, topics.outline(page.rows, *address))
    return page.answer("partition.html", found, image=image)


def _record(page: Page) -> Any:
    reader = databases.reader_of(page.datasette, page.database.name)
    try:
        found = records.record(page.rows, reader, page.number("file"), page.number("position"))
    except OverflowError:
        found = None
    finally:
        if reader is not None:
            reader.close()
    return page.answer("record.html", found)


async def _unknown(datasette: Any, request: Any) -> Any:
    return refusal(datasette, request.path, "there is no page at this URL", 404)


def _place(page: Page) -> Any:
    path = page.name("path", "path")
    row = page.rows.execute("select file_id from files where path = ?", (path,)).fetchone()
    if row is None:
        raise _Absent("no file of this path is in the database")
    position = page.given.get("position")
    if position is None:
        return Response.redirect(page.addresses.file(row[0]))
    return Response.redirect(page.addresses.record(row[0], page.number("position")))


_BASE: Final = r"^/-/cursus/(?P<database>[^/]+)"
ROUTES: Final[list[tuple[str, Callable[..., Any]]]] = [
    (r"^/-/cursus/?$", _list),
    (rf"{_BASE}/?$", _on_database(_overview)),
    (rf"{_BASE}/verdict\.json$", _on_database(_verdict)),
    (rf"{_BASE}/overview(?P<json>\.json)$", _on_database(_overview)),
    (rf"{_BASE}/inventory\.json$", _on_database(_inventory)),
    (rf"{_BASE}/group/(?P<group>[^/.]+)(?P<json>\.json)?$", _on_database(_group)),
    (rf"{_BASE}/topic/(?P<topic>[^/.]+)(?P<json>\.json)?$", _on_database(_topic)),
    (
        rf"{_BASE}/topic/(?P<topic>[^/.]+)/(?P<partition>[0-9]+)(?P<json>\.json)?$",
        _on_database(_partition),
    ),
    (
        rf"{_BASE}/record/(?P<file>[0-9]+)/(?P<position>[0-9]+)(?P<json>\.json)?$",
        _on_database(_record),
    ),
    (rf"{_BASE}/at/(?P<path>[^/.]+)$", _on_database(_place)),
    (rf"{_BASE}/at/(?P<path>[^/.]+)/(?P<position>[0-9]+)$", _on_database(_place)),
    (r"^/-/cursus/", _unknown),
]
