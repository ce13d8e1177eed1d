"""Find where SQL takes ``files.sha256`` or ``files.content`` for a BLOB, although both are text.

SQLite would not object: ``hex(sha256)`` gives 128 wrong digits, and ``sha256 = x'…'`` finds no
file. So a new statement is refused. Up to schema 14, the columns were BLOBs, so the statements that
users have stored are converted.
"""

from typing import Final

from inspect_db.syntax.expressions import EQUAL, UNEQUAL
from inspect_db.syntax.lexer import words_of
from inspect_db.syntax.structure import read_statement, sources_of

_COLUMNS: Final = frozenset({"sha256", "content"})


def explain_blob_use(sql: str) -> str | None:
    """Return an error message if a statement takes a digest for a BLOB."""
    for place in _find_blob_uses(sql):
        column = sql[place]
        return (
            f"{column} is text of hexadecimal digits, not a BLOB. Select it without hex(), and "
            f"compare it with text, as in {column} = '9f86…'"
        )
    return None


def read_as_blobs(sql: str) -> str:
    """Convert each digest that a stored statement takes for a BLOB, so that it keeps its result."""
    for place in reversed(_find_blob_uses(sql)):
        sql = f"{sql[: place.start]}unhex({sql[place]}){sql[place.stop :]}"
    return sql


def _find_blob_uses(sql: str) -> list[slice]:
    """Return the place of each such column, with the name of its table."""
    if _COLUMNS.isdisjoint(words_of(sql)) or all(name != "files" for _, name in sources_of(sql)):
        return []
    statement = read_statement(sql)

    def is_blob(span: range) -> bool:
        first, second = statement.words[span.start : span.start + 2]
        return (first, second[:1]) in {("x", "'"), ("unhex", "(")}

    operands = [arguments[0] for function, arguments in statement.calls() if function == "hex"]
    for left, operator, right in statement.comparisons:
        if operator in EQUAL | UNEQUAL:
            operands += [left] * any(map(is_blob, statement.list_items(right) or [right]))
            operands += [right] * is_blob(left)
    columns = (
        it for it in operands if (column := statement.column(it)) and column.name in _COLUMNS
    )
    return sorted({statement.locate(span) for span in columns}, key=lambda place: place.start)
