"""Run one query with DuckDB over a directory of Parquet exports, for ``inspect-db fleet query``.

Each exported table becomes a view over the files of all brokers. The result comes with *notes*,
which warn that data is missing for some brokers. DuckDB can read only the export directory. It
loads no extensions, so it never downloads anything.

The table ``exports`` lists each exported table of each broker, with its number of rows. Its column
``lacks`` says what is missing from that table.
"""

import glob
import os
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final

import duckdb

from cursus.console.terminal import format_quantity
from inspect_db.failure import Failure
from inspect_db.fleet.columns import list_column_types
from inspect_db.fleet.exports import lock_for_reading
from inspect_db.sources.extract import private_folder
from inspect_db.sql.lexer import words_of
from inspect_db.sql.notes.record_times import describe_untimed, may_filter_by_time
from inspect_db.sql.scope import read_statement_scope
from inspect_db.sql.times.comparisons import convert_times

#: Values of other types, such as times and lists, are printed as DuckDB writes them.
_NATIVE_TYPES: Final = re.compile(
    r"U?(TINYINT|SMALLINT|INTEGER|BIGINT|HUGEINT)|DECIMAL\(\d+,0\)|FLOAT|DOUBLE|BOOLEAN|BLOB"
)
_NO_TABLE: Final = re.compile(r"Catalog Error: Table with name (\w+) does not exist")


@dataclass(frozen=True, slots=True)
class QueryResult:
    """The result of a query. ``notes`` warn of the tables that lack data for some brokers."""

    columns: list[str]
    rows: Iterator[list[Any]]
    notes: list[str]


@contextmanager
def run_query(folder: str, sql: str) -> Iterator[QueryResult]:
    """Run ``sql``. The rows can be read until the block ends. Raises :class:`Failure`."""
    folder = os.path.realpath(folder)
    with (
        lock_for_reading(folder) as tables,
        private_folder() as temp_directory,
        _glob_safe_path(folder) as folder,
    ):
        config: dict[str, Any] = {
            "autoinstall_known_extensions": False,
            "autoload_known_extensions": False,
            "temp_directory": temp_directory,
        }
        # Each view opens the files of all brokers, so only those that the query names are made.
        words = set(re.findall(r"\w+", sql.lower()))
        mentioned_tables = [table for table in tables if table in words]
        try:
            # Raises ``UnicodeEncodeError`` unless both are valid UTF-8.
            (temp_directory + sql).encode()
            with closing(duckdb.connect(config=config)) as connection:
                connection.execute("set enable_progress_bar = false; set timezone = 'UTC'")
                connection.execute("set allowed_directories = ?", [[folder, glob.escape(folder)]])
                connection.execute("set enable_external_access = false")
                connection.execute("set lock_configuration = true")
                uses_times = "appends" in mentioned_tables or (
                    "records" in mentioned_tables and may_filter_by_time(words_of(sql))
                )
                if uses_times and "records" in {*tables} - words:
                    mentioned_tables.append("records")
                for table in {"exports", *(mentioned_tables or tables)}:
                    _create_view(connection, folder, table)
                notes = [
                    *_report_lost_files(connection, folder, mentioned_tables),
                    *_report_incomplete_tables(connection, mentioned_tables),
                ]
                columns, relation = _prepare_query(connection, sql)
                used_names = words | {column.lower() for column in columns}
                notes += _report_missing_columns(connection, folder, mentioned_tables, used_names)
                if uses_times and "records" in tables:
                    notes += _report_untimed(connection, read_statement_scope(sql, {}).topic)
                yield QueryResult(columns, _iter_rows(relation), notes)
        except UnicodeEncodeError:
            raise Failure("DuckDB needs the query and the path of TMPDIR in UTF-8") from None
        except duckdb.Error as error:
            raise Failure(_explain_error(error, tables)) from None


