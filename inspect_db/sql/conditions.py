"""Prove which rows of its tables can affect the result of a statement.

Each mention of a table in a ``from`` clause is a *read*. The conditions of its select are expanded
into *alternatives*, of which each row that matters must meet one::

    from records as r join appends using (topic)
    where topic in ('a', 'b') and r.appended_at >= '2026-09-15' and key like 'x%'

Here are two alternatives, for the topics ``a`` and ``b``. An alternative consists of *facts* about
columns, and equalities pass these on to other tables and to correlated subqueries. A condition that
is not understood, or that is about another column, gives no fact. So doubt only ever widens a read.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from itertools import product
from typing import Final, Literal, NamedTuple

from inspect_db.schema import schema_objects
from inspect_db.syntax.expressions import MIRRORED, ORDER
from inspect_db.syntax.structure import Select, Source, Statement, read_statement
from inspect_db.values import SqlName, to_sql_name

NAME_COLUMNS: Final = frozenset(("topic", "group_name", "transactional_id", "who"))
_TIME_COLUMNS: Final = frozenset(("appended_at", "committed_at", "at"))
_COLUMNS: Final = NAME_COLUMNS | _TIME_COLUMNS
#: Each alternative costs a few lookups for the notes. A condition that would add more is ignored.
_MAX_ALTERNATIVES: Final = 32
#: Beyond this many tables, nested brackets or claims, nothing more is proved. This keeps a huge
#: statement cheap, and the recursion within Python's limit.
_MAX_SIZE: Final = 64
#: What a test can contain besides texts and one column. With these, a test that is true for null
#: is true for every name, so it also holds for the row that a left join makes up.
_TEST_WORDS: Final = frozenset(
    ("(", ")", ",", "=", "==", "<>", "!=", "<", "<=", ">", ">=", "||", "not", "and", "or", "in")
) | {"between", "like", "glob", "escape", "collate", "nocase", "lower", "upper"}
#: The beginning of a time in UTC.
_TIME: Final = re.compile(r"\d{4}-\d\d(-\d\d(T\d\d(:\d\d(:\d\d(\.\d+)?)?)?Z?)?)?")
#: Sorts after every stored time that has the text before it as its beginning.
_END_OF_PERIOD: Final = "~"


class Fact(NamedTuple):
    """What is known about a ``column``.

    It is the ``name``, it passes a ``test`` in SQL on ``:name``, or it is a time within a bound.
    """

    column: str
    kind: Literal["name", "test", "since", "until"]
    value: SqlName


class Read(NamedTuple):
    """One alternative for the rows that a statement needs from a table."""

    schema: str
    table: str
    facts: frozenset[Fact] = frozenset()


class _Column(NamedTuple):
    """``source`` is an index into the sources of a select, which follow those of outer selects."""

    source: int
    name: str


#: A fact about a column, or the other column whose facts it shares.
type _Claim = tuple[_Column, Fact | _Column]
type _Alternatives = list[frozenset[_Claim]]
_ANY_ROW: Final[_Alternatives] = [frozenset()]


def list_reads(sql: str, values: Mapping[str, object]) -> list[Read]:
    """List what a statement with these parameter ``values`` reads of the documented tables."""
    statement = read_statement(sql)
    reads = []
    proved: dict[Select | None, tuple[list[Source], _Alternatives]] = {}
    for select in statement.selects:
        # What a name means in a table's query depends on the dialect, and on where it is used.
        outer, known = proved.get(None if select.is_table else select.outer, ([], _ANY_ROW))
        alternatives = _ANY_ROW
        is_plain = statement.is_balanced and all(it.join != "other" for it in select.sources)
        if is_plain and len(outer) + len(select.sources) <= _MAX_SIZE:
            reader = _ConditionReader(statement, outer, select.sources, values)
            alternatives = reader.read_select(select.where, known)
            proved[select] = reader.sources, alternatives
        reads += [
            Read(source.schema or "main", source.table, _collect_facts(claims, index))
            for claims in alternatives
            for index, source in enumerate(select.sources, len(outer))
            if source.table in schema_objects()
        ]
    return list(dict.fromkeys(reads))


def read_text(statement: Statement, span: range, values: Mapping[str, object]) -> SqlName | None:
    """Return the text of a literal or a parameter, or ``None`` for any other span."""
    token = statement.text(span) if len(span) == 1 else ""
    if token.startswith("'"):
        return to_sql_name(token[1:-1].replace("''", "'"))
    value = values.get(token[1:]) if token.startswith((":", "@", "$")) else None
    return to_sql_name(value) if isinstance(value, str | bytes) else None


def _collect_facts(claims: frozenset[_Claim], source: int) -> frozenset[Fact]:
    """Return the facts about the columns of a source, including those that reach it in steps."""
    facts = set()
    for column in {column for column, _ in claims if column.source == source}:
        equals = [column]
        for equal in equals:  # the list grows
            for claim in (claim for subject, claim in claims if subject == equal):
                if isinstance(claim, Fact):
                    facts.add(claim._replace(column=column.name))
                elif claim not in equals:
                    equals.append(claim)
    return frozenset(facts)


def _combine(first: _Alternatives, second: _Alternatives) -> _Alternatives:
    """Return the alternatives of rows that meet both conditions."""
    if len(first) * len(second) > _MAX_ALTERNATIVES:
        second = [frozenset.intersection(*second)]
    return list(dict.fromkeys(one | other for one, other in product(first, second)))


class _ConditionReader:
    """Reads the conditions of one select."""

    def __init__(
        self,
        statement: Statement,
        outer: Sequence[Source],
        own: Sequence[Source],
        values: Mapping[str, object],
    ) -> None:
        self.sources = [*outer, *own]
        self._own = range(len(outer), len(self.sources))
        self._statement = statement
        self._values = values

    def read_select(self, where: range, known: _Alternatives) -> _Alternatives:
        """Return the alternatives of the whole select."""
        alternatives = []
        for claims in self._read(where):
            required = {column.source for column, it in claims if not _is_test(it)}
            joined = [self._keep(claims, self._own)]
            for index in self._own:
                source = self.sources[index]
                # A left join keeps each row on its left, unless ``where`` needs one on its right.
                keeps_left = source.join == "left" and index not in required
                constraint = _combine(self._read(source.on), [self._read_using(index)])
                limited = [index] if keeps_left else self._own
                joined = _combine(joined, [self._keep(it, limited) for it in constraint])
            alternatives += joined
        return _combine(known, alternatives)

    @staticmethod
    def _keep(claims: frozenset[_Claim], sources: Sequence[int]) -> frozenset[_Claim]:
        return frozenset(claim for claim in claims if claim[0].source in sources)

    def _read_using(self, index: int) -> frozenset[_Claim]:
        claims: set[_Claim] = set()
        for name in self.sources[index].using:
            # ``using`` means the first table with the column. That can be one with unknown columns.
            first = self._look_up("", name) if name in _COLUMNS else None
            if first and all(map(self._list_columns, range(self._own.start, first.source))):
                own = _Column(index, name)
                claims |= {(own, first), (first, own)}
        return frozenset(claims)

    def _read(self, condition: range, depth: int = 0) -> _Alternatives:
        """Return the alternatives of a condition."""
        statement = self._statement
        if not condition or depth > _MAX_SIZE:
            return _ANY_ROW
        if len(items := statement.list_items(condition)) == 1:
            return self._read(items[0], depth + 1)
        if len(parts := statement.split(condition, ("or",))) > 1:
            possible = (part for part in parts if not self._denies_given_value(part))
            alternatives = [claims for part in possible for claims in self._read(part, depth)]
            if 0 < len(alternatives) <= _MAX_ALTERNATIVES:
                return alternatives
        elif len(parts := statement.split_at_and(condition)) > 1:
            alternatives = _ANY_ROW
            for part in parts:
                if len(alternatives[0]) <= _MAX_SIZE:
                    alternatives = _combine(alternatives, self._read(part, depth))
            return alternatives
        elif alternatives := self._read_comparison(condition):
            return alternatives
        return self._read_test(condition)

    def _read_text(self, span: range) -> SqlName | None:
        return read_text(self._statement, span, self._values)

    def _denies_given_value(self, condition: range) -> bool:
        """Is this the false half of an optional filter, ``:topic is null or topic = :topic``?"""
        rest = self._statement.words[condition.start + 1 : condition.stop]
        return rest == ["is", "null"] and self._read_text(condition[:1]) is not None

    def _read_comparison(self, condition: range) -> _Alternatives:
        """Return the alternatives of a condition that is one comparison, or else none."""
        statement = self._statement
        left = statement.operand(condition.start)
        found = statement.read_comparisons(left)
        if not found or found[-1].span != condition or statement.words[left.stop] == "not":
            return []
        claims: set[_Claim] = set()
        for _, operator, right in found:
            if operator == "in":
                options = [self._compare(left, "=", it) for it in statement.list_items(right)]
                return options if all(options) and len(options) <= _MAX_ALTERNATIVES else []
            if operator == "like":
                claims |= self._read_pattern(left, right)
            elif operator in ORDER:
                claims |= self._compare(left, operator, right)
                claims |= self._compare(right, MIRRORED[operator], left)
            elif operator in {"=", "=="}:
                rows = (statement.list_items(side) or [side] for side in (left, right))
                for one, other in zip(*rows, strict=False):
                    claims |= self._compare(one, "=", other) | self._compare(other, "=", one)
        return [frozenset(claims)] if claims else []

    def _read_pattern(self, left: range, right: range) -> frozenset[_Claim]:
        """Return the bounds from a condition such as ``at like '2026-09%'``."""
        column, pattern = self._find_column(left, _TIME_COLUMNS), self._read_text(right)
        if column and isinstance(pattern, str) and pattern.endswith("%"):
            return _bound_time(column, "=", pattern[:-1])
        return frozenset()

    def _compare(self, left: range, operator: str, right: range) -> frozenset[_Claim]:
        """Return what a comparison says about its left side."""
        text = self._read_text(right)
        is_day = self._statement.words[left.start] == "date" and self._statement.is_bracket(
            left[1:]
        )
        if is_day and isinstance(text, str) and "T" not in text:
            column = self._find_column(left[2:-1], _TIME_COLUMNS)
        else:
            column = self._find_column(left, _COLUMNS)
        if column is None:
            return frozenset()
        if column.name in _TIME_COLUMNS:
            return _bound_time(column, operator, text)
        other = self._find_column(right, NAME_COLUMNS)
        claim = other if text is None else Fact(column.name, "name", text)
        return frozenset([(column, claim)] if claim and operator == "=" else [])

    def _read_test(self, condition: range) -> _Alternatives:
        """Keep any other condition on one column with names, so that SQLite can evaluate it."""
        words, columns, parts = self._statement.words, set(), []
        while condition:
            operand = condition[: 3 if words[condition.start + 1] == "." else 1]
            condition = condition[len(operand) :]
            if column := self._find_column(operand, NAME_COLUMNS):
                columns.add(column)
                parts.append(":name")
            elif isinstance(text := self._read_text(operand), str) and text.isprintable():
                parts.append("'{}'".format(text.replace("'", "''")))
            elif len(operand) == 1 and words[operand.start] in _TEST_WORDS:
                parts.append(words[operand.start])
            else:
                return _ANY_ROW
        if len(columns) != 1:
            return _ANY_ROW
        (column,) = columns
        return [frozenset([(column, Fact(column.name, "test", " ".join(parts)))])]

    def _find_column(self, operand: range, names: frozenset[str]) -> _Column | None:
        column = self._statement.column(operand)
        if column is None or column.schema or column.name not in names:
            return None
        return self._look_up(column.table, column.name)

    def _look_up(self, alias: str, name: str) -> _Column | None:
        candidates = list(self._own)
        if alias:
            named = [index for index, it in enumerate(self.sources) if it.alias == alias]
            # An alias hides that of an outer select. Two tables of one select can share it.
            own = [index for index in named if index in self._own]
            candidates = own or (named if len(named) == 1 else [])
        return next(
            (_Column(it, name) for it in candidates if name in self._list_columns(it)), None
        )

    def _list_columns(self, index: int) -> Collection[str]:
        table = schema_objects().get(self.sources[index].table)
        return table.columns if table else ()


def _is_test(claim: Fact | _Column) -> bool:
    return isinstance(claim, Fact) and claim.kind == "test"


def _bound_time(column: _Column, operator: str, text: SqlName | None) -> frozenset[_Claim]:
    """Return the bounds from a comparison. A text such as a date stands for its whole period."""
    if not isinstance(text, str) or not _TIME.fullmatch(text):
        return frozenset()
    start, facts = text.removesuffix("Z"), []
    if operator not in {"<", "<="}:
        facts.append(Fact(column.name, "since", start))
    if operator not in {">", ">="}:
        facts.append(
            Fact(column.name, "until", start if operator == "<" else start + _END_OF_PERIOD)
        )
    return frozenset((column, fact) for fact in facts)
