"""Convert the literals and parameters that are compared with times, and refuse what stays wrong.

A typed time names a period (:mod:`inspect_db.user_times`), and is written in the shape of the other
operand (:mod:`inspect_db.sql.times.forms`). The column is left as it is, so its index is used::

    at >= T, at < T     the beginning of T
    at > T, at <= T     the end of T; refused for a minute or more, which people read in two ways
    at = T, at in (T)   at between the beginning and the end

Two computed times must have the same shape. A shorter one can sort like the beginning of its
period, as in ``at >= date('now')``. One with seconds, such as ``datetime('now')``, is converted.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from typing import Final, NamedTuple

from cursus.formats.timestamps import SECOND
from inspect_db.schema import SqlConnection, schema_objects
from inspect_db.schema.columns import column_kind
from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.times.forms import (
    CLOCK,
    STORED,
    TIME_LIKE,
    Form,
    Forms,
    Shaped,
    UserColumn,
    Value,
    is_dated,
    may_be_time,
    shape_of,
)
from inspect_db.sql.user_tables import is_foreign
from inspect_db.syntax.expressions import EQUAL, MIRRORED, ORDER, PATTERNS, UNEQUAL, Comparison
from inspect_db.syntax.lexer import words_of
from inspect_db.syntax.structure import read_statement, sources_of
from inspect_db.user_times import Period, parse_period
from inspect_db.values import to_sql_time

#: The operators that need the beginning of a period. The others in ``ORDER`` need its end.
_FROM_BEGINNING: Final = frozenset((">=", "<"))
#: The operator for a time that is only an alternative to a column, as in ``max(at, T)``.
_BESIDE: Final = ">="
#: The operator for a place that has room for only one value, such as a row value.
_EXACTLY: Final = "when"
_EXAMPLE: Final = "2026-09-15T12:00:00Z"
_FIRST_OF_YEAR: Final = "0000-01-01T00:00:00.000000000Z"
#: The shapes of computed times that can be converted to the stored one.
_WITH_SECONDS: Final = re.compile(r"0000-00-00[T ]00:00:00(\.000)?Z?")
_CLOCK_LIKE: Final = re.compile(r"\d\d:\d\d")
#: Shapes that sort by time and have no other zone than UTC.
_WRITABLE: Final = re.compile(r"0000-00(-00([T ]00(:00(:00(\.0{1,9})?)?)?Z?)?)?")
#: Values that sort before or behind every time, with which people write "no limit".
_NO_LIMIT: Final = re.compile(r"0?|9+|9999.*")
_YEAR_OR_MONTH: Final = re.compile(r"([0-9]{4})(?:-(0[1-9]|1[0-2]))?")
_HOUR: Final = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d")
_TIME_FUNCTIONS: Final = frozenset(
    ("date", "time", "datetime", "julianday", "unixepoch", "strftime", "timediff")
)
#: The times that these functions of SQLite can read. For any other, they return null.
_SQLITE_TIME: Final = re.compile(
    r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)?)?"
)
_DIGITS_AS_TEXT: Final = (
    "a part of a time is text, which is greater than every number; write cast(PART as integer)"
)
_MISUSES: Final[dict[Form, str]] = {
    "year": "a time is text, and as a number it is only its year; compare it without cast(), "
    "calculate with unixepoch(TIME), which gives seconds, or use date(TIME)",
    "zoneless": "the type timestamp ignores the zone of a time; write timestamptz",
}
_TWO_WAYS: Final = (
    "a time is compared in two ways; write each comparison by itself, with >= and <= in place of "
    "between"
)
_COMPARING_FUNCTIONS: Final = frozenset(("min", "max", "least", "greatest", "nullif"))


@dataclass(frozen=True, slots=True)
class ConvertedStatement:
    """A rewritten statement. ``originals`` maps each new part to the text that it replaces."""

    sql: str
    originals: Mapping[str, str]
    notes: tuple[str, ...]


class _Range(NamedTuple):
    """The lowest and the highest text that belong to a period, in some shape."""

    low: str
    high: str


#: New SQL, in which a span stands for that part of the statement.
type _Template = tuple[str | range, ...]


class _WrongComparison(Exception):
    """The message is the cause and the advice, without the place in the statement."""


def convert_times(
    connection: SqlConnection | None, sql: str, values: Mapping[str, object]
) -> ConvertedStatement:
    """Rewrite one statement so that its times compare rightly. Raises :class:`QueryError`.

    ``connection`` tells the forms of a user's own tables. It is ``None`` for DuckDB.
    """
    if not _may_have_times(sql, values):
        return ConvertedStatement(sql, {}, ())
    try:
        forms = Forms(read_statement(sql), values, connection)
        converter = _Converter(forms)
        converter.run()
        return ConvertedStatement(*converter.write(), tuple(_notes_on_views(forms)))
    except RecursionError:
        raise QueryError("the statement is nested too deeply to check its times") from None


def _may_have_times(sql: str, values: Mapping[str, object]) -> bool:
    """A quick test, which spares most statements the analysis."""
    names = {word.strip("'") for word in words_of(sql)}
    return (
        any(name in _TIME_FUNCTIONS or name.startswith("current_") for name in names)
        or any(column_kind(name) == "time" for name in names)
        or any(isinstance(it, str) and TIME_LIKE.match(it) for it in (*names, *values.values()))
        or any(table not in schema_objects() for _, table in sources_of(sql))
    )


def _notes_on_views(forms: Forms) -> Iterator[str]:
    """Yield a note for each view of the user that compares wrongly. It must still be readable.

    :mod:`inspect_db.sql.stored_payloads` converts the views in our databases, but no others.
    """
    forms.read_sources()
    checked: set[tuple[str, str]] = set()
    while unchecked := sorted(forms.views.keys() - checked):
        checked.add(key := unchecked[0])
        forms.views[key].read_sources()
        try:
            is_ours = forms.connection is not None and not is_foreign(forms.connection, key[0])
            _Converter(forms.views[key], may_change=is_ours).run()
        except QueryError as error:
            yield f"your view {key[1]} can have wrong rows until you define it again: {error}"


class _Converter:
    """Checks each comparison of a statement, and collects the changes to it."""

    def __init__(self, forms: Forms, *, may_change: bool = True) -> None:
        self._forms = forms
        self._statement = forms.statement
        self._may_change = may_change
        #: The new SQL of each span, or ``None`` if a comparison needs a value as it is.
        self._changes: dict[range, _Template | None] = {}
        #: For each name of values, the new SQL of each value.
        self._named: dict[range, dict[str, str | None]] = {}
        #: The comparison or the call that is being checked.
        self._place = range(0)

    def run(self) -> None:
        """Check all comparisons. Raises :class:`QueryError`."""
        statement = self._statement
        try:
            for span, misuse in self._forms.find_misuses():
                self._place = span
                raise _WrongComparison(_MISUSES[misuse])
            for _, group in groupby(statement.comparisons, lambda it: it.left):
                comparisons = list(group)
                if [it.operator for it in comparisons] == [">=", "<="]:
                    self._check_between(*comparisons)
                else:
                    for comparison in comparisons:
                        self._check_comparison(comparison)
            for function, arguments in statement.calls():
                self._place = range(arguments[0].start - 2, arguments[-1].stop + 1)
                self._check_call(function, arguments)
        except _WrongComparison as wrong:
            text = " ".join(statement.text(self._place).split())
            shown = text if len(text) <= 120 else f"{text[:60]} … {text[-60:]}"
            raise QueryError(f"in {shown}: {wrong}") from None

    def write(self) -> tuple[str, dict[str, str]]:
        """Return the new statement, and the original text of each new part."""
        statement, originals = self._statement, {}
        ends = [0, *(token.end() for token in statement.tokens)]
        gaps = [statement.sql[ends[n] : token.start()] for n, token in enumerate(statement.tokens)]
        texts = [token[0] for token in statement.tokens]

        def read(span: range) -> str:
            return texts[span.start] + "".join(gaps[index] + texts[index] for index in span[1:])

        for span in sorted(self._changes, key=len):
            if template := self._take_change(span):
                sql = "".join(read(it) if isinstance(it, range) else it for it in template)
                for index in span[1:]:
                    gaps[index] = texts[index] = ""
                # The comment makes each new part unique, so that it can be undone in column names.
                texts[span.start] = f"(/*t{span.start}*/{sql})"
                originals[texts[span.start]] = statement.text(span)
        parts = (gap + text for gap, text in zip(gaps, texts, strict=True))
        return "".join(parts) + statement.sql[ends[-1] :], originals

    def _take_change(self, span: range) -> _Template | None:
        """Remove the change of a span, and return it."""
        template, named = self._changes.pop(span, None), self._named.pop(span, {})
        # A name is converted where it is compared, because its other uses need the typed value.
        cases = [f" when '{typed}' then {sql}" for typed, sql in named.items() if sql]
        return (
            ("case cast(", span, " as text)", *cases, " else ", span, " end") if cases else template
        )

    # -- the places that compare -----------------------------------------------------------------

    def _check_between(self, low: Comparison, high: Comparison) -> None:
        """In ``T between a and b``, the end of ``T`` must reach ``a``, and its beginning ``b``."""
        sides: list[_Template | None] = []
        for comparison in (low, high):
            self._check_comparison(comparison)
            sides.append(self._take_change(comparison.left))
        if any(sides):
            first, second = (side or (low.left,) for side in sides)
            negation = "not " if self._statement.words[low.left.stop] == "not" else ""
            both = (*first, " >= ", low.right, " and ", *second, " <= ", high.right)
            self._changes[high.span] = (f"{negation}(", *both, ")")

    def _check_comparison(self, comparison: Comparison) -> None:
        self._place = comparison.span
        statement, forms = self._statement, self._forms
        left, operator, right = comparison
        if operator in PATTERNS:
            self._check_pattern(forms.of(left), operator, forms.of(right))
            return
        candidates = [right]
        if operator in {"in", "not in"}:
            if not statement.is_bracket(right):
                self._check_rows(forms.of_row(left), _EXACTLY, forms.of_table(right))
                return
            candidates = statement.list_items(right) or candidates
        if operator in EQUAL | UNEQUAL and operator != _EXACTLY:
            if self._widen_equality(left, operator, candidates):
                return
            if candidates == [right] and self._widen_equality(right, operator, [left]):
                return
        for candidate in candidates:
            self._check_rows(forms.of_row(left), operator, forms.of_row(candidate))

    def _widen_equality(self, column: range, operator: str, candidates: Sequence[range]) -> bool:
        """Turn an equality into ranges if a candidate is a period. Return whether one is."""
        own = self._forms.of(column)
        choices: list[_Range | range] = [*candidates]
        for number, candidate in enumerate(candidates):
            match self._forms.of(candidate):
                # A value behind an alias or a condition can also be absent, so it must stay.
                case [Value(value, span, is_named=False)] if span == candidate and (
                    period := _read_period(value)
                ):
                    shapes = _dated_shapes(self._sample(own))
                    if len(shapes) == 1 and _WRITABLE.fullmatch(shape := shapes.pop()):
                        bounds = _write_period(period, shape)
                        choices[number] = bounds if bounds.low != bounds.high else candidate
        if choices == candidates or not self._may_change:
            return False
        self._convert_alternatives(own)
        parts: list[str | range] = []
        for choice in choices:
            if isinstance(choice, range):
                self._check_pair(own, operator, self._forms.of(choice))
                parts += (" or ", column, " = ", choice)
            else:
                parts += (" or ", column, f" between '{choice.low}' and '{choice.high}'")
        if operator in {"is", "is not"}:
            parts += (" and ", column, " is not null")
        self._changes[self._place] = ("not (" if operator in UNEQUAL else "(", *parts[1:], ")")
        return True

    def _check_rows(
        self, left: Sequence[list[Form]], operator: str, right: Sequence[list[Form]]
    ) -> None:
        for number, (one, other) in enumerate(zip(left, right, strict=False), 1):
            # The values before the last one of a row are also tested for equality.
            self._check_pair(one, operator if number == len(left) else _EXACTLY, other)

    def _check_call(self, function: str, arguments: Sequence[range]) -> None:
        if function in _COMPARING_FUNCTIONS and len(arguments) > 1:
            # A comparison of the result has already decided which end of a period it needs.
            operands = [
                [it for it in forms if getattr(it, "span", None) not in self._changes]
                for forms in map(self._forms.of, arguments)
            ]
            for other in operands[1:]:
                if function == "nullif":
                    self._check_pair(operands[0], _EXACTLY, other)
                elif Shaped(STORED) in operands[0]:
                    self._check_pair(operands[0], _BESIDE, other)
                else:
                    self._check_pair(other, _BESIDE, operands[0])
        elif function in _TIME_FUNCTIONS and not self._forms.is_duckdb:
            first = 1 if function == "strftime" else 0
            for argument in arguments[first : 2 if function == "timediff" else first + 1]:
                for form in self._forms.of(argument):
                    if isinstance(form, Value) and not _SQLITE_TIME.fullmatch(str(form.value)):
                        self._convert_to_utc(form)

    def _check_pattern(self, column: list[Form], operator: str, pattern: list[Form]) -> None:
        match column, pattern:
            case [Shaped(shape) as form], [Value(str(text))] if is_dated(form):
                if operator == "glob":
                    start, *rest = re.split(r"[*?]|\[.*?\]", text)
                else:
                    start, *rest = re.split("[%_]", text.upper())
                fits = (
                    shape.upper().startswith(shape_of(start)) if rest else shape_of(start) == shape
                )
                timed = (it for it in rest if TIME_LIKE.match(it) or _CLOCK_LIKE.search(it))
                if (TIME_LIKE.match(start) and not fits) or any(
                    shape_of(it) not in shape.upper() for it in timed
                ):
                    example = _fill(shape, to_sql_time(parse_period(_EXAMPLE).first) or "")
                    raise _WrongComparison(
                        f"no time can match this pattern, because the times look like {example}; "
                        "use = in place of the pattern"
                    )

    # -- two operands --------------------------------------------------------------------------

    def _check_pair(self, left: list[Form], operator: str, right: list[Form]) -> None:
        if "year" in left or "year" in right:  # from a view
            raise _WrongComparison(_MISUSES["year"])
        if any(map(may_be_time, right)):
            left = self._sample(left)
        if any(map(may_be_time, left)):
            right = self._sample(right)
        for own, own_operator, other in (
            (left, operator, right),
            (right, MIRRORED.get(operator, operator), left),
        ):
            for form in other:
                if isinstance(form, Value):
                    self._check_value(own, own_operator, form, is_alternative=len(other) > 1)
                elif not self._convert_computed(own, own_operator, form):
                    for shaped in (it for it in own if isinstance(it, Shaped)):
                        self._check_computed(shaped, own_operator, form)
            if not any(map(is_dated, other)):
                self._convert_alternatives(own)

    def _sample(self, forms: Sequence[Form]) -> list[Form]:
        return [
            found
            for form in forms
            for found in (self._forms.sample(form) if isinstance(form, UserColumn) else [form])
        ]

    def _convert_alternatives(self, forms: Sequence[Form]) -> None:
        """Convert the times that stand in for a column, as in ``coalesce(at, T)``."""
        for form in forms:
            if isinstance(form, Value) and any(map(is_dated, forms)):
                columns = [it for it in forms if not isinstance(it, Value)]
                self._check_value(columns, _BESIDE, form, is_alternative=True)

    def _convert_computed(self, own: Sequence[Form], operator: str, other: Form) -> bool:
        """Give a call such as ``datetime('now')`` the stored shape. Return whether that is done."""
        if not (isinstance(other, Shaped) and other.span and _WITH_SECONDS.fullmatch(other.shape)):
            return False
        is_prefix = STORED.startswith(other.shape)
        if (
            _dated_shapes(own) != {STORED}
            or operator not in ORDER
            or (is_prefix and operator in _FROM_BEGINNING)
        ):
            return False
        # A call behind an alias can also be a result, which must keep its form.
        if other.span.start not in self._place or not self._may_change:
            return False
        length = len(other.shape.removesuffix("Z"))
        rest = STORED[length:].replace("0", "0" if operator in _FROM_BEGINNING else "9")
        self._record(
            other.span, ("replace(substr(", other.span, f", 1, {length}), ' ', 'T') || '{rest}'")
        )
        return True

    def _check_computed(self, own: Shaped, operator: str, other: Form) -> None:
        """Check ``own operator other``. The caller also checks the mirrored comparison."""
        match other:
            case "number" if not self._forms.is_duckdb:
                cause = "a number"
            case "number column" if is_dated(own):
                cause = "a number"
            case "json" | "unknown" if own.shape == STORED or (
                other == "json" and is_dated(own) and ":" in own.shape
            ):
                cause = "a value whose form is unknown"
            case Shaped(shape) if shape != own.shape and (is_dated(own) or is_dated(other)):
                if own.shape.startswith(shape):
                    self._check_shorter(operator)
                    return
                if shape.startswith(own.shape) or shape == STORED:
                    return
                cause = "a time in another form"
            case _:
                return
        if not is_dated(own):
            raise _WrongComparison(_DIGITS_AS_TEXT)
        raise _WrongComparison(
            f"a time is compared with {cause}, but SQL compares them as they are written; "
            f"{self._advice()}"
        )

    def _check_shorter(self, operator: str) -> None:
        """Check a comparison with a text that is like the beginning of a time."""
        if operator in _FROM_BEGINNING:
            return
        raise _WrongComparison(
            "a time is compared with a shorter one, which only works with >= and <; compare "
            f"date(TIME) with a day, or else {self._advice()}"
        )

    def _advice(self) -> str:
        if self._forms.is_duckdb:
            return "write cast(VALUE as timestamptz) on both sides"
        return (
            "write strftime('%Y-%m-%dT%H:%M:%f000000Z', VALUE, 'auto') for each value that is not "
            "a stored time, and VALUE / 1000.0 in it for milliseconds"
        )

    # -- a literal or a parameter --------------------------------------------------------------

    def _check_value(
        self, own: Sequence[Form], operator: str, form: Value, *, is_alternative: bool
    ) -> None:
        """Check or convert the value in ``own operator form``."""
        value, text = form.value, str(form.value)
        shapes = _dated_shapes(own)
        is_time_like = bool(TIME_LIKE.match(text))
        # A literal such as that in ``coalesce(ended, 'never')``, unless it is seconds since 1970.
        is_fallback = is_alternative and not form.is_parameter and not text[8:9].isdigit()
        if isinstance(value, str) and text.isdecimal():
            self._check_digits(own, text)
        if _NO_LIMIT.fullmatch(text) and (shapes or isinstance(value, str)):
            return
        if isinstance(value, str) and shape_of(text) in shapes:
            if shapes == {STORED} and not _read_period(text):
                raise _WrongComparison(_explain_no_time(value))
            self._replace(form, None)
        elif not shapes:
            self._check_value_beside_no_date(own, operator, form)
        elif period := _read_period(value):
            self._convert_period(max(shapes, key=len), operator, form, period)
        elif is_time_like or not (is_fallback or self._is_marker(form, own)):
            raise _WrongComparison(_explain_no_time(value))

    @staticmethod
    def _check_digits(own: Sequence[Form], text: str) -> None:
        """Refuse ``strftime('%H', at) < '9'``, because ``'10'`` sorts before ``'9'``."""
        match own:
            case [Shaped("00" | "000" as shape)] if len(text) < len(shape):
                raise _WrongComparison(
                    f"this part of a time has {len(shape)} digits; write '{text.zfill(len(shape))}'"
                )

    def _check_value_beside_no_date(self, own: Sequence[Form], operator: str, form: Value) -> None:
        text = str(form.value)
        shapes = {it.shape for it in own if isinstance(it, Shaped)}
        if not isinstance(form.value, str):
            if shapes and not self._forms.is_duckdb:
                raise _WrongComparison(_DIGITS_AS_TEXT)
        elif shape_of(text) in shapes:
            return
        elif shapes == {CLOCK}:
            if operator not in _FROM_BEGINNING or not CLOCK.startswith(shape_of(text)):
                raise _WrongComparison(f"{text[:40]!r} is not a time of day like '12:00:00'")
        elif not TIME_LIKE.match(text):
            return
        elif "native" in own:  # DuckDB ignores the zone of a text beside a timestamp
            self._convert_to_utc(form)
        elif shapes or "number" in own or "number column" in own:
            raise _WrongComparison(
                f"{text[:40]!r} is a time, but the other side is not; compare the column of times "
                "itself, or convert this time too, for example with unixepoch(TIME)"
            )
        elif "unknown" in own and shape_of(text) not in {STORED, STORED[:10]}:
            raise _WrongComparison(
                f"it is unknown in which form the other side has its times, so {text[:40]!r} "
                "cannot be converted; compare the column of times itself"
            )

    def _is_marker(self, form: Value, own: Sequence[Form]) -> bool:
        """Does the statement give a word a meaning, as in ``:t = 'all' or at > :t``?"""
        pairs = (
            [*self._forms.of(it.left), *self._forms.of(it.right)]
            for it in self._statement.comparisons
        )
        return any(isinstance(it, Value) and it.value == form.value for it in own) or any(
            len(pair) == 2 and all(isinstance(it, Value) and it.value == form.value for it in pair)
            for pair in pairs
        )

    def _convert_period(self, shape: str, operator: str, form: Value, period: Period) -> None:
        text = str(form.value)
        sorts_as_beginning = isinstance(form.value, str) and shape.startswith(shape_of(text))
        if sorts_as_beginning and operator in _FROM_BEGINNING:
            self._replace(form, None)
            return
        if not _WRITABLE.fullmatch(shape):
            raise _WrongComparison(
                f"the other side has its times in a form that does not sort; {self._advice()}"
            )
        low, high = _write_period(period, shape, needs_end=operator not in _FROM_BEGINNING)
        if operator in _FROM_BEGINNING:
            self._replace(form, f"'{low}'")
        elif operator not in ORDER:
            if low != high:
                raise _WrongComparison(
                    f"{text[:40]!r} stands for a period, but only one exact time can stand here, "
                    f"such as '{low}'; or compare the column alone with ="
                )
            self._replace(form, f"'{low}'")
        elif period.last - period.first >= SECOND and low != high:
            last_second = f"{str(to_sql_time(period.last))[:19]}Z"
            raise _WrongComparison(
                f"{text[:40]!r} can mean the beginning or the end of that period here; compare "
                f"with >= or < for its beginning, or write '{last_second}' for its end"
            )
        else:
            self._replace(form, f"'{high}'")

    def _convert_to_utc(self, form: Value) -> None:
        """Give a value to a function or a type that knows times, but not all of our forms."""
        if TIME_LIKE.match(str(form.value)):
            if not (period := _read_period(form.value)):
                raise _WrongComparison(_explain_no_time(form.value))
            self._replace(form, f"'{to_sql_time(period.first)}'")

    def _replace(self, form: Value, sql: str | None) -> None:
        """Record the new SQL of a value. ``None`` says that it is right as it is."""
        if form.span is None or not self._may_change:
            if sql is not None:
                raise _WrongComparison(f"a view must write {form.value!r} as {sql}")
        elif form.is_named:
            self._record(form.span, None)
            typed = str(form.value).replace("'", "''")
            if self._named.setdefault(form.span, {}).setdefault(typed, sql) != sql:
                raise _WrongComparison(_TWO_WAYS)
        else:
            self._record(form.span, (sql,) if sql else None)

    def _record(self, span: range, template: _Template | None) -> None:
        if self._changes.setdefault(span, template) != template:
            raise _WrongComparison(_TWO_WAYS)


def _explain_no_time(value: object) -> str:
    if isinstance(value, str) and not value.isdecimal():
        return f"{value[:40]!r} is not a time like '{_EXAMPLE}'"
    return (
        f"{value} is a number, but times are stored as text; write a time like '{_EXAMPLE}', or "
        "compare unixepoch(TIME) with seconds since 1970"
    )


def _dated_shapes(forms: Sequence[Form]) -> set[str]:
    return {form.shape for form in forms if isinstance(form, Shaped) and is_dated(form)}


def _read_period(value: object) -> Period | None:
    """The period that a value names. SQL also takes a year, a month and an hour."""
    text = str(value).strip()
    with suppress(ValueError):
        if _NO_LIMIT.fullmatch(text):
            return None
        if start := _YEAR_OR_MONTH.fullmatch(text):
            year, month = int(start[1]), int(start[2] or 12)
            following = parse_period(f"{year + month // 12:04}-{month % 12 + 1:02}-01")
            return Period(
                parse_period(f"{start[1]}-{start[2] or '01'}-01").first, following.first - 1
            )
        if _HOUR.fullmatch(text):
            return Period(parse_period(f"{text}:00").first, parse_period(f"{text}:59").last)
        return parse_period(text)
    return None


def _write_period(period: Period, shape: str, *, needs_end: bool = True) -> _Range:
    """The texts of a shape between which a period lies."""
    first, last = (str(to_sql_time(it)) for it in period)
    length = len(shape.removesuffix("Z"))
    low, high = _fill(shape, first), _fill(shape, last)
    begins_inside = first[length:] != _FIRST_OF_YEAR[length:]
    ends_inside = needs_end and _fill(shape, str(to_sql_time(period.last + 1))) == high
    if ":00:00" not in shape and (begins_inside or ends_inside):
        raise _WrongComparison(
            f"the time is more exact than the other side, which looks like '{low}'; compare the "
            "column of times itself"
        )
    # A longer text sorts behind the second in which the period begins, and before the next one.
    return _Range(f"{low}+" if begins_inside else low, high)


def _fill(shape: str, stored: str) -> str:
    """Write a stored time in another shape."""
    return "".join(
        digit if mark == "0" else mark for mark, digit in zip(shape, stored, strict=False)
    )
