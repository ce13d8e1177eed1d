r"""Refuse a search that cannot match, because DuckDB has cast a key or a payload to text.

That cast does not decode. It escapes quotes and every byte that is not printable ASCII, so
``{"a": 1}`` becomes ``{\x22a\x22: 1}``, and ``payload::text like '%"a"%'`` finds nothing.
"""

import re
from collections.abc import Iterator
from typing import Final

from inspect_db.sql.binary_values import BINARY_COLUMNS
from inspect_db.syntax.structure import Statement, read_statement

_CAST_TO_TEXT: Final = re.compile(r"(?:: :|as )(?:varchar|text|string|char)\b")
_SEARCHES: Final = frozenset(
    {"contains", "instr", "strpos", "starts_with", "ends_with", "prefix", "suffix", "split_part"}
    | {"regexp_matches", "regexp_full_match", "regexp_extract", "regexp_extract_all"}
)
#: A backslash is escaped too, but whoever writes one may be looking for an escape.
_ESCAPED: Final = re.compile(r"""["']|[^ -~]""")


def explain_escaped_search(sql: str) -> str | None:
    """Return an error message if such a cast is compared with a text that it would escape."""
    statement = read_statement(sql)
    for one, other in _find_pairs(statement):
        texts = (word[1:-1] for index in other if (word := statement.words[index])[0] == "'")
        if any(map(_ESCAPED.search, texts)) and (column := _find_cast_column(statement, one)):
            return (
                f"a cast of {column} to text escapes quotes and all letters that are not ASCII, so "
                f"the search would miss them. Write decode({column}, 'replace') in its place."
            )
    return None


def _find_pairs(statement: Statement) -> Iterator[tuple[range, range]]:
    """Yield the operands that meet in a comparison, or in a call such as ``contains(a, b)``."""
    for left, _, right in statement.comparisons:
        yield from ((left, right), (right, left))
    for function, arguments in statement.calls():
        if function in _SEARCHES:
            yield from ((arguments[0], other) for other in arguments[1:2])


def _find_cast_column(statement: Statement, operand: range) -> str | None:
    for index in operand:
        following = " ".join(statement.words[index + 1 : index + 3])
        if statement.name(index) in BINARY_COLUMNS and _CAST_TO_TEXT.match(following):
            return statement.text(statement.qualified(index))
    return None
