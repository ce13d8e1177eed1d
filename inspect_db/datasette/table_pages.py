"""Helpers with which our templates change Datasette's own HTML pages for tables and databases.

They reorder columns, format descriptions, and fill the SQL editor.
:mod:`inspect_db.datasette.hooks` passes them to the templates. JSON, CSV and SQL are not affected.
"""

import copy
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final, NamedTuple

from markupsafe import Markup, escape

from inspect_db.datasette.cells import MAX_NAME_LENGTH
from inspect_db.datasette.filters import render_prose
from inspect_db.pages import JsonObject
from inspect_db.result_cells import format_cell
from inspect_db.schema.leading_columns import LEADING_COLUMNS, order_columns

_EDITOR: Final = re.compile(r'(<textarea id="sql-editor"[^>]*>)[^<]*')


class ArrangedTable(NamedTuple):
    """The ``columns`` and ``rows`` of a page."""

    columns: Sequence[Any]
    rows: Sequence[Any]


def arrange_columns(
    request: Any, table: str, columns: Sequence[Any], rows: Sequence[Any]
) -> ArrangedTable:
    """Put the main columns first, unless the request chooses its own."""
    if table not in LEADING_COLUMNS or "_col" in request.args:
        return ArrangedTable(columns, rows)
    names = [column["name"] for column in columns]
    links = [name for name in names if name in {"Link", "rowid"}]
    order = dict.fromkeys((*links, *order_columns(table, names)))
    indexes = [names.index(name) for name in order]
    arranged = [copy.copy(row) for row in rows]
    for row in arranged:
        row.cells = [row.cells[index] for index in indexes]
    # An attribute cannot have markup.
    headings = [
        columns[index] | {"description": (columns[index].get("description") or "").replace("`", "")}
        for index in indexes
    ]
    return ArrangedTable(headings, arranged)


def format_descriptions(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """The metadata of a table, in which backticks have become code."""
    formatted = dict(metadata)
    if formatted.get("description") and not formatted.get("description_html"):
        formatted["description_html"] = render_prose(formatted["description"])
    columns = formatted.get("columns") or {}
    formatted["columns"] = {name: render_prose(text) for name, text in columns.items()}
    return formatted


def escape_facets(facets: Sequence[JsonObject]) -> list[JsonObject]:
    """Shorten the values of facets, and escape their invisible characters, as in a cell."""

    def escape_label(value: JsonObject) -> JsonObject:
        return value | {"label": format_cell(value["label"], MAX_NAME_LENGTH)}

    return [facet | {"results": list(map(escape_label, facet["results"]))} for facet in facets]


def list_tables(tables: Sequence[Any], views: Sequence[Any], show_hidden: Any) -> list[JsonObject]:
    """The tables and views to list, as dictionaries. Datasette 1.0 passes dataclasses."""
    items = [
        dict(table) if isinstance(table, Mapping) else asdict(table) for table in (*tables, *views)
    ]
    return [item for item in items if show_hidden or not item.get("hidden")]


def fill_editor(content: str, sql: str) -> Markup:
    """Put ``sql`` into the editor of a page. Datasette has no variable for its first query."""
    return Markup(_EDITOR.sub(lambda match: match[1] + str(escape(sql)), str(content), count=1))
