"""Find out which topic, group or transaction a query asks about, so that notes can keep to it.

A named query or a page selects by its parameters. A statement is not parsed, so it selects only if
equalities leave no doubt: ``topic = 'orders'`` is a condition that every row must meet, and
``using`` or another equality passes it on to each joined table with a topic. Any other statement
gets the notes on the whole tables, because a missing note is worse than a needless one.

The statement behind a topic's list of records selects what its page does. It reads the table only
in the common table expression :data:`LISTED`, so the rule applies to that part.

:func:`list_compared_names` finds the names that any statement asks for, however complex it is.
"""

from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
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
_WIDENING: Final = frozenset(("or", "right", "full", "natural", "with", "values"))
_AFTER_WHERE: Final = frozenset(("group", "having", "window", "order", "limit", ";"))
_JOINING: Final = frozenset((",", "join", "inner", "cross", "left", "outer"))
#: The rows of these tables belong to a group and a topic, but no column names them.
_WITHOUT_NAMES: Final = frozenset(("consumer_records", "snapshot_offsets"))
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
#: In quotes, as in ``topic = "order"``, these words have no effect on the structure.
_STRUCTURAL: Final = _AFTER_WHERE.union(_JOINING, _DEPTH, ("where",))
#: A column with names, as the index of its table in the ``from`` clause and its own name.
_Column = tuple[int, str]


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


class _Source(NamedTuple):
    """A table in a ``from`` clause. ``constraint`` is the place of its ``on`` or ``using``."""

    alias: str
    columns: frozenset[str]
    is_left_joined: bool
    constraint: range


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
    words = [
        token.lower() if word in _STRUCTURAL else word
        for word, token in zip(words, tokens, strict=True)
    ]
    join = _find_choosing_join(words)
    words, tokens = ([*it[: join.start], *it[join.stop :]] for it in (words, tokens))
    part = _find_reading_part(words)
    sources, where = _read_sources(words[part])
    texts = _read_texts(words, tokens, sources, values)
    names = _find_required_names(words[part], texts[part], sources, where)
    fields: dict[str, SqlValue] = {}
    for field in ("topic", "group", "transaction"):
        found = {name for (_, column), name in names.items() if field in _FIELDS[column]}
        fields[field] = found.pop() if len(found) == 1 else None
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
    texts = _read_texts(words, tokens, _read_sources(words)[0], values)
    return [item for item in _find_comparisons(words, texts) if not _is_negated(words, item.place)]


def _read_texts(
    words: Sequence[str],
    tokens: Sequence[str],
    sources: Sequence[_Source],
    values: Mapping[str, object],
) -> list[SqlName | None]:
    """Return the text of each token. ``sources`` are all tables of the statement, or none."""
    texts = [_read_text(token, values) for token in tokens]
    if sources:
        # SQLite takes "orders" for a text if nothing has that name. An alias would occur twice.
        names = {word for word, count in Counter(words).items() if count > 1}
        names.update(_ROWID_NAMES, *({it.alias, *it.columns} for it in sources))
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


def _read_sources(words: Sequence[str]) -> tuple[list[_Source], range]:
    """Return the tables of a simple statement, and the place of its ``where`` clause.

    There are no tables if the statement has a subquery, a widening word or an unknown table.
    """
    if words.count("select") != 1 or words.count("from") != 1 or not _WIDENING.isdisjoint(words):
        return [], range(0)
    body = _split(words, range(words.index("from") + 1, len(words)), _AFTER_WHERE)[0]
    joins, where, *_ = *_split(words, body, {"where"}), range(0)
    sources = []
    for join in filter(None, _split(words, joins, _JOINING)):
        head = _split(words, join, {"on", "using"})[0]
        names = [words[index] for index in head if words[index] != "as"]
        names = names[2:] if names[1:2] == ["."] else names
        table = schema_objects().get(names[0]) if len(names) in {1, 2} else None
        if table is None or table.name in _WITHOUT_NAMES:
            return [], range(0)
        is_left_joined = "left" in words[max(join.start - 3, 0) : join.start]
        columns = frozenset(table.columns)
        sources.append(_Source(names[-1], columns, is_left_joined, range(head.stop, join.stop)))
    return sources, where


def _find_required_names(
    words: Sequence[str], texts: Sequence[SqlName | None], sources: Sequence[_Source], where: range
) -> dict[_Column, SqlName | None]:
    """Return for each column with names the one that a row needs to affect the result, if any."""

    def find_column(name: str, alias: str | None = None) -> _Column | None:
        # Like ``using``, a name without an alias means the first table that has it.
        for index, source in enumerate(sources):
            if name in _FIELDS and name in source.columns and alias in {None, source.alias}:
                return index, name
        return None

    def read_operand(operand: range) -> _Column | SqlName | None:
        match [words[index] for index in operand]:
            case [name]:
                return find_column(name) if (text := texts[operand[0]]) is None else text
            case [alias, ".", name]:
                return find_column(name, alias)
        return None

    def read_links(clause: range) -> list[tuple[_Column, _Column | SqlName | None]]:
        """Pair each column in an equality with the column or the text that restricts it."""
        pairs = [tuple(map(read_operand, sides)) for sides in _find_equalities(words, clause)]
        return [(a, b) for it in pairs for a, b in (it, it[::-1]) if isinstance(a, tuple)]

    links = read_links(where)
    required = {index for (index, _), _ in links}
    for index, source in enumerate(sources):
        own = read_links(source.constraint[1:])
        if source.constraint and words[source.constraint[0]] == "using":
            for column in filter(None, (find_column(words[it]) for it in source.constraint)):
                own += [((index, column[1]), column), (column, (index, column[1]))]
        # A left join keeps each row on its left, unless ``where`` requires a row on its right.
        keeps_left = source.is_left_joined and index not in required
        links += [(column, other) for column, other in own if column[0] == index or not keeps_left]
    names: dict[_Column, SqlName | None] = {
        (index, name): None for index, it in enumerate(sources) for name in it.columns & {*_FIELDS}
    }
    for _ in names:  # a name passes through each column at most once
        for column, other in links:
            if column in names and names[column] is None:
                names[column] = names.get(other) if isinstance(other, tuple) else other
    return names


def _find_equalities(words: Sequence[str], clause: range) -> Iterator[tuple[range, range]]:
    """Yield the sides of each equality that ``clause`` requires, also of ``(a, b) = (c, d)``."""
    for part in _split(words, clause, {"and"}):
        for condition in _split(words, _strip_brackets(words, part), {"and"}):
            if len(sides := _split(words, condition, {"=", "=="})) == 2:
                left, right = (_split(words, _strip_brackets(words, it), {","}) for it in sides)
                yield from zip(left, right, strict=False)


def _strip_brackets(words: Sequence[str], part: range) -> range:
    """Return ``part`` without a pair of brackets that encloses all of it."""
    depths = accumulate(_DEPTH.get(words[index], 0) for index in part[:-1])
    return part[1:-1] if part and words[part[0]] == "(" and all(depths) else part


def _split(words: Sequence[str], part: range, separators: Container[str]) -> list[range]:
    """Split ``part`` at the ``separators`` that belong to no bracket, ``case`` or ``between``."""
    parts, start = [], part.start
    depth = open_betweens = 0
    for index in part:
        depth += _DEPTH.get(word := words[index], 0)
        if depth:
            continue
        if word == "between":
            open_betweens += 1
        elif word == "and" and open_betweens:
            open_betweens -= 1
        elif word in separators:
            parts.append(range(start, index))
            start = index + 1
    return [*parts, range(start, part.stop)]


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
