"""Write the SQL for the filters of a topic's list of records, and the statement behind that list.

The list evaluates the same conditions as the statement, so both have the same rows. Values are
literals, so that the statement can be copied to any client as it is.

In the statement, ``content`` is the payload as text or as a blob, ``payload`` is always text, and
``json`` is null unless the payload is JSON.

Datasette's button "Format SQL" breaks blob literals and strings with a backslash, so the statement
has these only for unusual values. ``static/labels.js`` then hides the button.
"""

import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from textwrap import indent
from typing import Final, Literal

from inspect_db.pages.pagination import ParameterError
from inspect_db.pages.records.time_filter import RUNS_BY_SECOND
from inspect_db.pages.topic_records.exact_numbers import NUMBER, write_equality
from inspect_db.pages.topic_records.json_fields import FieldPath, parse_pointer
from inspect_db.pages.topic_records.topic_log import TopicLog
from inspect_db.sql.catalogue import named_queries
from inspect_db.sql.literals import avoid_escapes, can_spell, quote_value
from inspect_db.values import SqlName, to_sql_name

NOT_JSON: Final = "not_json"
_COLUMNS: Final = ("partition", "record_offset", "key", "producer", "payload_bytes")
#: Older versions of SQLite find a field by its path only if the payload spells the name without
#: escapes. No usual JSON encoder escapes these characters.
_PLAIN_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
#: The types of JSON, and SQLite's names for them.
_TYPES: Final = {
    "string": "'text'",
    "number": "'integer', 'real'",
    "boolean": "'true', 'false'",
    **{name: f"'{name}'" for name in ("null", "object", "array")},
}
_SHAPES: Final = tuple(f"{test}:" for test in ("has", "lacks", "has_path", "lacks_path", *_TYPES))
_MAX_ALIAS_LENGTH: Final = 60
_IS_WHOLE: Final = "length(cast(content as blob)) = payload_bytes"
#: SQLite's JSON functions stop at NUL, so they would accept whatever follows it.
_DECODED: Final = f"""\
cast(content as text) as payload,
iif(json_valid(cast(content as text))
    and not instr(cast(content as blob), cast(char(0) as blob))
    and {_IS_WHOLE},
    cast(content as text), null) as json"""
_IS_IN_RUN: Final = "position between first_position and last_position"
#: Without a limit, SQLite would ignore the order of this subquery.
_RUNS: Final = f"""(
    -- This is much faster than a condition on appended_at.
    select partition as run_partition, file_id as run_file, first_position, last_position
    from segments cross join {RUNS_BY_SECOND} using (file_id)
{{}}
    order by partition, base_offset, last_position limit -1
) as runs"""
#: An order on the outer statement would read all payloads first, and one on ``committed_records``
#: would sort all rows. SQLite sorts nothing if the order names the whole key of each joined table.
#: It reads an index in only one direction, so ``p`` goes up the partitions and ``s`` goes down
#: their segments. With the table ``partitions`` as ``p``, SQLite would sort each partition.
_NEWEST: Final = """(
    -- The indexes have this order, so the first rows do not wait for the others.
    select partition as its_partition, s.file_id as its_file, position as its_position
    from segments as p cross join segments as s using (topic, partition){runs}
        cross join records as r using (topic, partition)
{where}
    order by partition, p.base_offset, p.file_id,
        s.base_offset desc, s.file_id desc, {run_order}position desc limit -1
) as newest"""
#: The index on the second has the wrong order for that, so it only says where to begin and end.
_BOUNDS: Final = f"""last_position between (
    select min(last_position) from {RUNS_BY_SECOND}
{{0}}
  ) and (
    select max(last_position) from {RUNS_BY_SECOND}
{{0}}
  )"""


