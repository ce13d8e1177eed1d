"""Find out what each parameter of a statement is compared with, or searched in.

The *kind* of a column comes from :mod:`inspect_db.schema.columns`. The kinds are ``name`` and
``bytes`` (text or binary data from a log directory), ``word`` (text that the build chooses),
``time``, and those in ``NUMBERS``.
"""

from collections.abc import Mapping
from functools import cache, cached_property
from typing import Final, Literal, NamedTuple

from inspect_db.schema.columns import Kind, column_kind
from inspect_db.sql.user_tables import UserColumn
from inspect_db.syntax.expressions import PATTERNS
from inspect_db.syntax.lexer import words_of
from inspect_db.syntax.structure import read_statement

#: What a value is compared with. ``datetime`` is a time as SQLite writes it, with a space.
OperandKind = Kind | Literal["datetime"] | None
#: The columns of a user's own tables, by their index. Their names say nothing about their kinds.
UserColumns = Mapping[int, UserColumn] | None

NAME_KINDS: Final = frozenset(("name", "bytes"))
#: Functions whose result is one of their arguments, and functions that return text.
_SELECTING_FUNCTIONS: Final = frozenset(("min", "max", "coalesce", "ifnull", "nullif"))
_TEXT_FUNCTIONS: Final = frozenset(
    ("date", "time", "strftime", "substr", "substring", "lower", "upper", "trim")
)
#: Functions through which a value is still matched with a column.
_TRANSPARENT_FUNCTIONS: Final = frozenset(("cast", "lower", "upper", "trim", "hex", "quote"))
#: Columns that always contain blobs, even if the bytes are valid text.
_BLOBS: Final = frozenset(("canonical", "content"))
#: Only this many tokens of a list or an operand count, so that a long statement stays cheap.
_MAX_TOKENS: Final = 64
#: A value is followed through at most this many expressions.
_MAX_NESTING: Final = 8


class Side(NamedTuple):
    """What an operand is compared with. In a row, or before ``in``, it has no ``operator``."""

    operator: str
    other: range


