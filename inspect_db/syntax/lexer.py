"""Split SQL into statements and tokens."""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Final

import apsw

from inspect_db.schema import schema_objects

#: A comment, or in group 1 a token: quoted text, a word or parameter, or an operator.
_TOKEN: Final = re.compile(
    r"""--[^\r\n]*|/\*.*?(?:\*/|\Z)|('[^']*(?:''[^']*)*'|"[^"]*(?:""[^"]*)*"|`[^`]*`|\[[^\]]*\]"""
    r"|[:@$]?\w[\w$]*|[<>!=]=|<>|<<|>>|->>?|\|\||\S)",
    re.DOTALL,
)


def end_comments(sql: str) -> str:
    """Add a line feed to each comment that a bare CR ends, because SQLite would read on."""

    def end(match: re.Match[str]) -> str:
        following = sql[match.end() : match.end() + 2]
        is_open = match[0].startswith("--") and following[:1] == "\r" and following != "\r\n"
        return f"{match[0]}\n" if is_open else match[0]

    return _TOKEN.sub(end, sql) if "\r" in sql else sql


def split_statements(sql: str) -> list[str]:
    """Split SQL into statements. There is always at least one, which can be empty."""
    statements: list[str] = []
    start, statement_is_empty = 0, True
    for token in tokens_of(sql):
        if token[0] != ";":
            statement_is_empty = False
        elif statement_is_empty or _is_complete(sql[start : token.end()]):
            if not statement_is_empty:
                statements.append(sql[start : token.start()])
            start, statement_is_empty = token.end(), True
    if not statement_is_empty:
        statements.append(sql[start:])
    return statements or [sql]


def _is_complete(sql: str) -> bool:
    try:
        return apsw.complete(sql)
    except ValueError:  # the error is reported when the statement runs
        return True


def tokens_of(sql: str) -> Iterator[re.Match[str]]:
    """The tokens of a statement, without comments."""
    return (match for match in _TOKEN.finditer(sql) if match[1])


def remove_comments(sql: str) -> str:
    """The statement with a space in place of each comment, except at its ends."""
    return _TOKEN.sub(lambda match: match[1] or " ", sql).strip()


def words_of(sql: str) -> list[str]:
    """The tokens of a statement in lower case, without comments and the quotes of identifiers."""
    return list(_split_into_words(sql))


@lru_cache(maxsize=32)  # some thirty checks look at each statement
def _split_into_words(sql: str) -> tuple[str, ...]:
    return tuple(match[0].lower().strip('"`[]') for match in tokens_of(sql))


def literals_of(sql: str) -> list[str]:
    """The different texts between apostrophes."""
    texts = (match[0] for match in tokens_of(sql) if match[0].startswith("'"))
    return list(dict.fromkeys(text[1:-1].replace("''", "'") for text in texts))


def has_star(words: Sequence[str]) -> bool:
    """Does a statement select all columns of a table?"""
    return any(
        following == "*" and word in {"select", "distinct", "all", ",", "."}
        for word, following in pairwise(words)
    )


def omit_column_lists(words: Sequence[str], others: Iterable[Sequence[str]] = ()) -> list[str]:
    """Replace each list of all columns of a table by ``*``, for which programs write it.

    The items of such a list look like ``key``, ``records.key`` or ``records.key as key_1``.
    ``others`` has the columns of tables that are not ours.
    """
    # A text could contain spaces, and so look like several words.
    text = " ".join("''" if " " in word or not word else word for word in words)
    named = {word.strip("'") for word in words}
    ours = (table.columns for name, table in schema_objects().items() if name in named)
    for columns in (*ours, *others):
        if len(columns) > 1 and named.issuperset(columns):
            names = map(re.escape, columns)
            items = (rf"(?:\S+ \. )*{it}(?: as (?:\w+_)?{it}(?:_+\d+)?)?" for it in names)
            start = r"(?:(?<=select )|(?<=distinct )|(?<= , ))"
            text = re.sub(rf"{start}{' , '.join(items)}(?= , | from )", "*", text)
    return text.split(" ")


def column_keys(columns: Sequence[str]) -> list[str]:
    """A different key for each column. Of two with one name, the first becomes ``name:1``."""
    keys = list(columns)
    last = {column: index for index, column in enumerate(columns)}
    taken = set(columns)
    for index, column in enumerate(columns):
        number = 0
        while index != last[column] and keys[index] in taken:
            number += 1
            keys[index] = f"{column}:{number}"
        taken.add(keys[index])
    return keys
