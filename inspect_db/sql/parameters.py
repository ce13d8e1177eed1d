"""Rewrite a user's SQL so that each parameter has the type that its position needs.

Every front end calls this module before it runs free SQL. The module does not parse the statement.
It looks at the *words* (lower-case tokens) around each parameter to find the other operand, and
takes the *kind* of that operand from :mod:`inspect_db.schema.columns`.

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

The kinds are ``name`` and ``bytes`` (text or binary data from a log directory), ``word`` (text that
the build chooses), ``time``, and the kinds in ``NUMBERS``. ``index``, ``first`` and ``last`` are
indexes into the words. A *lookup* is a statement that tests whether the database contains a value
(:mod:`inspect_db.sql.name_lookup`).
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Any, Final, Literal

from inspect_db.schema import SqlConnection
from inspect_db.schema.columns import NUMBERS, Kind, column_kind
from inspect_db.sql import name_lookup
from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.python_values import NumberText, as_number
from inspect_db.sql.times.comparisons import convert_times
from inspect_db.sql.user_tables import UserColumn
from inspect_db.syntax.lexer import literals_of, tokens_of, words_of
from inspect_db.values import DIGITS, SIGNED_MAX, to_sql_number

#: What a value is compared with. ``datetime`` is a time as SQLite writes it, with a space.
OperandKind = Kind | Literal["datetime"] | None

#: The columns of a user's own tables, by their index. Their names say nothing about their kinds.
UserColumns = Mapping[int, UserColumn] | None

#: The words that stand for such a column. No token is in upper case.
_USER_TEXT: Final = "TEXT"
_USER_VALUE: Final = "VALUE"
_PARAMETER: Final = re.compile(r"[:@$]\w[\w$]*")
_NUMBER: Final = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?", re.ASCII | re.IGNORECASE)
#: Numbers that SQLite prints as they were typed, so that text functions still get the same text.
_CANONICAL_NUMBER: Final = re.compile(
    r"0|-?[1-9]\d{0,17}|(?=.{3,15}\Z)-?(0(?!\.0000)|[1-9]\d*)\.\d*[1-9]"
)
_EQUALITY: Final = {"=": "in", "==": "in", "<>": "not in", "!=": "not in"}
_ORDER_OPERATORS: Final = frozenset(("<", "<=", ">", ">=", "between"))
_COMPARISON: Final = frozenset((*_EQUALITY, *_ORDER_OPERATORS, "is"))
_MATCHING: Final = frozenset((*_COMPARISON, "in", "like", "glob"))
#: Functions through which a value is still matched with a column.
_TRANSPARENT_FUNCTIONS: Final = frozenset(("cast", "lower", "upper", "trim", "hex", "quote"))
_ARITHMETIC: Final = frozenset(("+", "-", "*", "/", "%", "&", "|", "<<", ">>", "->", "->>"))
#: Functions whose result has the kind of their first argument, and functions that return text.
_SELECTING_FUNCTIONS: Final = frozenset(("min", "max", "coalesce", "ifnull", "nullif"))
_TEXT_FUNCTIONS: Final = frozenset(
    ("date", "datetime", "time", "strftime", "substr", "substring", "lower", "upper", "trim")
)
_TIME_FORMATTERS: Final = frozenset(("datetime", "strftime", "replace"))
#: After these words, a bracket is no call of a function.
_BEFORE_BRACKET: Final = frozenset(
    ("and", "or", "not", "is", "where", "on", "having", "when", "then", "else", "select", "between")
)
_TYPES: Final = frozenset(("text", "blob", "integer", "int", "real", "numeric"))
#: How each word changes the nesting depth.
_DEPTH: Final = {"(": 1, "case": 1, ")": -1, "end": -1}
_NAME_KINDS: Final = frozenset(("name", "bytes"))
#: Columns that always contain blobs, even if the bytes are valid text.
_BLOBS: Final = frozenset(("canonical", "content"))
#: An operand is followed through at most this many tokens, so that a long statement stays cheap.
_MAX_LOOKAROUND: Final = 64
#: A value is followed outwards through at most this many enclosing expressions.
_MAX_NESTING: Final = 8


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
    words, aliases = _padded_words(sql, user_columns)
    lookups = name_lookup.build_lookups(sql)
    notes = list(name_lookup.notes_on_literals(connection, lookups, literals_of(sql)))
    notes += dict.fromkeys(name_lookup.notes_on_comparisons(connection, lookups, words))
    uses = _find_uses(sql, words, aliases)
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


def _find_uses(
    sql: str, words: Sequence[str], aliases: Mapping[str, int]
) -> dict[str, set[Literal["compared", "searched"]]]:
    """For each parameter: is it compared with a column of names or bytes, or searched in one?"""
    uses_by_name: dict[str, set[Literal["compared", "searched"]]] = {}
    for index, token in enumerate(tokens_of(sql)):
        if _PARAMETER.fullmatch(token[0]):
            uses = uses_by_name.setdefault(token[0][1:], set())
            if _infer_operand_kind(words, index, aliases) in _NAME_KINDS:
                uses.add("compared")
            elif any(
                column_kind(word) in _NAME_KINDS for word in _matched_expression(words, index)
            ):
                uses.add("searched")
    return uses_by_name


def find_compared_kinds(sql: str, arguments: Mapping[str, Any]) -> dict[str, set[OperandKind]]:
    """For each parameter that is one side of a comparison, the kinds of the other side."""
    words, aliases = _padded_words(sql)
    keys = {
        index: token[0][1:]
        for index, token in enumerate(tokens_of(sql))
        if _PARAMETER.fullmatch(token[0])
    }
    for index, key in keys.items():
        if isinstance(arguments.get(key), str) and " " in arguments[key]:  # it can be a format
            words[index] = "' '"
    kinds: dict[str, set[OperandKind]] = {}
    for index, key in keys.items():
        operand_kind = _infer_operand_kind(words, index, aliases)
        if operand_kind or _COMPARISON.intersection(
            (words[_operator_index(words, index)], words[index + 1])
        ):
            kinds.setdefault(key, set()).add(operand_kind)
    return kinds


def _padded_words(sql: str, user_columns: UserColumns = None) -> tuple[list[str], dict[str, int]]:
    """The words of a statement, and for each alias the index of what it names."""
    # The empty words are the neighbours of the last tokens and, by negative index, of the first.
    words = words_of(sql) + [""] * 8
    for index, column in (user_columns or {}).items():
        if words[index - 1] != "as":
            words[index] = _USER_TEXT if column.is_text else _USER_VALUE
    return words, _find_aliases(words)


def _find_aliases(words: Sequence[str]) -> dict[str, int]:
    return {words[index + 1]: index - 1 for index, word in enumerate(words) if word == "as"}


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
    tokens = list(tokens_of(sql))
    words, aliases = _padded_words(sql, user_columns)
    reads_json = not {"json_each", "json_tree"}.isdisjoint(words)
    parts: list[str] = []
    originals: dict[str, str] = {}
    copied_up_to = 0
    for index, token in enumerate(tokens):
        value = arguments.get(token[0][1:]) if _PARAMETER.fullmatch(token[0]) else None
        if value is None or value == "":  # a form sends its blank fields
            continue
        operand_kind = _infer_operand_kind(words, index, aliases)
        if operand_kind == "time":
            continue
        # The key of json_each() can be a number, and so can an alias that is compared by size.
        is_order_comparison = _ORDER_OPERATORS.intersection(
            (words[_operator_index(words, index)], words[index + 1])
        )
        if (
            isinstance(value, int | float)
            and operand_kind in _NAME_KINDS
            and (is_order_comparison or reads_json)
        ):
            continue
        converted, is_safe_anywhere = _conversion_sql(
            token[0], value, operand_kind, entered_as_text
        )
        if converted is None:
            continue
        first, new_sql = _build_replacement(words, index, token[0], converted, is_safe_anywhere)
        if new_sql == token[0]:
            continue
        start = tokens[first].start()
        # The comment makes each replacement unique, so that it can be undone in column names.
        marked = f"/*{index}*/{new_sql}"
        parts += [sql[copied_up_to:start], marked]
        originals[marked] = originals[new_sql] = sql[start : token.end()]
        copied_up_to = token.end()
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
        case str() if operand_kind in _NAME_KINDS and "\0" in value:
            return f"cast({parameter} as blob)", True
        case bytes() if operand_kind in _NAME_KINDS and isinstance(
            name_lookup.to_stored_name(value), str
        ):
            return f"cast({parameter} as text)", True
        case int() | float() if operand_kind in _NAME_KINDS and value % 1 == 0:
            return f"'{int(value)}'", True
    return None, False


def _numeric_sql(parameter: str, text: str) -> str:
    if text.isdigit() and len(text) <= DIGITS and int(text) > SIGNED_MAX:
        return f"'{to_sql_number(int(text))}'"
    return f"cast({parameter} as numeric)"


def _build_replacement(
    words: Sequence[str], index: int, parameter: str, converted: str, is_safe_anywhere: bool
) -> tuple[int, str]:
    """The first token to replace, and the SQL that replaces all tokens up to the parameter."""
    before, after = words[_operator_index(words, index)], words[index + 1]
    is_whole_operand = _ends_operand(after)
    if is_whole_operand and before in _EQUALITY:
        return index - 1, f"{_EQUALITY[before]} ({parameter}, {converted})"
    if before == "in" and after in {")", ","}:
        return index, f"{parameter}, {converted}"
    compared = (is_whole_operand and before in _COMPARISON) or (
        after in _COMPARISON and before != "||"
    )
    return index, converted if compared or is_safe_anywhere else parameter


def _ends_operand(word: str) -> bool:
    return word in {"", ")", ",", ";"} or (word.isidentifier() and word != "collate")


def _operator_index(words: Sequence[str], index: int) -> int:
    """The index of the operator before a value, also in ``in (a, b)`` and ``between a and b``."""
    if words[index - 1] == "and" and words[index - 3] == "between":
        return index - 3
    if words[index - 1] == "not" and words[index - 2] == "is":
        return index - 2
    first = index
    while words[first - 1] == ",":
        first -= 2
    return first - 2 if words[first - 1] == "(" and words[first - 2] == "in" else index - 1


# -- the other side of a comparison ------------------------------------------------------------


def _infer_operand_kind(
    words: Sequence[str], index: int, aliases: Mapping[str, int]
) -> OperandKind:
    """The kind of what the value at ``index`` is compared with, or ``None`` if this is unknown.

    In ``committed_at > coalesce(:t, 0)``, no comparison is next to ``:t``. So the search widens to
    the whole call, finds ``committed_at`` on the other side, and returns ``time``. If the other
    side has no known kind, a column among the arguments decides (``sibling_kind``), as in
    ``coalesce(:k, key) = 'a'``.
    """
    # Widen the expression around the value, level by level, until it is one side of a comparison.
    first = last = index
    sibling_kind: OperandKind = None
    for _ in range(_MAX_NESTING):
        if other_kind := _kind_of_other_side(words, first, last, aliases):
            return other_kind
        # Outside a comparison, the value is a result, and must keep its form.
        if sibling_kind and not _COMPARISON.isdisjoint((words[first - 1], words[last + 1])):
            return sibling_kind
        if words[last + 1] == "as" and words[last + 2] not in {*_TYPES, ""}:
            return _kind_from_alias_uses(words, last + 2)
        # A branch of ``case`` widens to the whole ``case``. An item of a list widens to its
        # brackets.
        if words[first - 1] in {"then", "else"} and words[last + 1] in {"when", "else", "end"}:
            first, last = _find_enclosing_brackets(words, first, last)
        elif words[first - 1] in {"(", ",", "select"} and words[last + 1] in {",", ")"}:
            start, end = _find_enclosing_brackets(words, first - 1, last + 1)
            if min(start, end) < 0:
                return None
            items = _item_starts(words, start)
            function = words[start - 1]
            item_number = sum(item <= first for item in items) - 1
            if function in _SELECTING_FUNCTIONS or (function == "iif" and item_number):
                # The first argument of iif() is the condition, and not a possible result.
                results = items[1:] if function == "iif" else items
                column_starts = (item for item in results if _is_bare_column(words, item))
                kinds = (
                    _kind_starting_at(words, item_start, aliases) for item_start in column_starts
                )
                sibling_kind = sibling_kind or next(filter(None, kinds), None)
                start -= 1
            elif function.isidentifier() and function not in _BEFORE_BRACKET:
                return None
            elif len(items) > 1:
                return _kind_in_row_value(words, start, end, item_number, aliases)
            first, last = start, end
        else:
            return None
        if min(first, last) < 0:
            return None
    return None


def _matched_expression(words: Sequence[str], index: int) -> Sequence[str]:
    """The words of the expression that the value at ``index`` is matched with, or searched in.

    Unlike :func:`_infer_operand_kind`, this also follows searches: for both ``key like '%' || :k``
    and ``instr(key, :k)``, the result includes ``key``.
    """
    first = last = index
    for _ in range(_MAX_NESTING):
        while words[first - 1] == "||" and first > 1:
            first -= 2
        while words[last + 1] == "||" and words[last + 2]:
            last += 2
        if words[operator := _operator_index(words, first)] in _MATCHING:
            end = operator - 2 if words[operator - 1] == "not" else operator - 1
            start = _find_opening(words, end) if words[end] == ")" else end
            return words[start : end + 1]
        if words[last + 1] in _MATCHING:
            start = last + 2
            end = _find_closing(words, start + 1) if words[start + 1] == "(" else start + 2
            return words[start : end + 1]
        start, end = _find_enclosing_brackets(words, first - 1, last + 1)
        if min(start, end) < 0:
            break
        function = words[start - 1]
        item_number = sum(item <= first for item in _item_starts(words, start)) - 1
        if function in {"instr", "like", "glob"} or (function == "replace" and item_number == 1):
            return words[start:end]
        if function in _TRANSPARENT_FUNCTIONS:
            first, last = start - 1, end
        elif (first, last) == (start + 1, end - 1) and function in _MATCHING:
            first, last = start, end
        else:
            break
    return ()


def _kind_of_other_side(
    words: Sequence[str], first: int, last: int, aliases: Mapping[str, int]
) -> OperandKind:
    """The kind of the other side, if the words from ``first`` to ``last`` are one side."""
    operator = _operator_index(words, first)
    if words[operator] in {*_COMPARISON, "in"} and _ends_operand(words[last + 1]):
        end = operator - 2 if words[operator - 1] == "not" else operator - 1
        return _kind_ending_at(words, end, aliases)
    if words[last + 1] in _COMPARISON and words[first - 1] not in {*_ARITHMETIC, "||"}:
        return _kind_starting_at(words, last + 2, aliases)
    return None


def _kind_from_alias_uses(words: Sequence[str], alias: int) -> OperandKind:
    """The kind of what a value is compared with under another name, as in ``select :k as k``."""
    uses = [index for index, word in enumerate(words) if word == words[alias] and index != alias]
    kinds = {
        # In ``table.alias``, the operand begins two words earlier.
        _kind_of_other_side(words, index - 2 if words[index - 1] == "." else index, index, {})
        for index in uses[:_MAX_LOOKAROUND]
    }
    kinds.discard(None)
    return kinds.pop() if len(kinds) == 1 else None


def _kind_in_row_value(
    words: Sequence[str], start: int, end: int, item_number: int, aliases: Mapping[str, int]
) -> OperandKind:
    """The kind of the counterpart in a comparison such as ``(topic, key) = (:t, :k)``."""
    other = -1
    if words[start - 1] in _COMPARISON and words[start - 2] == ")":
        other = _find_opening(words, start - 2)
    elif words[end + 1] in _COMPARISON and words[end + 2] == "(":
        other = end + 2
    items = _item_starts(words, other) if other >= 0 else []
    return (
        _kind_starting_at(words, items[item_number], aliases) if item_number < len(items) else None
    )


def _item_starts(words: Sequence[str], start: int) -> list[int]:
    """Where each item of the list in the bracket at ``start`` begins."""
    starts, depth = [start + 1], 0
    for index in range(start, _find_closing(words, start)):
        depth += _DEPTH.get(words[index], 0)
        if words[index] == "," and depth == 1:
            starts.append(index + 1)
    return starts


def _is_bare_column(words: Sequence[str], first: int) -> bool:
    """Is the item of a list that begins at ``first`` only a column?"""
    # A qualified column has three words.
    return words[first + (3 if words[first + 1] == "." else 1)] in {",", ")"}


def _kind_ending_at(words: Sequence[str], last: int, aliases: Mapping[str, int]) -> OperandKind:
    """The kind of the operand that ends at ``last``."""
    first = _find_opening(words, last) - 1 if words[last] == ")" else last
    while words[first - 1] == ".":
        first -= 2
    if first < 0 or words[first - 1] in _ARITHMETIC:
        return None
    return "word" if words[first - 1] == "||" else _kind_starting_at(words, first, aliases)


def _kind_starting_at(words: Sequence[str], first: int, aliases: Mapping[str, int]) -> OperandKind:
    """The kind of the operand that begins at ``first``."""
    # Each round skips two words: a qualifier and its dot, or a function such as max() and its
    # bracket.
    for index in range(first, min(first + _MAX_LOOKAROUND, len(words) - 2), 2):
        word, is_call = words[index], words[index + 1] == "("
        last = _find_closing(words, index + 1) if is_call else index
        if last < 0 or words[last + 1] in _ARITHMETIC:
            return None
        if is_call and word in _TIME_FORMATTERS and _writes_space(words[index : last + 1]):
            return "datetime"
        if word == _USER_TEXT or words[last + 1] == "||" or (is_call and word in _TEXT_FUNCTIONS):
            return "word"
        if words[index + 1] == "." or (is_call and word in _SELECTING_FUNCTIONS):
            continue
        if is_call:
            return None
        if word in _BLOBS:
            return None
        if word in aliases and aliases[word] != index:
            # Users can give any expression a name such as `at`, but `key` still means a key.
            name_kind = column_kind(word) if column_kind(word) in {"name", "bytes"} else None
            return _kind_ending_at(words, aliases[word], {}) or name_kind
        return column_kind(word)
    return None


def _writes_space(call: Sequence[str]) -> bool:
    """Does this call put a space between date and time? Modifiers have spaces of their own."""
    function = call[0]
    if function == "datetime":
        return True
    # The format is the first argument of strftime(), or the last one of replace().
    return " " in (call[2] if function == "strftime" else call[-2])


def _find_opening(words: Sequence[str], closing: int) -> int:
    return _scan_brackets(words, closing, step=-1)


def _find_closing(words: Sequence[str], opening: int) -> int:
    return _scan_brackets(words, opening, step=1)


def _find_enclosing_brackets(words: Sequence[str], first: int, last: int) -> tuple[int, int]:
    """Find the nearest unmatched brackets, back from ``first`` and forward from ``last``."""
    opening = _scan_brackets(words, first, step=-1, depth=-1)
    closing = _scan_brackets(words, last, step=1, depth=1)
    return opening, closing


def _scan_brackets(words: Sequence[str], index: int, *, step: int, depth: int = 0) -> int:
    """Walk from ``index`` until the nesting depth is 0. Return that index, or -1 if there is none.

    ``case`` and ``end`` count as brackets.
    """
    for current in range(index, max(-1, min(index + step * _MAX_LOOKAROUND, len(words) - 2)), step):
        depth += _DEPTH.get(words[current], 0)
        if not depth:
            return current
    return -1
