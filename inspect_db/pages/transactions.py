"""The JSON documents for transactions: the list, the history of an ID, and a journal frame."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from inspect_db.db.record_reader import EvidenceReader, Rows
from inspect_db.pages import LINES, Object, findings_where, first, objects, staged_records, total
from inspect_db.pages.pagination import Choice, Listing, paged
from inspect_db.values import SqlName, SqlNumber, from_name, name, number

#: Consumers that read only committed records stop at the first record with such an outcome.
_BLOCKS: Final = "outcome in ('undecided', 'committing')"
_UNFINISHED: Final = "state not in ('committed', 'aborted')"
#: What the last frame has decided. An initialisation is stored as an abort, but is seldom one.
_OUTCOME: Final = "(select outcome from journal_frames where position = transactions.position)"
_STATE: Final = (
    "transactional_id, producer, producer_epoch, revision, state, expired, began_at, changed_at, "
    f"after_damage, staged_records, staged_offsets, initialisation, {_OUTCOME} as outcome"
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
    filters={
        "unfinished": _UNFINISHED,
        "committed": "state = 'committed'",
        "aborted": f"state = 'aborted' and (initialisation is not 1 or {_OUTCOME} is not null)",
        "initialised": "initialisation = 1",
    },
)


def transactions(rows: Rows, choice: Choice) -> Object:
    """A page of transactional IDs, and the partitions that are blocked."""
    return _LIST.read(rows, choice) | blocking(rows)


def earlier_aborts(rows: Rows) -> int:
    """The number of aborts that the list lacks, because their ID has a later state."""
    return total(
        rows,
        "select count(*) from journal_frames where outcome = 'aborted' "
        "and position not in (select position from transactions)",
    )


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
    rows: Rows, reader: EvidenceReader | None, which: SqlName, page: int, *, records: bool = True
) -> Object | None:
    """The history of a transactional ID, or ``None`` if neither the journal nor a log has it.

    For a reader who may not view ``records``, ``staged`` is null.
    """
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
        "after_damage, initialisation, outcome from journal_frames where transactional_id = ? "
        f"order by position desc limit {LINES} offset {position['skipped']}",
        key,
    )
    left = staged_records.DECODED
    for item in history:
        item["content"] = staged_records.content(rows, reader, item, most=left)
        left -= item["length"] if "records" in item["content"] else 0
        item["content"].pop("json", None)
    held = blocking(rows, "transactional_id = ?", key)
    return {
        "transactional_id": from_name(which),
        "last": first(rows, f"select {_STATE} from transactions where transactional_id = ?", key),
        "staged": staged_records.of_transaction(rows, reader, which) if records else None,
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
