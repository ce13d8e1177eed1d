"""Read the records that transactions have staged, for the pages of transactions and search hits.

A *staged* record is stored in the transaction journal until its transaction is decided. The
database lists these records. Their payloads are decoded from the journal file, if the server can
read the log directory (``reader``).

A *frame* is one entry of the journal. A record is identified by the ``position`` of its frame, and
by ``item``, its index in the frame. A decoded frame (``envelope``) has either the whole state of a
transaction, or a ``delta`` to the previous state.
"""

from itertools import groupby
from typing import Final

from cursus.catalogue.findings import FormatError
from cursus.formats.metadata import journal
from cursus.replay.checks.journal_scan import VERSIONS
from inspect_db.db.record_reader import (
    DEFAULT_LIMIT,
    EvidenceReader,
    ReadRefused,
    SqlConnection,
    read,
)
from inspect_db.pages import LIST_LIMIT, JsonObject, fetch_all, fetch_int, fetch_one
from inspect_db.pages.records import payloads
from inspect_db.schema.coverage import why_no_staged_records
from inspect_db.values import SqlName

#: Maximum number of bytes of the journal that are decoded for one list.
MAX_DECODED_BYTES: Final = 4 << 20
COLUMNS: Final = (
    "transactional_id, producer_epoch, topic, partition, key, payload, payload_bytes, outcome, "
    "in_log, after_damage, file_id, position, item"
)
_CHANGED: Final = "the journal has changed since the database was built"
_NO_RECORDS: Final = "The database has no records. Build it again with --records all."


def list_staged_records(
    connection: SqlConnection, reader: EvidenceReader | None, transactional_id: SqlName
) -> JsonObject:
    """The newest staged records of a transactional ID, or the ``reason`` why they are unknown."""
    if problem := why_no_staged_records(connection):
        return {"reason": problem}
    if fetch_int(connection, "select records <> 'all' from build"):
        return {"reason": _NO_RECORDS}
    source = "from staged_records where transactional_id = ?"
    sql = f"select {COLUMNS} {source} order by position desc, item desc limit {LIST_LIMIT}"
    return {
        "items": with_payloads(connection, reader, fetch_all(connection, sql, (transactional_id,))),
        "items_total": fetch_int(connection, f"select count(*) {source}", (transactional_id,)),
        "has_evidence": reader is not None,
    }


def with_payloads(
    connection: SqlConnection, reader: EvidenceReader | None, items: list[JsonObject]
) -> list[JsonObject]:
    """Set the ``payload`` of each record, or say in ``refused`` why it cannot be shown."""
    if reader is None:
        return payloads.with_payloads(connection, None, items)
    bytes_left = MAX_DECODED_BYTES
    sql = (
        "select file_id, position, length, producer_epoch, revision from journal_frames "
        "where position = ?"
    )
    ordered = sorted(items, key=lambda item: -item["position"])
    for position, frame_items in groupby(ordered, key=lambda item: item["position"]):
        frame = fetch_one(connection, sql, (position,)) or {}
        try:
            envelope, _ = _decode_frame(connection, reader, frame, bytes_left)
            records = journal.list_records_of_frame(envelope)
        except (ReadRefused, FormatError) as error:
            for item in frame_items:
                item |= {"payload": None, "refused": str(error)}
            continue
        bytes_left -= frame["length"]
        for item in frame_items:
            item |= {"payload": _describe_record(records[item["item"]])["payload"], "refused": None}
    return items


def describe_frame_content(
    connection: SqlConnection,
    reader: EvidenceReader | None,
    frame: JsonObject,
    max_bytes: int = MAX_DECODED_BYTES,
    start: int = 0,
) -> JsonObject:
    """What a journal frame has staged, or the ``reason`` why this is not shown.

    The list of records omits the first ``start``.
    """
    if reader is None:
        return {"reason": "the server has no log directory"}
    try:
        envelope, payload = _decode_frame(connection, reader, frame, max_bytes)
    except (ReadRefused, FormatError) as error:
        return {"reason": str(error)}
    records = journal.list_records_of_frame(envelope)
    offsets = envelope.transaction.offsets if envelope.transaction else ()
    if envelope.delta:
        offsets = envelope.delta["offsets_append"]
    start = start if start < len(records) else 0
    return {
        "records": [
            _describe_record(records[index]) for index in range(start, len(records))[:LIST_LIMIT]
        ],
        "records_skipped": start,
        "records_total": len(records),
        "offsets": [
            {"group_name": offset.group, "topic": offset.topic, "partition": offset.partition}
            | {"committed_offset": offset.offset}
            for offset, _ in zip(offsets, range(LIST_LIMIT), strict=False)
        ],
        "offsets_total": len(offsets),
        "json": payloads.excerpt(payload, limit=DEFAULT_LIMIT),
        "is_json_cut": len(payload) > DEFAULT_LIMIT,
    }


def _decode_frame(
    connection: SqlConnection, reader: EvidenceReader, frame: JsonObject, max_bytes: int
) -> tuple[journal.Envelope, bytes]:
    """Read and decode a frame. Raises :class:`ReadRefused` or :class:`FormatError`."""
    if frame["length"] > max_bytes:
        raise ReadRefused("the frame is too large for this page; `inspect-db dump` prints it")
    excerpt = read(connection, reader, frame["file_id"], frame["position"], frame["length"])
    data = excerpt.data if excerpt else b""
    # The payload is between a 4-byte length and a 4-byte checksum.
    payload = data[4:-4]
    if not payload or journal.checksum(payload) != int.from_bytes(data[-4:], "big"):
        raise ReadRefused(_CHANGED)
    # Profile B accepts every known version of the payload.
    envelope = journal.decode(payload, versions=VERSIONS["B"])
    state = envelope.delta["metadata"] if envelope.delta else envelope.transaction
    if state and (state.epoch, state.revision) != (frame["producer_epoch"], frame["revision"]):
        raise ReadRefused(_CHANGED)
    return envelope, payload


def _describe_record(item: journal.StagedRecord) -> JsonObject:
    payload = item.message.payload.encode("utf-8", "surrogatepass")
    return {
        "topic": item.topic,
        "partition": item.partition,
        "key": item.message.key or None,
        "payload": payloads.excerpt(payload),
        "payload_bytes": len(payload),
        "refused": None,
    }
