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
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from typing import Final, Literal, NamedTuple

from inspect_db.schema import schema_objects
from inspect_db.sql import selects
from inspect_db.sql.selects import Source, TooComplexError, Tree, flatten, split
from inspect_db.syntax.lexer import tables_of, words_of
from inspect_db.values import SqlName, to_sql_name

NAME_COLUMNS: Final = frozenset(("topic", "group_name", "transactional_id", "who"))
_TIME_COLUMNS: Final = frozenset(("appended_at", "committed_at", "at"))
#: Each alternative costs a few lookups for the notes. A condition that would add more is ignored.
_MAX_ALTERNATIVES: Final = 32
#: What a test can contain besides texts and one column. With these, a test that is true for null
#: is true for every name, so it also holds for the row that a left join makes up.
_TEST_WORDS: Final = frozenset(
    ("(", ")", ",", "=", "==", "<>", "!=", "<", "<=", ">", ">=", "||", "not", "and", "or", "in")
) | {"between", "like", "glob", "escape", "collate", "nocase", "lower", "upper"}
_MIRRORED: Final = {"=": "=", "==": "==", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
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
    try:
        reads = list(_iter_reads(selects.read_tree(sql), values, [], _ANY_ROW))
    except TooComplexError:
        reads = []
    found = {(read.schema, read.table) for read in reads}
    reads += [Read(*table) for table in tables_of(words_of(sql)) if table not in found]
    return list(dict.fromkeys(reads))


def read_text(token: str | Tree, values: Mapping[str, object]) -> SqlName | None:
    """Return the text of a literal or a parameter, or ``None`` for any other token."""
    if not isinstance(token, str):
        return None
    if token[0] == "'":
        return to_sql_name(token[1:-1].replace("''", "'"))
    value = values.get(token[1:]) if token[0] in ":@$" else None
    return to_sql_name(value) if isinstance(value, str | bytes) else None


def _iter_reads(
    tree: Tree, values: Mapping[str, object], outer: Sequence[Source], known: _Alternatives
) -> Iterator[Read]:
    """Yield the reads of all selects in a tree. ``known`` holds for the ``outer`` sources."""
    for part in selects.iter_selects(tree):
        select = selects.read_select(part)
        reader = _ConditionReader(outer, select.sources, values)
        alternatives = reader.read_select(select.where, known)
        for claims in alternatives:
            for index, source in enumerate(select.sources, len(outer)):
                if source.name is not None and source.name in schema_objects():
                    yield Read(source.schema, source.name, _collect_facts(claims, index))
        yield from _iter_reads(select.inputs, values, [], _ANY_ROW)
        yield from _iter_reads(select.expressions, values, reader.sources, alternatives)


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
        self, outer: Sequence[Source], own: Sequence[Source], values: Mapping[str, object]
    ) -> None:
        self.sources = [*outer, *own]
        self._own = range(len(outer), len(self.sources))
        self._values = values

    def read_select(self, where: Tree, known: _Alternatives) -> _Alternatives:
        """Return the alternatives of the whole select."""
        alternatives = []
        for claims in self._read(where):
            required = {column.source for column, it in claims if not _is_test(it)}
            joined = [self._keep(claims, self._own)]
            for index in self._own:
                source = self.sources[index]
                # A left join keeps each row on its left, unless ``where`` needs one on its right.
                keeps_left = source.is_left_joined and index not in required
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
        for name in flatten(self.sources[index].using):
            # ``using`` means the first table with the column. That can be one with unknown columns.
            first = self._find_column((name,))
            if first and all(map(self._list_columns, range(self._own.start, first.source))):
                own = _Column(index, name)
                claims |= {(own, first), (first, own)}
        return frozenset(claims)

    def _read(self, condition: Tree) -> _Alternatives:
        """Return the alternatives of a condition."""
        match condition:
            case [tuple(inner)] if "select" not in inner and inner[:1] != ("case",):
                return self._read(inner)
        if len(parts := split(condition, {"or"})) > 1:
            possible = (part for part in parts if not self._denies_given_value(part))
            alternatives = [claims for part in possible for claims in self._read(part)]
            if 0 < len(alternatives) <= _MAX_ALTERNATIVES:
                return alternatives
        elif len(parts := split(condition, {"and"})) > 1:
            alternatives = _ANY_ROW
            for part in parts:
                alternatives = _combine(alternatives, self._read(part))
            return alternatives
        elif alternatives := self._read_comparison(condition):
            return alternatives
        return self._read_test(condition)

    def _denies_given_value(self, condition: Tree) -> bool:
        """Is this the false half of an optional filter, ``:topic is null or topic = :topic``?"""
        return condition[1:] == ("is", "null") and read_text(condition[0], self._values) is not None

    def _read_comparison(self, condition: Tree) -> _Alternatives | None:
        match condition:
            case [tuple(left), "=" | "==", tuple(right)] if _is_list(left) and _is_list(right):
                claims: frozenset[_Claim] = frozenset()
                for one, other in zip(split(left, {","}), split(right, {","}), strict=False):
                    claims |= self._compare(one, "=", other) | self._compare(other, "=", one)
            case [*operand, "in", tuple(items)] if _is_list(items):
                options = [self._compare(operand, "=", item) for item in split(items, {","})]
                is_known = all(options) and len(options) <= _MAX_ALTERNATIVES
                return options if is_known else None
            case [*operand, "between", low, "and", high]:
                claims = self._compare(operand, ">=", [low]) | self._compare(operand, "<=", [high])
            case [*operand, "like", str(pattern)] if pattern.endswith("%'"):
                column = self._find_column(operand)
                is_time = column is not None and column.name in _TIME_COLUMNS
                claims = self._compare(operand, "=", [f"{pattern[:-2]}'"] if is_time else [])
            case _ if len(sides := split(condition, _MIRRORED)) == 2:
                operator = str(condition[len(sides[0])])
                claims = self._compare(sides[0], operator, sides[1])
                claims |= self._compare(sides[1], _MIRRORED[operator], sides[0])
            case _:
                return None
        return [claims] if claims else None

    def _compare(
        self, left: Sequence[str | Tree], operator: str, right: Sequence[str | Tree]
    ) -> frozenset[_Claim]:
        """Return what a comparison says about its left side."""
        text = read_text(right[0], self._values) if len(right) == 1 else None
        match left:
            case ["date", tuple(argument)] if isinstance(text, str) and "T" not in text:
                column = self._find_column(argument, _TIME_COLUMNS)
            case _:
                column = self._find_column(left)
        if column is None:
            return frozenset()
        if column.name in _TIME_COLUMNS:
            return frozenset((column, it) for it in _bound_time(column.name, operator, text))
        other = self._find_column(right, NAME_COLUMNS)
        claim = other if text is None else Fact(column.name, "name", text)
        return frozenset([(column, claim)] if claim and operator in {"=", "=="} else [])

    def _read_test(self, condition: Tree) -> _Alternatives:
        """Keep any other condition on one column with names, so that SQLite can evaluate it."""
        words, columns, parts = flatten(condition), set(), []
        while words:
            operand = words[:3] if words[1:2] == ["."] else words[:1]
            del words[: len(operand)]
            text = read_text(operand[0], self._values)
            if column := self._find_column(operand, NAME_COLUMNS):
                columns.add(column)
                parts.append(":name")
            elif isinstance(text, str) and text.isprintable() and len(operand) == 1:
                parts.append("'{}'".format(text.replace("'", "''")))
            elif len(operand) == 1 and operand[0] in _TEST_WORDS:
                parts += operand
            else:
                return _ANY_ROW
        if len(columns) != 1:
            return _ANY_ROW
        (column,) = columns
        return [frozenset([(column, Fact(column.name, "test", " ".join(parts)))])]

    def _find_column(
        self, operand: Sequence[str | Tree], names: frozenset[str] = NAME_COLUMNS | _TIME_COLUMNS
    ) -> _Column | None:
        match operand:
            case [str(name)] if name in names:
                candidates = list(self._own)
            case [str(alias), ".", str(name)] if name in names:
                named = [index for index, it in enumerate(self.sources) if it.alias == alias]
                # An alias hides that of an outer select. Two tables of one select can share it.
                own = [index for index in named if index in self._own]
                candidates = own or (named if len(named) == 1 else [])
            case _:
                return None
        return next(
            (_Column(it, name) for it in candidates if name in self._list_columns(it)), None
        )

    def _list_columns(self, index: int) -> Sequence[str]:
        table = schema_objects().get(self.sources[index].name or "")
        return tuple(table.columns) if table else ()


def _is_test(claim: Fact | _Column) -> bool:
    return isinstance(claim, Fact) and claim.kind == "test"


def _is_list(tree: Tree) -> bool:
    return bool(tree) and "select" not in tree and tree[0] not in {"case", "values"}


def _bound_time(column: str, operator: str, text: SqlName | None) -> Iterator[Fact]:
    """Yield the bounds from a comparison. A text such as a date stands for its whole period."""
    if not isinstance(text, str) or not _TIME.fullmatch(text):
        return
    start = text.removesuffix("Z")
    if operator not in {"<", "<="}:
        yield Fact(column, "since", start)
    if operator not in {">", ">="}:
        yield Fact(column, "until", start if operator == "<" else start + _END_OF_PERIOD)
