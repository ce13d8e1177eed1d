"""The views that lead to other pages: the lists of databases and queries, and unknown URLs."""

import sqlite3
from difflib import get_close_matches
from typing import Any

from datasette import Forbidden

from inspect_db.datasette import databases, permissions
from inspect_db.datasette.responses import (
    Page,
    PageNotFound,
    error_response,
    html_response,
)
from inspect_db.datasette.urls import page_urls
from inspect_db.pages.diagnosis import overview


async def _read_summary(database: Any) -> Any:
    try:
        return await database.execute_fn(overview.summarize_database)
    except Forbidden, sqlite3.Error, LookupError, TypeError, ValueError:
        return None  # the other databases are still listed, and this one's page has the reason


async def list_databases(datasette: Any, request: Any) -> Any:
    entries = [
        {
            "name": name,
            "href": page_urls(datasette, database).home,
            "build": await _read_summary(database),
        }
        for name, database in databases.list_ours(datasette)
        if await permissions.may_view(datasette, request.actor, name)
    ]
    return html_response(datasette, "list.html", at=None, databases=entries)


def show_queries(page: Page) -> Any:
    return page.respond("queries.html", {"queries": overview.list_queries(page.connection)})


def suggest_section(page: Page) -> Any:
    sections = {title.lower(): (title, url) for title, url in page.urls.sections()}
    near = get_close_matches(page.url_vars["rest"].partition("/")[0][:40].lower(), sections)
    raise PageNotFound(
        "there is no page at this URL", suggestions=(sections[title] for title in near)
    )


async def report_unknown_url(datasette: Any, request: Any) -> Any:
    return error_response(datasette, request.path, "there is no page at this URL", 404)
