"""List the files of a log directory, in two forms.

:func:`list_files` returns one flat row for each file, for ``inspect-db inventory``. It reads the
directory itself, a database that was built from it, or saved JSON reports of ``cursus-storage``.

:func:`reference_inventory` returns the nested JSON document that ``cursus-storage manifest
inspect`` prints. A database stores that document, and the web interface serves it.
"""

from collections.abc import Iterator
from operator import itemgetter
from typing import Any, Final

from cursus.evidence.directory import LogDirectory
from cursus.layout import INTERNAL_TOPIC, FileKind, file_class
from inspect_db import sources
from inspect_db.db.database import read_connection
from inspect_db.db.record_reader import SqlConnection, open_directory
from inspect_db.failure import Failure
from inspect_db.values import DIGITS, from_name, from_number, from_number_or_none
lazy from inspect_db.load.tables.stored_inventory import add_consumer_records
lazy from inspect_db.sources.reports import Reports

COLUMNS: Final = (
    *("path", "type", "kind", "class", "size", "mtime_ns", "mode"),
    *("topic", "partition", "base_offset"),
)
# For a large ``__consumer_offsets``, a build stores the inventory with this placeholder.
_WITHOUT_RECORDS: Final = b'\n  "consumer_metadata_records": null'


def list_files(path: sources.UserPaths | sources.Source) -> list[dict[str, Any]]:
    """Return one row per file of the log directory at ``path``. Raises :class:`Failure`.

    JSON reports list only segments, and not their modes.
    """
    with sources.open_source(path) as source:
        if source.kind == "database":
            with read_connection(source.name) as connection:
                return list(_list_from_database(connection))
        if source.reports is not None:
            return _list_from_reports(source.reports)
        with open_directory(source.location) as evidence:
            return list(list_from_directory(evidence))


def _list_from_reports(reports: Reports) -> list[dict[str, Any]]:
    if not reports.has_inventory:
        raise Failure("the files are listed in the output of `cursus-storage manifest inspect`")
    rows = []
    for topic, partition in reports.partitions():
        for item in partition.all_segments:
            kind = FileKind.DELETED_LOG if item.state == "deleted" else FileKind.SEGMENT_LOG
            rows.append(
                {
                    "path": item.path,
                    "type": "file",
                    "kind": kind.value,
                    "class": file_class(kind).value,
                    "size": item.size,
                    "mtime_ns": item.modified_unix_nano,
                    "mode": None,
                    "topic": topic,
                    "partition": partition.id,
                    "base_offset": item.base_offset,
                }
            )
    return sorted(rows, key=itemgetter("path"))


def list_from_directory(evidence: LogDirectory) -> Iterator[dict[str, Any]]:
    """Yield one row for each entry below the log directory, sorted by path."""
    for entry in evidence.entries:
        known = entry.kind is not FileKind.UNKNOWN
        yield {
            "path": entry.path,
            "type": entry.type,
            "kind": entry.kind.value,
            "class": file_class(entry.kind).value,
            "size": entry.size,
            "mtime_ns": entry.mtime_ns,
            "mode": f"{entry.mode:04o}",
            "topic": entry.topic if known else None,
            "partition": entry.partition,
            "base_offset": entry.base,
        }


def _list_from_database(connection: SqlConnection) -> Iterator[dict[str, Any]]:
    """Yield the same rows as :func:`list_from_directory`, but from a database."""
    for path, type_, kind, class_, size, mtime, mode, topic, partition, base in connection.execute(
        "select path, type, kind, class, size, mtime_ns, mode, topic, partition, base_offset "
        "from files order by cast(path as blob)"
    ):
        yield {
            "path": from_name(path),
            "type": type_,
            "kind": kind,
            "class": class_,
            "size": size,
            "mtime_ns": from_number_or_none(mtime),
            "mode": None if mode is None else f"{mode:04o}",
            "topic": from_name(topic) if topic is not None and kind != "unknown" else None,
            "partition": _decode_name_number(partition),
            "base_offset": _decode_name_number(base),
        }


def _decode_name_number(value: int | str | None) -> int | None:
    """Decode a stored number that comes from a file name, and so can have any number of digits."""
    if value is None or isinstance(value, int):
        return value
    return int(value) if len(value) > DIGITS else from_number(value)


def reference_inventory(connection: SqlConnection, *, max_bytes: int | None = None) -> bytes | None:
    """Return the output of ``cursus-storage manifest inspect``, or ``None`` if that command fails.

    The document includes every record of ``__consumer_offsets``. If that topic is large, the build
    stores the document without the records, and this function adds them from the database's tables.
    In that case, it raises :class:`Failure` if the records have more than ``max_bytes``.
    """
    document: bytes | None = connection.execute("select inventory from build").fetchone()[0]
    if not isinstance(document, bytes) or _WITHOUT_RECORDS not in document:
        return document
    sql = "select total(record_bytes) from segments where topic = ?"
    if (
        max_bytes is not None
        and connection.execute(sql, (INTERNAL_TOPIC,)).fetchone()[0] > max_bytes
    ):
        raise Failure(
            f"the inventory is too large, because {INTERNAL_TOPIC} has more than "
            f"{max_bytes >> 20} MiB; "
            "`cursus-storage manifest inspect` prints it"
        )
    try:
        return add_consumer_records(connection, document)
    except (ValueError, TypeError, AttributeError, LookupError) as error:
        raise Failure(f"the stored inventory is damaged ({error})") from None
