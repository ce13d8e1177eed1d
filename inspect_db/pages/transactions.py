"""Create the JSON documents for the list of transactions, and for one transactional ID.

The transaction journal has one *frame* for each change of state. An undecided transaction *blocks*
a partition: read-committed consumers cannot get past its first record.

*Staged* records and offsets are stored in the journal until their transaction is decided. An
*initialisation* is the frame that gives a producer its epoch. A frame is ``after_damage`` if it
follows a damaged part of the journal, so that no broker reads it.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from inspect_db.check.judgement import read_incomplete_transactions
from inspect_db.db.record_reader import EvidenceReader, SqlConnection
from inspect_db.pages import (
    LIST_LIMIT,
    JsonObject,
    fetch_all,
    fetch_int,
    fetch_one,
    list_findings_where,
)
from inspect_db.pages.pagination import Listing, ListOptions, locate_page
from inspect_db.pages.records import staged_records
from inspect_db.pages.typed_rows import fetch_rows, list_columns, to_json_rows
from inspect_db.schema.unrecorded import is_unrecorded
from inspect_db.values import SqlName, SqlNumber, from_name, to_sql_name, to_sql_number

#: Consumers that read only committed records stop at the first record with such an outcome.
_BLOCKS: Final = "outcome in ('undecided', 'committing')"
_UNFINISHED: Final = "state not in ('committed', 'aborted')"
#: What the last frame has decided. An initialisation is stored as an abort, but is seldom one.
_OUTCOME: Final = "(select outcome from journal_frames where position = transactions.position)"
_LAST_STATES: Final = f"(select *, {_OUTCOME} as outcome from transactions)"
_OF_ID: Final = "where transactional_id = ?"
_MAX_WAITING_GROUPS: Final = 5


class LastState(msgspec.Struct):
    """The last frame of a transactional ID."""

    transactional_id: str
    producer: str
    producer_epoch: int
    revision: int
    state: str
    expired: int
    began_at: str | None
    changed_at: str | None
    after_damage: int
    staged_records: int
    staged_offsets: int
    initialisation: int | None
    outcome: str | None


class Frame(msgspec.Struct):
    """A frame of the journal. ``content`` has its staged records, or why they are not shown."""

    file_id: int
    position: int
    length: int
    kind: str
    state: str
    producer_epoch: int
    revision: int
    updated_at: str | None
    after_damage: int
    initialisation: int | None
    outcome: str | None
    content: JsonObject = {}


class PartitionPart(msgspec.Struct):
    """What one epoch has written to a partition, or has staged for it."""

    producer_epoch: int
    topic: str
    partition: int
    outcome: str
    written_records: int
    first_offset: int | None
    last_offset: int | None
    marker: str | None
    marker_offset: int | None
    staged_records: int | None
    staged_offsets: int | None


class StagedOffset(msgspec.Struct):
    """An offset that counts when its transaction commits."""

    group_name: str
    topic: str
    partition: int
    committed_offset: int


class BlockingRecords(msgspec.Struct):
    """The records of an undecided transaction in one partition."""

    transactional_id: str
    producer_epoch: int
    topic: str
    partition: int
    outcome: str
    first_offset: int
    written_records: int


class BlockedPartition(BlockingRecords):
    """The same, with the first groups that have not passed these records."""

    log_end: int | None = None
    groups: list[JsonObject] = []
    more_groups: bool = False


_LIST: Final = Listing(
    list_columns(LastState),
    _LAST_STATES,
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
        "aborted": "state = 'aborted' and (initialisation is not 1 or outcome is not null)",
        "initialised": "initialisation = 1",
    },
)


def list_transactions(connection: SqlConnection, options: ListOptions) -> JsonObject:
    """A page of transactional IDs, and the partitions that are blocked."""
    return _LIST.read(connection, options) | list_blocking(connection)


def list_incomplete(
    connection: SqlConnection, transactional_id: SqlName | None = None
) -> JsonObject:
    """The transactions of one ID, or of all, that have lost records. Others may be ``unknown``."""
    where, values = "transactional_id = coalesce(?, transactional_id)", (transactional_id,)
    count = "select count(*) from incomplete_transactions where"
    named = read_incomplete_transactions(connection, where, values, LIST_LIMIT)
    return {
        "incomplete": list(map(msgspec.to_builtins, named)),
        "incomplete_total": fetch_int(connection, f"{count} {where}", values),
        "incomplete_unknown": bool(fetch_int(connection, f"{count} certainty = 'unknown'")),
        "incomplete_examined": not is_unrecorded(connection, "incomplete transactions"),
    }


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
    rows, total = _read_blocking(connection, BlockingRecords, where, tuple(values))
    return {"blocking": to_json_rows(rows), "blocking_total": total}


def _read_blocking[Blocking: BlockingRecords](
    connection: SqlConnection, row_type: type[Blocking], where: str, values: Sequence[object]
) -> tuple[list[Blocking], int]:
    """Return the first rows, and the number of all."""
    # A later upstream release also writes to ``__consumer_offsets``, which has no consumers.
    source = f"transaction_partitions where {_BLOCKS} and topic <> '__consumer_offsets' and {where}"
    first = f"{source} order by topic, partition, first_offset limit {LIST_LIMIT}"
    total = fetch_int(connection, f"select count(*) from {source}", values)
    return fetch_rows(connection, row_type, first, values), total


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
    frames = _read_frames(connection, reader, transactional_id, skip=page_info["skipped"])
    last = fetch_rows(connection, LastState, f"{_LAST_STATES} {_OF_ID}", key)
    parts = fetch_rows(
        connection,
        PartitionPart,
        f"transaction_partitions {_OF_ID} "
        f"order by producer_epoch desc, topic, partition limit {LIST_LIMIT}",
        key,
    )
    offsets = fetch_rows(
        connection, StagedOffset, f"staged_offsets {_OF_ID} order by item limit {LIST_LIMIT}", key
    )
    blocked, blocked_count = _read_blocking(
        connection, BlockedPartition, "transactional_id = ?", key
    )
    for partition in blocked:
        _add_waiting_groups(connection, partition)
    return {
        "transactional_id": from_name(transactional_id),
        "last": to_json_rows(last)[0] if last else None,
        "staged": staged_records.list_staged_records(connection, reader, transactional_id)
        if records
        else None,
        "frames": to_json_rows(frames),
        "frames_total": frame_count,
        **page_info,
        "parts": to_json_rows(parts),
        "parts_total": partition_count,
        "offsets": to_json_rows(offsets),
        "blocking": to_json_rows(blocked),
        "blocking_total": blocked_count,
        **list_findings_where(
            connection,
            "json_valid(f.detail) and json_extract(f.detail, '$.transactional_id') = ?",
            key,
        ),
    }


def _read_frames(
    connection: SqlConnection, reader: EvidenceReader | None, transactional_id: SqlName, skip: int
) -> list[Frame]:
    """Read one page of frames, the newest first. They share one limit of decoded bytes."""
    source = f"journal_frames {_OF_ID} order by position desc limit {LIST_LIMIT} offset {skip}"
    frames = fetch_rows(connection, Frame, source, (transactional_id,))
    bytes_left = staged_records.MAX_DECODED_BYTES
    for frame in frames:
        frame.content = staged_records.describe_frame_content(
            connection, reader, msgspec.structs.asdict(frame), max_bytes=bytes_left
        )
        bytes_left -= frame.length if "records" in frame.content else 0
        frame.content.pop("json", None)
    return frames


def _add_waiting_groups(connection: SqlConnection, blocked: BlockedPartition) -> None:
    """Add the end of the log, and the groups that have not passed the blocking record."""
    key = (to_sql_name(blocked.topic), to_sql_number(blocked.partition))
    where = "where topic = ? and partition = ?"
    if partition := fetch_one(connection, f"select log_end from partitions {where}", key):
        blocked.log_end = partition["log_end"]
    groups = fetch_all(
        connection,
        f"select group_name from committed_offsets {where} and committed_offset <= ? limit ?",
        (*key, to_sql_number(blocked.first_offset), _MAX_WAITING_GROUPS + 1),
    )
    blocked.groups = groups[:_MAX_WAITING_GROUPS]
    blocked.more_groups = len(groups) > _MAX_WAITING_GROUPS
