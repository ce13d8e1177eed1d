"""Continue the result of a named query or of a user's SQL where a response has ended.

Datasette has further pages only for tables. Here the parameter ``_next`` holds a :class:`Place`.
The statement runs again and its earlier rows are skipped, which is exact because one file always
gives a statement's rows in one order. A search continues in the files where it has stopped.
"""

import re
import zlib
from dataclasses import dataclass, replace
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

from markupsafe import Markup

from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.payload_scan import RecordPlace

_TOKEN: Final = re.compile(r"[0-9a-f]{8}((?:-[0-9]{1,18}){2}(?:(?:-[0-9]{1,18}){3})?)")
_HEADING: Final = re.compile(r"(<h3>Custom SQL query)[^<]*")
#: Datasette 1.0 says "Only the first … rows are shown" on every page.
_ONLY_THE_FIRST: Final = re.compile(r'<p class="query-truncated">.*?</p>')


@dataclass(frozen=True, slots=True)
class Place:
    """Where a response begins: ``skip`` rows after the first one, or after a search's ``record``.

    ``build`` identifies the database file. ``rows_before`` counts the rows of earlier responses.
    """

    build: str
    rows_before: int = 0
    skip: int = 0
    record: RecordPlace | None = None

    @property
    def token(self) -> str:
        """The value of ``_next``."""
        return "-".join(map(str, (self.build, self.rows_before, self.skip, *(self.record or ()))))

    def after(self, rows: int) -> Place:
        """The place that is this many rows later."""
        return replace(self, rows_before=self.rows_before + rows, skip=self.skip + rows)


@dataclass(frozen=True, slots=True)
class RowRange:
    """The rows of a response. ``next`` is ``None`` if the result ends with them."""

    start: Place
    count: int
    next: Place | None

    def describe(self) -> str:
        """The numbers of the rows, as in "rows 1,001 to 2,000"."""
        before = self.start.rows_before
        if not self.count:
            return f"no rows after row {before:,}"
        return f"rows {before + 1:,} to {before + self.count:,}"

    def link_next(self, query_string: str) -> str | None:
        """The relative URL of the next rows, for the page that has these parameters."""
        if self.next is None:
            return None
        kept = [it for it in parse_qsl(query_string, keep_blank_values=True) if it[0] != "_next"]
        return "?" + urlencode([*kept, ("_next", self.next.token)])

    def correct_counts(self, content: str) -> Markup:
        """Correct the texts of Datasette's page, which takes these rows for the first ones."""
        content = _ONLY_THE_FIRST.sub("", str(content))
        if self.next:
            content = content.replace(">0 results</p>", ">No results so far</p>")
        if self.start.rows_before:
            content = _HEADING.sub(rf"\1, {self.describe()} ", content, count=1)
        return Markup(content)


def read_place(connection: Any, token: str | None) -> Place:
    """The place that ``_next`` names, or else the first row. Raises :class:`QueryError`."""
    build = f"{zlib.crc32(repr(connection.file_signature).encode()):08x}"
    if not token:
        return Place(build)
    if not (match := _TOKEN.fullmatch(token)):
        raise QueryError("_next needs the value from the link or the key next of a response")
    if not token.startswith(build):
        raise QueryError(
            "the database has changed since the previous page, so the next rows could repeat or "
            "omit some. Run the query again from its first page."
        )
    rows_before, skip, *record = map(int, match[1].split("-")[1:])
    return Place(build, rows_before, skip, RecordPlace(*record) if record else None)
