"""The named queries. Each file of ``queries/`` answers one question.

A file has a header and one statement::

    -- title: Groups by epoch
    -- question: Which lifecycle epochs did each group have, and when did each begin and end?
    -- occasion: offsets and groups
    -- how to read: One row for each lifecycle epoch. …
    -- needs: records
    -- parameter group: Name of the group. (required)
    -- parameter limit: Maximum number of rows. (default 20) [integer]
    -- parameter backup: Path of the database of the backup. (required) [database]
    select …

``how to read`` can continue on lines that begin with ``--   ``. Parameters are bound by name. A
missing optional parameter is null. The value of a ``[database]`` parameter is the path of another
database. In SQL, the name of the parameter is the schema name of this database. ``needs`` names
data that a build can omit: ``records`` or ``payloads``.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from functools import cache
from importlib import resources
from typing import Any, Final, Literal

import apsw

from cursus.formats import timestamps
from inspect_db.coverage import coverage_of, lacking
from inspect_db.database import (
    NO_TEMPORARY_SPACE,
    SCHEMA_VERSION,
    DatabaseFileError,
    read_only_uri,
    readable_path,
)
from inspect_db.failure import Failure
from inspect_db.sql_scripts import script
from inspect_db.values import DIGITS, SqlValue, name, number, time_text

#: Subjects of the queries, in the order in which an investigator needs them.
OCCASIONS: Final = (
    "will it start",
    "offsets and groups",
    "transactions and producers",
    "damage and backups",
    "space",
)
#: Queries whose answer an older schema did not store, so that it has to come from the records.
_FROM_RECORDS: Final = {2: ("producer_gaps", "transaction_outcomes"), 4: ("behind_damage",)}
Need = Literal["records", "payloads"]
_FIELD: Final = re.compile(r"-- (title|question|occasion|how to read|needs): (.+)")
_PARAMETER: Final = re.compile(
    r"-- parameter (\w+): (.+?)(?: \((?:(required)|default (.+))\))?"
    r"(?: \[(integer|time|database)\])?"
)
_MORE: Final = re.compile(r"--   (.+)")


#: Parameters whose value must exist in the database. Each has a noun for messages, and SQL that
#: returns all valid values.
_NAMED: Final[Mapping[str, tuple[str, str]]] = {
    "group": (
        "group",
        "select group_name from group_lives union select group_name from _histories "
        "union select group_name from historical_offsets",
    ),
    "topic": (
        "topic",
        "select topic from topics union select topic from partitions "
        "union select topic from group_lives union select topic from _histories "
        "union select topic from historical_offsets union select topic from staged_offsets",
    ),
    "transaction": (
        "transactional id",
        "select transactional_id from transactions "
        "union select transactional_id from transaction_partitions "
        "union select transactional_id from journal_frames",
    ),
}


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


@dataclass(frozen=True, slots=True)
class NamedQuery:
    """A question and its SQL."""

    name: str
    title: str
    question: str
    occasion: str
    how_to_read: str
    needs: tuple[Need, ...]
    parameters: tuple[Parameter, ...]
    sql: str

    def json(self) -> dict[str, Any]:
        """The query in the form of ``queries --json``."""
        return asdict(self)

    @property
    def databases(self) -> tuple[Parameter, ...]:
        """The parameters that name another database."""
        return tuple(item for item in self.parameters if item.kind == "database")

    def missing(
        self, records: str, payload_bytes: int, version: int = SCHEMA_VERSION
    ) -> str | None:
        """The data that the query needs but the database lacks, and the build option that adds it.

        ``records``, ``payload_bytes`` and the schema ``version`` are from the table ``build``.
        """
        if version == 2 and self.name == "backup_records":
            return (
                f"The query {self.name} compares record metadata, which schema 2 did not store. "
                "It needs a new build."
            )
        if (self.needs or self.name in _FROM_RECORDS.get(version, ())) and records != "all":
            return (
                f"The query {self.name} needs the records of all topics. Build the database "
                "again with --records all."
            )
        if "payloads" in self.needs and not payload_bytes:
            return (
                f"The query {self.name} needs payloads. Build the database again with "
                "--payload-bytes 65535."
            )
        return None

    def bind(self, given: Mapping[str, str]) -> dict[str, SqlValue]:
        """Convert the given parameters to values for the statement. Raises :class:`QueryError`."""
        known = {item.name for item in self.parameters}
        for key in given:
            if key not in known:
                names = ", ".join(sorted(known)) or "none"
                raise QueryError(f"query {self.name} has no parameter {key!r} (it has: {names})")
        found: dict[str, SqlValue] = {}
        for item in self.parameters:
            text = given.get(item.name, item.default)
            if text is None and item.required:
                raise QueryError(f"query {self.name} needs -p {item.name}=…: {item.help}")
            found[item.name] = _value(item, text)
        return found


def _value(parameter: Parameter, text: str | None) -> SqlValue:
    if text is None:
        return None
    what = f"parameter {parameter.name}"
    match parameter.kind:
        case "integer":
            return integer(what, text)
        case "time":
            return moment(what, text)
        case _:
            return name(text)


def moment(what: str, text: str) -> SqlValue:
    """Convert a time from text to its stored form. Raises :class:`QueryError`."""
    try:
        return time_text(timestamps.parse_typed(text))
    except ValueError:
        example = timestamps.TYPED_EXAMPLE
        raise QueryError(f"{what} needs a time like {example}, not {text[:40]!r}") from None


def integer(what: str, text: str) -> SqlValue:
    """Convert a number from text to its stored form. Raises :class:`QueryError`."""
    if not (text.isascii() and text.isdigit()) or len(text) > DIGITS:
        raise QueryError(f"{what} needs a number, not {text[:40]!r}")
    return number(int(text))


@cache
def named_queries() -> dict[str, NamedQuery]:
    """All queries by name, in the order in which an investigator needs them."""
    folder = resources.files("inspect_db") / "queries"
    files = sorted(item.name for item in folder.iterdir() if item.name.endswith(".sql"))
    found = (_parse(file[:-4], (folder / file).read_text("utf-8")) for file in files)
    ordered = sorted(found, key=lambda query: (OCCASIONS.index(query.occasion), query.name))
    return {query.name: query for query in ordered}


@cache
def deprecated_queries() -> dict[str, NamedQuery]:
    """The queries of schema 2 that no longer exist, or that had more columns or parameters."""
    found = {}
    for entry in script("compat", "queries.sql").split("\n-- name: ")[1:]:
        query, text = entry.split("\n", 1)
        old = _parse(
            query, text, {"title": query, "question": "", "occasion": "", "how to read": ""}
        )
        if current := named_queries().get(query):
            sql = f"with answer as (\n{current.sql}\n)\n{old.sql}"
            old = replace(current, sql=sql, parameters=current.parameters + old.parameters)
        found[query] = old
    return found


def _parse(query: str, text: str, defaults: Mapping[str, str] | None = None) -> NamedQuery:
    fields = dict(defaults or {})
    needs: list[Any] = []
    parameters: list[Parameter] = []
    lines = text.splitlines()
    body = 0
    last = ""
    for line in lines:
        if match := _FIELD.fullmatch(line):
            last = match[1]
            fields[last] = match[2]
            if last == "needs":
                needs.append(match[2])
        elif match := _PARAMETER.fullmatch(line):
            kind: Any = match[5] or "name"
            parameters.append(Parameter(match[1], match[2], bool(match[3]), match[4], kind))
        elif (match := _MORE.fullmatch(line)) and last:
            fields[last] += f" {match[1]}"
        else:
            break
        body += 1
    return NamedQuery(
        name=query,
        title=fields["title"],
        question=fields["question"],
        occasion=fields["occasion"],
        how_to_read=fields["how to read"],
        needs=tuple(needs),
        parameters=tuple(parameters),
        sql="\n".join(lines[body:]).strip(),
    )


def get(query: str, *, deprecated_columns: bool = False) -> NamedQuery:
    """The query with this name. Raises :class:`QueryError`.

    ``deprecated_columns`` appends the columns that the query had in schema 2, for output that
    programs read.
    """
    found = named_queries().get(query)
    if found is None or deprecated_columns:
        found = deprecated_queries().get(query, found)
    if found is None:
        near = difflib.get_close_matches(query, named_queries(), n=1)
        hint = "use --sql for a statement" if " " in query else "`inspect-db queries` lists them"
        if near:
            hint = f"did you mean {near[0]!r}? {hint}"
        raise QueryError(f"no query {query!r}; {hint}")
    return found


def run(
    connection: apsw.Connection, query: NamedQuery, given: Mapping[str, str]
) -> tuple[tuple[str, ...], Iterator[tuple[SqlValue, ...]]]:
    """Run a query, and return the column names and the rows. Raises :class:`QueryError`.

    Other databases remain attached, because the rows are read after this function returns.
    """
    old = deprecated_queries().get(query.name)
    if old and any(item.name in given for item in {*old.parameters} - {*query.parameters}):
        query = old
    values = query.bind(given)
    _check(connection, query, "main")
    # If the query also reads another database, a name might be only in that database.
    # A deprecated query answers with no rows, as it did when it was released.
    if not query.databases and query.name in named_queries():
        _check_names(connection, {key: values[key] for key in given if key in _NAMED})
    for item in query.databases:
        attach(connection, item.name, given[item.name])
        _check(connection, query, item.name)
    return execute(connection, query.sql, values)


def _check(connection: apsw.Connection, query: NamedQuery, schema: str) -> None:
    """Raise :class:`QueryError` if the database lacks data that the query needs."""
    coverage = coverage_of(connection, schema)
    if coverage and (refusal := coverage.refusal(query.name)):
        raise QueryError(refusal if schema == "main" else f"{schema}: {refusal}")
    ((records, payload_bytes, version),) = connection.execute(
        f"select records, payload_bytes, schema_version from {schema}.build"
    ).fetchall()
    missing = query.missing(str(records), int(str(payload_bytes)), int(str(version)))
    if missing is not None:
        raise QueryError(missing if schema == "main" else f"{schema}: {missing}")


def _check_names(connection: apsw.Connection, given: Mapping[str, SqlValue]) -> None:
    """Raise :class:`QueryError` if a name does not exist in the database."""
    for parameter, value in given.items():
        what, names = _NAMED[parameter]
        if coverage := coverage_of(connection):
            selects = names.split(" union ")
            names = " union ".join(it for it in selects if it.split()[-1] in coverage.tables)
        known_names = f"with known(name) as ({names}) select name from known"
        found = connection.execute(f"{known_names} where name = ?", (value,))
        if found.fetchone() is None:
            known = connection.execute(f"{known_names} limit 1000")
            texts = [str(name) for (name,) in known if isinstance(name, str)]
            near = difflib.get_close_matches(str(value), texts, n=1)
            hint = f"; did you mean {near[0]!r}?" if near else ""
            raise QueryError(f"the database has no {what} {str(value)!r}{hint}")


def attach(connection: apsw.Connection, schema: str, path: str) -> None:
    """Attach another database with the name ``schema``.

    Raises :class:`QueryError` unless this release can read it.
    """
    try:
        readable = readable_path(path)
    except DatabaseFileError as error:
        raise QueryError(str(error)) from None
    authorizer, connection.authorizer = connection.authorizer, None
    try:
        if schema in connection.db_names():
            connection.execute(f'detach "{schema}"')
        connection.execute(f'attach ? as "{schema}"', (read_only_uri(readable),))
    except apsw.Error as error:
        raise QueryError(f"{path} cannot be attached: {error}") from None
    finally:
        connection.authorizer = authorizer


def execute(
    connection: apsw.Connection, sql: str, values: Mapping[str, SqlValue] | None = None
) -> tuple[tuple[str, ...], Iterator[tuple[SqlValue, ...]]]:
    """Run one statement. Raises :class:`QueryError` with the error message from SQLite."""
    columns: list[str] = []

    def described(at: apsw.Cursor, _: str, __: object) -> bool:
        columns[:] = [str(item[0]) for item in at.get_description()]
        return True

    try:
        cursor = connection.cursor()
        cursor.exec_trace = described
        rows = iter(cursor.execute(sql, dict(values) if values else None))
    except (apsw.Error, ValueError, TypeError, OverflowError) as error:
        raise _failed(error) from None
    return tuple(columns), _rows(rows)


def _rows(rows: Iterator[tuple[SqlValue, ...]]) -> Iterator[tuple[SqlValue, ...]]:
    try:
        yield from rows
    except (apsw.Error, ValueError) as error:
        raise _failed(error) from None


def _failed(error: Exception) -> QueryError:
    if isinstance(error, apsw.FullError):  # temporary files have filled the disk
        return QueryError(NO_TEMPORARY_SPACE)
    return QueryError(lacking(error) or str(error))
