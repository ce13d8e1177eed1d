"""Run one query with DuckDB over a directory of Parquet exports, for ``inspect-db fleet query``.

Each exported table becomes a view over the files of all brokers. The result comes with ``notes``,
which warn that data is missing for some brokers. DuckDB can read only the export directory. It
loads no extensions, so it never downloads anything.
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

from inspect_db.failure import Failure
from inspect_db.fleet.casts import explain_escaped_search
from inspect_db.fleet.columns import list_column_types
from inspect_db.fleet.exports import lock_for_reading
from inspect_db.fleet.notes import find_notes
from inspect_db.fleet.views import create_view
from inspect_db.sources.extract import private_folder
from inspect_db.sql.stored_payloads import names_payload
from inspect_db.sql.times.comparisons import convert_times
from inspect_db.syntax.digests import explain_blob_use
from inspect_db.syntax.lexer import tokens_of, words_of

#: Values of other types, such as times and lists, are printed as DuckDB writes them.
_NATIVE_TYPES: Final = re.compile(
    r"U?(TINYINT|SMALLINT|INTEGER|BIGINT|HUGEINT)|DECIMAL\(\d+,0\)|FLOAT|DOUBLE|BOOLEAN|BLOB"
)
#: DuckDB puts this before the message of ``error()``.
_RAISED_BY_SQL: Final = "Invalid Input Error: "
_HIDDEN_TIME: Final = re.compile(r"(\$\w*\$|\[[^\]]*')\d{4}-\d\d-\d\d")
#: The errors about times advise this function of SQLite.
_UNIXEPOCH: Final = "create macro unixepoch(time) as floor(epoch(time::timestamptz))::bigint"
_NO_FUNCTION: Final = re.compile(r"Binder Error: No function matches .*? '(.*?)'\.")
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
        # DuckDB's columns() names columns by a pattern.
        whole_payloads = names_payload(words_of(sql)) or "columns" in words_of(sql)
        try:
            # Raises ``UnicodeEncodeError`` unless both are valid UTF-8.
            (temp_directory + sql).encode()
            with closing(duckdb.connect(config=config)) as connection:
                connection.execute("set enable_progress_bar = false; set timezone = 'UTC'")
                connection.execute("set allowed_directories = ?", [[folder, glob.escape(folder)]])
                connection.execute("set enable_external_access = false")
                connection.execute("set lock_configuration = true")
                connection.execute(_UNIXEPOCH)
                for table in {"exports", *(mentioned_tables or tables)}:
                    create_view(connection, folder, table, whole_payloads=whole_payloads)
                columns, relation = _prepare_query(connection, sql)
                notes = find_notes(
                    connection,
                    folder,
                    sql,
                    tables=tables,
                    mentioned=mentioned_tables,
                    used_names=words | {column.lower() for column in columns},
                )
                yield QueryResult(columns, _iter_rows(relation), notes)
        except UnicodeEncodeError:
            raise Failure("DuckDB needs the query and the path of TMPDIR in UTF-8") from None
        except duckdb.Error as error:
            raise Failure(_explain_error(error, tables)) from None


def _explain_error(error: duckdb.Error, tables: list[str]) -> str:
    """Return the message for an error of DuckDB. ``tables`` are those that the directory has."""
    missing = _NO_TABLE.match(str(error))
    if missing and (table := missing[1].lower()) in list_column_types().keys() - tables:
        # An empty view would read as "there are none".
        return (
            f"no export has the table {table}, which earlier releases did not write; "
            "repeat the export"
        )
    if mismatch := _NO_FUNCTION.match(str(error)):  # DuckDB goes on with a long list of candidates
        return f"{mismatch[0]} {_advise_conversion(mismatch[1])}"
    return " ".join(str(error).partition("\n\nLINE")[0].split()).removeprefix(_RAISED_BY_SQL)


def _advise_conversion(call: str) -> str:
    """Return the advice for a ``call`` with wrong types, such as ``-(VARCHAR, VARCHAR)``."""
    if "BLOB" in call:
        return "For the text of a key or a payload, write decode(payload, 'replace')."
    if "VARCHAR" in call:
        return "To calculate with a time, write TIME::timestamptz. Cast other text likewise."
    return "Cast the arguments."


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
    if refusal := explain_blob_use(sql) or explain_escaped_search(sql) or _explain_hidden_time(sql):
        raise Failure(refusal)
    converted = convert_times(None, sql, {}).sql
    typed = connection.sql(sql)
    return typed.columns, typed if converted == sql else connection.sql(converted)


def _explain_hidden_time(sql: str) -> str | None:
    """Return an error message for a time in a kind of literal that SQLite does not have.

    The rule for times reads the syntax of SQLite, so it would not convert such a time.
    """
    for token in tokens_of(sql):
        if _HIDDEN_TIME.match(sql, token.start()):
            return (
                "a time between dollar signs or in square brackets would be compared letter by "
                "letter. Write it in single quotes, and a list in round brackets: in ('…', '…')"
            )
    return None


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
