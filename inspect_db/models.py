"""SQLAlchemy Core tables for the schema of a database, for use in notebooks and scripts.

The tables are generated from the scripts that create a database. Example::

    from sqlalchemy import select
    from inspect_db import models

    offsets = models.tables["committed_offsets"]
    query = select(offsets).where(offsets.c.group_name == "billing")
    with models.engine("evidence.db").connect() as connection:
        for row in connection.execute(query):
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
from inspect_db.sql.python_values import for_statement, to_builtin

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
        processor = sa.literal(value).type.dialect_impl(dialect).literal_processor(dialect)
        if processor is None:
            raise TypeError(f"{type(value).__name__} cannot be written into a statement")
        return processor(value)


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


def _reflect_tables(connection: apsw.Connection) -> tuple[sa.MetaData, dict[str, sa.Table]]:
    metadata = sa.MetaData()
    by_name = {}
    deprecated = (SchemaObject("view", name, "Deprecated.", {}) for name in hidden_tables())
    for item in (*schema_objects().values(), *(entry for entry in deprecated if not entry.hidden)):
        rows = connection.execute(
            "select name, type, pk from pragma_table_xinfo(?)", (item.name,)
        ).fetchall()
        foreign_keys = {
            str(column): f"{table}.{other}"
            for column, table, other in connection.execute(
                'select "from", "table", "to" from pragma_foreign_key_list(?)', (item.name,)
            )
        }
        if item.name in PACKED_TABLES:
            foreign_keys["file_id"] = "files.file_id"
            types = column_types(connection, item.name)
            rows = [
                (entry, types.get(str(entry)), entry in PACKED_TABLES[item.name])
                for entry, _, _ in rows
            ]
        has_declared_types = item.type == "table" or item.name in PACKED_TABLES
        columns: list[sa.Column[Any]] = [
            sa.Column(
                str(name),
                # SQLite guesses the types of a view's columns.
                (_TYPES.get(str(declared), AnyValue) if has_declared_types else AnyValue)(),
                *([sa.ForeignKey(foreign_keys[str(name)])] if name in foreign_keys else []),
                primary_key=bool(pk),
                comment=(item.columns | item.deprecated).get(str(name), item.comment),
            )
            for name, declared, pk in rows
        ]
        by_name[item.name] = sa.Table(item.name, metadata, *columns, comment=item.comment)
    return metadata, by_name


with empty_database() as _empty:
    #: Tables and views by name.
    metadata, tables = _reflect_tables(_empty)


def engine(path: str) -> sa.Engine:
    """A read-only SQLAlchemy engine for a database.

    Raises :class:`inspect_db.db.database.DatabaseFileError`.
    """
    # SQLAlchemy decodes a URL given as text, so "#" or "?" in a path would cut off the mode.
    file = read_only_uri(readable_path(path)).partition("?")[0]
    options = {"mode": "ro", "uri": "true"}
    database_engine = sa.create_engine(sa.URL.create("sqlite", database=file, query=options))
    # SQLAlchemy would write these values in forms of its own, before we see them.
    overrides = {
        sa.DateTime: _without_bind_conversion(sqlite.DATETIME),
        sa.Uuid: _without_bind_conversion(sa.Uuid),
    }
    database_engine.dialect.colspecs = {**database_engine.dialect.colspecs, **overrides}
    sa.event.listen(database_engine, "before_cursor_execute", _prepare_statement, retval=True)
    return database_engine


def _without_bind_conversion(base: type[TypeEngine[Any]]) -> type[TypeEngine[Any]]:
    """Return a subclass of a SQLAlchemy type that passes bound values on unchanged."""
    methods = {
        "bind_processor": lambda *_: None,
        "literal_processor": lambda _, dialect: base().literal_processor(dialect),
    }
    return type(base.__name__, (base,), methods)


def _prepare_statement(
    _connection: object, cursor: Any, sql: str, bound: Any, _context: object, many: bool
) -> tuple[str, Any]:
    """Convert the values of a statement as ``Database.sql()`` does, just before it runs."""
    if many or not bound:
        return sql, bound
    if isinstance(bound, Mapping):
        named_sql, values = sql, dict(bound)
    else:
        named_sql, values = (
            _name_placeholders(sql),
            {str(number): item for number, item in enumerate(bound, 1)},
        )
    if times := {key: item for key, item in values.items() if _is_time(item)}:
        compared = parameters.compared_with(named_sql, values)
        values |= {
            key: _time_for_comparison(item, compared.get(key, set())) for key, item in times.items()
        }
    values = {key: for_statement(key, value) for key, value in values.items()}
    statement, values = parameters.prepared(cursor.connection, named_sql, values, typed=False)
    for note in statement.notes:
        warnings.warn(note, stacklevel=2)
    if statement.sql != named_sql or isinstance(bound, Mapping):
        return statement.sql, values
    return sql, tuple(values.values())


def _is_time(value: object) -> bool:
    return isinstance(value, datetime) and to_builtin("", value) is not None  # pandas has NaT


def _time_for_comparison(value: datetime, others: set[parameters.OperandKind]) -> datetime | str:
    """Return a time in the form that compares correctly with operands of the kinds ``others``.

    The result is text, or a ``datetime`` that later gets the stored form.
    """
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


def _name_placeholders(sql: str) -> str:
    """Give the parameters ``?`` of a statement the names ``:1``, ``:2`` and so on."""
    parts, copied = [], 0
    placeholders = (token for token in tokens_of(sql) if token[0] == "?")
    for number, placeholder in enumerate(placeholders, 1):
        numbered = sql[placeholder.end() : placeholder.end() + 1].isdigit()  # as in ?2
        parts += [sql[copied : placeholder.start()], ":" if numbered else f":{number}"]
        copied = placeholder.end()
    return "".join(parts) + sql[copied:]
