"""Long lists that a reader can filter, sort and read page by page."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from inspect_db.db.record_reader import Rows
from inspect_db.pages import Object, objects, total
from inspect_db.values import SqlName, from_name

#: Number of rows on one page of a list.
PAGE: Final = 50


class ChoiceError(Exception):
    """The reader asked for something that the page does not offer. The message says what it has."""


@dataclass(frozen=True, slots=True)
class Choice:
    """What the reader asked for. A ``sort`` that begins with ``-`` is descending."""

    text: SqlName = ""
    only: str = ""
    sort: str = ""
    page: int = 1


@dataclass(frozen=True, slots=True)
class Listing:
    """The SQL of a list.

    ``searched`` is the expression in which the reader searches. The first of ``sorts`` is the
    default, and ``key`` orders equal rows. ``filters`` has conditions by name.
    """

    columns: str
    source: str
    searched: str
    key: str
    sorts: Mapping[str, str]
    filters: Mapping[str, str] = field(default_factory=dict)
    where: str = "1"
    size: int = PAGE

    def read(self, rows: Rows, choice: Choice, values: Sequence[Any] = ()) -> Object:
        """One page of the list. ``values`` are for ``where``. Raises :class:`ChoiceError`."""
        sort = choice.sort or next(iter(self.sorts))
        orders = {name.removeprefix("-"): sql for name, sql in self.sorts.items()}
        order = one_of("sort", sort.removeprefix("-"), orders)
        where = [self.where]
        if choice.only:
            where.append(one_of("only", choice.only, self.filters))
        if choice.text:
            # lower() stops at NUL, so the exact bytes are searched too.
            where.append(
                f"instr(lower({self.searched}), lower(?)) "
                f"or instr(cast({self.searched} as blob), cast(? as blob))"
            )
            values = (*values, choice.text, choice.text)
        source = f"from {self.source} where ({') and ('.join(where)})"
        count = total(rows, f"select count(*) {source}", values)
        position = paged(choice.page, count, self.size)
        direction = "desc" if sort.startswith("-") else "asc"
        return {
            "items": objects(
                rows,
                f"select {self.columns} {source} order by {order} {direction} nulls last, "
                f"{self.key} limit {self.size} offset {position['skipped']}",
                values,
            ),
            "items_total": count,
            **position,
            "sort": sort,
            "only": choice.only,
            "search": from_name(choice.text),
        }


def paged(page: int, count: int, size: int) -> Object:
    """Where a page is in a list of ``count`` rows. A page after the end is the last page."""
    pages = max(-(-count // size), 1)
    page = min(max(page, 1), pages)
    return {"page": page, "pages": pages, "skipped": (page - 1) * size}


def one_of(parameter: str, given: str, offered: Mapping[str, str]) -> str:
    """The value for what the reader has chosen. Raises :class:`ChoiceError`."""
    if given not in offered:
        raise ChoiceError(f"{parameter} must be one of these: {', '.join(offered) or 'nothing'}")
    return offered[given]
