"""The JSON document that lists records of a partition.

The database has no index of offsets or keys. An offset is found by bisecting the byte positions of
a segment. A search for a key examines a limited number of records, and says where it can continue.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from inspect_db.db.record_reader import EvidenceReader, Rows
from inspect_db.pages import LINES, Object, first, if_known, objects, payloads
from inspect_db.values import SqlName, SqlNumber, from_name, name, number

#: A search examines about this many records for one page.
SEARCHED: Final = 400_000
#: A page has at most this many ranges of lost offsets.
_RANGES: Final = 4 * LINES
_END: Final = 1 << 62
#: A record that is out of order is looked for within these numbers of bytes of its usual place.
_NEAR, _LATE = 1 << 10, 4 << 20
_COLUMNS: Final = (
    "record_offset, state, key, payload, payload_bytes, event_type, aggregate_version, producer, "
    "transactional_id, transaction_marker, file_id, position, length"
)

#: The ID of a segment file, and a byte position in it.
Place = tuple[int, int]


@dataclass(frozen=True, slots=True)
class Wanted:
    """Which records to list.

    The list begins at ``place`` or at ``offset``. Without both, it begins at one end of the log.
    """

    offset: int | None = None
    place: Place | None = None
    newest: bool = False
    key: SqlName | None = None
    transaction: SqlName | None = None
    #: Also list the lost offsets, which needs the table ``damage``?
    lost: bool = True


def record_list(
    rows: Rows, reader: EvidenceReader | None, topic: SqlName, partition: SqlNumber, wanted: Wanted
) -> Object | None:
    """Some records of a partition, or ``None`` if the partition has no files.

    ``next`` is the place at which the list continues. ``searched_all`` is false if the list is
    short only because the search has stopped. ``lost`` has the lost offsets among the records.
    """
    found = first(
        rows,
        "select topic, partition, log_start, log_end, live_records, unreachable_records, "
        "data_records, unreachable_data_records, "
        "(select event_sourcing from topics where topic = ?1) as event_sourcing, "
        "(select records = 'all' or records = 'internal' and ?1 = '__consumer_offsets' "
        "from build) as stored "
        "from partitions where topic = ?1 and partition = ?2",
        (topic, partition),
    )
    if found is None:
        return None
    spans = _spans(rows, _segments(rows, topic, partition, wanted.place), wanted)
    items, following = _read(rows, spans, wanted)
    return found | {
        "offset": wanted.offset,
        "newest": wanted.newest,
        "key": None if wanted.key is None else from_name(wanted.key),
        "transaction": None if wanted.transaction is None else from_name(wanted.transaction),
        "items": payloads.with_payloads(rows, reader, items[:LINES]),
        "lost": if_known(lambda: _lost(rows, (topic, partition), items, wanted))
        if wanted.lost
        else None,
        "next": following and {"file_id": following[0], "position": following[1]},
        "searched_all": following is None or len(items) > LINES,
        "has_evidence": reader is not None,
    }


def _lost(
    rows: Rows, address: tuple[SqlName, SqlNumber], items: list[Object], wanted: Wanted
) -> list[Object]:
    """The ranges of lost offsets on a page. Each has the index of the record ``before`` it belongs.

    A range between two pages is on the first one. A list of one key or transaction gets the ranges
    of the whole partition, because nobody knows what the lost records were.
    """
    offsets = [item["record_offset"] for item in items]
    start = wanted.offset if wanted.place is None else next(iter(offsets), None)
    end = offsets[LINES] if len(offsets) > LINES else None
    low, high = (end, start) if wanted.newest else (start, end)
    if wanted.key is not None or wanted.transaction is not None:
        low = high = None
    elif any(item["state"] == "deleted" for item in items) or (wanted.place and not items):
        return []
    found = objects(
        rows,
        "select kind, first_offset, last_offset, records from damage "
        "where topic = ? and partition = ? and kind <> 'unreachable' "
        "and coalesce(last_offset >= ?, 1) and coalesce(first_offset <= ?, 1) "
        f"order by first_offset {'desc' if wanted.newest else ''} limit {_RANGES}",
        (*address, *(None if it is None else number(it) for it in (low, high))),
    )
    for loss in found:
        later = (
            index
            for index, offset in enumerate(offsets[:LINES])
            if offset is not None and (offset < loss["first_offset"]) == wanted.newest
        )
        loss["before"] = next(later, len(offsets[:LINES]))
    return found


def _segments(
    rows: Rows, topic: SqlName, partition: SqlNumber, place: Place | None
) -> list[Object]:
    """The live segments by offset, or the deleted ones if ``place`` is in such a segment."""
    return objects(
        rows,
        "select file_id, coalesce(first_offset, base_offset) as first_offset, last_offset, size, "
        "records from segments where topic = ? and partition = ? and records > 0 "
        "and state = coalesce((select state from segments where file_id = ?), 'live') "
        "order by 2, base_offset",
        (topic, partition, place and place[0]),
    )


def _spans(rows: Rows, segments: list[Object], wanted: Wanted) -> Iterator[tuple[Object, int, int]]:
    """Each segment to read, with the first and last byte position of the records to read in it."""
    place = wanted.place
    if place is None and wanted.offset is not None and segments:
        place = _place_of(rows, segments, wanted.offset, newest=wanted.newest)
    begun = place is None
    for segment in reversed(segments) if wanted.newest else segments:
        low, high = 0, segment["size"]
        if place is not None and place[0] == segment["file_id"]:
            begun = True
            low, high = (0, min(place[1], high)) if wanted.newest else (place[1], high)
        if begun and low <= high:
            yield segment, low, high


def _place_of(rows: Rows, segments: Sequence[Object], offset: int, *, newest: bool) -> Place:
    """The place of the record with this offset, or of the gap in which it would be."""
    below = [item for item in segments if item["first_offset"] <= offset] or [segments[0]]
    # Segments can overlap, and unreachable records come after the last offset of a segment.
    segment = next((it for it in below if (it["last_offset"] or 0) >= offset), below[-1])
    low, high = 0, segment["size"]
    passed = "<=" if newest else "<"
    while low < high:
        middle = (low + high) // 2
        row = rows.execute(
            f"select position, record_offset {passed} ? from _record_rows "
            "where file_id = ? and position >= ? order by position limit 1",
            (number(offset), segment["file_id"], middle),
        ).fetchone()
        low, high = (row[0] + 1, high) if row and row[1] else (low, middle)
    place = segment["file_id"], low - 1 if newest else low
    return _out_of_order(rows, segments, place, offset) or place


def _out_of_order(rows: Rows, segments: Sequence[Object], near: Place, offset: int) -> Place | None:
    """The place of a record that bisecting has missed. Older brokers wrote some records late."""
    for segment in segments:
        if segment["first_offset"] <= offset <= (segment["last_offset"] or 0):
            here = segment["file_id"] == near[0]
            sql = "select position from _record_rows where file_id = ? and record_offset = ? and "
            middle = near[1] if here else 0
            for low, high in ((middle - _NEAR, middle + _NEAR), (middle - _LATE, middle + _LATE)):
                values = (segment["file_id"], number(offset), low, high)
                if row := rows.execute(f"{sql}position between ? and ? limit 1", values).fetchone():
                    return values[0], row[0]
    return None


def _read(
    rows: Rows, spans: Iterator[tuple[Object, int, int]], wanted: Wanted
) -> tuple[list[Object], Place | None]:
    """One record more than a page shows, and the place at which the next page begins."""
    where, values = _condition(wanted)
    items: list[Object] = []
    left = SEARCHED
    for segment, low, high in spans:
        file_id, average = segment["file_id"], max(segment["size"] // segment["records"], 1)
        if left <= 0:
            return items, (file_id, high if wanted.newest else low)
        reach = left * average if where else _END
        stopped = high - low > reach
        if stopped:
            low, high = (high - reach, high) if wanted.newest else (low, low + reach)
        items += objects(
            rows,
            f"select {_COLUMNS} from records where file_id = ?1 and position between ?2 and ?3 "
            f"{where} order by position {'desc' if wanted.newest else ''} "
            f"limit {LINES + 1 - len(items)}",
            (file_id, low, high, *values),
        )
        if len(items) > LINES:
            return items, (file_id, items[-1]["position"])
        if stopped:
            return items, (file_id, low - 1 if wanted.newest else high + 1)
        left -= (high - low) // average
    return items, None


def _condition(wanted: Wanted) -> tuple[str, list[Any]]:
    conditions, values = [], []
    if wanted.key is not None:
        # The subquery skips most records without looking up their header, which is the slow part.
        conditions.append(
            "and key = ?4 and position in (select position from _record_rows where file_id = ?1 "
            "and position between ?2 and ?3 and coalesce(key = ?4, 1))"
        )
        values.append(wanted.key)
    if wanted.transaction is not None:
        conditions.append(f"and transactional_id = ?{4 + len(values)}")
        values.append(wanted.transaction)
    return " ".join(conditions), values


def next_record(rows: Rows, topic: SqlName, partition: SqlNumber, offset: int) -> Place | None:
    """The place of the first record from ``offset`` on. Markers are skipped."""
    wanted = Wanted(offset=offset)
    items, _ = _read(rows, _spans(rows, _segments(rows, topic, partition, None), wanted), wanted)
    data = (item for item in items if item["transaction_marker"] is None)
    return next(((item["file_id"], item["position"]) for item in data), None)


def offset_at(rows: Rows, place: Place) -> int | None:
    """The offset of the record at a place."""
    sql = "select record_offset from _record_rows where file_id = ? and position = ?"
    found = first(rows, sql, place)
    offset = None if found is None else found["record_offset"]
    return None if offset is None else int(offset)


def gap_before(rows: Rows, record: Object, asked: int | None) -> Object | None:
    """The offsets that a reader has skipped to reach a record, and why. ``None`` if there are none.

    ``asked`` is the offset that the reader wanted. It comes from a URL, so it counts only if it
    leads to this record. Without it, only damage directly before the record is reported. The
    ``kind`` is ``None`` if no damage is known at the offset.
    """
    address, offset = (name(record["topic"]), number(record["partition"])), record["record_offset"]
    place = (record["file_id"], record["position"])
    if offset is None:
        return None
    if asked is not None and (asked == offset or next_record(rows, *address, asked) != place):
        asked = None
    if asked is None and (offset == 0 or record["state"] == "deleted"):
        return None
    damage = if_known(
        lambda: first(
            rows,
            "select kind, first_offset, last_offset from damage where topic = ? and partition = ? "
            "and kind <> 'unreachable' and ? between first_offset and last_offset",
            (*address, number(offset - 1 if asked is None else asked)),
        )
    )
    if damage is not None or asked is None:
        return damage
    return {"kind": None, "first_offset": asked, "last_offset": asked}
