"""Say in which form an operand of a comparison has its times.

The *shape* of a text is that text with 0 for each digit, such as ``0000-00-00 00:00:00``. Two times
compare rightly if they have the same shape. An operand has several forms if it chooses between
values, as ``coalesce()`` and ``union`` do. It has none if it is known to be no time of ours, like a
key.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Final, Literal, NamedTuple

from inspect_db.schema import SqlConnection, quote_name, schema_objects
from inspect_db.schema.columns import NUMBERS, column_kind
from inspect_db.sql.user_tables import is_foreign, list_schemas
from inspect_db.syntax.structure import Select, Source, Statement, read_statement

STORED: Final = "0000-00-00T00:00:00.000000000Z"
_DAY: Final = "0000-00-00"
CLOCK: Final = "00:00:00"
_SHAPES: Final = {
    **dict.fromkeys(("date", "current_date"), _DAY),
    **dict.fromkeys(("time", "current_time"), CLOCK),
    **dict.fromkeys(("datetime", "current_timestamp"), f"{_DAY} {CLOCK}"),
}
#: The shape of each field of ``strftime()``.
_FIELDS: Final = {
    **dict.fromkeys("mdHMSIUVW", "00"),
    **dict.fromkeys("uw", "0"),
    **{"Y": "0000", "F": _DAY, "T": CLOCK, "R": "00:00", "f": "00.000", "s": "0" * 10, "j": "000"},
}
_DUCKDB_FIELDS: Final = _FIELDS | {"f": "0" * 6, "g": "0" * 3, "n": "0" * 9}
#: Functions that return one of their arguments, and those that return a value of the first one.
_CHOOSING: Final = frozenset(("min", "max", "coalesce", "ifnull", "least", "greatest"))
_PASSING: Final = frozenset(
    {"nullif", "lag", "lead", "first_value", "last_value", "nth_value", "likely", "unlikely"}
    | {"any_value", "arg_min", "arg_max", "min_by", "max_by", "first", "last"}
)
_NUMERIC: Final = frozenset(("julianday", "unixepoch", "count", "length", "instr"))
_CALCULATING: Final = frozenset(("sum", "total", "avg", "abs", "round"))
_CASTS: Final = frozenset(("cast", "try_cast"))
_ZONE: Final = re.compile(r":\d\d(\.\d+)? ?[+-](?!00:?(00)?$)\d")
_RESPELLING: Final[dict[str, Callable[[str], str]]] = {
    "trim": str.strip,
    "upper": str.upper,
    "lower": str.lower,
}
_FROM_JSON: Final = frozenset(("->", "->>", "json_extract", "json_extract_string"))
_TEXT_TYPES: Final = frozenset(("text", "varchar", "char", "string"))
#: A text that somebody meant as a time, even if it cannot be read as one.
TIME_LIKE: Final = re.compile(
    r"\s*(\d{4}[-/.]\d\d?[-/.]\d|\d\d?[-/.]\d\d?[-/.]\d{4}|\d\d?\s[a-z]{3,9}\s\d{4}|\d{8}T\d)", re.I
)
_SAMPLE_ROWS: Final = 1000


@dataclass(frozen=True, slots=True)
class Value:
    """A literal or a parameter. ``span`` is ``None`` for a part of a view, which cannot change.

    If the value ``is_named``, then ``span`` is the name, which can also have other values.
    """

    value: str | int | float
    span: range | None
    is_parameter: bool = False
    is_named: bool = False


@dataclass(frozen=True, slots=True)
class Shaped:
    """Text of a known shape. ``span`` is the call that writes it."""

    shape: str
    span: range | None = None


@dataclass(frozen=True, slots=True)
class UserColumn:
    """A column of a user's table, whose form only its rows can tell. The names are quoted."""

    table: str
    name: str


#: ``number`` is a computed number, and ``number column`` one to which SQLite may convert a text.
#: ``native`` is a date or a timestamp of DuckDB. ``json`` comes from a document, and ``unknown`` is
#: made from a time in a way that is not followed.
type Opaque = Literal["number", "number column", "native", "json", "unknown", "null"]
#: A time that was turned into its ``year``, or into a ``zoneless`` timestamp, is wrong anywhere.
type Misuse = Literal["year", "zoneless"]
_MISUSES: Final[tuple[Misuse, ...]] = ("year", "zoneless")
type Form = Value | Shaped | UserColumn | Opaque | Misuse


