"""Give parameters the type that their place in a statement needs.

``-p n=42`` does not say whether 42 is a number or a name. SQLite converts neither in a comparison
with an expression or a column of type ``ANY``, and sorts every number before every text. So
``size / 1024 > '42'`` and ``key = 42`` are both always false, without an error.

Typed values are therefore bound as text, and each use of a value is adapted::

    key > :n           unchanged: the column holds names
    committed_at > :n  the stored form of a time; the start of a time, such as 2030, stays text
    x = :n             x in (:n, cast(:n as numeric)), which finds the text and the number
    x in (:n, :m)      the list gets both forms too
    x > :n             x > cast(:n as numeric)
    max(x, :n)         the number, unless that would lose the spelling, as in 007

A value in ``coalesce()`` and similar expressions is compared with what the whole expression is.

A program chooses the types of its values. These are adapted only beside a column of a known kind.
A key is stored as text or as a blob, depending on its bytes, so ``key = :k`` finds both forms.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Any, Final, Literal

from cursus.formats.timestamps import TYPED_EXAMPLE
from inspect_db.schema import Rows
from inspect_db.schema.columns import NUMBERS, Kind, kind
from inspect_db.sql import name_lookup
from inspect_db.sql.catalogue import QueryError, moment
from inspect_db.sql.lexer import literals_of, tokens_of, words_of
from inspect_db.sql.python_values import Figure, as_number
from inspect_db.values import DIGITS, SIGNED_MAX, number

#: What a value is compared with. ``datetime`` is a time as SQLite writes it, with a space.
Beside = Kind | Literal["datetime"] | None

_PARAMETER: Final = re.compile(r"[:@$]\w[\w$]*")
_NUMBER: Final = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?", re.ASCII | re.IGNORECASE)
#: Numbers that SQLite prints as they were typed, so that text functions still get the same text.
_PLAIN: Final = re.compile(r"0|-?[1-9]\d{0,17}|(?=.{3,15}\Z)-?(0(?!\.0000)|[1-9]\d*)\.\d*[1-9]")
_START_OF_TIME: Final = re.compile(
    r"\d{4}(-\d\d(-\d\d([T ]\d\d(:\d\d(:\d\d(\.\d+)?)?)?)?)?)?", re.ASCII
)
_EQUALITY: Final = {"=": "in", "==": "in", "<>": "not in", "!=": "not in"}
_ORDER: Final = frozenset(("<", "<=", ">", ">=", "between"))
_COMPARISON: Final = frozenset((*_EQUALITY, *_ORDER, "is"))
_MATCHING: Final = frozenset((*_COMPARISON, "in", "like", "glob"))
#: Functions through which a value is still matched with a column.
_KEEPING: Final = frozenset(("cast", "lower", "upper", "trim", "hex", "quote"))
_ARITHMETIC: Final = frozenset(("+", "-", "*", "/", "%", "&", "|", "<<", ">>", "->", "->>"))
#: Functions whose result has the kind of their first argument, and functions that return text.
_CHOOSING: Final = frozenset(("min", "max", "coalesce", "ifnull", "nullif"))
_TEXTUAL: Final = frozenset(
    ("date", "datetime", "time", "strftime", "substr", "substring", "lower", "upper", "trim")
)
_WRITING_TIMES: Final = frozenset(("datetime", "strftime", "replace"))
#: After these words, a bracket is no call of a function.
_BEFORE_BRACKET: Final = frozenset(
    ("and", "or", "not", "is", "where", "on", "having", "when", "then", "else", "select", "between")
)
_TYPES: Final = frozenset(("text", "blob", "integer", "int", "real", "numeric"))
_DEPTH: Final = {"(": 1, "case": 1, ")": -1, "end": -1}
_NAMES: Final = frozenset(("name", "bytes"))
_NO_TIME: Final = (
    "parameter {} is compared with times, but {!r} is not a time like {}. It was compared as it "
    "is, so the answer may not cover the period that you meant."
)
#: Columns that always contain blobs, even if the bytes are valid text.
_BLOBS: Final = frozenset(("canonical", "content"))
#: An operand is followed through at most this many tokens, so that a long statement stays cheap.
_REACH: Final = 64


@dataclass(frozen=True, slots=True)
class Adapted:
    """A statement after :func:`adapted`. ``originals`` maps each new part to what it replaces."""

    sql: str
    originals: Mapping[str, str]
    notes: tuple[str, ...] = ()

    def named(self, columns: Iterable[str]) -> tuple[str, ...]:
        """The columns as the user wrote them. SQLite names a column after its expression."""
        found = tuple(columns)
        for part in sorted(self.originals, key=len, reverse=True):
            found = tuple(column.replace(part, self.originals[part]) for column in found)
        return found


def require_values(sql: str, given: Mapping[str, object]) -> None:
    """Raise :class:`QueryError` if a parameter has no value."""
    for token in tokens_of(sql):
        if _PARAMETER.fullmatch(token[0]) and token[0][1:] not in given:
            raise QueryError(f"the statement needs -p {token[0][1:]}=…")


def prepared(
    rows: Rows, sql: str, given: Mapping[str, Any], *, typed: bool
) -> tuple[Adapted, dict[str, Any]]:
    """Find out what the values of a statement mean, and adapt the statement to them."""
    values = dict(given)
    lookups = name_lookup.lookups_in(words_of(sql))
    notes = list(name_lookup.on_literals(rows, lookups, literals_of(sql)))
    notes += dict.fromkeys(name_lookup.on_comparisons(rows, lookups, words_of(sql)))
    uses = _uses(sql)
    for key in uses:
        what, value = f"parameter {key}", values.get(key)
        if isinstance(value, str):
            meant, said = name_lookup.meant(rows, lookups if uses[key] else (), what, value)
            notes += said
            # A program's text stays text if SQLite can take it, even with a NUL.
            if typed or meant != value.encode("utf-8", "replace"):
                values[key] = meant
        elif isinstance(value, float | Decimal):
            places = lookups if "compared" in uses[key] else ()
            text, said = name_lookup.of_number(rows, places, what, Figure(value))
            notes += said
            # A whole number finds its text anyway, and may also be compared with numbers.
            values[key] = text if text and not text.lstrip("-").isdigit() else as_number(value)
    statement = adapted(sql, values, typed=typed)
    return replace(statement, notes=(*notes, *statement.notes)), values


def _uses(sql: str) -> dict[str, set[Literal["compared", "searched"]]]:
    """For each parameter: is it compared with a column of names or bytes, or searched in one?"""
    words, aliases = _padded_words(sql)
    found: dict[str, set[Literal["compared", "searched"]]] = {}
    for at, token in enumerate(tokens_of(sql)):
        if _PARAMETER.fullmatch(token[0]):
            uses = found.setdefault(token[0][1:], set())
            if _compared_with(words, at, aliases) in _NAMES:
                uses.add("compared")
            elif any(kind(word) in _NAMES for word in _counterpart(words, at)):
                uses.add("searched")
    return found


def compared_with(sql: str, given: Mapping[str, Any]) -> dict[str, set[Beside]]:
    """For each parameter that is one side of a comparison, the kinds of the other side."""
    words, aliases = _padded_words(sql)
    keys = {at: it[0][1:] for at, it in enumerate(tokens_of(sql)) if _PARAMETER.fullmatch(it[0])}
    for at, key in keys.items():
        if isinstance(given.get(key), str) and " " in given[key]:  # it can be a format
            words[at] = "' '"
    found: dict[str, set[Beside]] = {}
    for at, key in keys.items():
        beside = _compared_with(words, at, aliases)
        if beside or _COMPARISON.intersection((words[_operator(words, at)], words[at + 1])):
            found.setdefault(key, set()).add(beside)
    return found


def _padded_words(sql: str) -> tuple[list[str], dict[str, int]]:
    """The words of a statement, and for each alias the index of what it names."""
    # The empty words are the neighbours of the last tokens and, by negative index, of the first.
    words = words_of(sql) + [""] * 8
    return words, {words[at + 1]: at - 1 for at, word in enumerate(words) if word == "as"}


def adapted(sql: str, given: Mapping[str, Any], *, typed: bool = True) -> Adapted:
    """Adapt a statement to its values, which a person has ``typed`` or a program has chosen."""
    tokens = list(tokens_of(sql))
    words, aliases = _padded_words(sql)
    reads_json = not {"json_each", "json_tree"}.isdisjoint(words)
    parts: list[str] = []
    originals: dict[str, str] = {}
    notes: dict[str, str] = {}
    done = 0
    for at, token in enumerate(tokens):
        value = given.get(token[0][1:]) if _PARAMETER.fullmatch(token[0]) else None
        if value is None or value == "":  # a form sends its blank fields
            continue
        beside = _compared_with(words, at, aliases)
        converted: str | None = None
        always = True
        if beside == "time":
            try:
                converted = _time(token[0], str(value))
            except QueryError:
                # 0 or a word can stand for "no limit", so the statement still runs.
                notes[token[0]] = _NO_TIME.format(token[0][1:], str(value)[:40], TYPED_EXAMPLE)
                beside = None
        # The key of json_each() can be a number, and so can an alias that is compared by size.
        ordered = _ORDER.intersection((words[_operator(words, at)], words[at + 1]))
        if isinstance(value, int | float) and beside in _NAMES and (ordered or reads_json):
            continue
        if converted is None:
            converted, always = _converted(token[0], value, beside, typed)
        if converted is None:
            continue
        first, new = _placed(words, at, token[0], converted, always)
        if new == token[0]:
            continue
        start = tokens[first].start()
        marked = f"/*{at}*/{new}"
        parts += [sql[done:start], marked]
        originals[marked] = originals[new] = sql[start : token.end()]
        done = token.end()
    return Adapted("".join(parts) + sql[done:], originals, tuple(notes.values()))


def _converted(
    parameter: str, value: object, beside: Beside, typed: bool
) -> tuple[str | None, bool]:
    """SQL for the other form of a value, if any, and whether it may replace it in any place."""
    match value:
        case str() if _NUMBER.fullmatch(value) and (beside in NUMBERS or (typed and not beside)):
            return _numeric(parameter, value), bool(beside or _PLAIN.fullmatch(value))
        case str() if beside in _NAMES and "\0" in value:
            return f"cast({parameter} as blob)", True
        case bytes() if beside in _NAMES and isinstance(name_lookup.stored(value), str):
            return f"cast({parameter} as text)", True
        case int() | float() if beside in _NAMES and value % 1 == 0:
            return f"'{int(value)}'", True
    return None, False


def _time(parameter: str, text: str) -> str:
    """An SQL literal that compares correctly with stored times. Raises :class:`QueryError`."""
    if _START_OF_TIME.fullmatch(text.strip()):
        return f"'{text.strip().replace(' ', 'T')}'"
    return f"'{moment(f'parameter {parameter[1:]}', text)!s}'"


def _numeric(parameter: str, text: str) -> str:
    if text.isdigit() and len(text) <= DIGITS and int(text) > SIGNED_MAX:
        return f"'{number(int(text))}'"
    return f"cast({parameter} as numeric)"


def _placed(
    words: Sequence[str], at: int, parameter: str, converted: str, always: bool
) -> tuple[int, str]:
    """The first token to replace, and the SQL that replaces all tokens up to the parameter."""
    before, after = words[_operator(words, at)], words[at + 1]
    whole = _ends_operand(after)
    if whole and before in _EQUALITY:
        return at - 1, f"{_EQUALITY[before]} ({parameter}, {converted})"
    if before == "in" and after in {")", ","}:
        return at, f"{parameter}, {converted}"
    compared = (whole and before in _COMPARISON) or (after in _COMPARISON and before != "||")
    return at, converted if compared or always else parameter


def _ends_operand(word: str) -> bool:
    return word in {"", ")", ",", ";"} or (word.isidentifier() and word != "collate")


def _operator(words: Sequence[str], at: int) -> int:
    """The index of the operator before a value, also in ``in (a, b)`` and ``between a and b``."""
    if words[at - 1] == "and" and words[at - 3] == "between":
        return at - 3
    if words[at - 1] == "not" and words[at - 2] == "is":
        return at - 2
    first = at
    while words[first - 1] == ",":
        first -= 2
    return first - 2 if words[first - 1] == "(" and words[first - 2] == "in" else at - 1


# -- the other side of a comparison ------------------------------------------------------------


def _compared_with(words: Sequence[str], at: int, aliases: Mapping[str, int]) -> Beside:
    """The kind of what the value at ``at`` is compared with, or ``None`` if this is unknown."""
    first = last = at
    sibling: Beside = None
    for _ in range(8):
        if found := _across(words, first, last, aliases):
            return found
        # Outside a comparison, the value is a result, and must keep its form.
        if sibling and not _COMPARISON.isdisjoint((words[first - 1], words[last + 1])):
            return sibling
        if words[last + 1] == "as" and words[last + 2] not in {*_TYPES, ""}:
            return _of_uses(words, last + 2)
        if words[first - 1] in {"then", "else"} and words[last + 1] in {"when", "else", "end"}:
            first, last = _partner(words, first, -1, -1), _partner(words, last, 1, 1)
        elif words[first - 1] in {"(", ",", "select"} and words[last + 1] in {",", ")"}:
            start, end = _partner(words, first - 1, -1, -1), _partner(words, last + 1, 1, 1)
            if min(start, end) < 0:
                return None
            items, called = _items(words, start), words[start - 1]
            place = sum(item <= first for item in items) - 1
            if called in _CHOOSING or (called == "iif" and place):
                others = (it for it in items[called == "iif" :] if _is_whole(words, it))
                kinds = (_kind_from(words, it, aliases) for it in others)
                sibling = sibling or next(filter(None, kinds), None)
                start -= 1
            elif called.isidentifier() and called not in _BEFORE_BRACKET:
                return None
            elif len(items) > 1:
                return _in_row(words, start, end, place, aliases)
            first, last = start, end
        else:
            return None
        if min(first, last) < 0:
            return None
    return None


def _counterpart(words: Sequence[str], at: int) -> Sequence[str]:
    """The words of the expression that the value at ``at`` is matched with, or searched in."""
    first = last = at
    for _ in range(8):
        while words[first - 1] == "||" and first > 1:
            first -= 2
        while words[last + 1] == "||" and words[last + 2]:
            last += 2
        if words[operator := _operator(words, first)] in _MATCHING:
            end = operator - 2 if words[operator - 1] == "not" else operator - 1
            return words[_partner(words, end, -1) if words[end] == ")" else end : end + 1]
        if words[last + 1] in _MATCHING:
            start = last + 2
            end = _partner(words, start + 1, 1) if words[start + 1] == "(" else start + 2
            return words[start : end + 1]
        start, end = _partner(words, first - 1, -1, -1), _partner(words, last + 1, 1, 1)
        if min(start, end) < 0:
            break
        called, place = words[start - 1], sum(it <= first for it in _items(words, start)) - 1
        if called in {"instr", "like", "glob"} or (called == "replace" and place == 1):
            return words[start:end]
        if called in _KEEPING:
            first, last = start - 1, end
        elif (first, last) == (start + 1, end - 1) and called in _MATCHING:
            first, last = start, end
        else:
            break
    return ()


def _across(words: Sequence[str], first: int, last: int, aliases: Mapping[str, int]) -> Beside:
    """The kind of the other side, if the words from ``first`` to ``last`` are one side."""
    operator = _operator(words, first)
    if words[operator] in {*_COMPARISON, "in"} and _ends_operand(words[last + 1]):
        end = operator - 2 if words[operator - 1] == "not" else operator - 1
        return _kind_until(words, end, aliases)
    if words[last + 1] in _COMPARISON and words[first - 1] not in {*_ARITHMETIC, "||"}:
        return _kind_from(words, last + 2, aliases)
    return None


def _of_uses(words: Sequence[str], alias: int) -> Beside:
    """The kind of what a value is compared with under another name, as in ``select :k as k``."""
    uses = [at for at, word in enumerate(words) if word == words[alias] and at != alias]
    found = {_across(words, at - 2 * (words[at - 1] == "."), at, {}) for at in uses[:_REACH]}
    return next(iter(found - {None})) if len(found - {None}) == 1 else None


def _in_row(
    words: Sequence[str], start: int, end: int, place: int, aliases: Mapping[str, int]
) -> Beside:
    """The kind of the counterpart in a comparison such as ``(topic, key) = (:t, :k)``."""
    other = -1
    if words[start - 1] in _COMPARISON and words[start - 2] == ")":
        other = _partner(words, start - 2, -1)
    elif words[end + 1] in _COMPARISON and words[end + 2] == "(":
        other = end + 2
    items = _items(words, other) if other >= 0 else []
    return _kind_from(words, items[place], aliases) if place < len(items) else None


def _items(words: Sequence[str], start: int) -> list[int]:
    """Where each item of the list in the bracket at ``start`` begins."""
    found, depth = [start + 1], 0
    for at in range(start, _partner(words, start, 1)):
        depth += _DEPTH.get(words[at], 0)
        if words[at] == "," and depth == 1:
            found.append(at + 1)
    return found


def _is_whole(words: Sequence[str], first: int) -> bool:
    """Is the item of a list that begins at ``first`` only a column?"""
    return words[first + (3 if words[first + 1] == "." else 1)] in {",", ")"}


def _kind_until(words: Sequence[str], last: int, aliases: Mapping[str, int]) -> Beside:
    """The kind of the operand that ends at ``last``."""
    first = _partner(words, last, -1) - 1 if words[last] == ")" else last
    while words[first - 1] == ".":
        first -= 2
    if first < 0 or words[first - 1] in _ARITHMETIC:
        return None
    return "word" if words[first - 1] == "||" else _kind_from(words, first, aliases)


def _kind_from(words: Sequence[str], first: int, aliases: Mapping[str, int]) -> Beside:
    """The kind of the operand that begins at ``first``."""
    for at in range(first, min(first + _REACH, len(words) - 2), 2):
        word, call = words[at], words[at + 1] == "("
        last = _partner(words, at + 1, 1) if call else at
        if last < 0 or words[last + 1] in _ARITHMETIC:
            return None
        if call and word in _WRITING_TIMES and _writes_space(words[at : last + 1]):
            return "datetime"
        if words[last + 1] == "||" or (call and word in _TEXTUAL):
            return "word"
        if words[at + 1] == "." or (call and word in _CHOOSING):
            continue
        if call:
            return None
        if word in _BLOBS:
            return None
        if word in aliases and aliases[word] != at:
            # Users can give any expression a name such as `at`, but `key` still means a key.
            chosen = kind(word) if kind(word) in {"name", "bytes"} else None
            return _kind_until(words, aliases[word], {}) or chosen
        return kind(word)
    return None


def _writes_space(call: Sequence[str]) -> bool:
    """Does this call put a space between date and time? Modifiers have spaces of their own."""
    return call[0] == "datetime" or " " in call[2 if call[0] == "strftime" else -2]


def _partner(words: Sequence[str], at: int, step: int, depth: int = 0) -> int:
    """The index of the bracket that matches the one at ``at``, or -1.

    With a ``depth`` equal to ``step``, it is the bracket around ``at``. ``case`` and ``end`` count
    as brackets.
    """
    for index in range(at, max(-1, min(at + step * _REACH, len(words) - 2)), step):
        depth += _DEPTH.get(words[index], 0)
        if not depth:
            return index
    return -1
