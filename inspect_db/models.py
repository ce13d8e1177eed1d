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

The database stores a time as text, such as ``2026-09-15T12:00:00.000000000Z``. A number above
2^63-1 is text too, and a name that is not UTF-8 is a blob. A parameter matches only if it has the
same *stored form*, so :func:`engine` converts parameters. It warns if it has to guess, as when it
removes the quotes from a pasted topic name. A ``datetime`` that is compared with a column needs a
time zone; SQLite's functions assume UTC without one.

The engine refuses the same statements as ``inspect-db query``, with a :class:`QueryError`. The
notes of that command, such as the one on corrupt records, become a :class:`NoteWarning`.

Results stay in their stored form. :mod:`inspect_db.values` converts them back.
"""

import os
import sqlite3
import sys
import warnings
from collections.abc import Callable, Mapping
from contextlib import closing
from datetime import UTC, datetime
from typing import Any, Final, override

import apsw
import sqlalchemy as sa
from sqlalchemy.dialects import sqlite
from sqlalchemy.types import TypeDecorator, TypeEngine

from inspect_db.db.database import ReadableFile, read_only_uri
from inspect_db.schema import (
    PACKED_TABLES,
    SchemaObject,
    column_types,
    empty_database,
    schema_objects,
)
from inspect_db.sql import checks, parameters, stored_payloads
from inspect_db.sql.catalogue import QueryError
from inspect_db.sql.operand_kinds import OperandKind
from inspect_db.sql.python_values import convert_for_statement, to_builtin
from inspect_db.sql.statement import PreparedStatement, prepare_statement
from inspect_db.syntax.lexer import end_comments, tokens_of, words_of
from inspect_db.syntax.structure import sources_of

#: The key in ``Connection.info`` of the statement that is about to run.
_PREPARED: Final = "inspect_db.prepared"
_NO_ZONE: Final = (
    "a time without a zone is compared with an expression whose form of times is unknown. To "
    "compare it with stored times, give it a zone; otherwise, pass the text that you want compared."
)


class NoteWarning(UserWarning):
    """Says why a result may be incomplete or wrong. The command prints the same text as a note."""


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
        """Give a time or a value of NumPy its stored form, also on the caller's own engine."""
        # The first argument stands in for the name of the parameter in error messages.
        return convert_for_statement("of a condition", value)

    def process_literal_param(self, value: Any, dialect: sa.Dialect) -> str:
        """Write a value as an SQL literal."""
        value = self.process_bind_param(value, dialect)
        processor = sa.literal(value).type.dialect_impl(dialect).literal_processor(dialect)
        if processor is None:
            raise TypeError(f"{type(value).__name__} cannot be written into a statement")
        return processor(value)


class _Integer(sa.Integer):
    """A column of integers, which accepts the same values as :class:`AnyValue`."""

    def bind_processor(self, dialect: sa.Dialect) -> Callable[[Any], Any]:
        return lambda value: AnyValue().process_bind_param(value, dialect)


class _Text(sa.Text):
    """A column of text, which can hold times."""

    def coerce_compared_value(self, op: Any, value: Any) -> TypeEngine[Any]:
        if isinstance(value, datetime):  # SQLAlchemy would write it with a space and no zone
            return AnyValue()
        return super().coerce_compared_value(op, value)


_TYPES: Final[dict[str, type[TypeEngine[Any]]]] = {
    "INTEGER": _Integer,
    "TEXT": _Text,
    "BLOB": sa.LargeBinary,
}


def _reflect_tables(connection: apsw.Connection) -> tuple[sa.MetaData, dict[str, sa.Table]]:
    """Describe each documented table and view."""
    metadata = sa.MetaData()
    by_name = {}
    for item in schema_objects().values():
        columns = _reflect_columns(connection, item)
        by_name[item.name] = sa.Table(item.name, metadata, *columns, comment=item.comment)
    return metadata, by_name


def _reflect_columns(connection: apsw.Connection, item: SchemaObject) -> list[sa.Column[Any]]:
    rows = connection.execute(
        "select name, type, pk from pragma_table_xinfo(?)", (item.name,)
    ).fetchall()
    foreign_keys = {
        str(column): f"{parent_table}.{parent_column}"
        for column, parent_table, parent_column in connection.execute(
            'select "from", "table", "to" from pragma_foreign_key_list(?)', (item.name,)
        )
    }
    # A packed table is a view of compactly stored rows, so SQLite does not know its keys and types.
    is_packed = item.name in PACKED_TABLES
    if is_packed:
        foreign_keys["file_id"] = "files.file_id"
        types = column_types(connection, item.name)
        key_columns = PACKED_TABLES[item.name]
        rows = [(name, types.get(str(name)), name in key_columns) for name, _, _ in rows]
    # SQLite only guesses the types of the columns of other views.
    known_types = _TYPES if item.type == "table" or is_packed else {}
    columns: list[sa.Column[Any]] = []
    for name, declared_type, is_key in rows:
        column_type = known_types.get(str(declared_type), AnyValue)
        references = [sa.ForeignKey(foreign_keys[str(name)])] if name in foreign_keys else []
        comment = item.columns[str(name)]
        columns.append(
            sa.Column(
                str(name), column_type(), *references, primary_key=bool(is_key), comment=comment
            )
        )
    return columns