@dataclass(frozen=True, slots=True)
class RecordFilter:
    """Which records to list, and which top-level ``fields`` and nested ``paths`` of their payloads.

    The attributes are the parameters of the page (docs/browser-reference.md). A wrong one raises
    :class:`ParameterError`.
    """

    key: SqlName | None = None
    producer: SqlName | None = None
    text: SqlName | None = None
    shape: str = ""
    fields: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()
    where: str = ""
    value: SqlName | None = None
    newest: bool = False

    def __post_init__(self) -> None:
        if self.shape not in {"", NOT_JSON} and not self.shape.startswith(_SHAPES):
            raise ParameterError(
                f"shape must be one of these: {NOT_JSON}, has:FIELD, lacks:FIELD, has_path:PATH, "
                f"lacks_path:PATH, {':PATH, '.join(_TYPES)}:PATH"
            )
        if self.value is not None and not self.where:
            raise ParameterError("value needs the field to compare, as in where=/to/city")

    @property
    def compared_path(self) -> FieldPath:
        """The field that ``where`` names."""
        return parse_pointer(self.where) if self.where.startswith("/") else (self.where,)

    @property
    def shape_path(self) -> FieldPath:
        """The field that ``shape`` names. The path is empty if there is none."""
        test, colon, name = self.shape.partition(":")
        return (name,) if test in {"has", "lacks"} else parse_pointer(name) if colon else ()

    def list_row_conditions(self) -> list[str]:
        """The conditions that need no payload."""
        values = {"key": self.key, "producer": self.producer}
        return [
            f"{name} = {quote_value(value)}" for name, value in values.items() if value is not None
        ]

    def list_payload_conditions(self) -> list[str]:
        """The conditions on ``content``, ``payload`` and ``json``."""
        conditions = []
        test, _, name = self.shape.partition(":")
        if test == NOT_JSON:
            conditions += ["json is null", _IS_WHOLE]
        elif test in _TYPES:
            conditions.append(f"{_select_field(self.shape_path, 'type')} in ({_TYPES[test]})")
        elif test:
            kind = _select_field(self.shape_path if test.endswith("_path") else name, "type")
            has = test.startswith("has")
            conditions += [f"{kind} is not null"] if has else [f"{kind} is null", _IS_WHOLE]
        if self.text is not None:
            conditions.append(_match_text(self.text))
        if self.value is not None:
            conditions.append(_match_value(self.compared_path, self.value))
        return conditions

    @property
    def required_text(self) -> SqlName | None:
        """A text that every matching payload contains, with or without the escapes of JSON."""
        if self.text:
            return self.text
        # A number has other spellings.
        if isinstance(self.value, str) and not NUMBER.fullmatch(self.value):
            return _unquote(self.value) or self.value
        test, _, name = self.shape.partition(":")
        return name if test == "has" and _PLAIN_NAME.fullmatch(name) else None

    def write_payload_test(self) -> str:
        """A statement that has a row if a payload and its full size, as parameters, match."""
        return (
            f"select 1 from (select *, {_DECODED} from (select ? as content, ? as payload_bytes)) "
            f"as decoded where {' and '.join(self.list_payload_conditions())}"
        )


def write_statement(
    log: TopicLog,
    wanted: RecordFilter,
    *,
    with_times: bool = False,
    rounded: Collection[FieldPath] = (),
) -> str:
    """The statement that returns all records of the list, with its fields as columns.

    The ``rounded`` fields have numbers that are too long for SQLite.
    """
    content, reads_files = _select_content(log)
    time_column = ["appended_at"] * with_times
    columns = [
        ", ".join(_COLUMNS),
        *_list_field_columns(wanted, rounded),
        "coalesce(json, content) as payload",
        *time_column,
    ]
    conditions = wanted.list_payload_conditions()
    write_source = _write_reversed_source if wanted.newest else _write_source
    source = indent(write_source(log, wanted.list_row_conditions(), log.times.conditions), "    ")
    listed = f"with listed as (\n    select {', '.join([*_COLUMNS, *time_column])}"
    if not (reads_files or log.has_whole_payloads or conditions or wanted.fields or wanted.paths):
        # A statement fails if it names a payload that is absent, and this list needs none.
        return f"{listed}\n{source}\n)\nselect * from listed"
    lines = [
        f"{listed},",
        f"        {content} as content",
        source,
        *(["    limit -1 offset 0 -- makes SQLite read each payload only once"] * reads_files),
        "),",
        "decoded as (",
        "    -- Payloads that are not JSON, such as those with NaN, do not count in a sum.",
        "    select *,",
        indent(_DECODED, " " * 8),
        "    from listed",
        ")",
        "select",
        indent(",\n".join(columns), "    "),
        "from decoded",
        *([_write_where(conditions)] if conditions else []),
    ]
    return "\n".join(lines)


