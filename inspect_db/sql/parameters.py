"""Give parameters from the command line the type that their place in a statement needs.

``-p n=42`` does not say whether 42 is a number or a name. SQLite converts neither in a comparison
with an expression or a column of type ``ANY``, and sorts every number before every text. So
``size / 1024 > '42'`` and ``key = 42`` are both always false, without an error.

Every value is therefore bound as text, and each use of a value that looks like a number is
adapted::

    key > :n           unchanged: the column holds names
    x = :n             x in (:n, cast(:n as numeric)), which finds the text and the number
    x in (:n, :m)      the list gets both forms too
    x > :n             x > cast(:n as numeric)
    max(x, :n)         the number, unless that would lose the spelling, as in 007
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import apsw

from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.session import execute
from inspect_db.values import DIGITS, SIGNED_MAX, SqlValue, name, number

_TOKEN: Final = re.compile(
    r"""--[^\n]*|/\*.*?(?:\*/|\Z)|('[^']*'|"[^"]*"|`[^`]*`|\[[^\]]*\]"""
    r"|[:@$]?\w[\w$]*|[<>!=]=|<>|<<|>>|->>?|\|\||\S)",
    re.DOTALL,
)
_PARAMETER: Final = re.compile(r"[:@$]\w[\w$]*")
_NUMBER: Final = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?", re.ASCII | re.IGNORECASE)
#: Numbers that SQLite prints as they were typed, so that text functions still get the same text.
_PLAIN: Final = re.compile(r"0|-?[1-9]\d{0,17}|(?=.{3,15}\Z)-?(0(?!\.0000)|[1-9]\d*)\.\d*[1-9]")
_EQUALITY: Final = {"=": "in", "==": "in", "<>": "not in", "!=": "not in"}
_ORDER: Final = frozenset(("<", "<=", ">", ">=", "between"))
_COMPARISON: Final = frozenset((*_EQUALITY, *_ORDER, "is"))
#: Columns with text that users choose, which can consist of digits.
_NAMES: Final = frozenset(
    (
        *("group_name", "topic", "named_topic", "key", "payload", "metadata", "event_type"),
        *("producer", "transactional_id", "path", "log_dir"),
    )
)


def execute_typed(
    connection: apsw.Connection, sql: str, given: Mapping[str, str]
) -> tuple[tuple[str, ...], Iterator[tuple[SqlValue, ...]]]:
    """Run a statement with parameters that a person typed. Raises :class:`QueryError`."""
    tokens = [match for match in _TOKEN.finditer(sql) if match[1]]
    # The empty words are the neighbours of the last tokens and, by negative index, of the first.
    words = [match[0].lower().strip('"`[]') for match in tokens] + [""] * 8
    parts: list[str] = []
    originals: dict[str, str] = {}
    done = 0
    for at, token in enumerate(tokens):
        if not _PARAMETER.fullmatch(token[0]):
            continue
        text = given.get(token[0][1:])
        if text is None:
            raise QueryError(f"the statement needs -p {token[0][1:]}=…")
        if _NUMBER.fullmatch(text) and not _beside_a_name(words, at):
            first, adapted = _adapted(words, at, token[0], text)
            start = tokens[first].start()
            marked = f"/*{at}*/{adapted}"
            parts += [sql[done:start], marked]
            originals[marked] = originals[adapted] = sql[start : token.end()]
            done = token.end()
    values = {key: name(text) for key, text in given.items()}
    columns, rows = execute(connection, "".join(parts) + sql[done:], values)
    # SQLite names a column without an alias after its expression.
    for adapted in sorted(originals, key=len, reverse=True):
        columns = tuple(column.replace(adapted, originals[adapted]) for column in columns)
    return columns, rows


def _adapted(words: Sequence[str], at: int, parameter: str, text: str) -> tuple[int, str]:
    """The first token to replace, and the SQL that replaces all tokens up to the parameter."""
    numeric = f"cast({parameter} as numeric)"
    if text.isdigit() and len(text) <= DIGITS and int(text) > SIGNED_MAX:
        numeric = f"'{number(int(text))}'"
    before, after = words[_operator(words, at)], words[at + 1]
    whole = after in {"", ")", ",", ";"} or (after.isidentifier() and after != "collate")
    if whole and before in _EQUALITY:
        return at - 1, f"{_EQUALITY[before]} ({parameter}, {numeric})"
    if before == "in" and after in {")", ","}:
        return at, f"{parameter}, {numeric}"
    compared = (whole and before in _COMPARISON) or (after in _COMPARISON and before != "||")
    return at, numeric if compared or _PLAIN.fullmatch(text) else parameter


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


def _beside_a_name(words: Sequence[str], at: int) -> bool:
    """Is the value compared with a column of names?"""
    operator = _operator(words, at)
    left = words[operator - 2] if words[operator - 1] == "not" else words[operator - 1]
    right = at + 2
    while words[right + 1] == ".":
        right += 2
    return (words[operator] in _COMPARISON and left in _NAMES) or (
        words[at + 1] in _COMPARISON
        and words[right] in _NAMES
        and words[right + 1] not in {"(", "->", "->>"}
    )
