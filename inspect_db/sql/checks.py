"""Check a named query before it runs, so that no front end gives a misleading answer."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from typing import Final

from inspect_db.schema import Rows, schema_objects
from inspect_db.schema.coverage import coverage_of
from inspect_db.sql import name_lookup
from inspect_db.sql.catalogue import NamedQuery, QueryError, deprecated_queries, named_queries
from inspect_db.sql.lexer import tables_of, words_of
from inspect_db.values import SqlName, SqlValue

_NO_COLUMN: Final = re.compile(r'no such column: "?([\w.]{1,100})')
#: Parameters whose value must exist in the database. Each has a noun for messages, and SQL that
#: returns all valid values.
_NAMED: Final[dict[str, tuple[str, str]]] = {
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
_NAMED["who"] = (
    "group or transactional id",
    f"{_NAMED['group'][1]} union {_NAMED['transaction'][1]}",
)
#: Parameters that take one of a few words. Any other word would silently select nothing.
CHOICES: Final = {
    ("timeline", "kind"): ("commit", "registration", "deletion", "transaction", "abort"),
    ("timeline", "order"): ("newest", "oldest"),
}


def checked(
    rows: Rows, query: NamedQuery, given: Mapping[str, SqlName], *, escaped: bool = False
) -> tuple[NamedQuery, dict[str, SqlValue], list[str]]:
    """The query to run, the values of its parameters, and notes. Raises :class:`QueryError`.

    A deprecated parameter selects the deprecated form of the query. Bytes are taken as they are,
    and :func:`readings.meant` decides what a text means.
    """
    old = deprecated_queries().get(query.name)
    if old and any(item.name in given for item in {*old.parameters} - {*query.parameters}):
        query = old
    if message := lack(rows, query):
        raise QueryError(message)
    values = query.bind(given)
    notes = []
    for item in query.parameters:
        if choices := CHOICES.get((query.name, item.name)):
            if values[item.name] not in {None, *choices}:
                wrong = str(values[item.name])[:40]
                raise QueryError(
                    f"parameter {item.name} needs one of {', '.join(choices)}, not {wrong!r}"
                )
        elif item.kind == "name" and isinstance(text := given.get(item.name), str):
            lookups = _lookups(rows, query, item.name)
            values[item.name], said = name_lookup.meant(
                rows, lookups, f"parameter {item.name}", text, escaped=escaped
            )
            notes += said
    # If the query also reads another database, a name might be only in that database.
    # A deprecated query answers with no rows, as it did when it was released.
    if not query.databases and query.name in named_queries():
        names = {key: values[key] for key in given if key in _NAMED}
        if "topic" in names and _is_in_journal(rows, query, names["topic"]):
            del names["topic"]
        _check_names(rows, names)
    return query, values, notes


def _lookups(rows: Rows, query: NamedQuery, parameter: str) -> list[str]:
    if parameter in _NAMED:
        return [f"{_known(rows, parameter)} where name = ?"]
    column = {"key": ["key"], "text": ["payload"]}.get(parameter)
    table = "staged_records" if query.name == "journal_records" else "records"
    return name_lookup.lookups_in(["from", table, *column] if column else words_of(query.sql))


def _is_in_journal(rows: Rows, query: NamedQuery, topic: SqlValue) -> bool:
    """Does the query ask the journal about a topic that may have no other trace?"""
    if query.name not in {"timeline", "journal_records"}:
        return False
    sql = "select 1 from journal_frames where instr(',' || topics || ',', ',' || ? || ',') limit 1"
    return coverage_of(rows) is None and bool(rows.execute(sql, (topic,)).fetchall())


def _known(rows: Rows, parameter: str) -> str:
    """SQL that returns all valid values of a parameter."""
    names = _NAMED[parameter][1]
    if coverage := coverage_of(rows):
        selects = names.split(" union ")
        names = " union ".join(it for it in selects if it.split()[-1] in coverage.tables)
    return f"with known(name) as ({names}) select name from known"


def lack(rows: Rows, query: NamedQuery, schema: str = "main") -> str | None:
    """Why a database cannot answer a query with any parameters, or ``None`` if it can."""
    coverage = coverage_of(rows, schema)
    if coverage and (refusal := coverage.refusal(query.name)):
        return refusal
    ((records, payload_bytes, version),) = rows.execute(
        f"select records, payload_bytes, schema_version from {schema}.build"
    ).fetchall()
    return query.missing(str(records), int(payload_bytes), int(version))


def _check_names(rows: Rows, given: Mapping[str, SqlValue]) -> None:
    """Raise :class:`QueryError` if a name does not exist in the database."""
    for parameter, value in given.items():
        what, known_names = _NAMED[parameter][0], _known(rows, parameter)
        found = rows.execute(f"{known_names} where name = ?", (value,))
        if found.fetchone() is None:
            known = rows.execute(f"{known_names} limit 1000")
            texts = [str(name) for (name,) in known if isinstance(name, str)]
            near = difflib.get_close_matches(str(value), texts, n=1)
            hint = f"; did you mean {near[0]!r}?" if near else ""
            raise QueryError(f"the database has no {what} {str(value)!r}{hint}")


def with_nearest_columns(message: str, sql: str) -> str:
    """Add to SQLite's "no such column" the most similar columns of the statement's tables."""
    if not (missing := _NO_COLUMN.match(message)):
        return message
    wanted = missing[1].lower().rpartition(".")[2]
    tables = dict.fromkeys(table for _, table in tables_of(words_of(sql)))
    columns = list(dict.fromkeys(it for table in tables for it in schema_objects()[table].columns))
    containing = [it for it in columns if wanted in it.split("_") or it in wanted.split("_")]
    similar = dict.fromkeys([*containing, *difflib.get_close_matches(wanted, columns)])
    if near := [it for it in similar if it != wanted][:3]:
        return f"{message}; did you mean {' or '.join(near)}?"
    if len(tables) == 1:
        return f"{message}; {next(iter(tables))} has {', '.join(columns)}"
    return message