class _Column(NamedTuple):
    name: str
    forms: Callable[[], list[Form]]


def shape_of(text: str) -> str:
    """The text with 0 for each digit."""
    return re.sub(r"[0-9]", "0", text)


def is_dated(form: Form) -> bool:
    """Is this text that begins with a year and a month?"""
    return isinstance(form, Shaped) and form.shape.startswith(("0000-00", "0000/00"))


def may_be_time(form: Form) -> bool:
    """Is this a dated text, or a value that somebody meant as a time?"""
    return is_dated(form) or (isinstance(form, Value) and bool(TIME_LIKE.match(str(form.value))))


class Forms:
    """The forms of the operands of one statement. Without a ``connection``, it is for DuckDB."""

    def __init__(
        self,
        statement: Statement,
        values: Mapping[str, object],
        connection: SqlConnection | None,
        views: dict[tuple[str, str], Forms] | None = None,
    ) -> None:
        self.statement = statement
        self.connection = connection
        self.is_duckdb = connection is None
        #: The views of the user that have been read, by schema and name.
        self.views = {} if views is None else views
        self._values = values
        self._known: dict[range, list[Form]] = {}
        self._tables: dict[Source, list[_Column]] = {}

    def of(self, span: range) -> list[Form]:
        """The forms of an operand."""
        if span not in self._known:
            self._known[span] = []  # a recursive query finds itself
            self._known[span] = list(dict.fromkeys(self._of_expression(span)))
        return self._known[span]

    def of_row(self, span: range) -> list[list[Form]]:
        """The forms of each value of a row, such as ``(a, b)``. Any other operand has one value."""
        if not self.statement.is_bracket(span):
            return [self.of(span)]
        if items := self.statement.list_items(span):
            return [self.of(item) for item in items]
        return [column.forms() for column in self._query_columns(span[1:-1])]

    def of_table(self, span: range) -> list[list[Form]]:
        """The forms of each column of the table in ``in NAME``."""
        name = self.statement.name(span[-1])
        schema = self.statement.name(span[0]) if len(span) == 3 else ""
        return [it.forms() for it in self._source_columns(Source(schema, name, span=span))]

    def find_misuses(self) -> Iterator[tuple[range, Misuse]]:
        """Yield the calculations and casts that lose a part of a time."""
        statement = self.statement
        for span in (it for it in statement.operands if len(it) > 1):
            is_call = statement.words[span.start] in _CALCULATING | _CASTS
            if is_call or self.is_duckdb or len(statement.terms(span.start)) > 1:
                yield from ((span, it) for it in _MISUSES if it in self.of(span))

    def read_sources(self) -> None:
        """Fill ``views`` with those that the statement reads, even if it compares nothing."""
        for source in self.statement.sources:
            self._source_columns(source)

    def sample(self, column: UserColumn) -> list[Form]:
        """The forms of the times and numbers among the first values of a user's column."""
        assert self.connection is not None
        rows = self.connection.execute(
            f"select iif(typeof(it) = 'text', cast(substr(it, 1, 40) as blob), 0) from "
            f"(select {column.name} as it from {column.table} "
            f"where typeof({column.name}) in ('text', 'integer', 'real') limit {_SAMPLE_ROWS})"
        ).fetchall()
        texts = [cell.decode(errors="replace") for (cell,) in rows if isinstance(cell, bytes)]
        shapes = dict.fromkeys(shape_of(text) for text in texts if TIME_LIKE.match(text))
        return [*map(Shaped, shapes)] or (["number column"] if len(texts) < len(rows) else [])

    # -- expressions ---------------------------------------------------------------------------

    def _of_expression(self, span: range) -> list[Form]:
        statement = self.statement
        terms = statement.terms(span.start) if span else []
        if not terms or terms[-1].stop != span.stop:  # a condition
            return []
        if len(terms) == 1:
            return self._of_term(span)
        operators = {statement.words[term.stop] for term in terms[:-1]}
        if operators == {"||"}:
            return self._of_concatenation(terms, span)
        if operators <= {"||", *_FROM_JSON}:
            return ["json"]
        forms = [form for term in terms for form in self._of_term(term)]
        if self.is_duckdb:
            return [form for form in forms if form in {"native", "zoneless"}]
        return _as_number(forms, "number")

    def _of_concatenation(self, terms: Sequence[range], span: range) -> list[Form]:
        parts = [self._of_term(term) for term in terms]
        values = [form for part in parts for form in part if isinstance(form, Value)]
        match parts:
            case _ if [value.span for value in values if not value.is_named] == [*terms]:
                return [Value("".join(str(value.value) for value in values), span)]
            case _ if ["null"] in parts:
                return ["null"]
            case [first, *_] if not _derive(first):
                return []
        shape = ""
        for part in parts:
            match part:
                case [Shaped(text)] | [Value(str(text))]:
                    shape += shape_of(text)
                case _:
                    return ["unknown"]
        return [Shaped(shape, span)]

    def _of_term(self, span: range) -> list[Form]:
        statement, words = self.statement, self.statement.words
        first, last = words[span.start], words[span[-1]]
        if len(span) > 2 and words[span[-2]] == "collate":
            return self._of_term(span[:-2])
        if len(span) > 2 and words[span[-2]] == ":":
            return self._of_cast(self._of_term(span[:-2]), last.removeprefix(":"))
        if first in {"+", "-", "~"}:
            if first == "-" and len(span) == 2 and last.isdecimal():
                return [Value(-int(last), span)]
            return self._of_term(span[1:]) if first == "+" else ["number"]
        if first == "(":
            row = self.of_row(span)
            return row[0] if len(row) == 1 else []
        if first == "case":
            return self._of_case(statement.inside(span.start))
        if first[0].isdigit():
            return [Value(int(first), span) if len(span) == 1 and first.isdecimal() else "number"]
        if first[0] == "'":
            return [Value(statement.text(span)[1:-1].replace("''", "'"), span)]
        if first[0] in ":@$?":
            value = self._values.get(statement.text(span)[1:])
            if isinstance(value, str | int | float):
                return [Value(value, span, is_parameter=True)]
            return ["null"]
        if first == "null":
            return ["null"]
        if first == "timestamp" and last[0] == "'":
            return self._of_cast(self._of_term(span[1:]), first)
        if last[0] == "'" or first == "interval":
            return [] if first == "x" else ["native"]
        if words[span.start + 1] == "(":
            return self._of_call(first, span)
        if first.startswith("current_") and first in _SHAPES:
            return ["native" if self.is_duckdb else Shaped(_SHAPES[first], span)]
        return [
            replace(form, span=span, is_named=True) if isinstance(form, Value) else form
            for form in self._of_name(span)
        ]

    def _of_case(self, inside: range) -> list[Form]:
        statement = self.statement
        forms: list[Form] = []
        parts = statement.split(inside, ("when", "then", "else"))
        for before, part in pairwise(parts):
            # This is how a statement passes on only what it has found to be a stored time.
            guard = f"{statement.text(part)} glob '{STORED.replace('0', '?')}'"
            if statement.words[part.start - 1] != "when":
                forms += [Shaped(STORED)] if statement.text(before) == guard else self.of(part)
        return forms

    def _of_cast(self, operand: list[Form], type_: str) -> list[Form]:
        if type_ in _TEXT_TYPES:
            return ["unknown" if form == "native" else form for form in operand]
        if self.is_duckdb:
            texts = (str(form.value) for form in operand if isinstance(form, Value))
            if type_ in {"timestamp", "datetime"} and any(map(_ZONE.search, texts)):
                return ["zoneless"]
            return ["native"] if type_.startswith(("date", "timestamp")) else []
        if type_ == "blob":
            return _derive(operand)
        # SQLite has no type for times, so ``cast(at as date)`` is the number of the year.
        if type_.startswith(("date", "time")) and any(map(may_be_time, operand)):
            return ["year"]
        return _as_number(operand, "number column")

    def _of_call(self, function: str, span: range) -> list[Form]:
        statement = self.statement
        inside = statement.inside(span.start + 1)
        if statement.words[inside.start] == "distinct":
            inside = inside[1:]
        if function in _CASTS:
            operand, *rest = statement.split(inside, ("as",))
            type_ = "".join(statement.words[index] for part in rest for index in part)
            return self._of_cast(self.of(operand), type_.partition("(")[0])
        if function in _NUMERIC:
            return ["number"]
        if function in _FROM_JSON:
            # With a number for the document, the call only serves to raise an error.
            return [] if statement.words[inside.start].isdigit() else ["json"]
        if self.is_duckdb and function in {"date", "now", "date_trunc", "to_timestamp"}:
            return ["native"]
        arguments = [self.of(part) for part in statement.split(inside)]
        if function in _CALCULATING:
            return ["number"] if self.is_duckdb else _as_number(arguments[0], "number")
        constants = [
            part[0].value if len(part) == 1 and isinstance(part[0], Value) else None
            for part in arguments
        ]
        if function in _SHAPES:
            has_decimals = function != "date" and {"subsec", "subsecond"} & {*constants}
            return [Shaped(_SHAPES[function] + (".000" if has_decimals else ""), span)]
        match function, constants:
            case _ if function in _CHOOSING:
                return [form for argument in arguments for form in argument]
            case _ if function in _PASSING:
                return arguments[0]
            case "iif" | "if", _:
                return [form for argument in arguments[1:] for form in argument]
            case ("strftime", [str(format_), *_]) if "%" in format_:
                return [Shaped(self._shape_of_format(format_), span)]
            case "strftime", [_, str(format_)] if self.is_duckdb:
                return [Shaped(self._shape_of_format(format_), span)]
        if (change := _find_change(function, constants)) is None:
            return _derive([form for argument in arguments for form in argument])
        match arguments[0]:
            case [Shaped(shape)]:
                return [Shaped(shape_of(change(shape)), span)]
            case [Value(str(text)) as value]:
                return [replace(value, value=change(text), span=span)]
        return _derive(arguments[0])

    def _shape_of_format(self, format_: str) -> str:
        fields = _DUCKDB_FIELDS if self.is_duckdb else _FIELDS
        return shape_of(re.sub("%(.)", lambda field: fields.get(field[1], field[0]), format_))

    # -- names ---------------------------------------------------------------------------------

    def _of_name(self, span: range) -> list[Form]:
        """Look a name up as SQL does: in the tables, then the aliases, then the outer query."""
        statement = self.statement
        name = statement.name(span[-1])
        qualifier = statement.name(span[-3]) if len(span) > 2 else ""
        for select in statement.selects_around(span.start):
            for column in self._all_columns(select, qualifier):
                if column.name == name:
                    return column.forms()
            for item in () if qualifier else select.items:
                if item.name == name and span.start not in item.span:
                    return self.of(item.span)
        # DuckDB has more ways to define a name than are followed, such as ``* rename (…)``.
        is_missed = self.is_duckdb and all(map(self._source_columns, statement.sources))
        return _forms_of_our_column(name) or (["unknown"] if is_missed else [])

    def _all_columns(self, select: Select, qualifier: str) -> list[_Column]:
        return [
            column
            for source in select.sources
            if qualifier in {"", source.alias}
            for column in self._source_columns(source)
        ]

    def _query_columns(self, query: range, names: Sequence[str] = ()) -> list[_Column]:
        """The result columns of a query. ``names`` replace their own."""
        parts = []
        for select in self.statement.parts_of(query):
            columns = []
            for name, span, _ in select.items:
                if name == "*":
                    columns += self._all_columns(
                        select, self.statement.name(span[0]) if span else ""
                    )
                else:
                    columns.append(_Column(name, partial(self.of, span)))
            parts.append(columns)

        def collect(index: int) -> list[Form]:
            forms = (form for part in parts if index < len(part) for form in part[index].forms())
            # A column of constants in the stored form is as good as one of ours.
            return [
                Shaped(STORED)
                if isinstance(it, Value) and shape_of(str(it.value)) == STORED
                else it
                for it in forms
            ]

        names = names or [column.name for part in parts[:1] for column in part]
        return [_Column(name, partial(collect, index)) for index, name in enumerate(names)]

    def _source_columns(self, source: Source) -> list[_Column]:
        if source not in self._tables:
            self._tables[source] = []  # a recursive query finds itself
            columns = self._read_source(source)
            renamed = map(_Column, source.columns, (column.forms for column in columns))
            self._tables[source] = [*renamed, *columns[len(source.columns) :]]
        return self._tables[source]

    def _read_source(self, source: Source) -> list[_Column]:
        statement, table = self.statement, source.table
        if source.query is not None:
            return self._query_columns(source.query)
        if common := statement.find_common_table(source):
            return self._query_columns(common.query, common.columns)
        if table in {"json_each", "json_tree"}:
            return [_Column(name, lambda: ["json"]) for name in ("value", "atom")]
        is_documented = table in schema_objects()
        if self.connection and not (is_documented and source.schema in {"", "main"}):
            with suppress(Exception):  # of apsw or sqlite3; the statement itself reports it
                if columns := self._read_user_table(self.connection, source.schema, table):
                    return columns
        names = [*schema_objects()[table].columns] if is_documented else []
        if self.is_duckdb and names:
            names.insert(0, "broker")
        return [_Column(name, partial(_forms_of_our_column, name)) for name in names]

    def _read_user_table(self, connection: SqlConnection, schema: str, table: str) -> list[_Column]:
        """The columns of a table or view of the user. Ours give an empty list."""
        for owner in (it for it in list_schemas(connection) if schema in {"", it.lower()}):
            found = connection.execute(
                f"select type, sql from {quote_name(owner)}.sqlite_master "
                "where type in ('table', 'view') and name = ? collate nocase",
                (table,),
            ).fetchall()
            if not found:
                continue
            if (table in schema_objects() or table[0] == "_") and not is_foreign(connection, owner):
                return []
            type_, sql = found[0]
            if type_ == "view":
                return self._read_view(owner, table, sql)
            pragma = f"pragma {quote_name(owner)}.table_xinfo({quote_name(table)})"
            path = f"{quote_name(owner)}.{quote_name(table)}"
            return [
                _Column(row[1].lower(), partial(list, [UserColumn(path, quote_name(row[1]))]))
                for row in connection.execute(pragma).fetchall()
            ]
        return []

    def _read_view(self, schema: str, name: str, sql: str) -> list[_Column]:
        if (schema, name) not in self.views:
            self.views[schema, name] = Forms(read_statement(sql), {}, self.connection, self.views)
        view = self.views[schema, name]

        def without_spans(column: _Column) -> list[Form]:
            return [
                replace(form, span=None) if isinstance(form, Value | Shaped) else form
                for form in column.forms()
            ]

        listed = view.statement.list_items(view.statement.read_view()[0])
        columns = view._query_columns(
            view.statement.span, [view.statement.name(it.start) for it in listed]
        )
        return [_Column(column.name, partial(without_spans, column)) for column in columns]


