"""The hooks that Datasette calls. They affect only our databases."""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Callable, Generator, Iterable
from typing import Any, Final

from datasette import hookimpl

from cursus.console.display import safe_text
from inspect_db.datasette import (
    cells,
    csv_files,
    databases,
    filters,
    metadata,
    middleware,
    permissions,
    routes,
    table_pages,
    versions,
)
from inspect_db.datasette.connections import current_cost
from inspect_db.datasette.urls import QUERY, Addresses, addresses_in
from inspect_db.pages import table_list

__all__ = [
    "actor_from_request",
    "asgi_wrapper",
    "canned_queries",
    "database_actions",
    "extra_css_urls",
    "extra_js_urls",
    "extra_template_vars",
    "get_metadata",
    "handle_exception",
    "menu_links",
    "prepare_connection",
    "register_routes",
    "render_cell",
    "startup",
]


@hookimpl
def startup(datasette: Any) -> Any:
    """Open our databases, and add descriptions to them."""
    # We install rich. Datasette would then log all local variables for every error of any
    # database, even for a 404, and these include its signing secret.
    if handler := sys.modules.get("datasette.handle_exception"):
        vars(handler)["rich"] = None
    try:
        databases.adopt(datasette)
    except (AttributeError, TypeError) as error:
        _step_back("answers have no limit of bytes", error)

    async def describe() -> None:
        try:
            for name, item in databases.ours(datasette):
                await versions.describe(datasette, addresses_in(datasette, item), name)
        except (AttributeError, TypeError, sqlite3.Error) as error:
            _step_back("tables and queries have no descriptions", error)

    return describe if versions.stores_metadata(datasette) else None


def _step_back(without: str, error: Exception) -> None:
    """Report that a feature does not work with this release of Datasette."""
    sys.stderr.write(f"cursus-storage: {without} in this release of Datasette ({error})\n")


@hookimpl
def prepare_connection(conn: Any, database: str, datasette: Any) -> None:
    """Add functions and limits to connections to our databases."""
    databases.prepare(conn, datasette, database)


@hookimpl
def get_metadata(
    datasette: Any, key: str | None, database: str | None, table: str | None
) -> dict[str, Any]:
    """The descriptions of tables and columns of our databases, for Datasette 0.65."""
    found = {}
    for name, item in databases.ours(datasette):
        if database in {None, name}:
            entry = metadata.of_database(addresses_in(datasette, item), key, table)
            if entry:
                found[name] = _copied(entry)
    return {"databases": found} if found else {}


def _copied(entry: dict[str, Any]) -> dict[str, Any]:
    """Datasette writes the user's metadata into ours, which would share one ``allow`` among all."""
    return {key: _copied(it) if type(it) is dict else it for key, it in entry.items()}


@hookimpl
def canned_queries(datasette: Any, database: str) -> Any:
    """The named queries of our databases, for Datasette 0.65."""
    if not databases.is_ours(datasette, database):
        return {}
    return versions.queries(datasette, database)


@hookimpl
def render_cell(
    row: Any, value: Any, column: str, table: str | None, database: str, datasette: Any
) -> Any:
    """Render links and units, and escape unsafe names, in the tables of our databases."""
    if not databases.is_ours(datasette, database):
        return None
    limit = datasette.setting("truncate_cells_html") or None
    own = addresses_in(datasette, datasette.databases[database])
    return cells.render(row, value, column, table, own, limit)


@hookimpl
def extra_css_urls(database: str | None, view_name: str | None, datasette: Any) -> list[str]:
    """The style sheets for Datasette's own pages about our databases."""
    if view_name == "index":  # it is ours only if it lists no other database
        listed = datasette.databases.keys() - {"_internal"}
        database = min(listed) if listed and listed == _overviews(datasette).keys() else None
    return _static(datasette, database, "theme.css", "datasette.css", "tables.css")


