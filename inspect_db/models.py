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
Results contain the stored values. :mod:`inspect_db.values` converts them to numbers and names.
"""

from __future__ import annotations

from typing import Any, Final

import apsw
import sqlalchemy as sa
from sqlalchemy.types import TypeDecorator, TypeEngine

from inspect_db.database import read_only_uri, readable_path
from inspect_db.schema import (
    PACKED_TABLES,
    SchemaObject,
    column_types,
    empty_database,
    hidden_tables,
    schema_objects,
)


class AnyValue(TypeDecorator[Any]):
    """A column with numbers, text or bytes.

    Its values are not converted, either in comparisons or in results.
    """

    impl = sa.types.NullType
    cache_ok = True

    def get_col_spec(self, **_: Any) -> str:
        """The name of the type in SQL."""
        return "ANY"

    def coerce_compared_value(self, op: Any, value: Any) -> TypeEngine[Any]:
        """Allow comparison with a value of any type."""
        return self

    def process_literal_param(self, value: Any, dialect: sa.Dialect) -> str:
        """Write a value as an SQL literal."""
        own = sa.literal(value).type.dialect_impl(dialect).literal_processor(dialect)
        if own is None:
            raise TypeError(f"{type(value).__name__} cannot be written into a statement")
        return own(value)


_TYPES: Final[dict[str, type[TypeEngine[Any]]]] = {
    "INTEGER": sa.Integer,
    "TEXT": sa.Text,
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

    Raises :class:`inspect_db.database.DatabaseFileError`.
    """
    # SQLAlchemy decodes a URL given as text, so "#" or "?" in a path would cut off the mode.
    file = read_only_uri(readable_path(path)).partition("?")[0]
    options = {"mode": "ro", "uri": "true"}
    return sa.create_engine(sa.URL.create("sqlite", database=file, query=options))
