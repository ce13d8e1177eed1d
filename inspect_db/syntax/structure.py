"""Find the selects of a statement, with their result columns, tables and ``with`` clauses.

Every check of a user's SQL gets this structure from :func:`read_statement`. Like
:mod:`inspect_db.syntax.expressions`, this module accepts any text.
"""

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Final, Literal, NamedTuple

from inspect_db.schema import schema_objects
from inspect_db.syntax.expressions import CLAUSES, COMPOUNDS, JOIN_KINDS, Column, Expressions

_QUERY_STARTS: Final = frozenset(("select", "values", "with", "from"))
#: These joins keep rows that fail earlier conditions. The last four are DuckDB's.
_OTHER_JOINS: Final = frozenset(("right", "full", "anti", "semi", "asof", "positional"))
_AFTER_ALIAS: Final = frozenset(("on", "using", "indexed", "not"))

#: ``other`` also stands for a join in brackets, and for unknown syntax.
type Join = Literal["inner", "left", "other"]


class Item(NamedTuple):
    """A result column. The name is ``*`` for a star, whose span is then its qualifier."""

    name: str
    span: range
    has_alias: bool = False


class Source(NamedTuple):
    """An entry of a ``from`` clause. Without an alias of its own, ``alias`` is the ``table``.

    ``span`` is the name with its schema. A subquery has its ``query`` instead. In DuckDB, an alias
    can rename the first ``columns``.
    """

    schema: str
    table: str
    alias: str = ""
    span: range = range(0)
    query: range | None = None
    is_function: bool = False
    has_alias: bool = False
    columns: tuple[str, ...] = ()
    join: Join = "inner"
    index_hint: range = range(0)
    on: range = range(0)
    using: tuple[str, ...] = ()


class CommonTable(NamedTuple):
    """A table of a ``with`` clause. ``columns`` is empty unless the clause lists them."""

    columns: tuple[str, ...]
    query: range


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class Select:
    """One part of a compound query, or one row of ``values``.

    It can refer to the sources of ``outer``. It ``is_table`` in a ``from`` or ``with`` clause.
    """

    span: range
    items: list[Item]
    sources: list[Source]
    where: range
    outer: Select | None
    is_table: bool


@lru_cache(maxsize=32)  # some thirty checks look at each statement
def read_statement(sql: str) -> Statement:
    """Return the structure of a statement. It is shared, so the caller must not change it."""
    return Statement(sql)


def sources_of(sql: str) -> list[tuple[str, str]]:
    """The schema and name of everything that a ``from`` clause names."""
    named = (it for it in read_statement(sql).sources if it.query is None)
    return list(dict.fromkeys((it.schema or "main", it.table) for it in named))


def tables_of(sql: str) -> list[tuple[str, str]]:
    """The schema and name of each documented table or view in a ``from`` clause."""
    return [(schema, name) for schema, name in sources_of(sql) if name in schema_objects()]


