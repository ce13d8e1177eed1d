"""Find out which topics, groups, transactions and times a query asks about, for its notes.

A named query or a page selects by its parameters, and has one :class:`Scope`. A statement has one
for each table and each alternative that :mod:`inspect_db.sql.conditions` can prove. Without proof,
a scope is the whole table, because a missing note is worse than a needless one.

:func:`list_compared_names` finds the names that any statement asks for, however complex it is.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

import apsw

from inspect_db.schema import schema_objects
from inspect_db.sql.conditions import Fact, list_reads, read_text
from inspect_db.syntax.lexer import literals_of, tokens_of, words_of
from inspect_db.values import SqlName, SqlValue, from_name, to_sql_name

type NameField = Literal["topic", "group", "transaction"]

#: The fields of a scope that each column selects. In ``events``, ``who`` can be either.
_FIELDS: Final[dict[str, tuple[NameField, ...]]] = {
    "topic": ("topic",),
    "group_name": ("group",),
    "transactional_id": ("transaction",),
    "who": ("group", "transaction"),
}
#: The common table expression in the statement behind a topic's list of records.
LISTED: Final = "listed"
#: Next to one of these words, a column or a text is only a part of what is compared.
_OPERATORS: Final = frozenset(("||", "->", "->>", "+", "-", "collate"))
_EQUALS: Final = frozenset(("=", "==", "is"))
_DEPTH: Final = {"(": 1, "case": 1, ")": -1, "end": -1}


@dataclass(frozen=True, slots=True)
class Scope:
    """What was asked, in stored form. ``None`` selects everything.

    ``kind`` is a kind of event, and ``since`` and ``until`` are times. ``tests`` has further
    conditions on the names of a field, in SQL, such as ``:name like 'orders%'``.
    """

    topic: SqlValue = None
    group: SqlValue = None
    transaction: SqlValue = None
    key: SqlValue = None
    kind: SqlValue = None
    since: SqlValue = None
    until: SqlValue = None
    tests: frozenset[tuple[NameField, str]] = frozenset()

    def is_limited(self, field: NameField) -> bool:
        """Does the scope leave out any name of this field?"""
        return getattr(self, field) is not None or any(it == field for it, _ in self.tests)

    def select_names(self, field: NameField, names: Iterable[str]) -> list[str]:
        """Return those of ``names`` that were asked about."""
        only = getattr(self, field)
        names = [it for it in names if not isinstance(only, str | bytes) or it == from_name(only)]
        tests = [f"({sql})" for it, sql in self.tests if it == field]
        if not tests or not names:
            return names
        sql = f"select 1 where {' and '.join(tests)}"
        with closing(apsw.Connection(":memory:")) as connection:
            try:
                return [it for it in names if [*connection.execute(sql, {"name": to_sql_name(it)})]]
            except apsw.Error:  # the statement itself fails in the same way
                return names


EVERYTHING: Final = Scope()


@dataclass(frozen=True, slots=True)
class StatementScope(Scope):
    """What a statement asks of each table. ``topic`` is set if all its tables keep to that topic.

    ``reads`` has a schema, a table and a scope in each item. The names that the statement has
    ``quoted`` select nothing, but a note lists them first.
    """

    reads: tuple[tuple[str, str, Scope], ...] = ()
    quoted: frozenset[str] = frozenset()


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


def read_statement_scope(sql: str, values: Mapping[str, object]) -> StatementScope:
    """Return what a statement with these parameter ``values`` certainly keeps to."""
    reads = tuple((it.schema, it.table, _build_scope(it.facts)) for it in list_reads(sql, values))
    topics = {it.topic for _, table, it in reads if "topic" in schema_objects()[table].columns}
    # The other parameters are left out, because those of a table page differ for each page, and its
    # notes are cached by their scope.
    compared = _find_comparisons(words_of(sql), _read_texts(sql, values))
    return StatementScope(
        topic=topics.pop() if len(topics) == 1 else None,
        reads=reads,
        quoted=frozenset((*literals_of(sql), *(from_name(item.name) for item in compared))),
    )


def _build_scope(facts: frozenset[Fact]) -> Scope:
    fields = [(field, it) for it in sorted(facts, key=repr) for field in _FIELDS.get(it.column, ())]
    # No row has two names in one column, so either is right.
    names = {field: it.value for field, it in fields if it.kind == "name"}
    return Scope(
        topic=names.get("topic"),
        group=names.get("group"),
        transaction=names.get("transaction"),
        since=max((str(it.value) for it in facts if it.kind == "since"), default=None),
        until=min((str(it.value) for it in facts if it.kind == "until"), default=None),
        tests=frozenset((field, str(it.value)) for field, it in fields if it.kind == "test"),
    )


def list_compared_names(sql: str, values: Mapping[str, object]) -> list[ComparedName]:
    """List the names in conditions such as ``topic = 'orders'`` or ``group_name in (:a, :b)``.

    A name that the statement excludes with ``not`` is left out.
    """
    if _FIELDS.keys().isdisjoint(words := words_of(sql)):
        return []
    compared = _find_comparisons(words, _read_texts(sql, values))
    return [item for item in compared if not _is_negated(words, item.place)]


def _read_texts(sql: str, values: Mapping[str, object]) -> list[SqlName | None]:
    return [read_text(token[0], values) for token in tokens_of(sql)]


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