class OperandKinds:
    """The kinds in one statement. Its methods take the ``index`` of a parameter's token."""

    def __init__(
        self, sql: str, values: Mapping[str, object], user_columns: UserColumns = None
    ) -> None:
        self.statement = read_statement(sql)
        self._values = values
        self._user_columns = user_columns or {}
        #: The words of the statement, without the names of a user's columns.
        self.words = words_of(sql)
        for index in self._user_columns:
            self.words[index] = ""
        # All items of a long list after ``in`` have the same other side.
        self._find_kind_once = cache(self._find_kind)

    def find_side(self, index: int) -> Side | None:
        """The comparison in which the parameter alone is an operand, or an item after ``in``."""
        side = self._sides.get(range(index, index + 1))
        return side if side and side.operator and side.operator not in PATTERNS else None

    def infer_other_kind(self, index: int) -> OperandKind:
        """The kind of what a parameter is compared with, or ``None`` if this is unknown.

        In ``committed_at > coalesce(:t, 0)``, no comparison is next to ``:t``. So the search widens
        to the whole call, and finds ``committed_at`` on the other side. If that side has no known
        kind, a column among the arguments decides, as in ``coalesce(:k, key) = 'a'``.
        """
        span = range(index, index + 1)
        sibling_kind: OperandKind = None
        for _ in range(_MAX_NESTING):
            side = self._sides.get(span)
            if (
                side
                and side.operator not in PATTERNS
                and (kind := self._find_kind_once(side.other) or sibling_kind)
            ):
                return kind
            if alias := self._aliases_by_span.get(span):  # as in ``select :k as k``
                kinds = self._compared_kinds.get(alias, set())
                return next(iter(kinds)) if len(kinds) == 1 else None
            if not (wider := self._widen(span)):
                break
            span, siblings = wider
            sibling_kind = sibling_kind or next(filter(None, map(self._find_kind, siblings)), None)
        return None

    def is_searched_in_names(self, index: int) -> bool:
        """Is a parameter matched with names, as in ``key like :k || '%'`` or ``instr(key, :k)``?"""
        statement = self.statement
        for _ in range(_MAX_NESTING):
            span = self._operands.get(index, range(index, index + 1))
            if side := self._sides.get(span):
                return self._has_names(side.other)
            level = statement.levels[index]
            if not level.start:
                break
            function = statement.words[level.start - 2]
            is_replaced = (
                function == "replace" and span in statement.split(level[:_MAX_TOKENS])[1:2]
            )
            if function in {"instr", "like", "glob"} or is_replaced:
                return self._has_names(level)
            if function in _TRANSPARENT_FUNCTIONS:
                index = level.start - 2
            elif span == level:
                index = level.start - 1
            else:
                break
        return False

    def _has_names(self, span: range) -> bool:
        return any(column_kind(self.words[index]) in NAME_KINDS for index in span[:_MAX_TOKENS])

    def _widen(self, span: range) -> tuple[range, list[range]] | None:
        """The expression that can have ``span`` as its result, and the columns that can be too."""
        statement, level = self.statement, self.statement.levels[span.start]
        before, after = statement.words[span.start - 1], statement.words[span.stop]
        bracket = range(level.start - 1, level.stop + 1)
        if not level.start:
            return None
        if before in {"then", "else"} and after in {"when", "else", "end"}:
            return bracket, []
        if before not in {"(", ",", "select"} or after not in {",", ")"}:
            return None
        function = statement.words[bracket.start - 1]
        # The first argument of iif() is the condition, and not a possible result.
        if function in _SELECTING_FUNCTIONS or (function == "iif" and before == ","):
            results = statement.split(level[:_MAX_TOKENS])[function == "iif" :]
            return range(bracket.start - 1, bracket.stop), [*filter(statement.column, results)]
        is_alone = before != "," and after == ")" and not statement.is_name(bracket.start - 1)
        return (bracket, []) if is_alone else None

    def _find_kind(self, span: range, *, follows_alias: bool = True) -> OperandKind:
        """The kind of an operand."""
        statement = self.statement
        for _ in range(_MAX_NESTING):
            terms = statement.terms(span.start) if len(span) > 1 else []
            if operators := {statement.words[term.stop] for term in terms[:-1]}:
                return "word" if operators == {"||"} else None
            if len(span) > 2 and statement.words[span[-2]] == "collate":
                span = span[:-2]
            elif column := statement.column(span):
                return self._find_kind_of_column(span, column.name, follows_alias)
            elif len(span) < 3 or statement.words[span.start + 1] != "(":
                break
            else:
                function = statement.words[span.start]
                arguments = statement.split(statement.inside(span.start + 1)[:_MAX_TOKENS])
                if self._writes_space(function, arguments):
                    return "datetime"
                if function not in _SELECTING_FUNCTIONS:
                    return "word" if function in _TEXT_FUNCTIONS else None
                span = arguments[0]
        return None

    def _find_kind_of_column(self, span: range, name: str, follows_alias: bool) -> OperandKind:
        if user_column := self._user_columns.get(span[-1]):
            return "word" if user_column.is_text else None
        kind = None if name in _BLOBS else column_kind(name)
        if follows_alias and (named := self._aliases.get(name)):
            # Users can give any expression a name such as `at`, but `key` still means a key.
            own_kind = self._find_kind(named, follows_alias=False)
            return own_kind or (kind if kind in NAME_KINDS else None)
        return kind

    def _writes_space(self, function: str, arguments: list[range]) -> bool:
        """Does this call put a space between date and time? Modifiers have spaces of their own."""
        if function not in {"strftime", "replace"}:
            return function == "datetime"
        # The format is the first argument of strftime(), or the last one of replace().
        text = self.statement.text(
            arguments[0][:1] if function == "strftime" else arguments[-1][-1:]
        )
        return " " in str(self._values.get(text[1:]) if text.startswith((":", "@", "$")) else text)

    # -- indexes, which a statement without parameters does not need ---------------------------

    @cached_property
    def _sides(self) -> dict[range, Side]:
        statement = self.statement
        sides: dict[range, Side] = {}
        for left, operator, right in statement.comparisons:
            items = statement.list_items(right)
            if operator in {"in", "not in"}:
                sides |= dict.fromkeys(items or [right], Side(operator, left))
                sides.setdefault(left, Side("", right))
            elif operator != "when":
                sides.setdefault(left, Side(operator, right))
                sides[right] = Side(operator, left)
                for one, other in zip(statement.list_items(left), items, strict=False):
                    sides |= {one: Side("", other), other: Side("", one)}
        return sides

    @cached_property
    def _operands(self) -> dict[int, range]:
        """The whole operand for the beginning of each of its terms."""
        statement = self.statement
        return {term.start: it for it in statement.operands for term in statement.terms(it.start)}

    @cached_property
    def _aliases_by_span(self) -> dict[range, str]:
        items = (item for select in self.statement.selects for item in select.items)
        return {item.span: item.name for item in items if item.has_alias}

    @cached_property
    def _aliases(self) -> dict[str, range]:
        spans = sorted(self._aliases_by_span, key=lambda span: span.stop)
        return {self._aliases_by_span[span]: span for span in spans}

    @cached_property
    def _compared_kinds(self) -> dict[str, set[OperandKind]]:
        """For each name of a column, the known kinds with which it is compared."""
        kinds: dict[str, set[OperandKind]] = {}
        for span, side in self._sides.items():
            column = None if side.operator in PATTERNS else self.statement.column(span)
            if column and (kind := self._find_kind_once(side.other, follows_alias=False)):
                kinds.setdefault(column.name, set()).add(kind)
        return kinds
