"""The records that transactions have staged in the journal, with their payloads."""

from __future__ import annotations

from itertools import groupby
from typing import Final

from cursus.findings import FormatError
from cursus.formats.metadata import journal as journal
from cursus.replay.checks.journal_scan import VERSIONS
from inspect_db.db.record_reader import DEFAULT_LIMIT, EvidenceReader, ReadRefused, Rows, read
from inspect_db.pages import LINES, Object, first, objects, payloads, total
from inspect_db.schema.coverage import journal_lack
from inspect_db.values import SqlName

#: Maximum number of bytes of the journal that are decoded for one list.
DECODED: Final = 4 << 20
COLUMNS: Final = (
    "transactional_id, producer_epoch, topic, partition, key, payload, payload_bytes, outcome, "
    "in_log, after_damage, file_id, position, item"
)
_CHANGED: Final = "the journal has changed since the database was built"
_UNLISTED: Final = "The database has no records. Build it again with --records all."


def of_transaction(rows: Rows, reader: EvidenceReader | None, which: SqlName) -> Object:
    """The newest staged records of a transactional ID, or the ``reason`` why they are unknown."""
    if lack := journal_lack(rows):
        return {"reason": lack}
    if total(rows, "select records <> 'all' from build"):
        return {"reason": _UNLISTED}
    source = "from staged_records where transactional_id = ?"
    sql = f"select {COLUMNS} {source} order by position desc, item desc limit {LINES}"
    return {
        "items": with_payloads(rows, reader, objects(rows, sql, (which,))),
        "items_total": total(rows, f"select count(*) {source}", (which,)),
        "has_evidence": reader is not None,
    }


def with_payloads(rows: Rows, reader: EvidenceReader | None, items: list[Object]) -> list[Object]:
    """Set the ``payload`` of each record, or say in ``refused`` why it cannot be shown."""
    if reader is None:
        return payloads.with_payloads(rows, None, items)
    left = DECODED
    sql = (
        "select file_id, position, length, producer_epoch, revision from journal_frames "
        "where position = ?"
    )
    ordered = sorted(items, key=lambda item: -item["position"])
    for position, same in groupby(ordered, key=lambda item: item["position"]):
        frame = first(rows, sql, (position,)) or {}
        try:
            records = journal.records_in(_decoded(rows, reader, frame, left)[0])
        except (ReadRefused, FormatError) as error:
            for item in same:
                item |= {"payload": None, "refused": str(error)}
            continue
        left -= frame["length"]
        for item in same:
            item |= {"payload": _record(records[item["item"]])["payload"], "refused": None}
    return items


def content(
    rows: Rows, reader: EvidenceReader | None, frame: Object, most: int = DECODED, start: int = 0
) -> Object:
    """What a journal frame has staged, or the ``reason`` why this is not shown.

    The list of records omits the first ``start``.
    """
    if reader is None:
        return {"reason": "the server has no log directory"}
    try:
        envelope, payload = _decoded(rows, reader, frame, most)
    except (ReadRefused, FormatError) as error:
        return {"reason": str(error)}
    records = journal.records_in(envelope)
    offsets = envelope.transaction.offsets if envelope.transaction else ()
    if envelope.delta:
        offsets = envelope.delta["offsets_append"]
    start = start if start < len(records) else 0
    return {
        "records": [_record(records[at]) for at in range(start, len(records))[:LINES]],
        "records_skipped": start,
        "records_total": len(records),
        "offsets": [
            {"group_name": it.group, "topic": it.topic, "partition": it.partition}
            | {"committed_offset": it.offset}
            for it, _ in zip(offsets, range(LINES), strict=False)
        ],
        "offsets_total": len(offsets),
        "json": payload[:DEFAULT_LIMIT].decode("utf-8", "surrogateescape"),
    }


def _decoded(
    rows: Rows, reader: EvidenceReader, frame: Object, most: int
) -> tuple[journal.Envelope, bytes]:
    """A frame and its payload. Raises :class:`ReadRefused` or :class:`FormatError`."""
    if frame["length"] > most:
        raise ReadRefused("the frame is too large for this page; `inspect-db dump` prints it")
    found = read(rows, reader, frame["file_id"], frame["position"], frame["length"])
    data = found.data if found else b""
    payload = data[4:-4]
    if not payload or journal.checksum(payload) != int.from_bytes(data[-4:], "big"):
        raise ReadRefused(_CHANGED)
    envelope = journal.decode(payload, versions=VERSIONS["B"])
    state = envelope.delta["metadata"] if envelope.delta else envelope.transaction
    if state and (state.epoch, state.revision) != (frame["producer_epoch"], frame["revision"]):
        raise ReadRefused(_CHANGED)
    return envelope, payload


def _record(item: journal.StagedRecord) -> Object:
    payload = item.message.payload.encode("utf-8", "surrogatepass")
    return {
        "topic": item.topic,
        "partition": item.partition,
        "key": item.message.key or None,
        "payload": payloads.excerpt(payload),
        "payload_bytes": len(payload),
        "refused": None,
    }
