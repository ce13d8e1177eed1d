"""Make a search for text work in keys and payloads that are stored as BLOBs.

A value is a BLOB if it has a NUL or is not UTF-8, as with Protobuf or Avro, and ``payload()``
always returns one. For SQLite, a BLOB equals no text and matches no pattern, and after a cast to
text, a pattern still ends at the first NUL. So :func:`compare_as_text` rewrites these comparisons::

    key like P           the bytes of key as text, with another character in place of each NUL
    payload(…) = T       the bytes of T

The new parts are plain SQL, because the connections of SQLAlchemy have none of our functions.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from inspect_db.schema import schema_objects
from inspect_db.schema.columns import column_kind
from inspect_db.sql.parameters import AdaptedStatement
from inspect_db.syntax.expressions import EQUAL, PATTERNS, UNEQUAL
from inspect_db.syntax.lexer import words_of
from inspect_db.syntax.structure import Statement, read_statement, sources_of

BINARY_COLUMNS: Final = frozenset(("key", "payload", "metadata", "control_key", "control_value"))
_RESPELLING: Final = frozenset(("cast", "lower", "upper"))
#: With these, an operand is a part of a document or a dump, and has none of the original bytes.
_DECODING: Final = frozenset(("->", "->>", "json_extract", "hex", "quote"))
#: ``replace()`` cannot look for a NUL, but for its escape in JSON. The inner call hides the escaped
#: backslashes, which could be followed by ``u0000``.
_WITHOUT_NULS: Final = (
    r"json_extract(replace(replace(json_quote(({0}) || ''), '\\', '\u005c'), "
    r"'\u0000', '\ufffd'), '$')"
)
#: An operand, and its new SQL.
type _Change = tuple[range, str]


def compare_as_text(adapted: AdaptedStatement) -> AdaptedStatement:
    """Rewrite the comparisons of one statement that would miss a BLOB."""
    sql = adapted.sql
    if not _may_compare_bytes(sql):
        return adapted
    statement = read_statement(sql)
    changes = [*_convert_searched(statement), *_convert_beside_function(statement)]
    originals, changed_from = dict(adapted.originals), len(sql)
    for span, operand in sorted(changes, key=lambda change: -change[0].stop):
        start, end = statement.tokens[span[0]].start(), statement.tokens[span[-1]].end()
        if end <= changed_from:  # not inside another operand
            # The comment makes each replacement unique, so that it can be undone in column names.
            new = f"(/*b{start}*/{operand})"
            originals[new] = sql[start:end]
            sql, changed_from = sql[:start] + new + sql[end:], start
    return replace(adapted, sql=sql, originals=originals)


def _may_compare_bytes(sql: str) -> bool:
    """A quick test, which leaves most statements as they are."""
    words = {*words_of(sql)}
    if "payload" in words:
        return True
    if not words & PATTERNS:
        return False
    # A view of the user can have given a binary column another name.
    has_user_source = any(table not in schema_objects() for _, table in sources_of(sql))
    return has_user_source or bool(words & BINARY_COLUMNS)


def _convert_searched(statement: Statement) -> Iterator[_Change]:
    """Change each operand that a pattern is applied to, if it can be binary."""
    for span in _find_searched(statement):
        text = statement.text(span)
        inner = _unwrap(statement, span)
        if column := statement.column(inner):
            # A name that is none of ours can be an alias of a binary column.
            if column.name in BINARY_COLUMNS or column_kind(column.name) is None:
                # The conversion takes five times as long as the search, so text is spared it.
                is_binary = f"typeof({statement.text(inner)}) = 'blob'"
                yield span, f"iif({is_binary}, {_WITHOUT_NULS.format(text)}, {text})"
        elif (names := {*map(statement.name, span)}) & BINARY_COLUMNS and not names & _DECODING:
            yield span, _WITHOUT_NULS.format(text)


def _find_searched(statement: Statement) -> Iterator[range]:
    """Yield the ``X`` of each ``X like P`` and ``like(P, X)``."""
    yield from (it.left for it in statement.comparisons if it.operator in PATTERNS)
    for index in statement.span:
        if statement.words[index] in PATTERNS:
            arguments = statement.list_items(range(index + 1, statement.after(index + 1)))
            yield from filter(None, arguments[1:2])


def _unwrap(statement: Statement, span: range) -> range:
    """The ``X`` of an operand such as ``lower(cast(X as text))``."""
    while _name_function(statement, span) in _RESPELLING:
        span = statement.split(statement.inside(span.start + 1), ("as",))[0]
    return span


def _convert_beside_function(statement: Statement) -> Iterator[_Change]:
    """Change each value that a result of ``payload()`` must equal."""
    for left, operator, right in statement.comparisons:
        for call, other in ((left, right), (right, left)):
            if operator in EQUAL | UNEQUAL and _name_function(statement, call) == "payload":
                values = _list_values(statement, other) if operator.endswith("in") else [other]
                for value in filter(None, values):
                    yield value, f"cast({statement.text(value)} as blob)"


def _list_values(statement: Statement, operand: range) -> list[range]:
    """The values of the list or the subquery after ``in``."""
    selects = statement.parts_of(statement.inside(operand.start))
    selected = [item.span for select in selects for item in select.items if item.name != "*"]
    return selected or statement.list_items(operand)


def _name_function(statement: Statement, span: range) -> str | None:
    """The name of the function if the whole operand is one call."""
    is_call = len(span) > 2 and statement.is_bracket(span[1:])
    return statement.words[span.start] if is_call else None
