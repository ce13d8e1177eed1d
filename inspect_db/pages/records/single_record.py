"""Create the JSON document for the page of one record or journal frame.

The document has what the database knows about the record, and the positions of the previous and
next records. If the server can read the log directory (``reader``), it also has the bytes of the
record, split into fields.

A *frame* is a record, or an entry of the transaction journal, with its 4-byte length prefix. Bytes
are *verified* if they match a digest from the build. A record's ``generation`` is its format
version. ``read_if_available`` returns ``None`` if the database lacks a table that the query reads.
"""

import json
from typing import Any, Final

from cursus.catalogue.findings import FormatError
from cursus.formats import record as codec
from cursus.formats.segment.later_records import LAYOUTS
from cursus.formats.segment.versions import decode_any
from inspect_db.db.record_reader import (
    DEFAULT_LIMIT,
    EvidenceReader,
    Excerpt,
    ReadRefused,
    SqlConnection,
    read,
    read_frame,
)
from inspect_db.pages import (
    LIST_LIMIT,
    JsonObject,
    fetch_all,
    fetch_int,
    fetch_one,
    list_findings_where,
    read_if_available,
)
from inspect_db.pages.records import payloads, staged_records
from inspect_db.pages.records.record_fields import Field, fields_of
from inspect_db.schema.coverage import why_no_staged_records
from inspect_db.sql.functions import as_json, with_counted_offset
from inspect_db.sql.restores import describe_restores, list_restores
from inspect_db.sql.scope import Scope
from inspect_db.values import name_bytes, to_sql_name, to_sql_number

#: Number of bytes that are shown if there is no complete record at a position.
RAW_BYTES: Final = 256
#: Maximum number of bytes that are shown for a journal frame, and on each further page of bytes.
MAX_RAW_BYTES: Final = 4096
#: Maximum number of bytes of one field in the document.
_FIELD_BYTES: Final = DEFAULT_LIMIT


def describe_record(
    connection: SqlConnection,
    reader: EvidenceReader | None,
    file_id: int,
    position: int,
    item: int = 0,
    *,
    staged: bool = False,
    first_byte: int | None = None,
) -> JsonObject | None:
    """The JSON document that describes what is at a position in a file.

    The result is ``None`` if the database does not contain the file, or if the position is after
    the end of the file. The records of a journal frame are listed from the index ``item`` on.

    ``stored_payload`` is what the database has of a record's payload. With ``staged``, which needs
    the table ``staged_records``, a frame that cannot be read gets its ``stored_records``.
    With ``first_byte``, the document has the raw bytes of the file from that position on.
    """
    file = fetch_one(
        connection,
        "select file_id, path, kind, type, size, mtime_ns, topic, partition, base_offset "
        "from files where file_id = ?",
        (file_id,),
    )
    if file is None or file["type"] != "file" or not 0 <= position <= (file["size"] or 0):
        return None
    location = (file_id, position)
    stored_record = fetch_one(
        connection, "select * from records where file_id = ? and position = ?", location
    )
    stored_payload = stored_record.pop("payload") if stored_record else None
    frame = None
    if file["kind"] == "journal":
        frame = fetch_one(
            connection,
            "select transactional_id, kind, state, producer_epoch, revision, updated_at, "
            "after_damage, initialisation, outcome, length, file_id, position "
            "from journal_frames where file_id = ? and position = ?",
            location,
        )
    if frame is not None:
        frame["content"] = staged_records.describe_frame_content(
            connection, reader, frame, start=item
        )
        if staged and "reason" in frame["content"]:
            frame["stored_records"] = _list_stored_records(connection, location, item)
    return {
        "file": file,
        "position": position,
        "record": stored_record,
        "consumer_record": read_if_available(
            lambda: _describe_consumer_record(connection, file_id, position)
        ),
        "journal_frame": frame,
        "neighbours": _find_neighbours(connection, file, position),
        "bytes": _describe_bytes(connection, reader, file, position, _raw_length(frame))
        if first_byte is None
        else _describe_bytes(connection, reader, file, first_byte, MAX_RAW_BYTES, decode=False),
        **list_findings_where(
            connection,
            "f.file_id = ? and f.position <= ? and f.position + max(coalesce(f.length, 1), 1) > ?",
            (file_id, position, position),
        ),
        "stored_payload": stored_record
        and _describe_stored_payload(stored_payload, stored_record["payload_bytes"]),
    }


def _describe_stored_payload(payload: str | None, size: int) -> JsonObject | None:
    """The start of a payload that the database has, and the size of that start in bytes."""
    if payload is None:
        return None
    data = name_bytes(payload)
    return {
        "text": payloads.excerpt(data, size, DEFAULT_LIMIT),
        "bytes": min(len(data), DEFAULT_LIMIT),
    }


