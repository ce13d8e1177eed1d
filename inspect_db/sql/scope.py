"""Find out which topics, groups, transactions and times a query asks about, for its notes.

A named query or a page selects by its parameters, and has one :class:`Scope`. A statement has one
for each table and each alternative that :mod:`inspect_db.sql.conditions` can prove. Without proof,
a scope is the whole table, because a missing note is worse than a needless one.

:func:`list_compared_names` finds the names that any statement asks for, however complex it is.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

import apsw

from inspect_db.schema import schema_objects
from inspect_db.sql.conditions import Fact, list_reads, read_text
from inspect_db.syntax.lexer import literals_of
from inspect_db.syntax.structure import Statement, read_statement
from inspect_db.values import SqlName, SqlValue, from_name, to_sql_name

type NameField = Literal["topic", "group", "transaction"]

#: The fields of a scope that each column selects. In ``events``, ``who`` can be either.
_FIELDS: Final[dict[str, tuple[NameField, ...]]] = {
    "topic": ("topic",),
    "group_name": ("group",),
    "transactional_id": ("transaction",),
    "who": ("group", "transaction"),
}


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
    reads = tuple(
        (it.schema, it.table, _build_scope(it.table, it.facts)) for it in list_reads(sql, values)
    )
    topics = {it.topic for _, table, it in reads if "topic" in schema_objects()[table].columns}
    # The other parameters are left out, because those of a table page differ for each page, and its
    # notes are cached by their scope.
    compared = _find_comparisons(read_statement(sql), values)
    return StatementScope(
        topic=topics.pop() if len(topics) == 1 else None,
        reads=reads,
        quoted=frozenset((*literals_of(sql), *(from_name(item.name) for item in compared))),
    )


def _build_scope(table: str, facts: frozenset[Fact]) -> Scope:
    fields = [(field, it) for it in sorted(facts, key=repr) for field in _FIELDS.get(it.column, ())]
    # No row has two names in one column, so either is right.
    names = {field: it.value for field, it in fields if it.kind == "name"}
    if table == "passed_records":  # a commit can pass a record at any later time
        facts = frozenset(it for it in facts if it.kind != "until")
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
    statement = read_statement(sql)
    negated: set[int] = set()
    for index, word in enumerate(statement.words):
        if word == "not" and index not in negated:
            negated.update(range(index + 1, statement.after(index + 1)))
    return list(_find_comparisons(statement, values, negated))


def _find_comparisons(
    statement: Statement, values: Mapping[str, object], skipped: Container[int] = ()
) -> Iterator[ComparedName]:
    """Yield each text that must equal a column with names, unless its comparison is ``skipped``."""
    for left, operator, right in sorted(statement.comparisons, key=lambda it: it.left.start):
        if left.start in skipped:
            continue
        if operator == "in":
            pairs = [(left, item) for item in statement.list_items(right)]
        else:
            pairs = [(left, right), (right, left)] if operator in {"=", "==", "is"} else []
        for one, other in pairs:
            column = statement.column(one)
            name = read_text(statement, other, values)
            if column and column.name in _FIELDS and name is not None:
                yield ComparedName(one[-1], column.name, name)
