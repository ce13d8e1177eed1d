"""Write the documented tables and views of a database as Parquet files, for ``exports``.

Parquet text must be UTF-8, but a name can contain any bytes. Such a byte is written as ``\\xff``,
and the column ``NAME_raw`` then has the exact name. In all other rows, that column is null.

Missing rows must not be mistaken for data that the broker never had. So each export has an extra
table, ``exports``, with rows such as ``("records", "rows, because of --records none", 0)``: a
table, what it lacks, and its row count. Data can also be missing because the database was built
from only a part of a log directory (its ``coverage`` says which part), or because a file could not
be read or decoded (a ``Gap``). A last column, ``gaps``, says which topics that concerns.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from itertools import islice
from typing import Any, Final

import apsw
import pyarrow as pa
import pyarrow.parquet as pq

from cursus.console.progress import tick
from cursus.console.terminal import format_quantity
from cursus.host.private_files import open_private
from inspect_db.fleet.columns import (
    EXPORTS,
    RAW_SUFFIX,
    ColumnType,
    list_column_types,
    list_exported_tables,
)
from inspect_db.schema.coverage import coverage_of, missing_evidence_message
from inspect_db.sql.notes.gaps import Gap, summarise_gaps
from inspect_db.sql.notes.table_limits import MISSING_OPERATIONS, UNRECORDED_OPERATIONS

#: Rows are written when they take this much memory.
GROUP_BYTES: Final = 48 << 20
_MAX_BATCH_ROWS: Final = 2000
_ARROW_TYPES: Final[dict[ColumnType, Any]] = {
    "varchar": pa.string(),
    "blob": pa.binary(),
    "bigint": pa.int64(),
    "ubigint": pa.uint64(),
    "decimal(38, 0)": pa.decimal128(38, 0),
}


@cache
def schemas() -> dict[str, Any]:
    """Return the Arrow schema of each exported table."""
    return {
        table: pa.schema([(name, _ARROW_TYPES[type_]) for name, type_ in types.items()])
        for table, types in list_column_types().items()
    }


def write(
    connection: apsw.Connection, broker: str, gaps: Sequence[Gap], path_of: Callable[[str], str]
) -> list[Any]:
    """Write a file for every table. Return the rows of ``exports``, without the broker."""
    coverage = coverage_of(connection)
    build_options: Any = connection.execute("select records, payload_bytes from build").fetchone()
    records_option, payload_bytes = build_options
    batch_rows = max(1, min(_MAX_BATCH_ROWS, GROUP_BYTES // (payload_bytes + 1)))
    listing = []
    for table, schema_object in list_exported_tables().items():
        columns = list(schema_object.columns)
        omissions = []
        if table in {"records", "appends", "staged_records"} and records_option != "all":
            omissions.append(f"rows, because of --records {records_option}")
        if coverage and (unknown := coverage.unknown.get(table, frozenset()) & {*columns}):
            omissions.append(f"{', '.join(sorted(unknown))}: built from {coverage.evidence}")
        elif coverage:
            omissions.append(f"all that is not in {coverage.evidence}")
        limits = (it for it in (MISSING_OPERATIONS, UNRECORDED_OPERATIONS) if table in it.tables)
        omissions += filter(None, (limit.describe(connection) for limit in limits))
        overflows: Counter[str] = Counter()
        names = ", ".join(f'"{name}"' for name in columns)
        try:
            rows = connection.execute(f"select {names} from {table}")
            batches = _convert_rows(table, broker, columns, rows, batch_rows, overflows)
            count = _write_file(path_of(table), schemas()[table], batches)
        except apsw.SQLError as error:  # a view can fail after its first rows
            # A table that the source could not fill is a view that fails on purpose.
            if missing_evidence_message(error) is None:
                raise
            count = _write_file(path_of(table), schemas()[table], ())
            origin = f"from {coverage.evidence}" if coverage else "by an earlier release"
            omissions = [f"all rows: built {origin}"]
        own_gaps = [gap for gap in gaps if table in gap.tables]
        places = _locate_gaps(table, own_gaps, lacks_more=bool(omissions or overflows))
        if gap_summary := summarise_gaps(own_gaps):
            omissions.append(gap_summary)
        omissions += [
            f"{format_quantity(n, 'number')} too large for {name}" for name, n in overflows.items()
        ]
        listing.append((table, "; ".join(omissions) or None, count, places))
    listing_batches = _convert_rows(
        EXPORTS,
        broker,
        schemas()[EXPORTS].names[1:],
        iter(listing),
        batch_rows=100,
        overflows=Counter(),
    )
    _write_file(path_of(EXPORTS), schemas()[EXPORTS], listing_batches)
    return listing


def _locate_gaps(table: str, gaps: Sequence[Gap], *, lacks_more: bool) -> str:
    """Say in JSON in which topics a table has gaps. The topic null stands for the whole table."""
    places = [(None if gap.affects(table, ()) else gap.topic, gap.is_changed) for gap in gaps]
    places += [(None, False)] * lacks_more
    return json.dumps([{"topic": topic, "is_corrupt": it} for topic, it in dict.fromkeys(places)])


def has_rows(path: str) -> bool:
    """Does this file exist and have rows? A file that cannot be read may have some."""
    try:
        with open(path, "rb") as file:
            return bool(pq.read_metadata(file).num_rows)
    except FileNotFoundError:
        return False
    except OSError, pa.ArrowException:
        return True


def _write_file(path: str, schema: Any, batches: Iterable[Any]) -> int:
    """Write a Parquet file in row groups of about :data:`GROUP_BYTES`. Return the row count."""
    count = size = 0
    buffered = []
    with (
        open_private(path, "wb") as file,
        pq.ParquetWriter(file, schema, compression="zstd") as writer,
    ):
        for batch in batches:
            buffered.append(batch)
            count += batch.num_rows
            size += batch.nbytes
            if size >= GROUP_BYTES:
                writer.write_table(pa.Table.from_batches(buffered))
                buffered, size = [], 0
        if buffered:
            writer.write_table(pa.Table.from_batches(buffered))
    return count


def _convert_rows(
    table: str,
    broker: str,
    columns: Sequence[str],
    rows: Iterator[Any],
    batch_rows: int,
    overflows: Counter[str],
) -> Iterator[Any]:
    """Convert rows to Arrow batches. ``overflows`` counts the numbers too large for each column."""
    schema = schemas()[table]
    while part := list(islice(rows, batch_rows)):
        tick()
        arrays = {"broker": pa.repeat(pa.scalar(broker, pa.string()), len(part))}
        for name, values in zip(columns, zip(*part, strict=True), strict=True):
            type_ = schema.field(name).type
            try:
                arrays[name] = _convert_column(values, type_)
            except pa.ArrowException, TypeError, OverflowError:
                if type_ == pa.string():
                    arrays[name], arrays[name + RAW_SUFFIX] = _convert_names(values)
                else:
                    arrays[name] = _convert_numbers(values, type_)
                    if lost := arrays[name].null_count - values.count(None):
                        overflows[name] += lost
        yield pa.record_batch(
            [arrays.get(item.name) or pa.nulls(len(part), item.type) for item in schema], schema
        )


def _convert_column(values: tuple[Any, ...], type_: Any) -> Any:
    """Convert a column directly. A constant column, which is common in records, has a fast path."""
    if values[0] == values[-1] and values.count(values[0]) == len(values):
        return pa.repeat(pa.array(values[:1], type_)[0], len(values))
    return pa.array(values, type_)


def _convert_names(values: Sequence[str | bytes | None]) -> tuple[Any, Any]:
    """Convert names that may not be UTF-8. Return the text column and the ``_raw`` column."""
    texts = [
        value.decode(errors="backslashreplace") if isinstance(value, bytes) else value
        for value in values
    ]
    raw = [
        value if isinstance(value, bytes) and value != str(text).encode() else None
        for value, text in zip(values, texts, strict=True)
    ]
    return pa.array(texts, pa.string()), pa.array(raw, pa.binary())


def _convert_numbers(values: Sequence[int | str | None], type_: Any) -> Any:
    """Convert numbers that may be stored as text. A number outside the type's range becomes null.

    The name of a stray file can contain a number of any size.
    """
    if type_ == pa.int64():
        low, end = -(2**63), 2**63
    elif type_ == pa.uint64():
        low, end = 0, 2**64
    else:  # a decimal of 38 digits
        low, end = 1 - 10**38, 10**38
    return pa.array(
        [int(value) if value is not None and low <= int(value) < end else None for value in values],
        type_,
    )
