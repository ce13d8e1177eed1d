"""Helpers with which our templates change Datasette's own HTML pages for tables and databases.

They reorder and hide columns, format descriptions, and fill the SQL editor.
:mod:`inspect_db.datasette.hooks` passes them to the templates. JSON, CSV and SQL are not affected.
"""

import copy
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import cache
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from markupsafe import Markup, escape

from inspect_db.datasette.cells import MAX_NAME_LENGTH
from inspect_db.datasette.filters import render_prose
from inspect_db.pages import JsonObject
from inspect_db.result_cells import format_cell
from inspect_db.schema import SchemaObject, schema_objects
from inspect_db.schema.leading_columns import order_columns

_EDITOR: Final = re.compile(r'(<textarea id="sql-editor"[^>]*>)[^<]*')


class ArrangedTable(NamedTuple):
    """The ``columns`` and ``rows`` of a page, and the names of the ``hidden`` columns.

    ``url`` is the same page with all columns.
    """

    columns: Sequence[Any]
    rows: Sequence[Any]
    hidden: Sequence[str] = ()
    url: str = ""


def arrange_columns(
    request: Any, table: str, columns: Sequence[Any], rows: Sequence[Any]
) -> ArrangedTable:
    """Hide the deprecated columns that the request does not use, and put the main ones first."""
    described = _find_table(table)
    if described is None or "_col" in request.args:
        return ArrangedTable(columns, rows)
    # A filter in Datasette's URL has the form COLUMN__OPERATOR.
    used = {key.partition("__")[0] for key in request.args}
    used |= {request.args.get("_sort"), request.args.get("_sort_desc")}
    names = [column["name"] for column in columns]
    hidden = [name for name in names if name in described.deprecated and name not in used]
    documented = [
        name for name in names if name in described.columns or name in described.deprecated
    ]
    links = [name for name in names if name in {"Link", "rowid"}]
    order = dict.fromkeys((*links, *order_columns(table, names)))
    indexes = [names.index(name) for name in order if name not in hidden]
    arranged = [copy.copy(row) for row in rows]
    for row in arranged:
        row.cells = [row.cells[index] for index in indexes]
    # An attribute cannot have markup.
    headings = [
        columns[index] | {"description": (columns[index].get("description") or "").replace("`", "")}
        for index in indexes
    ]
    added = urlencode([("_col", name) for name in documented])
    url = f"{request.path}?{'&'.join(filter(None, (request.query_string, added)))}"
    return ArrangedTable(headings, arranged, hidden, url)


@cache
def _find_table(name: str) -> SchemaObject | None:
    return schema_objects().get(name)


def format_descriptions(metadata: Mapping[str, Any], hidden: Sequence[str]) -> dict[str, Any]:
    """The metadata of a table without its ``hidden`` columns. Backticks become code."""
    formatted = dict(metadata)
    if formatted.get("description") and not formatted.get("description_html"):
        formatted["description_html"] = render_prose(formatted["description"])
    columns = formatted.get("columns") or {}
    formatted["columns"] = {
        name: render_prose(text) for name, text in columns.items() if name not in hidden
    }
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
