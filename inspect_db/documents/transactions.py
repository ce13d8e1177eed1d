"""The JSON documents for transactions: the list, the history of an ID, and a journal frame."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from cursus.findings import FormatError
from cursus.formats import transaction_journal as journal
from cursus.replay.checks.journal_scan import VERSIONS
from inspect_db.documents import LINES, Object, findings_where, first, objects, payloads, total
from inspect_db.documents.listing import Choice, Listing, paged
from inspect_db.reading import DEFAULT_LIMIT, EvidenceReader, ReadRefused, Rows, read
from inspect_db.values import SqlName, SqlNumber, from_name, name, number

#: Maximum number of bytes of the journal that are decoded for one page.
DECODED: Final = 4 << 20
#: Consumers that read only committed records stop at the first record with such an outcome.
_BLOCKS: Final = "outcome in ('undecided', 'committing')"
_UNFINISHED: Final = "state not in ('committed', 'aborted')"
_STATE: Final = (
    "transactional_id, producer, producer_epoch, revision, state, expired, began_at, changed_at, "
    "after_damage, staged_records, staged_offsets"
)
_LIST: Final = Listing(
    _STATE,
    "transactions",
    searched="transactional_id",
    key="changed_at desc, transactional_id",
    sorts={
        "state": f"iif({_UNFINISHED}, 0, 1)",
        "name": "transactional_id",
        "-changed": "changed_at",
        "-records": "staged_records",
    },
    filters={"unfinished": _UNFINISHED}
    | {state: f"state = '{state}'" for state in ("committed", "aborted")},
)


def transactions(rows: Rows, choice: Choice) -> Object:
    """A page of transactional IDs, and the partitions that are blocked."""
    return _LIST.read(rows, choice) | blocking(rows)


def blocking(rows: Rows, where: str = "1", values: Iterable[SqlName | SqlNumber] = ()) -> Object:
    """The records of transactions at which read-committed consumers have to wait."""
    source = f"from transaction_partitions where {_BLOCKS} and {where}"
    values = tuple(values)
    return {
        "blocking": objects(
            rows,
            "select transactional_id, producer_epoch, topic, partition, outcome, first_offset, "
            f"written_records {source} order by topic, partition, first_offset limit {LINES}",
            values,
        ),
        "blocking_total": total(rows, f"select count(*) {source}", values),
    }


def transaction(
    rows: Rows, reader: EvidenceReader | None, which: SqlName, page: int
) -> Object | None:
    """The history of a transactional ID, or ``None`` if neither the journal nor a log has it."""
    key = (which,)
    frames, written = (
        total(rows, f"select count(*) from {table} where transactional_id = ?", key)
        for table in ("journal_frames", "transaction_partitions")
    )
    if not frames and not written:
        return None
    position = paged(page, frames, LINES)
    history = objects(
        rows,
        "select file_id, position, length, kind, state, producer_epoch, revision, updated_at, "
        "after_damage from journal_frames where transactional_id = ? "
        f"order by position desc limit {LINES} offset {position['skipped']}",
        key,
    )
    left = DECODED
    for item in history:
        item["content"] = content(rows, reader, item, most=left)
        left -= item["length"] if "records" in item["content"] else 0
        item["content"].pop("json", None)
    held = blocking(rows, "transactional_id = ?", key)
    return {
        "transactional_id": from_name(which),
        "last": first(rows, f"select {_STATE} from transactions where transactional_id = ?", key),
        "frames": history,
        "frames_total": frames,
        **position,
        "parts": objects(
            rows,
            "select producer_epoch, topic, partition, outcome, written_records, first_offset, "
            "last_offset, marker, marker_offset, staged_records, staged_offsets "
            "from transaction_partitions where transactional_id = ? "
            f"order by producer_epoch desc, topic, partition limit {LINES}",
            key,
        ),
        "parts_total": written,
        "offsets": objects(
            rows,
            "select group_name, topic, partition, committed_offset from staged_offsets "
            f"where transactional_id = ? order by item limit {LINES}",
            key,
        ),
        **held,
        "blocking": [item | _waiting(rows, item) for item in held["blocking"]],
        **findings_where(
            rows, "json_valid(f.detail) and json_extract(f.detail, '$.transactional_id') = ?", key
        ),
    }


def _waiting(rows: Rows, blocked: Object) -> Object:
    """The end of a blocked partition, and the groups that have not passed the blocking record."""
    address = (name(blocked["topic"]), number(blocked["partition"]))
    end = first(rows, "select log_end from partitions where topic = ? and partition = ?", address)
    groups = objects(
        rows,
        "select group_name from committed_offsets where topic = ? and partition = ? "
        "and committed_offset <= ? limit 6",
        (*address, number(blocked["first_offset"])),
    )
    return (end or {"log_end": None}) | {"groups": groups[:5], "more_groups": len(groups) > 5}


def content(
    rows: Rows, reader: EvidenceReader | None, frame: Object, most: int = DECODED
) -> Object:
    """What a journal frame has staged, or the ``reason`` why this is not shown."""
    if reader is None:
        return {"reason": "the server has no log directory"}
    if frame["length"] > most:
        return {"reason": "the frame is too large for this page; `inspect-db dump` prints it"}
    try:
        found = read(rows, reader, frame["file_id"], frame["position"], frame["length"])
        data = found.data if found else b""
        payload = data[4:-4]
        if not payload or journal.checksum(payload) != int.from_bytes(data[-4:], "big"):
            return {"reason": _CHANGED}
        envelope = journal.decode(payload, versions=VERSIONS["B"])
    except (ReadRefused, FormatError) as error:
        return {"reason": str(error)}
    state = envelope.delta["metadata"] if envelope.delta else envelope.transaction
    if state and (state.epoch, state.revision) != (frame["producer_epoch"], frame["revision"]):
        return {"reason": _CHANGED}
    records, offsets = (state.messages, state.offsets) if state else ((), ())
    if envelope.delta:
        records, offsets = envelope.delta["messages_append"], envelope.delta["offsets_append"]
    return {
        "records": [_staged(item) for item, _ in zip(records, range(LINES), strict=False)],
        "records_total": len(records),
        "offsets": [
            {"group_name": it.group, "topic": it.topic, "partition": it.partition}
            | {"committed_offset": it.offset}
            for it, _ in zip(offsets, range(LINES), strict=False)
        ],
        "offsets_total": len(offsets),
        "json": payload[:DEFAULT_LIMIT].decode("utf-8", "surrogateescape"),
    }


_CHANGED: Final = "the journal has changed since the database was built"


def _staged(item: journal.StagedRecord) -> Object:
    payload = item.message.payload.encode("utf-8", "surrogatepass")
    return {
        "topic": item.topic,
        "partition": item.partition,
        "key": item.message.key or None,
        "payload": payloads.excerpt(payload),
        "payload_bytes": len(payload),
        "refused": None,
    }