def _create_view(connection: duckdb.DuckDBPyConnection, folder: str, table: str) -> None:
    """Create a view of the files of all brokers, which has every column of this release.

    An export can lack columns. DuckDB fills in null only for those that at least one
    file has, so without the others, a query would depend on which brokers are in the directory.
    """
    files = connection.read_parquet(
        _table_glob(folder, table), union_by_name=True, hive_partitioning=False
    )
    nulls = [
        f'cast(null as {type_}) as "{name}"'
        for name, type_ in list_column_types().get(table, {}).items()
        if name not in files.columns
    ]
    (files.project(", ".join(["*", *nulls])) if nulls else files).create_view(table)


def _explain_error(error: duckdb.Error, tables: list[str]) -> str:
    """Return the message for an error of DuckDB. ``tables`` are those that the directory has."""
    missing = _NO_TABLE.match(str(error))
    if missing and (table := missing[1].lower()) in list_column_types().keys() - tables:
        # An empty view would read as "there are none".
        return (
            f"no export has the table {table}, which earlier releases did not write; "
            "repeat the export"
        )
    return " ".join(str(error).partition("\n\nLINE")[0].split())


@contextmanager
def _glob_safe_path(folder: str) -> Iterator[str]:
    """Yield a path to ``folder`` that DuckDB can use in a glob pattern.

    DuckDB splits a pattern at backslashes and needs UTF-8, so such a path is replaced with a link.
    """
    if not re.search(r"[\\\udc80-\udcff]", folder):
        yield folder
        return
    with private_folder() as parent:
        link = os.path.join(parent, "exports")
        os.symlink(folder, link)
        yield link


def _prepare_query(
    connection: duckdb.DuckDBPyConnection, sql: str
) -> tuple[list[str], duckdb.DuckDBPyRelation]:
    """Return the columns of a query as it was typed, and the query with its times converted."""
    if not _is_query(connection, sql):
        raise Failure("--sql must be one query, such as select or describe; exports are read-only")
    converted = convert_times(None, sql, {}).sql
    typed = connection.sql(sql)
    return typed.columns, typed if converted == sql else connection.sql(converted)


def _is_query(connection: duckdb.DuckDBPyConnection, sql: str) -> bool:
    kinds = [item.type for item in connection.extract_statements(sql)]
    if kinds != [duckdb.StatementType.MULTI]:
        return kinds == [duckdb.StatementType.SELECT]
    # Every statement with PIVOT has this type, even COPY. Only a query is also a valid subquery.
    text = bytearray(sql.encode())
    for position, kind in duckdb.tokenize(sql):
        if kind == duckdb.token_type.operator and text[position] == ord(";"):
            text[position] = ord(" ")
    try:
        connection.extract_statements(f"from ({text.decode()}\n)")
    except duckdb.ParserException:
        return False
    return True


def _iter_rows(relation: duckdb.DuckDBPyRelation) -> Iterator[list[Any]]:
    projected = relation.project(
        ", ".join(
            f"#{number}" if _NATIVE_TYPES.fullmatch(str(type_)) else f"cast(#{number} as varchar)"
            for number, type_ in enumerate(relation.types, 1)
        )
    )
    for row in projected.iter_rows():
        yield [int(value) if isinstance(value, Decimal) else value for value in row]


