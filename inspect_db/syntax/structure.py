"""Find the comparisons, queries and aliases of a statement, for SQLite and DuckDB.

This is no full parser. It accepts any text, and leaves syntax errors to the database. A *span* is
a range of indexes into the tokens.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from inspect_db.syntax.lexer import tokens_of

EQUAL: Final = frozenset(("=", "==", "is", "in", "when"))
UNEQUAL: Final = frozenset(("<>", "!=", "is not", "not in"))
ORDER: Final = frozenset(("<", "<=", ">", ">="))
PATTERNS: Final = frozenset(("like", "glob"))
_BINARY: Final = frozenset(("||", "->", "->>", "+", "-", "*", "/", "%", "&", "|", "<<", ">>"))
_COMPOUND: Final = frozenset(("union", "intersect", "except"))
_AFTER_FROM: Final = frozenset(("where", "group", "having", "window", "qualify", "order", "limit"))
_JOIN: Final = frozenset(("join", "left", "right", "full", "inner", "outer", "cross", "natural"))
_KEYWORDS: Final = frozenset(
    {"select", "distinct", "all", "from", "on", "using", "by", "as", "with", "values", "escape"}
    | {"and", "or", "not", "is", "in", "between", "when", "then", "else", "end"}
    | PATTERNS
    | _COMPOUND
    | _AFTER_FROM
    | _JOIN
)
#: Words that form one value with the literal after them.
_TYPED_LITERALS: Final = frozenset(("x", "date", "timestamp", "timestamptz"))


class Comparison(NamedTuple):
    """``left operator right``. A ``between`` is two comparisons, and ``in`` has its list as right.

    The operator ``when`` stands for ``case left when right``.
    """

    left: range
    operator: str
    right: range


class Item(NamedTuple):
    """A result column. The name is ``*`` for a star, whose span is then its qualifier."""

    name: str
    span: range


class Source(NamedTuple):
    """An entry of a ``from`` clause. ``query`` is the span of a subquery."""

    alias: str
    schema: str
    table: str
    query: range | None


@dataclass(frozen=True, slots=True)
class Select:
    """One part of a compound query, or one row of ``values``."""

    span: range
    items: list[Item]
    sources: list[Source]


class Statement:
    """The structure of one statement.

    ``words`` has the tokens in lower case and with their quotes, so that no name is a keyword.
    """

    def __init__(self, sql: str) -> None:
        self.sql = sql
        self.tokens = list(tokens_of(sql))
        self.span = range(len(self.tokens))
        # The empty words are the neighbours of the last tokens and, by index -1, of the first.
        self.words = [token[0].lower() for token in self.tokens] + [""] * 4
        #: The index of the partner of each ``(`` and ``case``.
        self._closing: dict[int, int] = {}
        opened = []
        for index in self.span:
            word = "" if self.words[index - 1] == "." else self.words[index]
            if word in {"(", "case"}:
                opened.append(index)
            elif opened and (self.words[opened[-1]], word) in {("(", ")"), ("case", "end")}:
                self._closing[opened.pop()] = index
        self._levels = [self.span, *map(self.inside, self._closing)]
        self._selects = {span: list(self._read_selects(span)) for span in self._levels}

    def text(self, span: range) -> str:
        """The SQL of a span, as it was typed."""
        return self.sql[self.tokens[span[0]].start() : self.tokens[span[-1]].end()] if span else ""

    def name(self, index: int) -> str:
        """A name without its quotes."""
        return self.words[index].strip("\"`[]'")

    def after(self, index: int) -> int:
        """The index behind a token, or behind all that it opens."""
        return self._closing.get(index, index) + 1

    def inside(self, opening: int) -> range:
        """The span between a bracket and its partner."""
        return range(opening + 1, self._closing.get(opening, opening + 1))

    def top_level(self, span: range) -> Iterator[int]:
        """The indexes of a span, with only the first one of each pair of brackets."""
        index = span.start
        while index < span.stop:
            yield index
            index = self.after(index)

    def split(self, span: range, separators: frozenset[str] = frozenset(",")) -> list[range]:
        """The parts of a span between the separators that are in no brackets."""
        cuts = [index for index in self.top_level(span) if self.words[index] in separators]
        pairs = zip([span.start - 1, *cuts], [*cuts, span.stop], strict=True)
        return [range(before + 1, stop) for before, stop in pairs]

    def is_bracket(self, span: range) -> bool:
        """Is the whole span in one pair of brackets?"""
        return self.words[span.start] == "(" and self.after(span.start) == span.stop

    # -- expressions ---------------------------------------------------------------------------

    def terms(self, start: int) -> list[range]:
        """The terms of the operand at ``start``. An operator such as ``+`` stands between two."""
        terms = []
        while (stop := self._term_end(start)) > start:
            terms.append(range(start, stop))
            if self.words[stop] not in _BINARY:
                break
            start = stop + 1
        return terms

    def operand(self, start: int) -> range:
        """The operand that begins at ``start``. It is empty if there is none."""
        terms = self.terms(start)
        return range(start, terms[-1].stop if terms else start)

    def _term_end(self, start: int) -> int:
        words, index = self.words, start
        while words[index] in {"+", "-", "~"}:
            index += 1
        word = words[index]
        if word in {"(", "case"}:
            index = self.after(index)
        elif word == "interval" and words[index + 1][:1] in {"'", "(", *"0123456789"}:
            index = self.after(index + 1)
            index += self._is_name(index)  # the unit
        elif word in _TYPED_LITERALS and words[index + 1].startswith("'"):
            index += 2
        elif self._is_name(index) or (word in {"left", "right"} and words[index + 1] == "("):
            index += 1
            while words[index] == "." and words[index + 1]:
                index += 2
            if words[index] == "(":
                index = self.after(index)
                while words[index] in {"filter", "over"} and words[index + 1]:
                    index = self.after(index + 1)
        else:
            return start
        while True:
            if words[index] == "collate" and words[index + 1]:
                index += 2
            elif words[index] == words[index + 1] == ":" and words[index + 2]:
                index += 3
            elif words[index] == ":" and words[index + 1].startswith(":"):  # DuckDB's ::type
                index += 2
            else:
                return index

    def _is_name(self, index: int) -> bool:
        """Is this a name, a literal or a parameter?"""
        word = self.words[index]
        is_word = word[-1:].isalnum() or word.endswith(tuple("_$'\"`]?"))
        return is_word and word not in _KEYWORDS

    def calls(self) -> Iterator[tuple[str, list[range]]]:
        """The name and the arguments of each call of a function."""
        for opening in self._closing:
            if self.words[opening] == "(" and self._is_name(opening - 1):
                yield self.words[opening - 1], self.split(self.inside(opening))

    def comparisons(self) -> Iterator[Comparison]:
        """All comparisons, the inner ones before those that contain them."""
        for level in (*self._levels[1:], self.span):
            if self.words[level.start - 1] == "case" and (base := self.operand(level.start)):
                for index in self.top_level(level):
                    if self.words[index] == "when":
                        yield Comparison(base, "when", self.operand(index + 1))
            index = level.start
            while index < level.stop:
                left = self.operand(index)
                found = self._read_comparisons(left) if left else []
                yield from (comparison for comparison in found if comparison.right)
                index = max(found[-1].right.stop if found else left.stop, index + 1)

    def _read_comparisons(self, left: range) -> list[Comparison]:
        words, index = self.words, left.stop
        is_negated = words[index] == "not"
        index += is_negated
        operator = words[index]
        if operator == "between":
            low = self.operand(index + 1)
            return [Comparison(left, ">=", low), Comparison(left, "<=", self.operand(low.stop + 1))]
        if operator == "is":
            is_negated = words[index + 1] == "not"
            index += is_negated
            if words[index + 1 : index + 3] == ["distinct", "from"]:
                is_negated, index = not is_negated, index + 2
            operator = "is not" if is_negated else "is"
        elif operator == "in" and is_negated:
            operator = "not in"
        elif operator == "when" or operator not in EQUAL | UNEQUAL | ORDER | PATTERNS:
            return []
        right = self.operand(index + 1)
        if operator not in ORDER and words[right.stop] in ORDER:  # which binds more tightly
            return []
        return [Comparison(left, operator, right)]

    # -- queries -------------------------------------------------------------------------------

    def selects(self, query: range) -> list[Select]:
        """The parts of the query that fills a statement or a pair of brackets, if it is one."""
        return self._selects.get(query, [])

    def all_selects(self) -> list[Select]:
        """The parts of all queries of the statement."""
        return [select for selects in self._selects.values() for select in selects]

    def selects_around(self, index: int) -> list[Select]:
        """The queries that contain a token, from the innermost one outwards."""
        found = (select for select in self.all_selects() if index in select.span)
        return sorted(found, key=lambda select: len(select.span))

    def find_common_table(self, name: str, index: int) -> tuple[list[str], range] | None:
        """The listed columns and the query of the ``with`` table that is visible at ``index``."""
        for level in sorted((it for it in self._levels if index in it), key=len):
            for start in self.top_level(level):
                if self.name(start) == name and self.words[start - 1] in {"with", "recursive", ","}:
                    columns, position = self._read_column_list(start + 1)
                    if self.words[position] != "as":
                        continue
                    while self.words[position] in {"as", "not", "materialized"}:
                        position += 1
                    if self.words[position] == "(":
                        return columns, self.inside(position)
        return None

    def list_view_columns(self) -> list[str]:
        """The names in ``create view NAME (a, b) as``."""
        for index in self.top_level(self.span):
            if self.words[index] in {"(", "as"}:
                return self._read_column_list(index)[0]
        return []

    def _read_column_list(self, index: int) -> tuple[list[str], int]:
        if self.words[index] != "(":
            return [], index
        return [self.name(part.start) for part in self.split(self.inside(index))], self.after(index)

    def _read_selects(self, level: range) -> Iterator[Select]:
        for part in self.split(level, _COMPOUND):
            starts = (
                index
                for index in self.top_level(part)
                if self.words[index] in {"select", "values", "from"}
                and self.words[index - 1] != "distinct"
            )
            if (start := next(starts, None)) is None:
                continue
            span = range(start, part.stop)
            if self.words[start] == "values":
                for row in self.split(span[1:]):
                    cells = enumerate(self.split(self.inside(row.start)), 1)
                    yield Select(row, [Item(f"column{n}", cell) for n, cell in cells], [])
                continue
            head = self.split(span, _AFTER_FROM)[0]
            froms = (
                index
                for index in self.top_level(head)
                if self.words[index] == "from" and self.words[index - 1] != "distinct"
            )
            stop = next(froms, head.stop)
            first = start + 1 + (self.words[start + 1] in {"distinct", "all"})
            items = [self._read_item(it) for it in self.split(range(first, stop)) if it]
            sources = list(self._read_sources(range(stop + 1, head.stop)))
            yield Select(span, items or [Item("*", range(0))], sources)

    def _read_item(self, span: range) -> Item:
        last = span[-1]
        if self.words[last] == "*":
            return Item("*", span[-3:-2])
        if self.words[last - 1] == "as":
            return Item(self.name(last), span[:-2])
        if self.operand(span.start).stop == last and len(span) > 1:  # an alias without ``as``
            return Item(self.name(last), span[:-1])
        is_column = len(span) == 1 or (len(span) <= 5 and self.words[last - 1] == ".")
        return Item(self.name(last) if is_column else self.text(span).lower(), span)

    def _read_sources(self, clause: range) -> Iterator[Source]:
        for entry in filter(None, self.split(clause, frozenset((",", "join")))):
            index, schema, table, query = entry.start, "", "", None
            if self.words[index] == "(":
                query = self.inside(index)
                if self.words[query.start] not in {"select", "values", "with", "from"}:
                    yield from self._read_sources(query)
                    continue
            else:
                if self.words[index + 1] == ".":
                    schema, index = self.name(index), index + 2
                table = self.name(index)
                index += self.words[index + 1] == "("  # a table-valued function
            index = self.after(index)
            index += self.words[index] == "as"
            has_alias = index < entry.stop and self._is_name(index)
            yield Source(self.name(index) if has_alias else table, schema, table, query)