with empty_database() as _empty:
    #: Tables and views by name.
    metadata, tables = _reflect_tables(_empty)


class _Cursor(sqlite3.Cursor):
    """A cursor whose columns have the names that the statement had before it was rewritten."""

    adapted: parameters.AdaptedStatement | None = None

    @property
    @override
    def description(self) -> Any:
        columns = super().description
        if not (columns and self.adapted):
            return columns
        names = self.adapted.restore_column_names(name for name, *_ in columns)
        return tuple((name, *rest) for name, (_, *rest) in zip(names, columns, strict=True))


class _Connection(sqlite3.Connection):
    """A connection whose notes are remembered, because a program may repeat a statement often."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._identity = object()

    @override
    def cursor(self, factory: Any = _Cursor) -> Any:
        return super().cursor(factory)

    @property
    def file_signature(self) -> tuple[object, int]:
        """Changes when another program writes to the open file."""
        return self._identity, self.execute("pragma data_version").fetchone()[0]


def engine(path: str | os.PathLike[str]) -> sa.Engine:
    """A read-only SQLAlchemy engine for a database.

    Raises :class:`inspect_db.db.database.DatabaseFileError`.
    """
    readable = ReadableFile(os.path.abspath(path))
    # SQLAlchemy decodes a URL given as text, so "#" or "?" in a path would cut off the mode.
    file = read_only_uri(readable.get_path()).partition("?")[0]
    options = {"mode": "ro", "uri": "true"}
    url = sa.URL.create("sqlite", database=file, query=options)
    database_engine = sa.create_engine(url, connect_args={"factory": _Connection})
    # SQLAlchemy would write these values in forms of its own, before we see them.
    overrides = {
        sa.DateTime: _without_bind_conversion(sqlite.DATETIME),
        sa.Uuid: _without_bind_conversion(sa.Uuid),
    }
    database_engine.dialect.colspecs = {**database_engine.dialect.colspecs, **overrides}
    sa.event.listen(database_engine, "before_cursor_execute", _prepare_statement, retval=True)
    sa.event.listen(database_engine, "after_cursor_execute", _warn_of_notes)
    sa.event.listen(database_engine, "handle_error", _raise_missing_payload)
    if readable.is_copy:
        _hold_copy(database_engine, readable)
    return database_engine


def _hold_copy(database_engine: sa.Engine, readable: ReadableFile) -> None:
    """Keep the copy of an older database until ``dispose``, and make one again if work goes on."""

    def choose_file(_dialect: object, _record: object, arguments: list[str], _: object) -> None:
        arguments[0] = read_only_uri(readable.get_path())

    sa.event.listen(database_engine, "do_connect", choose_file)
    sa.event.listen(database_engine, "engine_disposed", lambda _: readable.remove_copy())


def _without_bind_conversion(base: type[TypeEngine[Any]]) -> type[TypeEngine[Any]]:
    """Return a subclass of a SQLAlchemy type that passes bound values on unchanged."""
    methods = {
        "bind_processor": lambda *_: None,
        "literal_processor": lambda _, dialect: base().literal_processor(dialect),
    }
    return type(base.__name__, (base,), methods)


def _prepare_statement(
    connection: sa.Connection,
    cursor: Any,
    sql: str,
    bound: Any,
    _context: object,
    is_executemany: bool,
) -> tuple[str, Any]:
    """Check a statement, and convert its parameters to their stored form, just before it runs.

    The right form depends on the column with which a parameter is compared. The module
    ``parameters`` finds that out from the SQL, but needs named placeholders, so ``a = ?`` first
    becomes ``a = :1``. It may also rewrite the SQL. If it does not, the original statement runs
    with the converted values.
    """
    sql = end_comments(sql)
    connection.info.pop(_PREPARED, None)
    if is_executemany or _is_reflection(sql):
        return sql, bound
    if isinstance(bound, Mapping):
        named_sql = sql
        values = dict(bound)
    else:
        named_sql = _name_placeholders(sql)
        values = {str(number): item for number, item in enumerate(bound, 1)}
    # First, spell each time like the value with which it is compared.
    if times := {key: item for key, item in values.items() if _is_time(item)}:
        kinds_by_parameter = parameters.find_compared_kinds(named_sql, values)
        values |= {
            key: _time_for_comparison(item, kinds_by_parameter.get(key, set()))
            for key, item in times.items()
        }
    # Then convert Python and NumPy objects to types that SQLite can bind.
    values = {key: convert_for_statement(key, value) for key, value in values.items()}
    # Last, look up pasted names in the database, and rewrite the comparisons that would miss a
    # value in its stored form. These values come from a program, and not from a form or a shell.
    prepared = prepare_statement(cursor.connection, named_sql, values, entered_as_text=False)
    connection.info[_PREPARED] = prepared
    cursor.adapted = prepared.adapted
    if prepared.adapted.sql != named_sql or isinstance(bound, Mapping):
        return prepared.adapted.sql, prepared.values
    return sql, tuple(prepared.values.values())


def _is_reflection(sql: str) -> bool:
    """Is this one of the statements with which SQLAlchemy learns the schema?"""
    words = words_of(sql)
    names = [name for _, name in sources_of(sql)]
    return words[:1] == ["pragma"] or (
        bool(names) and all(it.startswith("sqlite_") for it in names)
    )


def _warn_of_notes(connection: sa.Connection, cursor: Any, *_: object) -> None:
    """Give the notes of a statement as warnings, once SQLite has accepted it."""
    prepared: PreparedStatement | None = connection.info.pop(_PREPARED, None)
    if prepared is None:
        return
    database = cursor.connection
    shows_nothing = False
    if prepared.find_unknown_names(database):
        # The rows of ``cursor`` belong to the caller, so this rare statement runs again.
        with closing(database.execute(prepared.adapted.sql, prepared.values)) as rows:
            shows_nothing = checks.shows_nothing(rows)
    for note in prepared.find_notes(database, shows_nothing=shows_nothing):
        warnings.warn(note, NoteWarning, skip_file_prefixes=_list_library_folders())


def _list_library_folders() -> tuple[str, ...]:
    """A warning points at the first line outside these, which is the user's."""
    modules = filter(None, map(sys.modules.get, ("inspect_db", "sqlalchemy", "pandas", "polars")))
    return tuple(os.path.join(folder, "") for it in modules for folder in it.__path__)


