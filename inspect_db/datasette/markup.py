"""The functions with which our Jinja templates draw HTML tables and small bars.

The content security policy forbids inline styles, so a bar is a small SVG.
"""

import re
from collections.abc import Callable, Mapping
from itertools import cycle
from typing import Any, Final

from markupsafe import Markup, escape

from inspect_db.pages import JsonObject

#: A heading, or a heading and its default order, such as ``("Size", "-bytes")``. The heading of a
#: column of numbers begins with ``#``.
Column = str | tuple[str, str]
_CELL: Final = re.compile(r'<td(?: class="([^"]*)")?>(.*?)</td>', re.DOTALL)


def render_table(
    *columns: Column,
    caller: Callable[[], str],
    kind: str = "",
    sort: str = "",
    changed: Callable[..., str] | None = None,
    defaults: Mapping[str, str] | None = None,
) -> Markup:
    """A table with the rows of a ``call`` block. Each row must have a cell for every column.

    Each cell gets the heading of its column, which a narrow screen shows instead of the first row.
    ``kind`` is the CSS class of the table, and ``sort`` its current order. If the table can be
    sorted, ``changed`` is a function that returns the URL of this page with other parameters.
    A column is left out if all its cells have the text that ``defaults`` gives for its heading.
    """
    titles = [column if isinstance(column, str) else column[0] for column in columns]
    rows = str(caller())
    cells = [text.strip() for _, text in _CELL.findall(rows)] if defaults else []
    omitted = {
        title
        for title, default in (defaults or {}).items()
        if set(cells[titles.index(title) :: len(titles)]) == {default}
    }
    shown = [column for column, title in zip(columns, titles, strict=True) if title not in omitted]
    labels = cycle((escape(it.lstrip("#")), it.startswith("#"), it in omitted) for it in titles)

    def add_label(cell: re.Match[str]) -> str:
        label, is_number, is_omitted = next(labels)
        if is_omitted:
            return ""
        kinds = " ".join(filter(None, (cell[1], "figure" if is_number else None)))
        return f'<td class="{kinds}" data-label="{label}"><div>{cell[2].strip()}</div></td>'

    return Markup(
        '<div class="wide"><table class="{}"><thead><tr>{}</tr></thead><tbody>{}</tbody></table>'
        "</div>"
    ).format(
        f"{kind} sortable" if changed else kind,
        Markup("").join(_render_heading(column, sort, changed) for column in shown),
        # The block has escaped all text, so each <td> in it comes from the template.
        Markup(_CELL.sub(add_label, rows)),
    )


def _render_heading(column: Column, sort: str, changed: Callable[..., str] | None) -> Markup:
    title, order = (column, "") if isinstance(column, str) else column
    text = escape(title.lstrip("#"))
    attributes = Markup(' class="figure"' if title.startswith("#") else "")
    if order and changed:
        if order.lstrip("-") == sort.lstrip("-"):
            descending = sort.startswith("-")
            attributes += Markup(' aria-sort="{}"').format(
                "descending" if descending else "ascending"
            )
            order = sort[1:] if descending else f"-{sort}"
        text = Markup('<a href="{}">{}</a>').format(changed(sort=order, page=None), text)
    return Markup('<th scope="col"{}>{}</th>').format(attributes, text)


def render_bar(value: Any, maximum: Any, kind: str = "") -> Markup:
    """Draw a bar whose length is the ratio of ``value`` to ``maximum``."""
    return render_range(0, value, 0, maximum, kind)


def render_range(first: Any, end: Any, low: Any, high: Any, kind: str = "") -> Markup:
    """A bar from ``first`` to ``end`` on a scale from ``low`` to ``high``."""
    if not all(isinstance(value, int) for value in (first, end, low, high)):
        return Markup("")
    start, stop = (
        min(max(100 * (bound - low) / max(high - low, 1), 0), 100) for bound in (first, end)
    )
    width = max(stop - start, 1.5) if end > first else 0
    shape = f'<rect x="{min(start, 100 - width):.1f}%" width="{width:.1f}%" height="100%"/>'
    return Markup(f'<svg class="bar {escape(kind)}" aria-hidden="true">{shape}</svg>')


def largest(items: list[JsonObject], key: str) -> int:
    """The highest number that the items have for a key, or 0."""
    return max((item[key] for item in items if isinstance(item[key], int)), default=0)


GLOBALS: Final[dict[str, Any]] = {
    "table": render_table,
    "bar": render_bar,
    "stretch": render_range,
    "largest": largest,
}