@hookimpl
def extra_js_urls(database: str | None, datasette: Any) -> list[str]:
    """The script that adds the labels which Datasette's forms lack."""
    return _static(datasette, database, "labels.js")


@hookimpl
def extra_template_vars(
    database: str | None, view_name: str | None, datasette: Any
) -> dict[str, Any]:
    """What our templates add to a page of Datasette: the navigation bar, notes and headings."""
    if view_name == "index":
        return {"cursus_overviews": _overviews(datasette)}
    name = _ours(datasette, database)
    if name is None:
        return {}
    request = current_cost()
    section = "Queries" if request and request.table.startswith(QUERY) else "SQL"
    at = addresses_in(datasette, datasette.databases[name])
    bar = {"at": at, "section": section, "list": datasette.urls.path("/-/cursus")}
    notes = [safe_text(note) for note in request.remarks.notes] if request else []
    return {"cursus": bar | {"notes": notes, "occasions": metadata.occasions()} | _FOR_TEMPLATES}


_FOR_TEMPLATES: Final[dict[str, Any]] = {
    "arrange_columns": table_pages.arrange_columns,
    "choose_first_query": table_list.choose_first_query,
    "fill_editor": table_pages.fill_editor,
    "format_descriptions": table_pages.format_descriptions,
    "from_first_row": csv_files.from_first_row,
    "group_tables": table_list.group_tables,
    "link_queries": filters.link_queries,
    "list_tables": table_pages.list_tables,
    "prose": filters.prose,
}


def _overviews(datasette: Any) -> dict[str, str]:
    """The URL of the overview of each of our databases."""
    return {name: addresses_in(datasette, item).home for name, item in databases.ours(datasette)}


def _ours(datasette: Any, database: str | None) -> str | None:
    """The name of our database that a page is about. Error pages do not pass the name."""
    if database is None and (request := current_cost()) is not None:
        database = request.database
    return database if database and databases.is_ours(datasette, database) else None


def _static(datasette: Any, database: str | None, *names: str) -> list[str]:
    if _ours(datasette, database) is None:
        return []
    # Datasette sees from the type of each URL that it already begins with `base_url`.
    return [datasette.urls.static_plugins(databases.PLUGIN, name) for name in names]


@hookimpl
def register_routes() -> list[tuple[str, Callable[..., Any]]]:
    """The URLs of our pages, and the functions that handle them."""
    return [(pattern, permissions.protected(view)) for pattern, view in routes.ROUTES]


@hookimpl
def actor_from_request(request: Any) -> None:
    """Keep the request, to which Datasette adds the user afterwards."""
    if (visit := permissions.current_visit()) is not None:
        visit.request = request


@hookimpl
def asgi_wrapper(datasette: Any) -> Callable[[Any], Any]:
    """Check and limit the requests for our databases."""
    return middleware.guard(datasette)


@hookimpl(hookwrapper=True)
def handle_exception(datasette: Any, exception: BaseException) -> Generator[None, Any, None]:
    """Return the HTTP status 400 instead of 500 if the client caused the error.

    Datasette calls no other hook for its error pages, so they would lack our navigation bar.
    """
    middleware.blame(exception)
    outcome = yield
    if own := middleware.error_page(datasette, exception):
        outcome.force_result([own])


@hookimpl
def menu_links(datasette: Any, actor: Any) -> Any:
    """The links to our pages in Datasette's menu."""

    async def links() -> list[dict[str, str]]:
        return [
            {"href": addresses_in(datasette, item).home, "label": f"{name}: would a broker start?"}
            for name, item in databases.ours(datasette)
            if await permissions.may_view(datasette, actor, name)
        ]

    return links


@hookimpl
def database_actions(datasette: Any, database: str) -> Iterable[dict[str, str]]:
    """The link from Datasette's page about a database to our pages."""
    if not databases.is_ours(datasette, database):
        return []
    own: Addresses = addresses_in(datasette, datasette.databases[database])
    return [{"href": own.home, "label": "Would a broker start?"}]
