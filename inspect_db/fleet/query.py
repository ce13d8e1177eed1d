"""Run one query with DuckDB over a folder of exports.

DuckDB can read only that folder. It loads no extensions, so it never downloads anything.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final

import duckdb

from cursus.console.terminal import counted
from inspect_db.failure import Failure
from inspect_db.fleet.exports import published
from inspect_db.sources.extract import private_folder

#: Values of other types, such as times and lists, are printed as DuckDB writes them.
_PLAIN: Final = re.compile(
    r"U?(TINYINT|SMALLINT|INTEGER|BIGINT|HUGEINT)|DECIMAL\(\d+,0\)|FLOAT|DOUBLE|BOOLEAN|BLOB"
)


@dataclass(frozen=True, slots=True)
class Answer:
    """``notes`` name the tables of the query that lack data for some brokers."""

    columns: list[str]
    rows: Iterator[list[Any]]
    notes: list[str]


@contextmanager
def answered(folder: str, sql: str) -> Iterator[Answer]:
    """Run ``sql``. The rows can be read until the block ends. Raises :class:`Failure`."""
    folder = os.path.realpath(folder)
    with published(folder) as tables, private_folder() as spill, _readable(folder) as folder:
        config: dict[str, Any] = {
            "autoinstall_known_extensions": False,
            "autoload_known_extensions": False,
            "temp_directory": spill,
        }
        # Each view opens the files of all brokers, so only those that the query names are made.
        words = set(re.findall(r"\w+", sql.lower()))
        named = [table for table in tables if table in words]
        try:
            (spill + sql).encode()
            with closing(duckdb.connect(config=config)) as connection:
                connection.execute("set enable_progress_bar = false; set timezone = 'UTC'")
                connection.execute("set allowed_directories = ?", [[folder, glob.escape(folder)]])
                connection.execute("set enable_external_access = false")
                connection.execute("set lock_configuration = true")
                for table in {"exports", *(named or tables)}:
                    connection.read_parquet(
                        _files(folder, table),
                        union_by_name=True,  # a later release can add columns
                        hive_partitioning=False,
                    ).create_view(table)
                notes = [*_lost_files(connection, folder, named), *_notes(connection, named)]
                relation = _relation(connection, sql)
                used = words | {column.lower() for column in relation.columns}
                notes += _lacking_columns(connection, folder, named, used)
                yield Answer(relation.columns, _rows(relation), notes)
        except UnicodeEncodeError:
            raise Failure("DuckDB needs the query and the path of TMPDIR in UTF-8") from None
        except duckdb.Error as error:
            raise Failure(" ".join(str(error).partition("\n\nLINE")[0].split())) from None


@contextmanager
def _readable(folder: str) -> Iterator[str]:
    """A path to ``folder`` that DuckDB can use in a pattern, where it splits at backslashes."""
    if not re.search(r"[\\\udc80-\udcff]", folder):
        yield folder
        return
    with private_folder() as above:
        link = os.path.join(above, "exports")
        os.symlink(folder, link)
        yield link


def _relation(connection: duckdb.DuckDBPyConnection, sql: str) -> duckdb.DuckDBPyRelation:
    if not _is_query(connection, sql):
        raise Failure("--sql must be one query, such as select or describe; exports are read-only")
    return connection.sql(sql)


def _is_query(connection: duckdb.DuckDBPyConnection, sql: str) -> bool:
    kinds = [item.type for item in connection.extract_statements(sql)]
    if kinds != [duckdb.StatementType.MULTI]:
        return kinds == [duckdb.StatementType.SELECT]
    # Every statement with PIVOT has this type, even COPY. Only a query is also a valid subquery.
    text = bytearray(sql.encode())
    for at, kind in duckdb.tokenize(sql):
        if kind == duckdb.token_type.operator and text[at] == ord(";"):
            text[at] = ord(" ")
    try:
        connection.extract_statements(f"from ({text.decode()}\n)")
    except duckdb.ParserException:
        return False
    return True


def _rows(relation: duckdb.DuckDBPyRelation) -> Iterator[list[Any]]:
    shown = relation.project(
        ", ".join(
            f"#{at}" if _PLAIN.fullmatch(str(type_)) else f"cast(#{at} as varchar)"
            for at, type_ in enumerate(relation.types, 1)
        )
    )
    for row in shown.iter_rows():
        yield [int(value) if isinstance(value, Decimal) else value for value in row]


def _lost_files(
    connection: duckdb.DuckDBPyConnection, folder: str, tables: list[str]
) -> Iterator[str]:
    """Compare the files with the table ``exports``, because a view reads whatever files exist."""
    listed = connection.execute(
        "select parse_filename(filename), broker, table_name, row_count from read_parquet("
        "?, filename = true, union_by_name = true, hive_partitioning = false) order by broker",
        [_files(folder, "exports")],
    ).fetchall()
    # Every export has a file in `build`, so that folder shows what `exports` itself has lost.
    for table in sorted({"build" if table == "exports" else table for table in tables}):
        sql = "select parse_filename(file_name), num_rows from parquet_file_metadata(?)"
        rows = dict(connection.execute(sql, [_files(folder, table)]).fetchall())
        brokers = [
            broker
            for file, broker, name, count in listed
            if name == table and rows.pop(file, 0) != count
        ]
        if brokers:
            yield (
                f"the table {table} has a missing or changed file for "
                f"{counted(len(brokers), 'broker')} ({_some(brokers)}); repeat the export"
            )
        earlier = sorted({it[1] for it in listed} - {it[1] for it in listed if it[2] == table})
        if earlier:
            yield (
                f"the table {table} has no rows for {counted(len(earlier), 'broker')} that an "
                f"earlier release exported ({_some(earlier)}); repeat the export"
            )
        if rows:
            yield (
                f"the table exports does not list {counted(len(rows), 'file')} of the table "
                f"{table} ({_some(sorted(rows))}), so missing data can go unnoticed"
            )


def _lacking_columns(
    connection: duckdb.DuckDBPyConnection, folder: str, tables: list[str], used: set[str]
) -> Iterator[str]:
    """A view gives null for a column that a file lacks, although null has a meaning of its own."""
    brokers = dict(
        connection.execute(
            "select distinct parse_filename(filename), broker from read_parquet("
            "?, filename = true, union_by_name = true, hive_partitioning = false)",
            [_files(folder, "exports")],
        ).fetchall()
    )
    for table in tables:
        present = connection.execute(
            "select parse_filename(file_name), list(name) from parquet_schema(?) group by 1",
            [_files(folder, table)],
        ).fetchall()
        wanted = used.intersection(connection.view(table).columns)
        lacking = {brokers.get(file, file): wanted - {*names} for file, names in present}
        if earlier := sorted(broker for broker, columns in lacking.items() if columns):
            columns = sorted(set().union(*lacking.values()))
            yield (
                f"the table {table} has null in {', '.join(columns)} for "
                f"{counted(len(earlier), 'broker')} that an earlier release exported "
                f"({_some(earlier)}); repeat the export"
            )


def _files(folder: str, table: str) -> str:
    return os.path.join(glob.escape(folder), table, "[!.]*.parquet")  # macOS adds ._NAME on shares


def _some(names: list[str]) -> str:
    return ", ".join(names[:3]) + (", ..." if names[3:] else "")


def _notes(connection: duckdb.DuckDBPyConnection, tables: list[str]) -> list[str]:
    found = connection.execute(
        "select table_name, count(*) from exports where lacks is not null group by 1 order by 1"
    )
    return [
        f"the table {table} is incomplete for {counted(brokers, 'broker')}; the column lacks of "
        "the table exports says why"
        for table, brokers in found.fetchall()
        if table in tables
    ]
