"""Rewrite a user's SQL so that each parameter has the type that its position needs.

Every front end calls this module before it runs free SQL. :mod:`inspect_db.sql.operand_kinds` tells
the *kind* of what a parameter is compared with.

``-p n=42`` does not say whether 42 is a number or a name. SQLite converts neither in a comparison
with an expression or a column of type ``ANY``, and sorts every number before every text. So
``size / 1024 > '42'`` and ``key = 42`` are both always false, without an error.

Values that a user has entered are therefore bound as text, and each use of a value is adapted::

    key > :n           unchanged: the column holds names
    committed_at > :n  left to :mod:`inspect_db.sql.times`, which converts literals too
    x = :n             x in (:n, cast(:n as numeric)), which finds the text and the number
    x in (:n, :m)      the list gets both forms too
    x > :n             x > cast(:n as numeric)
    max(x, :n)         the number, unless that would lose the spelling, as in 007

A value in ``coalesce()`` and similar expressions is compared with what the whole expression is.

A program chooses the types of its values. These are adapted only beside a column of a known kind.
A key is stored as text or as a blob, depending on its bytes, so ``key = :k`` finds both forms.

A *lookup* is a statement that tests whether the database contains a value
(:mod:`inspect_db.sql.name_lookup`).
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Any, Final, Literal

from inspect_db.schema import SqlConnection
from inspect_db.schema.columns import NUMBERS
from inspect_db.sql import name_lookup
from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.operand_kinds import NAME_KINDS, OperandKind, OperandKinds, Side, UserColumns
from inspect_db.sql.python_values import NumberText, as_number
from inspect_db.sql.times.comparisons import convert_times
from inspect_db.syntax.expressions import ORDER
from inspect_db.syntax.lexer import literals_of, tokens_of
from inspect_db.values import DIGITS, SIGNED_MAX, to_sql_number

_PARAMETER: Final = re.compile(r"[:@$]\w[\w$]*")
_NUMBER: Final = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?", re.ASCII | re.IGNORECASE)
#: Numbers that SQLite prints as they were typed, so that text functions still get the same text.
_CANONICAL_NUMBER: Final = re.compile(
    r"0|-?[1-9]\d{0,17}|(?=.{3,15}\Z)-?(0(?!\.0000)|[1-9]\d*)\.\d*[1-9]"
)
_EQUALITY: Final = {"=": "in", "==": "in", "<>": "not in", "!=": "not in"}
_IN: Final = frozenset(_EQUALITY.values())


@dataclass(frozen=True, slots=True)
class AdaptedStatement:
    """A rewritten statement. ``originals`` maps each new part to the text that it replaces."""

    sql: str
    originals: Mapping[str, str]
    notes: tuple[str, ...] = ()

    def restore_column_names(self, columns: Iterable[str]) -> tuple[str, ...]:
        """The columns as the user wrote them. SQLite names a column after its expression."""
        names = tuple(columns)
        for part in sorted(self.originals, key=len, reverse=True):
            names = tuple(column.replace(part, self.originals[part]) for column in names)
        return names


def list_parameters(sql: str) -> list[str]:
    """The parameters of a statement as they are written, such as ``:topic`` or ``?``."""
    tokens = (token[0] for token in tokens_of(sql))
    return [token for token in tokens if token == "?" or _PARAMETER.fullmatch(token)]


def require_values(sql: str, arguments: Mapping[str, object]) -> None:
    """Raise :class:`QueryError` if a parameter has no value."""
    for token in tokens_of(sql):
        if _PARAMETER.fullmatch(token[0]) and token[0][1:] not in arguments:
            raise QueryError(f"the statement needs -p {token[0][1:]}=…")


def resolve_and_adapt(
    connection: SqlConnection,
    sql: str,
    arguments: Mapping[str, Any],
    *,
    entered_as_text: bool,
    user_columns: UserColumns = None,
    with_times: bool = True,
) -> tuple[AdaptedStatement, dict[str, Any]]:
    """Resolve pasted values and rewrite the statement for them. Return both.

    ``entered_as_text`` is true if a user has entered the values as text, and false if a program has
    passed them.

    A name that was pasted from earlier output may have quotes or escapes. Resolving replaces it
    with the value that the database contains.

    Raises :class:`QueryError` if times would compare wrongly. Without ``with_times``, they are left
    as they are, which only the stored results of old regression cases need.
    """
    values = dict(arguments)
    kinds = OperandKinds(sql, values, user_columns)
    lookups = name_lookup.build_lookups(sql)
    notes = list(name_lookup.notes_on_literals(connection, lookups, literals_of(sql)))
    notes += dict.fromkeys(name_lookup.notes_on_comparisons(connection, lookups, kinds.words))
    uses = _find_uses(kinds)
    for key in uses:
        label, value = f"parameter {key}", values.get(key)
        if isinstance(value, str):
            resolved, lookup_notes = name_lookup.resolve_pasted_name(
                connection, lookups if uses[key] else (), label, value
            )
            notes += lookup_notes
            # A program's text stays text if SQLite can take it, even with a NUL.
            if entered_as_text or resolved != value.encode("utf-8", "replace"):
                values[key] = resolved
        elif isinstance(value, float | Decimal):
            compared_lookups = lookups if "compared" in uses[key] else ()
            text, lookup_notes = name_lookup.resolve_number(
                connection, compared_lookups, label, NumberText(value)
            )
            notes += lookup_notes
            # A whole number finds its text anyway, and may also be compared with numbers.
            values[key] = text if text and not text.lstrip("-").isdigit() else as_number(value)
    statement = adapt_statement(
        sql, values, entered_as_text=entered_as_text, user_columns=user_columns
    )
    if with_times:
        converted = convert_times(connection, statement.sql, values)
        statement = AdaptedStatement(converted.sql, {**statement.originals, **converted.originals})
        notes += converted.notes
    return replace(statement, notes=tuple(notes)), values


def _find_parameters(kinds: OperandKinds) -> Iterator[tuple[int, str]]:
    """Yield the index and the token of each named parameter."""
    tokens = enumerate(token[0] for token in kinds.statement.tokens)
    return ((index, token) for index, token in tokens if _PARAMETER.fullmatch(token))


def _find_uses(kinds: OperandKinds) -> dict[str, set[Literal["compared", "searched"]]]:
    """For each parameter: is it compared with a column of names or bytes, or searched in one?"""
    uses_by_name: dict[str, set[Literal["compared", "searched"]]] = {}
    for index, parameter in _find_parameters(kinds):
        uses = uses_by_name.setdefault(parameter[1:], set())
        if kinds.infer_other_kind(index) in NAME_KINDS:
            uses.add("compared")
        elif kinds.is_searched_in_names(index):
            uses.add("searched")
    return uses_by_name


def find_compared_kinds(sql: str, arguments: Mapping[str, Any]) -> dict[str, set[OperandKind]]:
    """For each parameter that is one side of a comparison, the kinds of the other side."""
    kinds = OperandKinds(sql, arguments)
    found: dict[str, set[OperandKind]] = {}
    for index, parameter in _find_parameters(kinds):
        side = kinds.find_side(index)
        if (kind := kinds.infer_other_kind(index)) or (side and side.operator not in _IN):
            found.setdefault(parameter[1:], set()).add(kind)
    return found


def adapt_statement(
    sql: str,
    arguments: Mapping[str, Any],
    *,
    entered_as_text: bool = True,
    user_columns: UserColumns = None,
) -> AdaptedStatement:
    """Rewrite a statement so that each use of a parameter has the right type.

    ``entered_as_text`` is true if a user has entered the values as text, and false if a program has
    passed them.
    """
    kinds = OperandKinds(sql, arguments, user_columns)
    reads_json = not {"json_each", "json_tree"}.isdisjoint(kinds.words)
    parts: list[str] = []
    originals: dict[str, str] = {}
    copied_up_to = 0
    for index, parameter in _find_parameters(kinds):
        value = arguments.get(parameter[1:])
        if value is None or value == "":  # a form sends its blank fields
            continue
        kind, side = kinds.infer_other_kind(index), kinds.find_side(index)
        # The key of json_each() can be a number, and so can an alias that is compared by size.
        may_be_number = kind in NAME_KINDS and (reads_json or (side and side.operator in ORDER))
        if kind == "time" or (may_be_number and isinstance(value, int | float)):
            continue
        converted, is_safe_anywhere = _conversion_sql(parameter, value, kind, entered_as_text)
        if converted is None or not (side or is_safe_anywhere):
            continue
        span, new_sql = _build_replacement(index, side, parameter, converted)
        place = kinds.statement.locate(span)
        # The comment makes each replacement unique, so that it can be undone in column names.
        marked = f"/*{index}*/{new_sql}"
        parts += [sql[copied_up_to : place.start], marked]
        originals[marked] = originals[new_sql] = sql[place]
        copied_up_to = place.stop
    return AdaptedStatement("".join(parts) + sql[copied_up_to:], originals)


def _conversion_sql(
    parameter: str, value: object, operand_kind: OperandKind, entered_as_text: bool
) -> tuple[str | None, bool]:
    """Return SQL that converts a value to the other operand's type, or ``None`` if none is needed.

    The flag says whether the conversion is also safe outside a comparison. It is not for a text
    such as ``007`` beside an unknown operand, because the number would lose the zeros.
    """
    match value:
        case str() if _NUMBER.fullmatch(value) and (
            operand_kind in NUMBERS or (entered_as_text and not operand_kind)
        ):
            is_safe_anywhere = bool(operand_kind or _CANONICAL_NUMBER.fullmatch(value))
            return _numeric_sql(parameter, value), is_safe_anywhere
        case str() if operand_kind in NAME_KINDS and "\0" in value:
            return f"cast({parameter} as blob)", True
        case bytes() if operand_kind in NAME_KINDS and isinstance(
            name_lookup.to_stored_name(value), str
        ):
            return f"cast({parameter} as text)", True
        case int() | float() if operand_kind in NAME_KINDS and value % 1 == 0:
            return f"'{int(value)}'", True
    return None, False


def _numeric_sql(parameter: str, text: str) -> str:
    if text.isdigit() and len(text) <= DIGITS and int(text) > SIGNED_MAX:
        return f"'{to_sql_number(int(text))}'"
    return f"cast({parameter} as numeric)"


def _build_replacement(
    index: int, side: Side | None, parameter: str, converted: str
) -> tuple[range, str]:
    """The tokens to replace, and their new SQL. An equality gets both forms of the value."""
    if side and side.operator in _EQUALITY and side.other.start < index:
        return range(index - 1, index + 1), f"{_EQUALITY[side.operator]} ({parameter}, {converted})"
    is_listed = side and side.operator in _IN
    return range(index, index + 1), f"{parameter}, {converted}" if is_listed else converted