def _report_lost_files(
    connection: duckdb.DuckDBPyConnection, folder: str, tables: list[str]
) -> Iterator[str]:
    """Yield a note for each table whose files differ from the list in the table ``exports``.

    A view reads whatever files exist, so a lost file would otherwise go unnoticed.
    """
    listing = connection.execute(
        "select parse_filename(filename), broker, table_name, row_count from read_parquet("
        "?, filename = true, union_by_name = true, hive_partitioning = false) order by broker",
        [_table_glob(folder, "exports")],
    ).fetchall()
    # Every export has a file in `build`, so that directory shows what `exports` itself has lost.
    for table in sorted({"build" if table == "exports" else table for table in tables}):
        sql = "select parse_filename(file_name), num_rows from parquet_file_metadata(?)"
        unlisted = dict(connection.execute(sql, [_table_glob(folder, table)]).fetchall())
        brokers = []
        for file, broker, name, count in listing:
            if name == table and unlisted.pop(file, 0) != count:
                brokers.append(broker)
        if brokers:
            yield (
                f"the table {table} has a missing or changed file for "
                f"{format_quantity(len(brokers), 'broker')} ({_list_first_names(brokers)}); "
                "repeat the export"
            )
        with_table = {broker for _, broker, name, _ in listing if name == table}
        outdated = sorted({broker for _, broker, _, _ in listing} - with_table)
        if outdated:
            yield (
                f"the table {table} has no rows for "
                f"{format_quantity(len(outdated), 'broker')} that an "
                f"earlier release exported ({_list_first_names(outdated)}); repeat the export"
            )
        if unlisted:
            yield (
                "the table exports does not list "
                f"{format_quantity(len(unlisted), 'file')} of the table "
                f"{table} ({_list_first_names(sorted(unlisted))}), so missing data can go unnoticed"
            )


def _report_missing_columns(
    connection: duckdb.DuckDBPyConnection, folder: str, tables: list[str], used_names: set[str]
) -> Iterator[str]:
    """Yield a note for each table in which some exports lack one of the columns ``used_names``.

    A view returns null for such a column, although null has a meaning of its own.
    """
    brokers = dict(
        connection.execute(
            "select distinct parse_filename(filename), broker from read_parquet("
            "?, filename = true, union_by_name = true, hive_partitioning = false)",
            [_table_glob(folder, "exports")],
        ).fetchall()
    )
    for table in tables:
        present = connection.execute(
            "select parse_filename(file_name), list(name) from parquet_schema(?) group by 1",
            [_table_glob(folder, table)],
        ).fetchall()
        wanted = used_names.intersection(connection.view(table).columns)
        missing_by_broker = {brokers.get(file, file): wanted - {*names} for file, names in present}
        missing = set().union(*missing_by_broker.values())
        deleted = missing - list_column_types().get(table, {}).keys()
        for columns, cause, advice in (
            (missing - deleted, "an earlier release exported", "repeat the export"),
            (deleted, "a release without it exported", "this release has no such column"),
        ):
            if affected := sorted(it for it, lacks in missing_by_broker.items() if lacks & columns):
                yield (
                    f"the table {table} has null in {', '.join(sorted(columns))} for "
                    f"{format_quantity(len(affected), 'broker')} that {cause} "
                    f"({_list_first_names(affected)}); {advice}"
                )


def _report_untimed(connection: duckdb.DuckDBPyConnection, topic: object) -> Iterator[str]:
    """Yield a note if records of this topic, or else of any application, have no time."""
    sql = (
        "select broker, count(*) from records where appended_at is null and state <> 'deleted' "
        "and coalesce(topic = ?, topic <> '__consumer_offsets') group by 1 order by 1"
    )
    name = topic if isinstance(topic, str) else None
    if counts := dict(connection.execute(sql, [name]).fetchall()):
        brokers = f"{format_quantity(len(counts), 'broker')} ({_list_first_names([*counts])})"
        yield f"{describe_untimed(sum(counts.values()))}, for {brokers}"


def _table_glob(folder: str, table: str) -> str:
    return os.path.join(glob.escape(folder), table, "[!.]*.parquet")  # macOS adds ._NAME on shares


def _list_first_names(names: list[str]) -> str:
    return ", ".join(names[:3]) + (", ..." if names[3:] else "")


def _report_incomplete_tables(
    connection: duckdb.DuckDBPyConnection, tables: list[str]
) -> list[str]:
    """Return a note for each of ``tables`` that an export has marked as incomplete."""
    counts = connection.execute(
        "select table_name, count(*) from exports where lacks is not null group by 1 order by 1"
    )
    return [
        f"the table {table} is incomplete for {format_quantity(brokers, 'broker')}; "
        "the column lacks of "
        "the table exports says why"
        for table, brokers in counts.fetchall()
        if table in tables
    ]
