"""Load the named queries from ``queries/``, and bind their parameters, for every front end.

A file has a header and one statement::

    -- title: Groups by epoch
    -- question: Which lifecycle epochs did each group have, and when did each begin and end?
    -- occasion: offsets and groups
    -- how to read: One row for each lifecycle epoch. …
    -- answer: began ended
    -- needs: records
    -- if commits are missing: The history does not include these commits
    -- parameter group: Name of the group. (required)
    -- parameter limit: Maximum number of rows. (default 20) [integer]
    -- parameter backup: Path of the database of the backup. (required) [database]
    select …

``how to read`` can continue on lines that begin with ``--   ``. Parameters are bound by name. A
missing optional parameter is null. The value of a ``[database]`` parameter is the path of another
database. In SQL, the name of the parameter is the schema name of this database. ``needs`` names
data that a build can omit: ``records`` or ``payloads``. ``if commits are missing`` is part of the
note that the result gets after compaction (see the package ``notes``).
``answer`` names the columns that a narrow terminal must not omit. The statement can use the macros
of :mod:`inspect_db.schema`. If our code builds on a part of the statement, ``/*<*/`` and ``/*>*/``
enclose that *fragment*. Users do not see these marks.

The ``occasion`` is the subject under which a query is listed. An ``[end time]`` is a ``[time]``
that stands for the end of its day, minute or second (:mod:`inspect_db.user_times`).
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from functools import cache
from importlib import resources
from typing import Any, Final, Literal
lazy import difflib

from cursus.formats import timestamps
from inspect_db.failure import Failure
from inspect_db.schema import read_sql_script, schema_objects
from inspect_db.schema.unrecorded import Unrecorded
from inspect_db.user_times import TimeText, parse_period
from inspect_db.values import (
    DIGITS,
    SqlName,
    SqlValue,
    from_name,
    to_sql_name,
    to_sql_number,
    to_sql_time,
)

#: Subjects of the queries, in the order in which an investigator needs them.
OCCASIONS: Final = (
    "will it start",
    "offsets and groups",
    "transactions and producers",
    "damage and backups",
    "space",
)
Need = Literal["records", "payloads"]
_FIELD: Final = re.compile(
    r"-- (title|question|occasion|how to read|answer|needs|if commits are missing): (.+)"
)
#: The groups are the name, the help text, "required", the default, "end", and the kind.
_PARAMETER: Final = re.compile(
    r"-- parameter (\w+): (.+?)(?: \((?:(required)|default (.+))\))?"
    r"(?: \[(end )?(integer|time|database)\])?"
)
_CONTINUATION: Final = re.compile(r"--   (.+)")
#: The parameters of a table that are not named like their column.
FILTERED_COLUMNS: Final = {"group": "group_name", "transaction": "transactional_id"}


class QueryError(Failure):
    """A query cannot run. The message says what to do."""


@dataclass(frozen=True, slots=True)
class Parameter:
    """A parameter of a query. ``kind`` is the type of its value."""

    name: str
    help: str
    required: bool
    default: str | None
    kind: Literal["name", "integer", "time", "database"]
    is_end_of_period: bool = False


@dataclass(frozen=True, slots=True)
class NamedQuery:
    """A named query: the fields of its header, and its SQL."""

    name: str
    title: str
    question: str
    occasion: str
    how_to_read: str
    needs: tuple[Need, ...]
    parameters: tuple[Parameter, ...]
    sql: str
    if_commits_are_missing: str | None = None
    answer: tuple[str, ...] = ()
    fragment: str = ""

    def json(self) -> dict[str, Any]:
        """The query in the form of ``queries --json``."""
        internal = {"if_commits_are_missing", "answer", "fragment", "is_end_of_period"}
        return asdict(
            self, dict_factory=lambda items: {k: v for k, v in items if k not in internal}
        )

    @property
    def databases(self) -> tuple[Parameter, ...]:
        """The parameters that name another database."""
        return tuple(item for item in self.parameters if item.kind == "database")

    def explain_missing_data(
        self, records: str, payload_bytes: int, unrecorded: Unrecorded
    ) -> str | None:
        """The data that the query needs but the database lacks, and the build option that adds it.

        ``records`` and ``payload_bytes`` are from the table ``build``.
        """
        if missing := unrecorded.get(f"query {self.name}"):
            return (
                f"An earlier release built this database, and did not record {missing[0]}. Build "
                "it again with --records all."
            )
        if self.needs and records != "all":
            return (
                f"The query {self.name} needs the records of all topics. Build the database "
                "again with --records all."
            )
        if "payloads" in self.needs and not payload_bytes:
            return (
                f"The query {self.name} needs payloads. Build the database again with "
                "--payload-bytes 65535, or add --evidence LOG_DIR to search the files."
            )
        return None

    def bind(self, arguments: Mapping[str, SqlName]) -> dict[str, SqlValue]:
        """Convert the given parameters to values for the statement. Raises :class:`QueryError`."""
        known = {item.name for item in self.parameters}
        for key in arguments:
            if key not in known:
                names = ", ".join(sorted(known)) or "none"
                raise QueryError(f"query {self.name} has no parameter {key!r} (it has: {names})")
        values: dict[str, SqlValue] = {}
        for item in self.parameters:
            text = arguments.get(item.name, item.default)
            if text is None and item.required:
                raise QueryError(f"query {self.name} needs -p {item.name}=…: {item.help}")
            values[item.name] = _convert_parameter(item, text)
        return values


@dataclass(frozen=True, slots=True)
class Table:
    """A table or view that is read like a named query. Its parameters are values of its columns."""

    name: str

    def sql(self, parameter_names: Iterable[str]) -> str:
        """The statement for the parameters with these names. Raises :class:`QueryError`."""
        item = schema_objects()[self.name]
        conditions = []
        for key in parameter_names:
            column = FILTERED_COLUMNS.get(key, key)
            if column not in item.columns:
                names = ", ".join(item.columns)
                raise QueryError(f"{item.type} {self.name} has no column {key!r} (it has: {names})")
            conditions.append(f'"{column}" = :{key}')
        where = f" where {' and '.join(conditions)}" if conditions else ""
        return f"select * from {self.name}{where}"


def _convert_parameter(parameter: Parameter, text: SqlName | None) -> SqlValue:
    if text is None:
        return None
    label = f"parameter {parameter.name}"
    match parameter.kind:
        case "integer":
            return parse_integer_parameter(label, from_name(text))
        case "time":
            return parse_time_parameter(label, from_name(text), end=parameter.is_end_of_period)
        case _:
            return to_sql_name(text)


def parse_time_parameter(label: str, text: str, *, end: bool = False) -> str:
    """The stored form of the beginning of the period that a text names, or of its ``end``.

    Raises :class:`QueryError`.
    """
    try:
        period = parse_period(text)
    except ValueError:
        example = timestamps.USER_TIME_EXAMPLE
        zone = ", with its zone" if isinstance(text, TimeText) else ""
        raise QueryError(f"{label} needs a time like {example}{zone}, not {text[:40]!r}") from None
    return str(to_sql_time(period.last if end else period.first))


def parse_integer_parameter(label: str, text: str) -> SqlValue:
    """Convert a number from text to its stored form. Raises :class:`QueryError`."""
    if not (text.isascii() and text.isdigit()) or len(text) > DIGITS:
        raise QueryError(f"{label} needs a number, not {text[:40]!r}")
    return to_sql_number(int(text))


@cache
def named_queries() -> dict[str, NamedQuery]:
    """All queries by name, in the order in which an investigator needs them."""
    folder = resources.files("inspect_db") / "queries"
    files = sorted(item.name for item in folder.iterdir() if item.name.endswith(".sql"))
    queries = (
        _parse_query(file.removesuffix(".sql"), read_sql_script("queries", file)) for file in files
    )
    ordered = sorted(queries, key=lambda query: (OCCASIONS.index(query.occasion), query.name))
    return {query.name: query for query in ordered}


def _parse_query(query_name: str, text: str) -> NamedQuery:
    fields: dict[str, str] = {}
    needs: list[Any] = []
    parameters: list[Parameter] = []
    lines = text.splitlines()
    header_lines = 0
    last_field = ""
    for line in lines:
        if match := _FIELD.fullmatch(line):
            last_field = match[1]
            fields[last_field] = match[2]
            if last_field == "needs":
                needs.append(match[2])
        elif match := _PARAMETER.fullmatch(line):
            parameter_name, help_text, required, default, end, declared_kind = match.groups()
            kind: Any = declared_kind or "name"
            parameters.append(
                Parameter(parameter_name, help_text, bool(required), default, kind, bool(end))
            )
        elif (match := _CONTINUATION.fullmatch(line)) and last_field:
            fields[last_field] += f" {match[1]}"
        else:
            break
        header_lines += 1
    before, _, rest = "\n".join(lines[header_lines:]).partition("/*<*/")
    fragment, _, after = rest.partition("/*>*/")
    return NamedQuery(
        name=query_name,
        title=fields["title"],
        question=fields["question"],
        occasion=fields["occasion"],
        how_to_read=fields["how to read"],
        needs=tuple(needs),
        parameters=tuple(parameters),
        sql=(before + fragment + after).strip(),
        fragment=fragment,
        if_commits_are_missing=fields.get("if commits are missing"),
        answer=tuple(fields.get("answer", "").split()),
    )


def group_by_occasion() -> dict[str, list[NamedQuery]]:
    """The queries under the heading of their occasion, as every listing shows them."""
    queries: dict[str, list[NamedQuery]] = {}
    for query in named_queries().values():
        queries.setdefault(query.occasion.capitalize(), []).append(query)
    return queries


def get_query_or_table(query_name: str) -> NamedQuery | Table:
    """Like :func:`get`, but a name that no query has can be that of a table or view."""
    if query_name in schema_objects().keys() - named_queries().keys():
        return Table(query_name)
    return get(query_name)


def get(query: str) -> NamedQuery:
    """The query with this name. Raises :class:`QueryError`."""
    named_query = named_queries().get(query)
    if named_query is None:
        similar = difflib.get_close_matches(query, [*named_queries(), *schema_objects()], n=1)
        hint = "use --sql for a statement" if " " in query else "`inspect-db queries` lists them"
        if similar:
            hint = f"did you mean {similar[0]!r}? {hint}"
        raise QueryError(f"no query {query!r}; {hint}")
    return named_query


def require_group_filter(sql: str) -> str:
    """Make the optional parameter ``:group`` a required one, so that SQLite can use an index.

    For ``:group is null or group_name = :group``, SQLite reads the rows of every group.
    """
    return re.sub(r":group is null\s+or ", "", sql)