def _list_stored_records(
    connection: SqlConnection, location: tuple[int, int], start: int
) -> JsonObject | None:
    """The records of a journal frame as the database has them, from the index ``start`` on."""
    if why_no_staged_records(connection):
        return None
    source = "from staged_records where file_id = ? and position = ?"
    total = fetch_int(connection, f"select count(*) {source}", location)
    start = start if start < total else 0
    records = fetch_all(
        connection,
        f"select topic, partition, key, payload, payload_bytes {source} "
        f"order by item limit {LIST_LIMIT} offset {start}",
        location,
    )
    return {
        "records": payloads.with_payloads(connection, None, records),
        "records_skipped": start,
        "records_total": total,
    }


def _describe_consumer_record(
    connection: SqlConnection, file_id: int, position: int
) -> JsonObject | None:
    """Describe a record of ``__consumer_offsets``, or return ``None`` for any other record.

    It either registers or deletes a group (a lifecycle record), or commits offsets (a snapshot).
    Its ``disposition`` says whether a starting broker applies it.
    """
    location = (file_id, position)
    row = fetch_one(
        connection,
        "select log_partition, log_offset, state, disposition, code, generation, length "
        "from consumer_records where file_id = ? and position = ?",
        location,
    )
    if row is None:
        return None
    lifecycle_record = fetch_one(
        connection,
        "select type, group_name, topic, partition_count, epoch, written_at "
        "from lifecycle_records where file_id = ? and position = ?",
        location,
    )
    snapshot = fetch_one(
        connection,
        "select 'offset_snapshot' as type, group_name, topic, epoch, revision, committed_at "
        "from snapshots "
        "where file_id = ? and position = ?",
        location,
    )
    return {**row, **(lifecycle_record or snapshot or {})}


def describe_earlier_use(connection: SqlConnection, record: JsonObject) -> str | None:
    """The note on a record whose offset a restore may have freed, or ``None``."""
    written = record["appended_at"] or _find_later_time(connection, record)
    restores = [
        it
        for it in list_restores(connection, Scope(until=written))
        # A record from before a restore is from its backup. Records have only the second.
        if it.kind == "rollback"
        or (it.kind == "restore" and (not written or written[:19] >= str(it.until)[:19]))
    ]
    note = describe_restores(restores)
    return note and f"this offset may have belonged to another record before, because {note}"


def _find_later_time(connection: SqlConnection, record: JsonObject) -> str | None:
    """A record without a time was written before those that follow it in its log."""
    if record["record_offset"] is None or record["state"] != "live":
        return None
    rows = connection.execute(
        "select appended_at from records where (topic, partition, state) = (?1, ?2, 'live') "
        f"and record_offset between ?3 and ?3 + {LIST_LIMIT} and appended_at is not null "
        "order by record_offset limit 1",
        (to_sql_name(record["topic"]), record["partition"], to_sql_number(record["record_offset"])),
    ).fetchall()
    return rows[0][0] if rows else None


# -- neighbours ----------------------------------------------------------------------------


def _find_neighbours(connection: SqlConnection, file: JsonObject, position: int) -> JsonObject:
    """The previous record and the next record. They can be in other segments."""
    if file["kind"] == "journal":
        return {
            "previous": _nearest_in_table(
                connection, "journal_frames", file["file_id"], position, back=True
            ),
            "next": _nearest_in_table(
                connection, "journal_frames", file["file_id"], position, back=False
            ),
        }
    return {
        "previous": _nearest_in_partition(connection, file, position, back=True),
        "next": _nearest_in_partition(connection, file, position, back=False),
    }


def _nearest_in_table(
    connection: SqlConnection, table: str, file_id: int, position: int, *, back: bool
) -> JsonObject | None:
    comparison, order = ("<", "desc") if back else (">", "asc")
    return fetch_one(
        connection,
        f"select file_id, position from {table} where file_id = ? and position {comparison} ? "
        f"order by position {order} limit 1",
        (file_id, position),
    )


def _nearest_in_file(
    connection: SqlConnection, file_id: int, position: int, *, back: bool
) -> JsonObject | None:
    """The nearest record before or after a position in a file.

    A database that was built without application records still has those of ``__consumer_offsets``.
    """
    return _nearest_in_table(
        connection, "_record_rows", file_id, position, back=back
    ) or read_if_available(
        lambda: _nearest_in_table(connection, "consumer_records", file_id, position, back=back)
    )


def _nearest_in_partition(
    connection: SqlConnection, file: JsonObject, position: int, *, back: bool
) -> JsonObject | None:
    """The nearest record before or after a position, in this segment or in another one."""
    if nearest := _nearest_in_file(connection, file["file_id"], position, back=back):
        return nearest
    # A position after the end, or before the start, of any file.
    edge = 1 << 62 if back else -1
    for other in _adjacent_segments(connection, file, back=back):
        if nearest := _nearest_in_file(connection, other["file_id"], edge, back=back):
            return nearest
    return None


def _adjacent_segments(
    connection: SqlConnection, file: JsonObject, *, back: bool
) -> list[JsonObject]:
    """The previous or next live segments of the same partition, nearest first."""
    comparison, order = ("<", "desc") if back else (">", "asc")
    return fetch_all(
        connection,
        "select o.file_id from segments as s join segments as o on o.topic = s.topic "
        "and o.partition = s.partition and o.state = 'live' "
        f"and o.base_offset {comparison} s.base_offset where s.file_id = ? "
        f"order by o.base_offset {order} limit 8",
        (file["file_id"],),
    )


