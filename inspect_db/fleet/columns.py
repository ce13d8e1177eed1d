"""List the exported tables, with the name and type of each column.

The types come from the schema and never from the rows, so the files of all brokers fit together.
They have DuckDB's names, because a query needs them too, and must not wait for pyarrow to load.
"""

from functools import cache
from typing import Final, Literal

from inspect_db.schema import LARGE_VIEWS, SchemaObject, empty_database, schema_objects
from inspect_db.schema.columns import TEXTS, column_kind

ColumnType = Literal["varchar", "blob", "bigint", "ubigint", "decimal(38, 0)"]

#: The table that lists the exported tables of each broker, and what they lack.
EXPORTS: Final = "exports"
#: The end of the name of a column that has the exact bytes of a name which is not UTF-8.
RAW_SUFFIX: Final = "_raw"


def list_exported_tables() -> dict[str, SchemaObject]:
    """Return the tables and views to export. The other views of records would multiply the size."""
    return {k: v for k, v in schema_objects().items() if k == "records" or k not in LARGE_VIEWS}


def _choose_type(name: str, declared: str) -> ColumnType:
    if declared == "TEXT" or column_kind(name) in TEXTS:
        return "varchar"
    if declared == "INTEGER" or column_kind(name) == "signed":
        return "bigint"
    if column_kind(name) == "bytes":
        return "blob"
    return "decimal(38, 0)" if column_kind(name) == "wide" else "ubigint"


@cache
def list_column_types() -> dict[str, dict[str, ColumnType]]:
    """Return the columns of each table of an export, in order. The first one is ``broker``."""
    by_table = {}
    with empty_database() as connection:
        for table, schema_object in list_exported_tables().items():
            sql = "select name, type from pragma_table_xinfo(?)"
            declared = {name: str(type_) for name, type_ in connection.execute(sql, (table,))}
            types: dict[str, ColumnType] = {"broker": "varchar"}
            types |= {name: _choose_type(name, declared[name]) for name in schema_object.columns}
            for name in schema_object.columns:
                if column_kind(name) == "name" and declared[name] != "TEXT":
                    types[name + RAW_SUFFIX] = "blob"
            by_table[table] = types
    by_table[EXPORTS] = {
        "broker": "varchar",
        "table_name": "varchar",
        "lacks": "varchar",
        "row_count": "bigint",
        "gaps": "varchar",
    }
    return by_table
