"""SQLAlchemy Core tables for the schema of a database, for use in notebooks and scripts.

The tables are generated from the scripts that create a database. Example::

    from sqlalchemy import select
    from inspect_db import models

    offsets = models.tables["committed_offsets"]
    question = select(offsets).where(offsets.c.group_name == "billing")
    with models.engine("evidence.db").connect() as connection:
        for row in connection.execute(question):
            ...

Columns that refer to other tables are foreign keys, so ``findings.join(files)`` needs no condition.
On :func:`engine`, a value in a condition means the same as in ``Database.sql()``, and a note on how
it was read becomes a warning. A ``datetime`` gets the form of what it is compared with. It needs a
zone only beside a column, because SQLite's functions take a time without one as UTC.
Results contain the stored values.
:mod:`inspect_db.values` converts them to numbers and names.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final

import apsw
import sqlalchemy as sa
from sqlalchemy.dialects import sqlite
from sqlalchemy.types import TypeDecorator, TypeEngine

from inspect_db.db.database import read_only_uri, readable_path
from inspect_db.schema import (
    PACKED_TABLES,
    SchemaObject,
    column_types,
    empty_database,
    hidden_tables,
    schema_objects,
)
from inspect_db.sql import parameters
from inspect_db.sql.lexer import tokens_of
from inspect_db.sql.python_values import for_statement, plain

_NO_ZONE: Final = (
    "a time without a zone was compared as text with a space after the date, but stored times have "
    "a T there. To compare it with stored times, give it a zone."
)


class AnyValue(TypeDecorator[Any]):
    """A column with numbers, text or bytes.

    Its results are not converted.
    """

    impl = sa.types.NullType
    cache_ok = True

    def get_col_spec(self, **_: Any) -> str:
        """The name of the type in SQL."""
        return "ANY"

    def coerce_compared_value(self, op: Any, value: Any) -> TypeEngine[Any]:
        """Allow comparison with a value of any type."""
        return self

    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> Any:
        """Give a time or a value of NumPy its stored form, also on an engine of the program."""
        return for_statement("of a condition", value)

    def process_literal_param(self, value: Any, dialect: sa.Dialect) -> str:
        """Write a value as an SQL literal."""
        value = self.process_bind_param(value, dialect)
        own = sa.literal(value).type.dialect_impl(dialect).literal_processor(dialect)
        if own is None:
            raise TypeError(f"{type(value).__name__} cannot be written into a statement")
        return own(value)


class _Text(sa.Text):
    """A column of text, which can hold times."""

    def coerce_compared_value(self, op: Any, value: Any) -> TypeEngine[Any]:
        if isinstance(value, datetime):  # SQLAlchemy would write it with a space and no zone
            return AnyValue()
        return super().coerce_compared_value(op, value)


_TYPES: Final[dict[str, type[TypeEngine[Any]]]] = {
    "INTEGER": sa.Integer,
    "TEXT": _Text,
    "BLOB": sa.LargeBinary,
}


def _tables(connection: apsw.Connection) -> tuple[sa.MetaData, dict[str, sa.Table]]:
    metadata = sa.MetaData()
    found = {}
    deprecated = (SchemaObject("view", name, "Deprecated.", {}) for name in hidden_tables())
    for item in (*schema_objects().values(), *(it for it in deprecated if not it.hidden)):
        rows = connection.execute(
            "select name, type, pk from pragma_table_xinfo(?)", (item.name,)
        ).fetchall()
        keys = {
            str(column): f"{table}.{other}"
            for column, table, other in connection.execute(
                'select "from", "table", "to" from pragma_foreign_key_list(?)', (item.name,)
            )
        }
        if item.name in PACKED_TABLES:
            keys["file_id"] = "files.file_id"
            types = column_types(connection, item.name)
            rows = [(it, types.get(str(it)), it in PACKED_TABLES[item.name]) for it, _, _ in rows]
        typed = item.type == "table" or item.name in PACKED_TABLES
        columns: list[sa.Column[Any]] = [
            sa.Column(
                str(name),
                # SQLite guesses the types of a view's columns.
                (_TYPES.get(str(declared), AnyValue) if typed else AnyValue)(),
                *([sa.ForeignKey(keys[str(name)])] if name in keys else []),
                primary_key=bool(pk),
                comment=(item.columns | item.deprecated).get(str(name), item.comment),
            )
            for name, declared, pk in rows
        ]
        found[item.name] = sa.Table(item.name, metadata, *columns, comment=item.comment)
    return metadata, found


with empty_database() as _empty:
    #: Tables and views by name.
    metadata, tables = _tables(_empty)


def engine(path: str) -> sa.Engine:
    """A read-only SQLAlchemy engine for a database.

    Raises :class:`inspect_db.db.database.DatabaseFileError`.
    """
    # SQLAlchemy decodes a URL given as text, so "#" or "?" in a path would cut off the mode.
    file = read_only_uri(readable_path(path)).partition("?")[0]
    options = {"mode": "ro", "uri": "true"}
    found = sa.create_engine(sa.URL.create("sqlite", database=file, query=options))
    # SQLAlchemy would write these values in forms of its own, before we see them.
    own = {sa.DateTime: _unconverted(sqlite.DATETIME), sa.Uuid: _unconverted(sa.Uuid)}
    found.dialect.colspecs = {**found.dialect.colspecs, **own}
    sa.event.listen(found, "before_cursor_execute", _prepared, retval=True)
    return found


def _unconverted(base: type[TypeEngine[Any]]) -> type[TypeEngine[Any]]:
    methods = {
        "bind_processor": lambda *_: None,
        "literal_processor": lambda _, dialect: base().literal_processor(dialect),
    }
    return type(base.__name__, (base,), methods)


def _prepared(
    _connection: object, cursor: Any, sql: str, given: Any, _context: object, many: bool
) -> tuple[str, Any]:
    """Read the values of a statement as ``Database.sql()`` does."""
    if many or not given:
        return sql, given
    if isinstance(given, Mapping):
        named, values = sql, dict(given)
    else:
        named, values = _with_names(sql), {str(at): it for at, it in enumerate(given, 1)}
    if times := {key: it for key, it in values.items() if _is_time(it)}:
        compared = parameters.compared_with(named, values)
        values |= {key: _time_beside(it, compared.get(key, set())) for key, it in times.items()}
    values = {key: for_statement(key, value) for key, value in values.items()}
    statement, values = parameters.prepared(cursor.connection, named, values, typed=False)
    for note in statement.notes:
        warnings.warn(note, stacklevel=2)
    if statement.sql != named or isinstance(given, Mapping):
        return statement.sql, values
    return sql, tuple(values.values())


def _is_time(value: object) -> bool:
    return isinstance(value, datetime) and plain("", value) is not None  # pandas has NaT


def _time_beside(value: datetime, others: set[parameters.Beside]) -> datetime | str:
    """The text that compares correctly with ``others``, or a time that gets the stored form."""
    naive = value.utcoffset() is None
    if others == {"datetime"}:
        return (value if naive else value.astimezone(UTC)).replace(tzinfo=None).isoformat(" ")
    if not naive or "time" in others:
        return value
    if "word" in others:
        return value.replace(tzinfo=UTC)
    if others:
        warnings.warn(_NO_ZONE, stacklevel=2)
    return value.isoformat(" ", "microseconds")  # as SQLAlchemy writes it


def _with_names(sql: str) -> str:
    """Give the parameters ``?`` of a statement the names ``:1``, ``:2`` and so on."""
    parts, done = [], 0
    marks = (token for token in tokens_of(sql) if token[0] == "?")
    for number, mark in enumerate(marks, 1):
        numbered = sql[mark.end() : mark.end() + 1].isdigit()  # as in ?2
        parts += [sql[done : mark.start()], ":" if numbered else f":{number}"]
        done = mark.end()
    return "".join(parts) + sql[done:]