# -- bytes ---------------------------------------------------------------------------------


def _raw_length(frame: JsonObject | None) -> int:
    return RAW_BYTES if frame is None else min(int(frame["length"]), MAX_RAW_BYTES)


def _describe_bytes(
    connection: SqlConnection,
    reader: EvidenceReader | None,
    file: JsonObject,
    position: int,
    length: int,
    *,
    decode: bool = True,
) -> JsonObject:
    """The bytes of the record, or the reason why they are not shown."""
    if reader is None:
        return {"state": "no_evidence", "reason": "no directory with the evidence is named"}
    file_id = file["file_id"]
    try:
        frame = read_frame(connection, reader, file_id, position) if decode else None
        if frame is not None:
            return _describe_frame(connection, file, frame)
        raw = read(connection, reader, file_id, position, DEFAULT_LIMIT)
    except ReadRefused as error:
        return {"state": "refused", "reason": str(error)}
    if raw is None:
        return {"state": "end", "reason": "the file ends here"}
    return {
        "state": "raw",
        "reason": _why_no_record(raw) if decode else None,
        "length": len(raw.data),
        "proven": raw.is_verified,
        "grown": raw.has_file_grown,
        "hex": raw.data[:length].hex(),
        "start": position,
        "end": position + len(raw.data[:length]),
        "fields": _describe_partial_fields(raw) if decode else [],
    }


def _describe_partial_fields(raw: Excerpt) -> list[JsonObject]:
    """The fields of an incomplete record. Empty if the bytes are not the start of a record."""
    # The four bytes after the length prefix must be the magic of a known record format.
    if not raw.file.segment or raw.data[4:8] not in {codec.MAGIC, *LAYOUTS}:
        return []
    fields = [_describe_field(item, raw.data) for item in fields_of(raw.data)]
    if len(raw.data) < raw.file.size - raw.position and fields[-1]["name"].endswith("cut off"):
        fields.pop()  # the file continues after the end of the excerpt
    return fields


def _why_no_record(raw: Excerpt) -> str | None:
    """Explain why these bytes of a segment are no complete record. ``None`` for other files."""
    if not raw.file.segment:
        return None
    remaining = raw.file.size - raw.position
    if remaining < 4:
        return f"only {remaining} bytes are left, too few for the length of a record"
    length = int.from_bytes(raw.data[:4], "big")
    if not length:
        return "the length of a record cannot be 0"
    if length > codec.MAX_RECORD_BYTES:
        return f"{length:,} cannot be the length of a record; {codec.MAX_RECORD_BYTES:,} can"
    return f"a record of {length:,} bytes was begun, and {remaining - 4:,} bytes are left"


def _describe_frame(connection: SqlConnection, file: JsonObject, frame: Excerpt) -> JsonObject:
    """Describe the bytes of a complete record: its format, its fields, and its decoded form."""
    topic, partition = file["topic"] or "", file["partition"]
    try:
        result = decode_any(
            frame.data[4:],
            topic.encode("utf-8", "surrogateescape"),
            partition if isinstance(partition, int) else -1,
        )
        generation, decoded, reason = (
            result.generation,
            result.extended_record or result.record,
            None,
        )
    except FormatError as error:
        generation, decoded, reason = None, None, f"{error.code}: {error}"
    # The oldest upstream release stored no offsets, so take the one that the build counted.
    if decoded is not None:
        decoded = with_counted_offset(
            connection, file["file_id"], frame.position, frame.data[4:], decoded
        )
    unversioned = generation == "unversioned"
    return {
        "state": "record",
        "reason": reason,
        "length": len(frame.data),
        "proven": frame.is_verified,
        "grown": frame.has_file_grown,
        "hex": frame.data[:DEFAULT_LIMIT].hex(),
        "generation": generation,
        "fields": [
            _describe_field(item, frame.data)
            for item in fields_of(frame.data, unversioned=unversioned)
        ],
        "decoded": _describe_decoded(decoded) if decoded else None,
    }


def _describe_decoded(record: codec.Record) -> JsonObject:
    fields: JsonObject = json.loads(as_json(record, DEFAULT_LIMIT))
    return fields | {"payload": payloads.excerpt(record.payload, limit=DEFAULT_LIMIT)}


def _describe_field(item: Field, frame: bytes) -> JsonObject:
    value: Any = item.value
    if item.name == "payload" and not item.is_cut:
        value = payloads.excerpt(value, limit=_FIELD_BYTES)
    elif isinstance(value, bytes):
        value = value[:_FIELD_BYTES].decode("utf-8", "surrogateescape")
    raw = frame[item.start : min(item.end, item.start + _FIELD_BYTES)]
    return {
        "name": f"{item.name}, cut off" if item.is_cut else item.name,
        "start": item.start,
        "end": item.end,
        "raw": raw.hex(),
        "value": value,
    }
