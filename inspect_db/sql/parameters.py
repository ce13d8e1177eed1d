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

A program chooses the types of its values. These are adapted only beside a column of a known kind.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import apsw

from inspect_db.schema.columns import NUMBERS, Kind, kind
from inspect_db.sql.catalogue import QueryError, moment
from inspect_db.values import DIGITS, SIGNED_MAX, number

_TOKEN: Final = re.compile(
    r"""--[^\n]*|/\*.*?(?:\*/|\Z)|('[^']*'|"[^"]*"|`[^`]*`|\[[^\]]*\]"""
    r"|[:@$]?\w[\w$]*|[<>!=]=|<>|<<|>>|->>?|\|\||\S)",
    re.DOTALL,
)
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
_ARITHMETIC: Final = frozenset(("+", "-", "*", "/", "%", "&", "|", "<<", ">>", "->", "->>"))
#: Functions whose result has the kind of their first argument, and functions that return text.
_CHOOSING: Final = frozenset(("min", "max", "coalesce", "ifnull", "nullif"))
_TEXTUAL: Final = frozenset(
    ("date", "datetime", "time", "strftime", "substr", "substring", "lower", "upper", "trim")
)
#: An operand is followed through at most this many tokens, so that a long statement stays cheap.
_REACH: Final = 64


@dataclass(frozen=True, slots=True)
class Adapted:
    """A statement after :func:`adapted`. ``originals`` maps each new part to what it replaces."""

    sql: str
    originals: Mapping[str, str]

    def named(self, columns: Iterable[str]) -> tuple[str, ...]:
        """The columns as the user wrote them. SQLite names a column after its expression."""
        found = tuple(columns)
        for part in sorted(self.originals, key=len, reverse=True):
            found = tuple(column.replace(part, self.originals[part]) for column in found)
        return found


def statements(sql: str) -> list[str]:
    """Split SQL into statements. There is always at least one, which can be empty."""
    found: list[str] = []
    start, empty = 0, True
    for token in _tokens(sql):
        if token[0] != ";":
            empty = False
        elif empty or _complete(sql[start : token.end()]):
            found += [] if empty else [sql[start : token.start()]]
            start, empty = token.end(), True
    return (found if empty else [*found, sql[start:]]) or [sql]


def _complete(sql: str) -> bool:
    try:
        return apsw.complete(sql)
    except ValueError:  # the error is reported when the statement runs
        return True


def _tokens(sql: str) -> Iterator[re.Match[str]]:
    return (match for match in _TOKEN.finditer(sql) if match[1])


def words_of(sql: str) -> list[str]:
    """The tokens of a statement in lower case, without comments and the quotes of identifiers."""
    return [match[0].lower().strip('"`[]') for match in _tokens(sql)]


def require_values(sql: str, given: Mapping[str, object]) -> None:
    """Raise :class:`QueryError` if a parameter has no value."""
    for token in _tokens(sql):
        if _PARAMETER.fullmatch(token[0]) and token[0][1:] not in given:
            raise QueryError(f"the statement needs -p {token[0][1:]}=…")


def adapted(sql: str, given: Mapping[str, Any], *, typed: bool = True) -> Adapted:
    """Adapt a statement to its values, which a person has ``typed`` or a program has chosen.

    Raises :class:`QueryError` if a value is compared with times, but is not a time.
    """
    tokens = list(_tokens(sql))
    # The empty words are the neighbours of the last tokens and, by negative index, of the first.
    words = words_of(sql) + [""] * 8
    aliases = {words[at + 1]: at - 1 for at, word in enumerate(words) if word == "as"}
    parts: list[str] = []
    originals: dict[str, str] = {}
    done = 0
    for at, token in enumerate(tokens):
        value = given.get(token[0][1:]) if _PARAMETER.fullmatch(token[0]) else None
        if not isinstance(value, str | int) or value == "":  # a form sends its blank fields
            continue
        beside = _compared_with(words, at, aliases)
        if beside == "time":
            first, new = _placed(words, at, token[0], _time(token[0], str(value)), True)
        elif not isinstance(value, str) or not _NUMBER.fullmatch(value):
            continue
        elif beside in NUMBERS or (typed and beside is None):
            numeric = _numeric(token[0], value)
            first, new = _placed(words, at, token[0], numeric, bool(_PLAIN.fullmatch(value)))
        else:
            continue
        start = tokens[first].start()
        marked = f"/*{at}*/{new}"
        parts += [sql[done:start], marked]
        originals[marked] = originals[new] = sql[start : token.end()]
        done = token.end()
    return Adapted("".join(parts) + sql[done:], originals)


def _time(parameter: str, text: str) -> str:
    """An SQL literal that compares correctly with stored times."""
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


def _compared_with(words: Sequence[str], at: int, aliases: Mapping[str, int]) -> Kind | None:
    """The kind of what the value at ``at`` is compared with, or ``None`` if this is unknown."""
    operator = _operator(words, at)
    if words[operator] in {*_COMPARISON, "in"} and _ends_operand(words[at + 1]):
        last = operator - 2 if words[operator - 1] == "not" else operator - 1
        return _kind_until(words, last, aliases)
    if words[at + 1] in _COMPARISON and words[at - 1] not in {*_ARITHMETIC, "||"}:
        return _kind_from(words, at + 2, aliases)
    return None


def _kind_until(words: Sequence[str], last: int, aliases: Mapping[str, int]) -> Kind | None:
    """The kind of the operand that ends at ``last``."""
    first = _partner(words, last, -1) - 1 if words[last] == ")" else last
    while words[first - 1] == ".":
        first -= 2
    if first < 0 or words[first - 1] in _ARITHMETIC:
        return None
    return "word" if words[first - 1] == "||" else _kind_from(words, first, aliases)


def _kind_from(words: Sequence[str], first: int, aliases: Mapping[str, int]) -> Kind | None:
    """The kind of the operand that begins at ``first``."""
    for at in range(first, min(first + _REACH, len(words) - 2), 2):
        word, call = words[at], words[at + 1] == "("
        last = _partner(words, at + 1, 1) if call else at
        if last < 0 or words[last + 1] in _ARITHMETIC:
            return None
        if words[last + 1] == "||" or (call and word in _TEXTUAL):
            return "word"
        if words[at + 1] == "." or (call and word in _CHOOSING):
            continue
        if call:
            return None
        if word in aliases and aliases[word] != at:
            # Users can give any expression a name such as `at`, but `key` still means a key.
            chosen = kind(word) if kind(word) in {"name", "bytes"} else None
            return _kind_until(words, aliases[word], {}) or chosen
        return kind(word)
    return None


def _partner(words: Sequence[str], at: int, step: int) -> int:
    """The index of the bracket that matches the one at ``at``, or -1."""
    depth = 0
    for index in range(at, max(-1, min(at + step * _REACH, len(words) - 2)), step):
        depth += {"(": 1, ")": -1}.get(words[index], 0)
        if not depth:
            return index
    return -1