def _list_field_columns(wanted: RecordFilter, rounded: Collection[FieldPath]) -> Iterator[str]:
    """Yield a column for each field, and two for a ``rounded`` one.

    Only a text can keep all digits, but a text sorts and compares wrongly. So neither column gets
    the plain name of the field, under which a reader would expect both.
    """
    fields: list[tuple[str, str | FieldPath]] = [(name, name) for name in wanted.fields]
    fields += [(pointer, parse_pointer(pointer)) for pointer in wanted.paths]
    for number, (name, field) in enumerate(fields, 1):
        value = _select_field(field, "value")
        if ((field,) if isinstance(field, str) else field) not in rounded:
            yield f"{value} as {_name_column(name, number)}"
            continue
        is_number = f"{_select_field(field, 'type')} in ({_TYPES['number']})"
        exact = f"iif({is_number}, {_select_field(field, 'spelling')}, {value})"
        yield f"{exact} as {_name_column(name, number, '_exact')}"
        yield f"{value} as {_name_column(name, number, '_rounded')}"


def write_count_statement(log: TopicLog, columns: str) -> str:
    """The statement that counts the records for each value of ``columns``."""
    return (
        f"select {columns}, count(*) as records, sum(payload_bytes) as payload_bytes\n"
        f"{_write_source(log, [], [])}\ngroup by {columns}\norder by records desc"
    )


def _write_source(log: TopicLog, conditions: list[str], time_conditions: list[str]) -> str:
    """The clauses ``from`` and ``where`` for records in the order of their files."""
    place = _list_place_conditions(log)
    source = f"{log.view} as r"
    if time_conditions:
        runs = _RUNS.format(indent(_write_where([*place, *time_conditions]), "    "))
        source = f"{runs} cross join {source}"
        # Without the partition, the view would try each of them for every run.
        place += ["(partition, file_id) = (run_partition, run_file)", _IS_IN_RUN]
    return f"from {source}\n{_write_where([*place, *log.view_conditions, *conditions])}"


def _write_reversed_source(log: TopicLog, conditions: list[str], time_conditions: list[str]) -> str:
    """Like :func:`_write_source`, but each partition begins with its last record."""
    place = _list_place_conditions(log)
    chosen = [
        *place,
        "p.active -- one row for each partition",
        "r.file_id = s.file_id",
        *conditions,
    ]
    if time_conditions:
        runs = indent(_write_where(["file_id = s.file_id", *time_conditions]), "    ")
        chosen += ["u.file_id = s.file_id", _IS_IN_RUN, *time_conditions, _BOUNDS.format(runs)]
    newest = _NEWEST.format(
        runs="\n        cross join _record_runs as u" if time_conditions else "",
        where=indent(_write_where(chosen), "    "),
        run_order="last_position desc, " if time_conditions else "",
    )
    same = "(partition, file_id, position) = (its_partition, its_file, its_position)"
    where = _write_where([*place, same, *log.view_conditions])
    return f"from {newest} cross join {log.view} as r\n{where}"


def _list_place_conditions(log: TopicLog) -> list[str]:
    values = {"topic": log.topic, "partition": log.partition}
    return [f"{name} = {quote_value(value)}" for name, value in values.items() if value is not None]


def _write_where(conditions: list[str]) -> str:
    return "where " + "\n  and ".join(conditions)


def _select_content(log: TopicLog) -> tuple[str, bool]:
    """The expression for as much of a payload as is known, and whether it reads the log files."""
    if log.reader is not None and not log.has_whole_payloads:
        from_file = "payload(file_id, position, payload_bytes)"
        # Only ``committed_records`` has null in place of a truncated payload.
        prefers_stored = log.stored_bytes and log.is_committed
        return f"coalesce(payload, {from_file})" if prefers_stored else from_file, True
    if not log.is_committed:
        return "iif(payload_bytes, payload, '')", False
    if log.has_whole_payloads or not log.stored_bytes:
        return "payload", False
    prefix = "select payload from records where (file_id, position) = (r.file_id, r.position)"
    return f"coalesce(payload, ({prefix}))", False


