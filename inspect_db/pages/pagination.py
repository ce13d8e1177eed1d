"""Filter, sort and paginate the long lists of our pages.

A page module declares the SQL of a list as a :class:`Listing`. The parameters of the URL arrive as
a :class:`ListOptions`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import JsonObject, fetch_all, fetch_int, put_problems_first
from inspect_db.values import SqlName, from_name

#: Number of rows on one page of a list.
PAGE_SIZE: Final = 50


class ParameterError(Exception):
    """A parameter of the URL has an invalid value. The message lists the valid values."""


@dataclass(frozen=True, slots=True)
class ListOptions:
    """The search text, filter (``only``), sort order and page number that the user requested.

    A ``sort`` that begins with ``-`` is descending.
    """

    text: SqlName = ""
    only: str = ""
    sort: str = ""
    page: int = 1


@dataclass(frozen=True, slots=True)
class Listing:
    """The SQL of a list.

    ``searched`` is the expression in which the search text is looked for. The first of ``sorts`` is
    the default, and ``key`` orders equal rows. ``filters`` has conditions by name.
    ``counted`` is a table with as many rows as ``source``, which is faster to count than a join.
    Rows with a ``problem`` come first if the list has several pages, and no ``sort`` was requested.
    """

    columns: str
    source: str
    searched: str
    key: str
    sorts: Mapping[str, str]
    filters: Mapping[str, str] = field(default_factory=dict)
    where: str = "1"
    size: int = PAGE_SIZE
    counted: str = ""
    problem: str = ""

    def read(
        self, connection: SqlConnection, options: ListOptions, values: Sequence[Any] = ()
    ) -> JsonObject:
        """One page of the list. ``values`` are for ``where``. Raises :class:`ParameterError`."""
        sort = options.sort or next(iter(self.sorts))
        orders = {name.removeprefix("-"): sql for name, sql in self.sorts.items()}
        order = require_choice("sort", sort.removeprefix("-"), orders)
        where = [self.where]
        if options.only:
            where.append(require_choice("only", options.only, self.filters))
        if options.text:
            # lower() stops at NUL, so the exact bytes are searched too.
            where.append(
                f"instr(lower({self.searched}), lower(?)) "
                f"or instr(cast({self.searched} as blob), cast(? as blob))"
            )
            values = (*values, options.text, options.text)
        source = f"from {self.source} where ({') and ('.join(where)})"
        counted = f"from {self.counted}" if self.counted and where == ["1"] else source
        count = fetch_int(connection, f"select count(*) {counted}", values)
        page_info = locate_page(options.page, count, self.size)
        direction = "desc" if sort.startswith("-") else "asc"
        has_own_order = bool(options.sort) or not self.problem
        first = "" if has_own_order else put_problems_first(self.problem, count, self.size)
        return {
            "items": fetch_all(
                connection,
                f"select {self.columns} {source} order by {first}{order} {direction} nulls last, "
                f"{self.key} limit {self.size} offset {page_info['skipped']}",
                values,
            ),
            "items_total": count,
            **page_info,
            "sort": sort,
            "problems_first": bool(first),
            "only": options.only,
            "search": from_name(options.text),
        }


def locate_page(page: int, count: int, size: int) -> JsonObject:
    """Return the page number, the number of pages, and the number of rows before the page.

    A page after the end becomes the last page.
    """
    pages = max(-(-count // size), 1)  # the division rounds up
    page = min(max(page, 1), pages)
    return {"page": page, "pages": pages, "skipped": (page - 1) * size}


def require_choice(parameter: str, value: str, choices: Mapping[str, str]) -> str:
    """Return ``choices[value]``, or raise :class:`ParameterError` for this parameter."""
    if value not in choices:
        raise ParameterError(f"{parameter} must be one of these: {', '.join(choices) or 'nothing'}")
    return choices[value]
