"""Validate a named query and its parameters before it runs.

Every front end calls this module. A misspelt name, or data that the build omitted, would otherwise
give an empty result that looks like "there are none".

A database that was built from only a part of a log directory cannot run every query.
``coverage_of`` lists its available tables and queries, and returns ``None`` for any other database.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from cursus.console.suggestions import suggest_name
from inspect_db.schema import SqlConnection, schema_objects
from inspect_db.schema.coverage import coverage_of
from inspect_db.sql import name_lookup
from inspect_db.sql.catalogue import (
    NamedQuery,
    QueryError,
    deprecated_queries,
    named_queries,
)
from inspect_db.sql.lexer import tables_of, words_of
from inspect_db.values import SqlName, SqlValue

_NO_COLUMN: Final = re.compile(r'no such column: "?([\w.]{1,100})')


class _NameKind(NamedTuple):
    noun: str
    valid_values_sql: str


#: Parameters whose value must exist in the database.
#: ``group_lives`` has the epochs of groups, ``_histories`` their commits,
#: and ``historical_offsets`` the commits in the formats of older upstream releases.
_NAME_PARAMETERS: Final[dict[str, _NameKind]] = {
    "group": _NameKind(
        "group",
        "select group_name from group_lives union select group_name from _histories "
        "union select group_name from historical_offsets",
    ),
    "topic": _NameKind(
        "topic",
        "select topic from topics union select topic from partitions "
        "union select topic from group_lives union select topic from _histories "
        "union select topic from historical_offsets union select topic from staged_offsets",
    ),
    "transaction": _NameKind(
        "transactional id",
        "select transactional_id from transactions "
        "union select transactional_id from transaction_partitions "
        "union select transactional_id from journal_frames",
    ),
}
_NAME_PARAMETERS["who"] = _NameKind(
    "group or transactional id",
    " union ".join(_NAME_PARAMETERS[key].valid_values_sql for key in ("group", "transaction")),
)
#: Parameters that take one of a few words. Any other word would silently select nothing.
CHOICES: Final = {
    ("timeline", "kind"): ("commit", "registration", "deletion", "transaction", "abort"),
    ("timeline", "order"): ("newest", "oldest"),
}


def validate_query(
    connection: SqlConnection,
    query: NamedQuery,
    arguments: Mapping[str, SqlName],
    *,
    escaped: bool = False,
) -> tuple[NamedQuery, dict[str, SqlValue], list[str]]:
    """Return the query to run, the values of its parameters, and notes. Raises :class:`QueryError`.

    A deprecated parameter selects the deprecated form of the query. Bytes are used as they are. A
    text may have been pasted with quotes or backslash escapes, so the database is asked which value
    it means, and the notes tell the user of that choice. With ``escaped``, as on the web pages, the
    text with its escapes decoded is tried first.
    """
    deprecated = deprecated_queries().get(query.name)
    if deprecated and any(
        item.name in arguments for item in {*deprecated.parameters} - {*query.parameters}
    ):
        query = deprecated
    if message := why_unanswerable(connection, query):
        raise QueryError(message)
    values = query.bind(arguments)
    notes = []
    for item in query.parameters:
        if choices := CHOICES.get((query.name, item.name)):
            if values[item.name] not in {None, *choices}:
                invalid = str(values[item.name])[:40]
                raise QueryError(
                    f"parameter {item.name} needs one of {', '.join(choices)}, not {invalid!r}"
                )
        elif item.kind == "name" and isinstance(text := arguments.get(item.name), str):
            lookups = _lookup_statements(connection, query, item.name)
            values[item.name], lookup_notes = name_lookup.resolve_pasted_name(
                connection, lookups, f"parameter {item.name}", text, escaped=escaped
            )
            notes += lookup_notes
    # If the query also reads another database, a name might be only in that database.
    # A deprecated query returns no rows, as it did when it was released.
    if not query.databases and query.name in named_queries():
        names = {key: values[key] for key in arguments if key in _NAME_PARAMETERS}
        if "topic" in names and _is_in_journal(connection, query, names["topic"]):
            del names["topic"]
        _check_names(connection, names)
    return query, values, notes


def _lookup_statements(connection: SqlConnection, query: NamedQuery, parameter: str) -> list[str]:
    """Return the statements that test whether a value of ``parameter`` exists in the database."""
    if parameter in _NAME_PARAMETERS:
        return [f"{_valid_values_sql(connection, parameter)} where name = ?"]
    column = {"key": ["key"], "text": ["payload"]}.get(parameter)
    table = "staged_records" if query.name == "journal_records" else "records"
    # Look in the one column that the parameter searches, or else in all that the query mentions.
    return name_lookup.build_lookups(["from", table, *column] if column else words_of(query.sql))


def _is_in_journal(connection: SqlConnection, query: NamedQuery, topic: SqlValue) -> bool:
    """Does the query search the journal for a topic that may have no other trace?"""
    if query.name not in {"timeline", "journal_records"}:
        return False
    sql = "select 1 from journal_frames where instr(',' || topics || ',', ',' || ? || ',') limit 1"
    return coverage_of(connection) is None and bool(connection.execute(sql, (topic,)).fetchall())


def _valid_values_sql(connection: SqlConnection, parameter: str) -> str:
    """SQL that returns all valid values of a parameter."""
    names = _NAME_PARAMETERS[parameter].valid_values_sql
    if coverage := coverage_of(connection):
        # Keep only the parts of the union whose table, their last word, is available.
        selects = names.split(" union ")
        names = " union ".join(
            select for select in selects if select.split()[-1] in coverage.tables
        )
    return f"with known(name) as ({names}) select name from known"


def why_unanswerable(
    connection: SqlConnection, query: NamedQuery, schema: str = "main"
) -> str | None:
    """Return why a database cannot run a query with any parameters, or ``None`` if it can."""
    coverage = coverage_of(connection, schema)
    if coverage and (refusal := coverage.explain_unavailable_query(query.name)):
        return refusal
    ((records, payload_bytes, version),) = connection.execute(
        f"select records, payload_bytes, schema_version from {schema}.build"
    ).fetchall()
    return query.explain_missing_data(str(records), int(payload_bytes), int(version))


def _check_names(connection: SqlConnection, names: Mapping[str, SqlValue]) -> None:
    """Raise :class:`QueryError` if a name does not exist in the database."""
    for parameter, value in names.items():
        noun = _NAME_PARAMETERS[parameter].noun
        valid_values_sql = _valid_values_sql(connection, parameter)
        cursor = connection.execute(f"{valid_values_sql} where name = ?", (value,))
        if cursor.fetchone() is None:
            known = connection.execute(f"{valid_values_sql} limit 1000")
            texts = [str(name) for (name,) in known if isinstance(name, str)]
            hint = suggest_name(str(value), texts)
            raise QueryError(f"the database has no {noun} {str(value)!r}{hint}")


def add_column_suggestions(message: str, sql: str) -> str:
    """Add to SQLite's "no such column" the most similar columns of the statement's tables.

    If a missing table is a named query, say that instead.
    """
    if message.removeprefix("no such table: ") in named_queries():
        return f"{message}; that is a named query, which SQL cannot select from. Run it by its name"
    if not (missing := _NO_COLUMN.match(message)):
        return message
    missing_column = missing[1].lower().rpartition(".")[2]
    tables = dict.fromkeys(table for _, table in tables_of(words_of(sql)))
    columns = list(
        dict.fromkeys(column for table in tables for column in schema_objects()[table].columns)
    )
    if missing_column == "value" and "payload" in columns:  # the client's name for it
        return f"{message}; did you mean payload?"
    containing = [
        column
        for column in columns
        if missing_column in column.split("_") or column in missing_column.split("_")
    ]
    similar = dict.fromkeys([*containing, *difflib.get_close_matches(missing_column, columns)])
    if suggestions := [column for column in similar if column != missing_column][:3]:
        return f"{message}; did you mean {' or '.join(suggestions)}?"
    if len(tables) == 1:
        return f"{message}; {next(iter(tables))} has {', '.join(columns)}"
    return message
