"""Find where SQL takes ``files.sha256`` or ``files.content`` for a BLOB, although both are text.

SQLite would not object: ``hex(sha256)`` gives 128 wrong digits, and ``sha256 = x'…'`` finds no
file. So a new statement is refused. Up to schema 14, the columns were BLOBs, so the statements that
users have stored are converted.
"""

import re
from typing import Final

from inspect_db.syntax.lexer import sources_of, tokens_of, words_of

_COLUMNS: Final = frozenset({"sha256", "content"})
#: These match the tokens around a column, with a space after each.
_BLOB_BEFORE: Final = re.compile(r"(?:\bhex \(|\bx '\w*' (?:==?|!=|<>|is|is not)) $")
_BLOB_AFTER: Final = re.compile(r"(?:==?|!=|<>|is|is not|(?:not )?in \() (?:x '|unhex \()")


def explain_blob_use(sql: str) -> str | None:
    """Return an error message if a statement takes a digest for a BLOB."""
    for start, end in _find_blob_uses(sql):
        column = sql[start:end]
        return (
            f"{column} is text of hexadecimal digits, not a BLOB. Select it without hex(), and "
            f"compare it with text, as in {column} = '9f86…'"
        )
    return None


def read_as_blobs(sql: str) -> str:
    """Convert each digest that a stored statement takes for a BLOB, so that it keeps its result."""
    for start, end in reversed(_find_blob_uses(sql)):
        sql = f"{sql[:start]}unhex({sql[start:end]}){sql[end:]}"
    return sql


def _find_blob_uses(sql: str) -> list[tuple[int, int]]:
    """Return the start and the end of each such column, with the name of its table."""
    words = words_of(sql)
    if _COLUMNS.isdisjoint(words) or all(name != "files" for _, name in sources_of(words)):
        return []
    tokens, uses = list(tokens_of(sql)), []
    for last in (index for index, word in enumerate(words) if word in _COLUMNS):
        first = last
        while first >= 2 and words[first - 1] == ".":
            first -= 2
        before = "".join(f"{word} " for word in words[max(first - 4, 0) : first])
        if _BLOB_BEFORE.search(before) or _BLOB_AFTER.match(" ".join(words[last + 1 : last + 6])):
            uses.append((tokens[first].start(), tokens[last].end()))
    return uses