def _raise_missing_payload(context: sa.engine.ExceptionContext) -> None:
    """SQLite would call it a bad JSON path."""
    if message := stored_payloads.explain_error(context.original_exception):
        raise QueryError(message) from None


def _is_time(value: object) -> bool:
    return isinstance(value, datetime) and to_builtin("", value) is not None  # pandas has NaT


def _time_for_comparison(value: datetime, operand_kinds: set[OperandKind]) -> datetime | str:
    """Return a time in the form that compares correctly with the other side of its conditions.

    SQLite compares times as text, so the spellings must match. ``operand_kinds`` says what the
    statement compares this value with::

        "time"       a column of stored times         2026-09-15T12:00:00.000000000Z
        "datetime"   a result of SQLite's datetime()  2026-09-15 12:00:00
        "word"       any other text column

    A text result is final. The caller converts a ``datetime`` to the spelling of stored times.
    """
    naive = value.utcoffset() is None
    if operand_kinds == {"datetime"}:  # SQLite's functions work in UTC
        return (value if naive else value.astimezone(UTC)).replace(tzinfo=None).isoformat(" ")
    if not naive or "time" in operand_kinds:
        return value  # the caller rejects it if it has no time zone
    if "word" in operand_kinds:
        return value.replace(tzinfo=UTC)  # any time in such a column is in UTC
    if operand_kinds:  # some other expression, whose spelling of times is unknown
        raise QueryError(_NO_ZONE)
    return value.isoformat(" ", "microseconds")  # as SQLAlchemy writes it


def _name_placeholders(sql: str) -> str:
    """Give the parameters ``?`` of a statement the names ``:1``, ``:2`` and so on."""
    parts = []
    copied_until = 0
    placeholders = (token for token in tokens_of(sql) if token[0] == "?")
    for number, placeholder in enumerate(placeholders, 1):
        numbered = sql[placeholder.end() : placeholder.end() + 1].isdigit()  # as in ?2
        parts += [sql[copied_until : placeholder.start()], ":" if numbered else f":{number}"]
        copied_until = placeholder.end()
    return "".join(parts) + sql[copied_until:]