def _match_text(text: SqlName) -> str:
    """The condition of the query ``payload_search``, which also finds what JSON has escaped."""
    condition = named_queries()["payload_search"].fragment
    condition = avoid_escapes(indent(condition, "    "))
    return f"(\n{condition.replace(':text', quote_value(text))}\n  )"


def _match_value(path: FieldPath, value: SqlName) -> str:
    """The condition that a field is this string, or the number or constant that it spells."""
    kind, actual = _select_field(path, "type"), _select_field(path, "value")
    tests = [f"{kind} = 'text' and {actual} = {_quote_as_text(value)}"]
    if (string := _unquote(value)) is not None:  # as a column shows it
        tests.append(f"{kind} = 'text' and {actual} = {quote_value(string)}")
    elif value in {"true", "false", "null"}:
        tests.append(f"{kind} = {quote_value(value)}")
    elif isinstance(value, str) and NUMBER.fullmatch(value):
        is_equal = write_equality(actual, _select_field(path, "spelling"), value)
        tests.append(f"{kind} in ({_TYPES['number']}) and {is_equal}")
    return "({})".format("\n    or ".join(tests))


def _unquote(value: SqlName) -> str | None:
    return value[1:-1] if isinstance(value, str) and re.fullmatch('(?s)".*"', value) else None


def _select_field(field: str | FieldPath, part: Literal["value", "type", "spelling"]) -> str:
    """The expression for the ``value`` or the ``type`` of a field. It is null if there is none.

    The ``spelling`` is the text of a number, as the payload has it.
    """
    path = (field,) if isinstance(field, str) else field
    if all(_PLAIN_NAME.fullmatch(name) and can_spell(name) for name in path):
        json_path = f"'$.{'.'.join(path)}'"
        if part == "spelling":
            return _select_spelling("json", json_path)
        return f"{'json_type' if part == 'type' else 'json_extract'}(json, {json_path})"
    source = "decoded.json"  # ``json_each`` has a hidden column ``json`` too
    if "\0" in "".join(path):  # SQLite would end the name there
        source = avoid_escapes(rf"replace({source}, '\u0000', '\ufffd')")
    tables, tests = [], []
    for level, name in enumerate(path, 1):
        tables.append(f"json_each({source}) as f{level}")
        # Only in a path can a name be the index of an array.
        key = f"f{level}.key" if isinstance(field, str) else f"cast(f{level}.key as text)"
        literal = _quote_as_text(to_sql_name(name.replace("\0", "\ufffd")))
        tests.append(f"{key} = {literal}")
        source = f"iif(f{level}.type in ('object', 'array'), f{level}.value, null)"
    last = f"f{len(path)}"
    selected = f"{last}.{part}"
    if part == "spelling":
        # Older versions of SQLite cannot follow the path of a name with a dot or a quote.
        spelling = _select_spelling(f"{last}.json", f"{last}.fullkey")
        selected = f"coalesce(nullif({spelling}, 'null'), {last}.value)"
    return f"(select {selected} from {', '.join(tables)} where {' and '.join(tests)})"


def _select_spelling(document: str, json_path: str) -> str:
    """With two paths, ``json_extract`` returns JSON, such as ``[1.10,null]``, and rounds nothing.

    The operator ``->`` would be simpler, but needs SQLite 3.38.
    """
    return f"replace(ltrim(json_extract({document}, {json_path}, '$[#]'), '['), ',null]', '')"


def _quote_as_text(value: SqlName) -> str:
    return quote_value(value) if isinstance(value, str) else f"cast({quote_value(value)} as text)"


def _name_column(name: str, number: int, suffix: str = "") -> str:
    if not name or len(name) > _MAX_ALIAS_LENGTH or not can_spell(name):
        return f"field_{number}{suffix}"
    name += suffix
    if name.lower() in {*_COLUMNS, "content", "payload", "json", "appended_at"}:
        name = f"payload.{name}"
    return '"{}"'.format(name.replace('"', '""'))
