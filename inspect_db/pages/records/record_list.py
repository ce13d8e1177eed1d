"""Create the JSON document that lists the records of a partition, one page at a time.

The database indexes records only by their *location*: a segment file and a byte position. So a page
is read in three steps:

1. Convert the requested offset to a location, by bisecting the byte positions of a segment.
2. From there, list the byte range to read in each segment, forwards or (``newest``) backwards.
3. Query these ranges until the page is full. A search for a rare key could read the whole log, so
   it stops after ``MAX_SEARCHED`` records, and returns the location at which it can continue.

The view ``records`` has all columns. ``_record_rows`` is the table behind it, and is faster for
offsets and positions. ``reader`` reads payloads from the log directory.

The page also shows where offsets are lost. The table ``damage`` lists these ranges, and also
*unreachable* ones, whose records follow damage but are intact, and so are listed as usual.
``read_if_available`` returns ``None`` if the database was built without that table.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from inspect_db.db.record_reader import EvidenceReader, SqlConnection
from inspect_db.pages import LIST_LIMIT, JsonObject, fetch_all, fetch_one, read_if_available
from inspect_db.pages.records import payloads
from inspect_db.pages.records.time_filter import TimeFilter
from inspect_db.pages.time_span import ALL_TIMES, TimeSpan
from inspect_db.sql.notes.table_limits import UNDONE_RECORDS
from inspect_db.sql.scope import Scope
from inspect_db.values import SqlName, SqlNumber, from_name, to_sql_name, to_sql_number

#: A search examines about this many records for one page.
MAX_SEARCHED: Final = 400_000
#: A page has at most this many ranges of lost offsets.
_MAX_LOST_RANGES: Final = 4 * LIST_LIMIT
_UNLIMITED: Final = 1 << 62
#: A record that is out of order is looked for within these numbers of bytes of its expected
#: position.
_NEAR_BYTES, _FAR_BYTES = 1 << 10, 4 << 20
_COLUMNS: Final = (
    "record_offset, state, key, payload, payload_bytes, event_type, aggregate_version, producer, "
    "transactional_id, transaction_marker, file_id, position, length, appended_at"
)

#: The ID of a segment file, and a byte position in it.
RecordLocation = tuple[int, int]


@dataclass(frozen=True, slots=True)
class RecordSelection:
    """Which records to list.

    The list begins at ``location`` or at ``offset``. Without both, it begins at the start of the
    log, or with ``newest`` at its end. ``key``, ``transaction`` and ``span`` filter the records.
    """

    offset: int | None = None
    location: RecordLocation | None = None
    newest: bool = False
    key: SqlName | None = None
    transaction: SqlName | None = None
    #: Also list the lost offsets, which needs the table ``damage``?
    lost: bool = True
    span: TimeSpan = ALL_TIMES


def list_records(
    connection: SqlConnection,
    reader: EvidenceReader | None,
    topic: SqlName,
    partition: SqlNumber,
    selection: RecordSelection,
) -> JsonObject | None:
    """Some records of a partition, or ``None`` if the partition has no files.

    ``next`` is the location at which the list continues. ``searched_all`` is false if the list is
    short only because the search has stopped. ``lost`` has the lost offsets among the records.
    """
    # ``stored`` says whether the build has loaded the records of this topic.
    summary = fetch_one(
        connection,
        "select topic, partition, log_start, log_end, live_records, unreachable_records, "
        "data_records, unreachable_data_records, "
        "(select event_sourcing from topics where topic = ?1) as event_sourcing, "
        "(select records = 'all' or records = 'internal' and ?1 = '__consumer_offsets' "
        "from build) as stored "
        "from partitions where topic = ?1 and partition = ?2",
        (topic, partition),
    )
    if summary is None:
        return None
    byte_ranges = _iter_byte_ranges(
        connection, _list_segments(connection, topic, partition, selection.location), selection
    )
    times = TimeFilter(connection, selection.span)
    in_span = (
        (segment, start, end - 1)
        for segment, low, high in byte_ranges
        for start, end in times.clip(segment["file_id"], low, high + 1, backwards=selection.newest)
    )
    items, next_location = _read_page(connection, in_span, selection)
    shown_records = payloads.with_payloads(connection, reader, items[:LIST_LIMIT])
    lost_ranges = None
    if selection.lost:
        lost_ranges = read_if_available(
            lambda: _list_lost_ranges(connection, (topic, partition), items, selection)
        )
    span = Scope(since=selection.span.since, until=selection.span.until)
    undone = UNDONE_RECORDS.describe(connection, span)
    return summary | {
        "offset": selection.offset,
        "newest": selection.newest,
        "key": None if selection.key is None else from_name(selection.key),
        "transaction": None if selection.transaction is None else from_name(selection.transaction),
        "items": shown_records,
        "lost": lost_ranges and lost_ranges[:_MAX_LOST_RANGES],
        "more_lost": len(lost_ranges or ()) > _MAX_LOST_RANGES,
        "next": next_location and {"file_id": next_location[0], "position": next_location[1]},
        "searched_all": next_location is None or len(items) > LIST_LIMIT,
        "has_evidence": reader is not None,
        **times.describe(topic),
        "notes": [*filter(None, [undone]), *times.list_notes(topic, partition)],
    }


def _list_lost_ranges(
    connection: SqlConnection,
    topic_partition: tuple[SqlName, SqlNumber],
    items: list[JsonObject],
    selection: RecordSelection,
) -> list[JsonObject]:
    """List the ranges of lost offsets. ``before`` is the index of the record after each range.

    A range between two pages is on the first one. A filtered list gets the ranges of the whole
    partition, because the keys and times of lost records are unknown.
    """
    # ``items`` has one record more than the page shows. That record is where the page ends.
    offsets = [item["record_offset"] for item in items]
    start = selection.offset if selection.location is None else next(iter(offsets), None)
    end = offsets[LIST_LIMIT] if len(offsets) > LIST_LIMIT else None
    low, high = (end, start) if selection.newest else (start, end)
    if selection.key is not None or selection.transaction is not None or any(selection.span):
        low = high = None
    elif any(item["state"] == "deleted" for item in items):
        return []  # the page shows deleted segments, which are not part of the log
    elif selection.location and not items:
        return []  # without a record, the offset of the location is unknown
    losses = fetch_all(
        connection,
        "select kind, first_offset, last_offset, records from damage "
        "where topic = ? and partition = ? and kind in ('missing', 'damaged') "
        "and coalesce(last_offset >= ?, 1) and coalesce(first_offset <= ?, 1) "
        f"order by first_offset {'desc' if selection.newest else ''} limit {_MAX_LOST_RANGES + 1}",
        (
            *topic_partition,
            *(None if bound is None else to_sql_number(bound) for bound in (low, high)),
        ),
    )
    for loss in losses:
        # The indexes of the records that the page shows after this range, in either direction.
        later = (
            index
            for index, offset in enumerate(offsets[:LIST_LIMIT])
            if offset is not None and (offset < loss["first_offset"]) == selection.newest
        )
        loss["before"] = next(later, len(offsets[:LIST_LIMIT]))
    return losses


def _list_segments(
    connection: SqlConnection, topic: SqlName, partition: SqlNumber, location: RecordLocation | None
) -> list[JsonObject]:
    """The live segments by offset, or the deleted ones if ``location`` is in such a segment."""
    return fetch_all(
        connection,
        "select file_id, coalesce(first_offset, base_offset) as first_offset, last_offset, size, "
        "records from segments where topic = ? and partition = ? and records > 0 "
        "and state = coalesce((select state from segments where file_id = ?), 'live') "
        "order by 2, base_offset",
        (topic, partition, location and location[0]),
    )


def _iter_byte_ranges(
    connection: SqlConnection, segments: list[JsonObject], selection: RecordSelection
) -> Iterator[tuple[JsonObject, int, int]]:
    """Each segment to read, with the first and last byte position of the records to read in it."""
    location = selection.location
    if location is None and selection.offset is not None and segments:
        location = _locate_offset(connection, segments, selection.offset, newest=selection.newest)
    has_reached_start = location is None
    for segment in reversed(segments) if selection.newest else segments:
        low, high = 0, segment["size"]
        if location is not None and location[0] == segment["file_id"]:
            has_reached_start = True
            low, high = (0, min(location[1], high)) if selection.newest else (location[1], high)
        if has_reached_start and low <= high:
            yield segment, low, high


def _locate_offset(
    connection: SqlConnection, segments: Sequence[JsonObject], offset: int, *, newest: bool
) -> RecordLocation:
    """Find the record with this offset by bisection, or the gap in which it would be."""
    below = [item for item in segments if item["first_offset"] <= offset] or [segments[0]]
    # Segments can overlap, and unreachable records come after the last offset of a segment.
    segment = next((item for item in below if (item["last_offset"] or 0) >= offset), below[-1])
    low, high = 0, segment["size"]
    comparison = "<=" if newest else "<"
    while low < high:
        middle = (low + high) // 2
        row = connection.execute(
            f"select position, record_offset {comparison} ? from _record_rows "
            "where file_id = ? and position >= ? order by position limit 1",
            (to_sql_number(offset), segment["file_id"], middle),
        ).fetchone()
        position, is_before_target = row or (0, False)
        if is_before_target:
            low = position + 1
        else:
            high = middle
    # Going backwards, ``low`` is just past the position of the first record to list.
    location = segment["file_id"], low - 1 if newest else low
    return _find_out_of_order(connection, segments, location, offset) or location


def _find_out_of_order(
    connection: SqlConnection, segments: Sequence[JsonObject], expected: RecordLocation, offset: int
) -> RecordLocation | None:
    """Find a record that bisection has missed, because an older broker wrote it out of order."""
    for segment in segments:
        if segment["first_offset"] <= offset <= (segment["last_offset"] or 0):
            same_file = segment["file_id"] == expected[0]
            sql = "select position from _record_rows where file_id = ? and record_offset = ? and "
            middle = expected[1] if same_file else 0
            for distance in (_NEAR_BYTES, _FAR_BYTES):
                values = (
                    segment["file_id"],
                    to_sql_number(offset),
                    middle - distance,
                    middle + distance,
                )
                if row := connection.execute(
                    f"{sql}position between ? and ? limit 1", values
                ).fetchone():
                    return segment["file_id"], row[0]
    return None


def _read_page(
    connection: SqlConnection,
    byte_ranges: Iterator[tuple[JsonObject, int, int]],
    selection: RecordSelection,
) -> tuple[list[JsonObject], RecordLocation | None]:
    """Return one record more than a page shows, and the location at which the next page begins."""
    where, values = _filter_clause(selection)
    items: list[JsonObject] = []
    records_left = MAX_SEARCHED
    for segment, low, high in byte_ranges:
        file_id, average_bytes = segment["file_id"], max(segment["size"] // segment["records"], 1)
        if records_left <= 0:
            return items, (file_id, high if selection.newest else low)
        # SQL cannot limit the rows that it examines, so convert that limit to a byte range.
        max_bytes = records_left * average_bytes if where else _UNLIMITED
        exceeds_search_limit = high - low > max_bytes
        if exceeds_search_limit:
            low, high = (high - max_bytes, high) if selection.newest else (low, low + max_bytes)
        items += fetch_all(
            connection,
            f"select {_COLUMNS} from records where file_id = ?1 and position between ?2 and ?3 "
            f"{where} order by position {'desc' if selection.newest else ''} "
            f"limit {LIST_LIMIT + 1 - len(items)}",
            (file_id, low, high, *values),
        )
        if len(items) > LIST_LIMIT:
            return items, (file_id, items[-1]["position"])
        if exceeds_search_limit:
            return items, (file_id, low - 1 if selection.newest else high + 1)
        records_left -= (high - low) // average_bytes
    return items, None


def _filter_clause(selection: RecordSelection) -> tuple[str, list[Any]]:
    """Return the SQL conditions for the key and transaction, and their values.

    In the query of :func:`_read_page`, ``?1`` is the file, and ``?2`` and ``?3`` are the byte
    range.
    """
    conditions, values = [], []
    if selection.key is not None:
        # The subquery skips most records without looking up their headers, which is the slow part.
        conditions.append(
            "and key = ?4 and position in (select position from _record_rows where file_id = ?1 "
            "and position between ?2 and ?3 and key = ?4)"
        )
        values.append(selection.key)
    if selection.transaction is not None:
        conditions.append(f"and transactional_id = ?{4 + len(values)}")
        values.append(selection.transaction)
    return " ".join(conditions), values


def next_record(
    connection: SqlConnection, topic: SqlName, partition: SqlNumber, offset: int
) -> RecordLocation | None:
    """Find the first record from ``offset`` on. Transaction markers are skipped."""
    selection = RecordSelection(offset=offset)
    items, _ = _read_page(
        connection,
        _iter_byte_ranges(
            connection, _list_segments(connection, topic, partition, None), selection
        ),
        selection,
    )
    data = (item for item in items if item["transaction_marker"] is None)
    return next(((item["file_id"], item["position"]) for item in data), None)


def offset_at(connection: SqlConnection, location: RecordLocation) -> int | None:
    """Return the offset of the record at a location."""
    sql = "select record_offset from _record_rows where file_id = ? and position = ?"
    row = fetch_one(connection, sql, location)
    offset = None if row is None else row["record_offset"]
    return None if offset is None else int(offset)


def gap_before(
    connection: SqlConnection, record: JsonObject, requested: int | None
) -> JsonObject | None:
    """Describe the missing offsets before a record, or return ``None`` if there are none.

    If a user asks for offset 7, and 5 to 9 are missing, the browser is redirected to record 10 with
    ``requested`` = 7. That page then explains the gap. Its ``kind`` is ``None`` if no damage is
    known at offset 7.

    Anybody can edit the URL, so ``requested`` is ignored unless it leads to this record. Without
    it, only damage directly before the record is reported.
    """
    topic_partition = (to_sql_name(record["topic"]), to_sql_number(record["partition"]))
    offset = record["record_offset"]
    location = (record["file_id"], record["position"])
    if offset is None:
        return None
    if requested is not None and (
        requested == offset or next_record(connection, *topic_partition, requested) != location
    ):
        requested = None
    if requested is None and (offset == 0 or record["state"] == "deleted"):
        return None
    damage = read_if_available(
        lambda: fetch_one(
            connection,
            "select kind, first_offset, last_offset from damage where topic = ? and partition = ? "
            "and kind in ('missing', 'damaged') and ? between first_offset and last_offset",
            (*topic_partition, to_sql_number(offset - 1 if requested is None else requested)),
        )
    )
    if damage is not None or requested is None:
        return damage
    return {"kind": None, "first_offset": requested, "last_offset": requested}
