"""Make one DuckDB view of each exported table, over the files of all brokers and releases."""

import glob
import os
from typing import Final

import duckdb

from inspect_db.fleet.columns import list_column_types
from inspect_db.sql.stored_payloads import MAX_STORED_PAYLOAD_BYTES

_CAUSE: Final = "the statement reads the column payload, but"
_STORED_BYTES: Final = "coalesce(octet_length(payload), 0)"
#: As in :mod:`inspect_db.sql.stored_payloads`, only a row that the statement uses makes it fail.
_WHOLE_PAYLOAD: Final = f"""
case payload_bytes when 0 then ''::blob when {_STORED_BYTES} then payload else error(format(
    '{_CAUSE} the export of the broker {{}} lacks {{}} '
    || 'a payload of {{:,}} bytes in the topic {{}}. {{}}',
    broker, if({_STORED_BYTES} > 0, 'the end of', 'the content of'), payload_bytes,
    coalesce(topic, '?'),
    if(
        payload_bytes <= {MAX_STORED_PAYLOAD_BYTES},
        'Export its log directory again with --payload-bytes {MAX_STORED_PAYLOAD_BYTES}.',
        'An export has at most {MAX_STORED_PAYLOAD_BYTES} bytes of each, so use `inspect-db query` '
        || 'on its log directory.'
    )
)) end
"""
_PAYLOADS: Final = {
    "records": _WHOLE_PAYLOAD,
    "staged_records": _WHOLE_PAYLOAD,
    "consumer_records": (
        f"error('{_CAUSE} consumer_records has only the beginning of a payload, and only of a "
        "faulty record. Use the table records, with the topic __consumer_offsets.')::blob"
    ),
}
#: The files in which a digest is a BLOB, as it was up to schema 14, and those in which it is text.
_FILES_BY_DIGEST_TYPE: Final = """
select converted_type is null, list(file_name order by file_name) from parquet_schema(?)
where name = 'sha256' group by 1 order by 1
"""


def table_glob(folder: str, table: str) -> str:
    """The pattern for the files of a table."""
    return os.path.join(glob.escape(folder), table, "[!.]*.parquet")  # macOS adds ._NAME on shares


def create_view(
    connection: duckdb.DuckDBPyConnection, folder: str, table: str, *, whole_payloads: bool = False
) -> None:
    """Create the view of a table. With ``whole_payloads``, a missing or cut payload is an error."""
    pattern = table_glob(folder, table)
    view = _read_files(connection, pattern) if table == "files" else _read(connection, [pattern])
    # DuckDB fills in null only for the columns that at least one file has. Without the others, a
    # query would depend on which brokers are in the directory.
    nulls = [
        f'cast(null as {type_}) as "{name}"'
        for name, type_ in list_column_types().get(table, {}).items()
        if name not in view.columns
    ]
    if nulls:
        view = view.project(", ".join(["*", *nulls]))
    if whole_payloads and table in _PAYLOADS:
        view = view.project(f"* replace ({_PAYLOADS[table]} as payload)")
    view.create_view(table)


def _read(connection: duckdb.DuckDBPyConnection, patterns: list[str]) -> duckdb.DuckDBPyRelation:
    return connection.read_parquet(patterns, union_by_name=True, hive_partitioning=False)


def _read_files(connection: duckdb.DuckDBPyConnection, pattern: str) -> duckdb.DuckDBPyRelation:
    """Read the table ``files``, with its digests as text even in older exports."""
    parts = []
    for has_blobs, paths in connection.execute(_FILES_BY_DIGEST_TYPE, [pattern]).fetchall():
        part = _read(connection, [*map(glob.escape, paths)])
        if has_blobs:
            digests = (name for name in ("sha256", "content") if name in part.columns)
            part = part.project(
                f"* replace ({', '.join(f'lower(hex({name})) as {name}' for name in digests)})"
            )
        parts.append(part)
    if len(parts) < 2:
        return parts[0] if parts else _read(connection, [pattern])
    parts[0].create_view("_files_with_text")
    parts[1].create_view("_files_with_blobs")
    return connection.sql("from _files_with_text union all by name from _files_with_blobs")
