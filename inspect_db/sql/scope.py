"""Find out which topic, group or transaction a query asks about, so that notes can keep to it.

A named query or a page selects by its parameters. A statement is not parsed, so it selects only if
an equality leaves no doubt: it reads one table, and ``topic = 'orders'`` is a condition that every
row must meet. Any other statement gets the notes on the whole table.

The statement behind a topic's list of records selects what its page does. It reads the table only
in the common table expression :data:`LISTED`, so the rule applies to that part.

:func:`list_compared_names` finds the names that any statement asks for, however complex it is.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Final, NamedTuple

from inspect_db.schema import schema_objects
from inspect_db.sql.lexer import literals_of, sources_of, tokens_of, words_of
from inspect_db.values import SqlName, SqlValue, from_name, to_sql_name

#: The fields of a scope that each column selects. In ``events``, ``who`` can be either.
_FIELDS: Final = {
    "topic": ("topic",),
    "group_name": ("group",),
    "transactional_id": ("transaction",),
    "who": ("group", "transaction"),
}
#: With one of these words, a row need not meet every condition, or can come from elsewhere.
_WIDENING: Final = frozenset(("or", "not", "join", "with", "values"))
_AFTER_WHERE: Final = frozenset(("group", "having", "window", "order", "limit", ";"))
LISTED: Final = "listed"
#: What the rest of that statement can read without bringing in other records.
_DERIVED: Final = frozenset((LISTED, "decoded", "json_each", "json_tree"))
#: The subqueries that choose the rows of ``listed``, and the tables that each can read.
_CHOOSING_SUBQUERIES: Final = {
    "runs": {"segments", "_record_runs"},
    "newest": {"segments", "_record_runs", "records"},
}
_ROWID_NAMES: Final = ("rowid", "_rowid_", "oid")
#: Next to one of these words, a column or a text is only a part of what is compared.
_OPERATORS: Final = frozenset(("||", "->", "->>", "+", "-", "collate"))
_EQUALS: Final = frozenset(("=", "==", "is"))
_DEPTH: Final = {"(": 1, "case": 1, ")": -1, "end": -1}


@dataclass(frozen=True, slots=True)
class Scope:
    """What was asked, in stored form. ``None`` selects everything.

    ``kind`` is a kind of event, and ``since`` and ``until`` are times. The names that a statement
    has ``quoted`` select nothing, but a note lists them first.
    """

    topic: SqlValue = None
    group: SqlValue = None
    transaction: SqlValue = None
    key: SqlValue = None
    kind: SqlValue = None
    since: SqlValue = None
    until: SqlValue = None
    quoted: frozenset[str] = frozenset()


EVERYTHING: Final = Scope()


class ComparedName(NamedTuple):
    """A ``name`` that a statement compares with ``column``, which is its word number ``place``."""

    place: int
    column: str
    name: SqlName


def read_query_scope(values: Mapping[str, SqlValue]) -> Scope:
    """Return what the parameters of a named query select."""
    return Scope(
        topic=values.get("topic"),
        group=values.get("group", values.get("who")),
        transaction=values.get("transaction", values.get("who")),
        key=values.get("key"),
        kind=values.get("kind"),
        since=values.get("since", values.get("moment")),
        until=values.get("until", values.get("moment")),
    )


def read_statement_scope(sql: str, values: Mapping[str, object]) -> Scope:
    """Return what a statement with these parameter ``values`` certainly selects."""
    words, tokens = words_of(sql), [token[0] for token in tokens_of(sql)]
    join = _find_choosing_join(words)
    words, tokens = ([*it[: join.start], *it[join.stop :]] for it in (words, tokens))
    fields: dict[str, SqlValue] = {}
    part = _find_reading_part(words)
    columns = _find_columns_of_only_table(words[part])
    texts = _read_texts(words, tokens, columns, values)
    for condition in _split_where(words[part]) if columns else ():
        for column, text in _read_equality(words[part][condition], texts[part][condition]):
            if column in columns:
                fields |= dict.fromkeys(_FIELDS.get(column, ()), text)
    # The other parameters are left out, because those of a table page differ for each page, and its
    # notes are cached by their scope.
    compared = (from_name(item.name) for item in _find_comparisons(words, texts))
    return Scope(**fields, quoted=frozenset((*literals_of(sql), *compared)))


def list_compared_names(sql: str, values: Mapping[str, object]) -> list[ComparedName]:
    """List the names in conditions such as ``topic = 'orders'`` or ``group_name in (:a, :b)``.

    A name that the statement excludes with ``not`` is left out.
    """
    if _FIELDS.keys().isdisjoint(words := words_of(sql)):
        return []
    tokens = [token[0] for token in tokens_of(sql)]
    texts = _read_texts(words, tokens, _find_columns_of_only_table(words), values)
    return [item for item in _find_comparisons(words, texts) if not _is_negated(words, item.place)]


def _read_texts(
    words: Sequence[str],
    tokens: Sequence[str],
    columns: frozenset[str],
    values: Mapping[str, object],
) -> list[SqlName | None]:
    """Return the text of each token. ``columns`` are those of the only table, or else empty."""
    texts = [_read_text(token, values) for token in tokens]
    if columns:
        # SQLite takes "orders" for a text if nothing has that name. An alias would occur twice.
        names = columns.union(_ROWID_NAMES, (word for word, n in Counter(words).items() if n > 1))
        for index, token in enumerate(tokens):
            if token[0] == '"' and words[index] not in names:
                texts[index] = to_sql_name(token[1:-1])
    return texts


def _read_text(token: str, values: Mapping[str, object]) -> SqlName | None:
    """Return the text of a literal or a parameter, or ``None`` for any other token."""
    if token[0] == "'":
        return to_sql_name(token[1:-1].replace("''", "'"))
    value = values.get(token[1:]) if token[0] in ":@$" else None
    return to_sql_name(value) if isinstance(value, str | bytes) else None


def _find_choosing_join(words: list[str]) -> slice:
    """Return the place of the join that gives ``listed`` a span or an order. It adds no records."""
    for name, allowed in _CHOOSING_SUBQUERIES.items():
        if words[:2] == ["with", LISTED] and {"from", name}.issubset(words):
            join = slice(words.index("from") + 1, words.index(name) + 3)
            tables = {table for _, table in sources_of(words[join])}
            if tables and tables <= allowed and words[join][-2:] == ["cross", "join"]:
                return join
    return slice(0, 0)


def _find_reading_part(words: list[str]) -> slice:
    """Return the place of ``listed`` if nothing else reads a table, and otherwise everything."""
    if words[:4] == ["with", LISTED, "as", "("]:
        depths = list(accumulate((word == "(") - (word == ")") for word in words))
        end = depths.index(0, 3) if 0 in depths[3:] else len(words)
        if all(schema == "main" and name in _DERIVED for schema, name in sources_of(words[end:])):
            return slice(4, end)
    return slice(None)


def _find_columns_of_only_table(words: Sequence[str]) -> frozenset[str]:
    """Return the columns of the table that a simple statement reads, and otherwise none."""
    if words.count("select") != 1 or words.count("from") != 1 or not _WIDENING.isdisjoint(words):
        return frozenset()
    source = words[words.index("from") :]
    source = source[: source.index("where")] if "where" in source else []
    tables = [schema_objects().get(name) for _, name in sources_of(source)]
    # A comma joins two tables, or one with itself.
    if len(tables) != 1 or tables[0] is None or not {",", "("}.isdisjoint(source):
        return frozenset()
    return frozenset(tables[0].columns)


def _split_where(words: Sequence[str]) -> Iterator[slice]:
    """Yield the place of each condition that an ``and`` of the ``where`` clause separates."""
    start = words.index("where", words.index("from")) + 1
    depth = open_betweens = 0
    for index, word in enumerate([*words[start:], ";"], start):
        depth += _DEPTH.get(word, 0)
        if depth:
            continue
        if word == "between":
            open_betweens += 1
        elif word == "and" and open_betweens:
            open_betweens -= 1
        elif word == "and" or word in _AFTER_WHERE:
            yield slice(start, index)
            if word != "and":
                return
            start = index + 1


def _read_equality(
    words: Sequence[str], texts: Sequence[SqlName | None]
) -> Iterator[tuple[str, SqlName]]:
    """Yield the column and the text of a condition like ``r.topic = 'orders'``, in either order."""
    for sides, side_texts, column_index in ((words, texts, -3), (words[::-1], texts[::-1], 0)):
        is_column = len(sides) == 3 or (len(sides) == 5 and sides[1] == ".")
        if is_column and sides[-2] in {"=", "=="} and side_texts[-1] is not None:
            yield sides[column_index], side_texts[-1]


def _find_comparisons(
    words: Sequence[str], texts: Sequence[SqlName | None]
) -> Iterator[ComparedName]:
    """Yield each whole text that must equal a column with names."""
    # Empty words are the neighbours at both ends.
    words, texts = [*words, "", "", ""], [*texts, None, None, None]
    for place, column in enumerate(words):
        if column not in _FIELDS or texts[place] is not None:
            continue
        start = _skip_qualifiers(words, place)
        if words[start - 1] in _OPERATORS or words[place + 1] in _OPERATORS:
            continue
        operands = []
        if words[place + 1] in _EQUALS:
            operands = [place + 2]
        elif words[place + 1 : place + 3] == ["in", "("]:
            operands = list(_find_list_items(words, place + 2))
        elif words[start - 1] in _EQUALS:
            operands = [start - 2]
        for index in operands:
            is_whole = _OPERATORS.isdisjoint((words[index - 1], words[index + 1]))
            if is_whole and (name := texts[index]) is not None:
                yield ComparedName(place, column, name)


def _skip_qualifiers(words: Sequence[str], place: int) -> int:
    """Return where a column begins, if it is written like ``main.records.topic``."""
    while place >= 2 and words[place - 1] == ".":
        place -= 2
    return place


def _find_list_items(words: Sequence[str], opening: int) -> Iterator[int]:
    """Yield the place of the first word of each item in the brackets that open at ``opening``."""
    depth = 0
    for index in range(opening, len(words) - 2):
        depth += _DEPTH.get(words[index], 0)
        if not depth or words[index] == "select":
            return
        if depth == 1 and words[index] in {"(", ","}:
            yield index + 1


def _is_negated(words: Sequence[str], place: int) -> bool:
    """Does ``not`` stand before the comparison of this column, or before a bracket around it?"""
    start = _skip_qualifiers(words, place)
    if start >= 2 and words[start - 1] in _EQUALS:
        start -= 2
    if words[start - 1] == "not":
        return True
    depth = 0
    for index in range(start - 1, 0, -1):
        depth += (words[index] == ")") - (words[index] == "(")
        if depth < 0 and words[index - 1] == "not":
            return True
        depth = max(depth, 0)
    return False
