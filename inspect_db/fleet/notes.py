"""Write the notes of ``inspect-db fleet query``, which say for which brokers data is missing.

The table ``exports`` lists each exported table of each broker, with its number of rows and what it
lacks. As for a database, a note is only about the topics and times that the statement reads.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any, Final

import apsw
import duckdb

from cursus.console.terminal import format_quantity
from cursus.layout import INTERNAL_TOPIC
from inspect_db.fleet.columns import EXPORTS, list_column_types
from inspect_db.fleet.views import create_view, table_glob
from inspect_db.schema import quote_name
from inspect_db.sql.notes.record_times import describe_untimed, may_filter_by_time
from inspect_db.sql.notes.table_limits import UNDONE_COMMITS, UNDONE_OPERATIONS, UNDONE_RECORDS
from inspect_db.sql.scope import EVERYTHING, Scope, read_statement_scope
from inspect_db.syntax.lexer import words_of

#: The tables that a statement reads, each with what is asked of it. A table can repeat.
type Reads = Sequence[tuple[str, Scope]]
#: The exports of earlier releases lack ``restores.kind``. There, only a restore has gone back.
_OLDER_KIND: Final = "coalesce(kind, if(went_back_to is null, 'recovery', 'restore'))"


def find_notes(
    connection: duckdb.DuckDBPyConnection,
    folder: str,
    sql: str,
    *,
    tables: Sequence[str],
    mentioned: Sequence[str],
    used_names: set[str],
) -> list[str]:
    """Return the notes on a statement.

    The directory has ``tables``. Those that are ``mentioned`` in the statement have their views.
    """
    words = words_of(sql)
    reads = _list_reads(sql, words, mentioned)
    read_tables = list(dict.fromkeys(table for table, _ in reads))
    notes = [
        *_report_lost_files(connection, folder, read_tables),
        *_report_incomplete_tables(connection, reads),
        *_report_missing_columns(connection, folder, read_tables, used_names),
    ]
    timed = {"appends", "records"} if may_filter_by_time(words) else {"appends"}
    if "records" in tables and (scopes := [scope for table, scope in reads if table in timed]):
        if "records" not in mentioned:
            create_view(connection, folder, "records")
        notes += _report_untimed(connection, scopes)
    return [*notes, *_report_restores(connection, folder, tables, reads)]


def _list_reads(sql: str, words: Sequence[str], mentioned: Sequence[str]) -> Reads:
    """Without proof, a statement reads all of each table that it mentions."""
    scope = read_statement_scope(sql, {})
    # The proof knows the syntax of SQLite. In DuckDB, a query needs no ``select``.
    is_understood = words.count("from") <= words.count("select") and {*words}.isdisjoint(
        ("pivot", "unpivot", "summarize", "table", "query", "query_table", "asof", "positional")
    )
    if not (is_understood and scope.reads):
        return [(table, EVERYTHING) for table in mentioned]
    reads = [(table, asked) for _, table, asked in scope.reads if table in mentioned]
    return reads + [(EXPORTS, EVERYTHING)] * (EXPORTS in mentioned)


def _report_lost_files(
    connection: duckdb.DuckDBPyConnection, folder: str, tables: list[str]
) -> Iterator[str]:
    """Yield a note for each table whose files differ from the list in the table ``exports``.

    A view reads whatever files exist, so a lost file would otherwise go unnoticed.
    """
    listing = connection.execute(
        "select parse_filename(filename), broker, table_name, row_count from read_parquet("
        "?, filename = true, union_by_name = true, hive_partitioning = false) order by broker",
        [table_glob(folder, "exports")],
    ).fetchall()
    # Every export has a file in `build`, so that directory shows what `exports` itself has lost.
    for table in sorted({"build" if table == "exports" else table for table in tables}):
        sql = "select parse_filename(file_name), num_rows from parquet_file_metadata(?)"
        unlisted = dict(connection.execute(sql, [table_glob(folder, table)]).fetchall())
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
            [table_glob(folder, "exports")],
        ).fetchall()
    )
    for table in tables:
        present = connection.execute(
            "select parse_filename(file_name), list(name) from parquet_schema(?) group by 1",
            [table_glob(folder, table)],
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


def _report_untimed(
    connection: duckdb.DuckDBPyConnection, scopes: Sequence[Scope]
) -> Iterator[str]:
    """Yield a note if records of the topics that were asked about have no time."""
    sql = (
        "select broker, topic, count(*) from records where appended_at is null "
        "and state <> 'deleted' and topic is not null group by all order by all"
    )
    counts = [
        (broker, count)
        for broker, topic, count in connection.execute(sql).fetchall()
        if any(
            scope.select_names("topic", [topic]) and (scope.topic or topic != INTERNAL_TOPIC)
            for scope in scopes
        )
    ]
    if counts:
        brokers = _describe_brokers([broker for broker, _ in counts])
        yield f"{describe_untimed(sum(count for _, count in counts))}, for {brokers}"


def _report_incomplete_tables(connection: duckdb.DuckDBPyConnection, reads: Reads) -> Iterator[str]:
    """Yield a note for each table that lacks data in what is read, and one for corrupt records."""
    sql = "select table_name, broker, gaps from exports where lacks is not null order by all"
    incomplete: dict[str, list[str]] = {}
    corrupt: list[str] = []
    for table, broker, gaps in connection.execute(sql).fetchall():
        scopes = [scope for name, scope in reads if name == table]
        # An earlier release has not said in which topics data is missing.
        for gap in json.loads(gaps or '[{"topic": null, "is_corrupt": false}]'):
            topic = gap["topic"]
            if any(topic is None or scope.select_names("topic", [topic]) for scope in scopes):
                (corrupt if gap["is_corrupt"] else incomplete.setdefault(table, [])).append(broker)
    for table, brokers in incomplete.items():
        yield (
            f"the table {table} is incomplete for {_describe_brokers(brokers)}; the column lacks "
            "of the table exports says why"
        )
    if corrupt:
        yield (
            "this result may be wrong, because records are corrupt for "
            f"{_describe_brokers(corrupt)}; the table findings names them"
        )


def _report_restores(
    connection: duckdb.DuckDBPyConnection, folder: str, tables: Sequence[str], reads: Reads
) -> Iterator[str]:
    """Yield a note for each broker on which a restore has undone a part of what is read."""
    limits = (UNDONE_COMMITS, UNDONE_RECORDS, UNDONE_OPERATIONS)
    asked = [(limit, scope) for limit in limits for table, scope in reads if table in limit.tables]
    if not asked or "restores" not in tables:
        return
    # The rule is written for SQLite, so it gets a copy of each broker's few rows.
    rows: dict[str, dict[str, list[Sequence[Any]]]] = {}
    columns = {table: [*list_column_types()[table]] for table in ("restores", "history_backups")}
    for table in columns.keys() & tables:
        create_view(connection, folder, table)
        names = (_OLDER_KIND if name == "kind" else f'"{name}"' for name in columns[table])
        for row in connection.execute(f"select {', '.join(names)} from {table}").fetchall():
            rows.setdefault(row[0], {}).setdefault(table, []).append(row)
    for broker, own_rows in sorted(rows.items()):
        with closing(apsw.Connection(":memory:")) as copy:
            for table, listed in columns.items():
                copy.execute(f"create table {table} ({', '.join(map(quote_name, listed))})")
                insert = f"insert into {table} values ({', '.join('?' * len(listed))})"
                copy.executemany(insert, own_rows.get(table, []))
            if note := UNDONE_COMMITS.describe_all(copy, asked, "main"):
                yield f"{broker}: {note}"


def _describe_brokers(brokers: Sequence[str]) -> str:
    names = list(dict.fromkeys(brokers))
    return f"{format_quantity(len(names), 'broker')} ({_list_first_names(names)})"


def _list_first_names(names: list[str]) -> str:
    return ", ".join(names[:3]) + (", ..." if names[3:] else "")
