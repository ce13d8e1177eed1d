"""Find the brackets, operands, calls and comparisons of a statement, for SQLite and DuckDB.

This is no full parser. It accepts any text without recursion, and leaves syntax errors to the
database. A *span* is a range of indexes into the tokens. A *level* is the span of the whole
statement, or what stands in a pair of brackets. ``case`` and ``end`` count as brackets.
"""

from collections.abc import Container, Iterator
from functools import cached_property
from typing import Final, NamedTuple

from inspect_db.syntax.lexer import tokens_of

EQUAL: Final = frozenset(("=", "==", "is", "in", "when"))
UNEQUAL: Final = frozenset(("<>", "!=", "is not", "not in"))
ORDER: Final = frozenset(("<", "<=", ">", ">="))
PATTERNS: Final = frozenset(("like", "ilike", "glob"))
#: The operator that says the same with the operands swapped.
MIRRORED: Final = {"<": ">", "<=": ">=", ">": "<", ">=": "<="}
COMPOUNDS: Final = frozenset(("union", "intersect", "except", ";"))
CLAUSES: Final = frozenset(
    ("select", "values", "from", "where", "group", "having", "window", "qualify", "order", "limit")
)
JOIN_KINDS: Final = frozenset(("left", "right", "full", "inner", "outer", "cross", "natural"))
_COMPARING: Final = (EQUAL | UNEQUAL | ORDER | PATTERNS) - {"when"}
_BINARY: Final = frozenset(("||", "->", "->>", "+", "-", "*", "/", "%", "&", "|", "<<", ">>"))
#: SQLite takes these keywords for names where an operand, a table or an alias must stand.
_ALSO_NAMES: Final = JOIN_KINDS | PATTERNS | {"end", "by", "window", "qualify"}
_BEFORE_NAME: Final = _BINARY.union(
    _COMPARING,
    ("(", ",", ".", "as", "select", "distinct", "from", "join", "on", "where", "having", "by"),
    ("and", "or", "between", "case", "when", "then", "else"),
)
_KEYWORDS: Final = _BEFORE_NAME.union(
    _ALSO_NAMES, COMPOUNDS, CLAUSES, ("all", "using", "with", "escape", "not")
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

    @property
    def span(self) -> range:
        """Both operands and the operator."""
        return range(self.left.start, self.right.stop)


class Column(NamedTuple):
    """A name such as ``main.records.key``. The parts that are not written are empty."""

    schema: str
    table: str
    name: str


class Expressions:
    """The expressions of one statement.

    ``words`` has the tokens in lower case and with their quotes, so that no name is a keyword.
    """

    def __init__(self, sql: str) -> None:
        self.sql = sql
        self.tokens = list(tokens_of(sql))
        self.span = range(len(self.tokens))
        # The empty words are the neighbours of the last tokens and, by index -1, of the first.
        self.words = words = [token[0].lower() for token in self.tokens] + [""] * 4
        #: The index of the partner of each ``(`` and ``case``. Inner brackets come first.
        self._closing: dict[int, int] = {}
        opened = []
        for index, word in enumerate(words):
            if word in _ALSO_NAMES and self._is_used_as_name(index):
                words[index] = f'"{word}"'
            elif word == "(" or (word == "case" and words[index - 1] != "."):
                opened.append(index)
            elif opened and word == (")" if words[opened[-1]] == "(" else "end"):
                self._closing[opened.pop()] = index
        self.is_balanced = not opened

    def _is_used_as_name(self, index: int) -> bool:
        before, word, after = (self.words[index + step] for step in (-1, 0, 1))
        if after == "(" or (before == "." and self.words[index - 2].isdigit()):
            return False  # a function such as left(), or a keyword behind the number ``1.``
        if before in _BEFORE_NAME or after == ".":
            return True
        begins_clause = self.is_name(index + 1) or after in {"not", "case"}
        return word in {"window", "qualify"} and not begins_clause

    # -- spans ---------------------------------------------------------------------------------

    def locate(self, span: range) -> slice:
        """The characters of a span that is not empty."""
        return slice(self.tokens[span[0]].start(), self.tokens[span[-1]].end())

    def text(self, span: range) -> str:
        """The SQL of a span, as it was typed."""
        return self.sql[self.locate(span)] if span else ""

    def name(self, index: int) -> str:
        """A name without its quotes."""
        word = self.words[index]
        return word[1:-1].replace(word[0] * 2, word[0]) if word[:1] in {*"\"`['"} else word

    def after(self, index: int) -> int:
        """The index behind a token, or behind all that it opens."""
        return self._closing.get(index, index) + 1

    def inside(self, opening: int) -> range:
        """The span between a bracket and its partner."""
        return range(opening + 1, self._closing.get(opening, opening + 1))

    @cached_property
    def levels(self) -> list[range]:
        """The level of each token. A bracket belongs to the level around it."""
        levels, stack = [], [self.span]
        for index in self.span:
            if index == stack[-1].stop:
                stack.pop()
            levels.append(stack[-1])
            if index in self._closing:
                stack.append(self.inside(index))
        return levels

    def find(self, span: range, wanted: Container[str]) -> list[int]:
        """The indexes of the ``wanted`` words of a span that are in none of its brackets."""
        found, index = [], span.start
        while index < span.stop:
            if self.words[index] in wanted:
                found.append(index)
            index = self._closing.get(index, index) + 1
        return found

    def split(self, span: range, separators: Container[str] = (",",)) -> list[range]:
        """The parts of a span between the separators that are in none of its brackets."""
        return self.cut(span, self.find(span, separators))

    def split_at_and(self, condition: range) -> list[range]:
        """The parts of a conjunction. The ``and`` of a ``between`` separates none."""
        cuts, open_betweens = [], 0
        for index in self.find(condition, ("between", "and")):
            if self.words[index] == "between":
                open_betweens += 1
            elif open_betweens:
                open_betweens -= 1
            else:
                cuts.append(index)
        return self.cut(condition, cuts)

    @staticmethod
    def cut(span: range, cuts: list[int]) -> list[range]:
        """The parts of a span before, between and behind these indexes."""
        pairs = zip([span.start - 1, *cuts], [*cuts, span.stop], strict=True)
        return [range(before + 1, stop) for before, stop in pairs]

    def is_bracket(self, span: range) -> bool:
        """Is the whole span in one pair of brackets?"""
        return self.words[span.start] == "(" and self.after(span.start) == span.stop

    # -- operands ------------------------------------------------------------------------------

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

    @cached_property
    def operands(self) -> list[range]:
        """All operands, the inner ones before those that contain them."""
        operands = []
        for level in (*map(self.inside, self._closing), self.span):
            index = level.start
            while index < level.stop:
                if operand := self.operand(index):
                    operands.append(operand)
                index = max(operand.stop, index + 1)
        return operands

    def _term_end(self, start: int) -> int:
        words, index = self.words, start
        while words[index] in {"+", "-", "~"}:
            index += 1
        word = words[index]
        if word in {"(", "case"}:
            index = self.after(index)
        elif word == "interval" and words[index + 1][:1] in {"'", "(", *"0123456789"}:
            index = self.after(index + 1)
            index += self.is_name(index)  # the unit
        elif word in _TYPED_LITERALS and words[index + 1].startswith("'"):
            index += 2
        elif self.is_name(index) or (word in {"left", "right"} and words[index + 1] == "("):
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

    def is_name(self, index: int) -> bool:
        """Is this a name, a literal or a parameter?"""
        word = self.words[index]
        is_word = word[-1:].isalnum() or word.endswith(tuple("_$'\"`]?"))
        return is_word and word not in _KEYWORDS

    def column(self, span: range) -> Column | None:
        """The parts of a span that is only a name, with or without qualifiers."""
        if len(span) not in {1, 3, 5} or any(self.words[index] != "." for index in span[1::2]):
            return None
        if not self.is_name(span[-1]) or self.words[span[-1]][0] in "':@$?0123456789":
            return None
        return Column(*["", "", *map(self.name, span[::2])][-3:])

    def qualified(self, index: int) -> range:
        """The span of a name with the qualifiers before it."""
        start = index
        while self.words[start - 1] == "." and start >= max(2, index - 2):
            start -= 2
        return range(start, index + 1)

    def calls(self) -> Iterator[tuple[str, list[range]]]:
        """The name and the arguments of each call of a function."""
        for opening in self._closing:
            if self.words[opening] == "(" and self.is_name(opening - 1):
                yield self.words[opening - 1], self.split(self.inside(opening))

    # -- comparisons ---------------------------------------------------------------------------

    @cached_property
    def comparisons(self) -> list[Comparison]:
        """All comparisons, the inner ones before those that contain them."""
        comparisons: list[Comparison] = []
        end = 0
        for left in self.operands:
            if self.words[left.start - 1] == "case":
                whens = self.find(self.levels[left.start], ("when",))
                comparisons += (Comparison(left, "when", self.operand(it + 1)) for it in whens)
            # In ``a = b = c``, it is not ``b`` that is compared with ``c``.
            if left.stop != end and (found := self.read_comparisons(left)):
                comparisons += (comparison for comparison in found if comparison.right)
                end = found[-1].right.stop
        return comparisons

    def read_comparisons(self, left: range) -> list[Comparison]:
        """What follows an operand. A ``not`` before ``between`` or a pattern is left out."""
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
        elif operator not in _COMPARING:
            return []
        right = self.operand(index + 1)
        if operator not in ORDER and words[right.stop] in ORDER:  # which binds more tightly
            return []
        return [Comparison(left, operator, right)]