class Statement(Expressions):
    """The structure of one statement."""

    def __init__(self, sql: str) -> None:
        super().__init__(sql)
        #: All selects, the outer ones first.
        self.selects: list[Select] = []
        #: For each level with a ``with`` clause, its tables by name.
        self.common_tables: dict[range, dict[str, CommonTable]] = {}
        self._parts: dict[range, list[Select]] = {}
        #: For each level, the select whose sources it sees.
        self._outer: dict[range, Select | None] = {self.span: None}
        self._table_queries: set[range] = set()
        self._read_query(self.span)
        for opening in sorted(self._closing):
            level = self.inside(opening)
            self._outer.setdefault(level, self._find_select(opening))
            if self.words[opening] == "(":
                self._read_query(level)

    @cached_property
    def sources(self) -> list[Source]:
        """The sources of all selects, in the order of the text."""
        sources = (source for select in self.selects for source in select.sources)
        return sorted(sources, key=lambda source: source.span.start)

    def parts_of(self, query: range) -> list[Select]:
        """The selects of a level. There are none if it is no query."""
        return self._parts.get(query, [])

    def list_items(self, span: range) -> list[range]:
        """The items of a list in brackets. There are none if the span is anything else."""
        inside = self.inside(span.start)
        return self.split(inside) if self.is_bracket(span) and not self.parts_of(inside) else []

    def selects_around(self, index: int) -> Iterator[Select]:
        """The selects whose sources a token can refer to, from the innermost one outwards."""
        select = self._find_select(index)
        while select:
            yield select
            select = select.outer

    def find_sources(self, index: int) -> Iterator[Source]:
        """The sources in which SQL looks for the column at ``index``, in that order."""
        qualifier = self.column(self.qualified(index)) or Column("", "", "")
        for select in self.selects_around(index):
            for source in select.sources:
                is_in_schema = qualifier.schema in {"", source.schema} or not source.schema
                if is_in_schema and qualifier.table in {"", source.alias}:
                    yield source

    def find_query(self, source: Source) -> range | None:
        """The query of a source that the statement itself defines."""
        common = self.find_common_table(source)
        return common.query if common else source.query

    def find_common_table(self, source: Source) -> CommonTable | None:
        """The table of a ``with`` clause that a source means."""
        index = (
            source.span.start if self.common_tables and source.span and not source.schema else -1
        )
        while index >= 0:
            level = self.levels[index]
            if table := self.common_tables.get(level, {}).get(source.table):
                return table
            index = level.start - 1
        return None

    def read_view(self) -> tuple[range, range]:
        """The list of columns, which can be empty, and the query of a ``create view``."""
        end = self.find(self.span, ("as",))[0]
        start = min(self.find(self.span[:end], ("(",)), default=end)
        return range(start, end), self.span[end + 1 :]

    def _find_select(self, index: int) -> Select | None:
        level = self.levels[index]
        parts = self.parts_of(level)
        count = bisect_right(parts, index, key=lambda select: select.span.start)
        return parts[count - 1] if count and index in parts[count - 1].span else self._outer[level]

    def _read_names(self, opening: int) -> tuple[str, ...]:
        """The names in the list that begins at ``opening``, if one does."""
        items = self.split(self.inside(opening)) if self.words[opening] == "(" else []
        return tuple(self.name(item.start) for item in items)

    def _read_query(self, level: range) -> None:
        if not self.find(level, _QUERY_STARTS):
            return
        selects = self._parts[level] = []
        for part in self.split(level, COMPOUNDS):
            # ``is distinct from`` and ``within group`` begin no clause.
            starts = self.find(part, CLAUSES)
            starts = [it for it in starts if self.words[it - 1] not in {"distinct", "within"}]
            if starts and self.words[starts[0]] in _QUERY_STARTS:
                self._read_common_tables(level, range(part.start, starts[0]))
                selects += self._read_selects(level, range(starts[0], part.stop), starts)
        self.selects += selects

    def _read_common_tables(self, level: range, prefix: range) -> None:
        for start in self.find(prefix, ("with",)):
            start += 1 + (self.words[start + 1] == "recursive")
            for entry in self.split(range(start, prefix.stop)):
                if brackets := self.find(entry, ("(",)):
                    table = CommonTable(
                        self._read_names(entry.start + 1), self.inside(brackets[-1])
                    )
                    self.common_tables.setdefault(level, {})[self.name(entry.start)] = table
                    self._table_queries.add(table.query)

    def _read_selects(self, level: range, span: range, starts: list[int]) -> Iterator[Select]:
        """Read one part of a compound query, whose clauses begin at ``starts``."""
        outer, is_table, absent = self._outer[level], level in self._table_queries, range(0)
        clauses = {self.words[it.start - 1]: it for it in self.cut(span, starts)[1:]}
        if self.words[span.start] == "values":
            for row in self.split(clauses["values"]):
                cells = enumerate(self.split(self.inside(row.start)), 1)
                items = [Item(f"column{number}", cell) for number, cell in cells]
                yield Select(row, items, [], absent, outer, is_table)
            return
        columns = clauses.get("select", absent)
        if self.words[columns.start] in {"distinct", "all"}:
            columns = columns[1:]
        items = [self._read_item(it) for it in self.split(columns) if it] or [Item("*", absent)]
        sources = self._read_sources(clauses.get("from", absent))
        for query in filter(None, (source.query for source in sources)):
            self._outer[query] = outer  # it does not see its neighbours
            self._table_queries.add(query)
        yield Select(span, items, sources, clauses.get("where", absent), outer, is_table)

    def _read_item(self, span: range) -> Item:
        last = span[-1]
        if self.words[last] == "*":
            return Item("*", span[-3:-2])
        if self.words[last - 1] == "as":
            return Item(self.name(last), span[:-2], has_alias=True)
        if self.operand(span.start).stop == last and len(span) > 1:  # an alias without ``as``
            return Item(self.name(last), span[:-1], has_alias=True)
        return Item(self.name(last) if self.column(span) else self.text(span).lower(), span)

    def _read_sources(self, clause: range) -> list[Source]:
        sources, clauses = [], [clause]
        for joins in clauses:  # each join in brackets makes the list grow
            for entry in filter(None, self.split(joins, (",", "join"))):
                if (
                    self.words[entry.start] == "("
                    and self.words[entry.start + 1] not in _QUERY_STARTS
                ):
                    clauses.append(self.inside(entry.start))
                else:
                    source = self._read_source(entry)
                    sources.append(source if joins is clause else source._replace(join="other"))
        return sorted(sources, key=lambda source: source.span.start)

    def _read_source(self, entry: range) -> Source:
        words, start = self.words, entry.start
        if words[start] == "(":
            source = Source("", "", span=entry[:0], query=self.inside(start))
        elif words[start + 1] == "." and len(entry) > 2:
            source = Source(self.name(start), self.name(start + 2), span=entry[:3])
        else:
            source = Source("", self.name(start), span=entry[:1])
        index = source.span.stop
        has_brackets = words[index] == "("
        index = self.after(index) if has_brackets else index
        index += words[index] == "as"
        # The words before the next ``join`` are at the end of this entry.
        rest = range(index, self._skip_join_kinds(entry.stop))
        has_alias = bool(rest) and words[index] not in _AFTER_ALIAS
        rest = rest[has_alias:]
        columns = self._read_names(rest.start) if rest else ()
        is_known = not rest or words[rest.start] in _AFTER_ALIAS
        on, using = self.find(rest, ("on",)), self.find(rest, ("using",))
        return source._replace(
            alias=self.name(index) if has_alias else source.table,
            is_function=has_brackets and source.query is None,
            has_alias=has_alias,
            columns=columns,
            join=self._read_join(start) if is_known else "other",
            index_hint=self.split(rest, ("on", "using"))[0] if is_known else range(0),
            on=range(on[0] + 1, rest.stop) if on else range(0),
            using=self._read_names(using[0] + 1) if using else (),
        )

    def _read_join(self, start: int) -> Join:
        """How the source at ``start`` is joined to those before it."""
        if self.words[start - 1] != "join":
            return "inner"
        kinds = {self.words[start - 2], *self.words[self._skip_join_kinds(start - 1) : start - 1]}
        return "other" if kinds & _OTHER_JOINS else "left" if "left" in kinds else "inner"

    def _skip_join_kinds(self, stop: int) -> int:
        """Go back from ``stop`` over words such as ``left outer``."""
        while self.words[stop - 1] in JOIN_KINDS:
            stop -= 1
        return stop