def _find_change(function: str, constants: Sequence[object]) -> Callable[[str], str] | None:
    """What a function does to the text in its first argument, if that is known."""
    match function, constants:
        case "substr" | "substring", [_, int(start)] if start >= 0:
            return lambda text: text[max(start - 1, 0) :]
        case "substr" | "substring", [_, int(start), int(length)] if start >= 0 and length > 0:
            return lambda text: text[max(start - 1, 0) : start - 1 + length]
        case "left", [_, int(length)]:
            return lambda text: text[:length]
        case "replace", [_, str(old), str(new)] if old and not re.search("[0-9]", old):
            return lambda text: text.replace(old, new)
    return _RESPELLING.get(function) if len(constants) == 1 else None


def _derive(forms: Sequence[Form]) -> list[Form]:
    """The form of what is made from these forms in an unknown way."""
    return ["unknown"] if "unknown" in forms or any(map(may_be_time, forms)) else []


def _as_number(forms: Sequence[Form], number: Opaque) -> list[Form]:
    """The form of a number that SQLite makes from these. Of a text, it reads the first digits."""
    is_time = "year" in forms or any(map(is_dated, forms))
    return ["year" if is_time else number]


def _forms_of_our_column(name: str) -> list[Form]:
    kind = column_kind(name)
    return [Shaped(STORED)] if kind == "time" else ["number column"] if kind in NUMBERS else []
