"""Create the JSON documents for the list of transactions, and for one transactional ID.

The transaction journal has one *frame* for each change of state. An undecided transaction *blocks*
a partition: read-committed consumers cannot get past its first record.

*Staged* records and offsets are stored in the journal until their transaction is decided. An
*initialisation* is the frame that gives a producer its epoch. A frame is ``after_damage`` if it
follows a damaged part of the journal, so that no broker reads it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from inspect_db.db.record_reader import EvidenceReader, SqlConnection
from inspect_db.pages import (
    LIST_LIMIT,
    JsonObject,
    fetch_all,
    fetch_int,
    fetch_one,
    list_findings_where,
    staged_records,
)
from inspect_db.pages.pagination import Listing, ListOptions, locate_page
from inspect_db.values import SqlName, SqlNumber, from_name, to_sql_name, to_sql_number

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


def list_transactions(connection: SqlConnection, options: ListOptions) -> JsonObject:
    """A page of transactional IDs, and the partitions that are blocked."""
    return _LIST.read(connection, options) | list_blocking(connection)


def count_earlier_aborts(connection: SqlConnection) -> int:
    """Count the aborts that the list does not show, because their ID has a later state."""
    return fetch_int(
        connection,
        "select count(*) from journal_frames where outcome = 'aborted' "
        "and position not in (select position from transactions)",
    )


def list_blocking(
    connection: SqlConnection, where: str = "1", values: Iterable[SqlName | SqlNumber] = ()
) -> JsonObject:
    """The records of transactions at which read-committed consumers have to wait."""
    source = f"from transaction_partitions where {_BLOCKS} and {where}"
    values = tuple(values)
    return {
        "blocking": fetch_all(
            connection,
            "select transactional_id, producer_epoch, topic, partition, outcome, first_offset, "
            f"written_records {source} order by topic, partition, first_offset limit {LIST_LIMIT}",
            values,
        ),
        "blocking_total": fetch_int(connection, f"select count(*) {source}", values),
    }


def describe_transaction(
    connection: SqlConnection,
    reader: EvidenceReader | None,
    transactional_id: SqlName,
    page: int,
    *,
    records: bool = True,
) -> JsonObject | None:
    """The history of a transactional ID, or ``None`` if neither the journal nor a log has it.

    For a user who may not view ``records``, ``staged`` is null.
    """
    key = (transactional_id,)
    frame_count, partition_count = (
        fetch_int(connection, f"select count(*) from {table} where transactional_id = ?", key)
        for table in ("journal_frames", "transaction_partitions")
    )
    if not frame_count and not partition_count:
        return None
    page_info = locate_page(page, frame_count, LIST_LIMIT)
    history = fetch_all(
        connection,
        "select file_id, position, length, kind, state, producer_epoch, revision, updated_at, "
        "after_damage, initialisation, outcome from journal_frames where transactional_id = ? "
        f"order by position desc limit {LIST_LIMIT} offset {page_info['skipped']}",
        key,
    )
    bytes_left = staged_records.MAX_DECODED_BYTES
    for item in history:
        item["content"] = staged_records.describe_frame_content(
            connection, reader, item, max_bytes=bytes_left
        )
        bytes_left -= item["length"] if "records" in item["content"] else 0
        item["content"].pop("json", None)
    blocked = list_blocking(connection, "transactional_id = ?", key)
    return {
        "transactional_id": from_name(transactional_id),
        "last": fetch_one(
            connection, f"select {_STATE} from transactions where transactional_id = ?", key
        ),
        "staged": staged_records.list_staged_records(connection, reader, transactional_id)
        if records
        else None,
        "frames": history,
        "frames_total": frame_count,
        **page_info,
        "parts": fetch_all(
            connection,
            "select producer_epoch, topic, partition, outcome, written_records, first_offset, "
            "last_offset, marker, marker_offset, staged_records, staged_offsets "
            "from transaction_partitions where transactional_id = ? "
            f"order by producer_epoch desc, topic, partition limit {LIST_LIMIT}",
            key,
        ),
        "parts_total": partition_count,
        "offsets": fetch_all(
            connection,
            "select group_name, topic, partition, committed_offset from staged_offsets "
            f"where transactional_id = ? order by item limit {LIST_LIMIT}",
            key,
        ),
        **blocked,
        "blocking": [item | _find_waiting_groups(connection, item) for item in blocked["blocking"]],
        **list_findings_where(
            connection,
            "json_valid(f.detail) and json_extract(f.detail, '$.transactional_id') = ?",
            key,
        ),
    }


def _find_waiting_groups(connection: SqlConnection, blocked: JsonObject) -> JsonObject:
    """The end of a blocked partition, and the groups that have not passed the blocking record."""
    topic_partition = (to_sql_name(blocked["topic"]), to_sql_number(blocked["partition"]))
    end = fetch_one(
        connection,
        "select log_end from partitions where topic = ? and partition = ?",
        topic_partition,
    )
    groups = fetch_all(
        connection,
        "select group_name from committed_offsets where topic = ? and partition = ? "
        "and committed_offset <= ? limit 6",
        (*topic_partition, to_sql_number(blocked["first_offset"])),
    )
    return (end or {"log_end": None}) | {"groups": groups[:5], "more_groups": len(groups) > 5}
