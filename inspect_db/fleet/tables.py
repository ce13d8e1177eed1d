"""Write the documented tables and views of a database as Parquet.

The types come from the schema and never from the rows, so the files of all brokers fit together.

Parquet text must be UTF-8, but a name can contain any bytes. Such a byte is written as ``\\xff``,
and the column ``NAME_raw`` then has the exact name. In all other rows, that column is null.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from itertools import islice
from typing import Any, Final

import apsw
import pyarrow as pa
import pyarrow.parquet as pq

from cursus.console.progress import tick
from cursus.console.terminal import counted
from inspect_db.schema import SchemaObject, empty_database, schema_objects
from inspect_db.schema.columns import TEXTS, kind
from inspect_db.schema.coverage import coverage_of, lacking
from inspect_db.sql.gaps import Gap, summary

#: The table that lists the exported tables of each broker, and what they lack.
EXPORTS: Final = "exports"
#: Rows are written when they take this much memory.
GROUP_BYTES: Final = 48 << 20
_SLICE_ROWS: Final = 2000
_EARLIER: Final = "by an earlier release"
_RAW: Final = "_raw"
_WIDE: Final = pa.decimal128(38, 0)


def exported() -> dict[str, SchemaObject]:
    """The tables and views of an export. A second copy of the records would double its size."""
    return {name: it for name, it in schema_objects().items() if name != "committed_records"}


def _type(name: str, declared: str) -> Any:
    if declared == "TEXT" or kind(name) in TEXTS:
        return pa.string()
    if declared == "INTEGER" or kind(name) == "signed":
        return pa.int64()
    if kind(name) == "bytes":
        return pa.binary()
    return _WIDE if kind(name) == "wide" else pa.uint64()


@cache
def schemas() -> dict[str, Any]:
    """The Arrow schema of each exported table. The first column is ``broker``."""
    found = {}
    with empty_database() as connection:
        for table, described in exported().items():
            sql = "select name, type from pragma_table_xinfo(?)"
            declared = {name: str(type_) for name, type_ in connection.execute(sql, (table,))}
            fields = [(name, _type(name, declared[name])) for name in described.columns]
            raw = [
                (name + _RAW, pa.binary())
                for name in described.columns
                if kind(name) == "name" and declared[name] != "TEXT"
            ]
            found[table] = pa.schema([("broker", pa.string()), *fields, *raw])
    texts = [(name, pa.string()) for name in ("broker", "table_name", "lacks")]
    return found | {EXPORTS: pa.schema([*texts, ("row_count", pa.int64())])}


def write(
    connection: apsw.Connection, broker: str, gaps: Sequence[Gap], path_of: Callable[[str], str]
) -> list[Any]:
    """Write a file for every table. Return the rows of ``exports``, without the broker."""
    coverage = coverage_of(connection)
    built: Any = connection.execute("select records, payload_bytes from build").fetchone()
    slice_rows = max(1, min(_SLICE_ROWS, GROUP_BYTES // (built[1] + 1)))
    listed = []
    for table, described in exported().items():
        columns = list(described.columns)
        lacks = []
        if table in {"records", "staged_records"} and built[0] != "all":
            lacks.append(f"rows, because of --records {built[0]}")
        if coverage and (unknown := coverage.unknown.get(table, frozenset()) & {*columns}):
            lacks.append(f"{', '.join(sorted(unknown))}: built from {coverage.evidence}")
        elif coverage:
            lacks.append(f"all that is not in {coverage.evidence}")
        misfits: Counter[str] = Counter()
        names = ", ".join(f'"{name}"' for name in columns)
        try:
            rows = connection.execute(f"select {names} from {table}")
            batches = _batches(table, broker, columns, rows, slice_rows, misfits)
            count = _write_file(path_of(table), schemas()[table], batches)
        except apsw.SQLError as error:  # a view can fail after its first rows
            if lacking(error) is None:
                raise
            count = _write_file(path_of(table), schemas()[table], ())
            lacks = [f"all rows: built {f'from {coverage.evidence}' if coverage else _EARLIER}"]
        if harm := summary([gap for gap in gaps if table in gap.tables]):
            lacks.append(harm)
        lacks += [f"{counted(n, 'number')} too large for {name}" for name, n in misfits.items()]
        listed.append((table, "; ".join(lacks) or None, count))
    own = _batches(EXPORTS, broker, schemas()[EXPORTS].names[1:], iter(listed), 100, Counter())
    _write_file(path_of(EXPORTS), schemas()[EXPORTS], own)
    return listed


def has_rows(path: str) -> bool:
    """Does this file exist and have rows? A file that cannot be read may have some."""
    try:
        with open(path, "rb") as file:
            return bool(pq.read_metadata(file).num_rows)
    except FileNotFoundError:
        return False
    except (OSError, pa.ArrowException):
        return True


def _write_file(path: str, schema: Any, batches: Iterable[Any]) -> int:
    count = size = 0
    held = []
    with open(path, "wb") as file, pq.ParquetWriter(file, schema, compression="zstd") as writer:
        for batch in batches:
            held.append(batch)
            count, size = count + batch.num_rows, size + batch.nbytes
            if size >= GROUP_BYTES:
                writer.write_table(pa.Table.from_batches(held))
                held, size = [], 0
        if held:
            writer.write_table(pa.Table.from_batches(held))
    return count


def _batches(
    table: str,
    broker: str,
    columns: Sequence[str],
    rows: Iterator[Any],
    slice_rows: int,
    misfits: Counter[str],
) -> Iterator[Any]:
    schema = schemas()[table]
    while part := list(islice(rows, slice_rows)):
        tick()
        arrays = {"broker": pa.repeat(pa.scalar(broker, pa.string()), len(part))}
        for name, values in zip(columns, zip(*part, strict=True), strict=True):
            type_ = schema.field(name).type
            try:
                arrays[name] = _plain(values, type_)
            except (pa.ArrowException, TypeError, OverflowError):
                if type_ == pa.string():
                    arrays[name], arrays[name + _RAW] = _names(values)
                else:
                    arrays[name] = _numbers(values, type_)
                    if lost := arrays[name].null_count - values.count(None):
                        misfits[name] += lost
        yield pa.record_batch(
            [arrays.get(item.name) or pa.nulls(len(part), item.type) for item in schema], schema
        )


def _plain(values: tuple[Any, ...], type_: Any) -> Any:
    """Most columns of records have one value for thousands of rows."""
    if values[0] == values[-1] and values.count(values[0]) == len(values):
        return pa.repeat(pa.array(values[:1], type_)[0], len(values))
    return pa.array(values, type_)


def _names(values: Sequence[str | bytes | None]) -> tuple[Any, Any]:
    texts = [it.decode(errors="backslashreplace") if isinstance(it, bytes) else it for it in values]
    raw = [
        value if isinstance(value, bytes) and value != str(text).encode() else None
        for value, text in zip(values, texts, strict=True)
    ]
    return pa.array(texts, pa.string()), pa.array(raw, pa.binary())


def _numbers(values: Sequence[int | str | None], type_: Any) -> Any:
    """Numbers that are stored as text. The name of a stray file can have a number of any size."""
    low, end = {pa.int64(): (-(2**63), 2**63), pa.uint64(): (0, 2**64)}.get(
        type_, (1 - 10**38, 10**38)
    )
    return pa.array(
        [int(it) if it is not None and low <= int(it) < end else None for it in values], type_
    )
