"""Count the keys, producers and JSON fields of a topic, for the links above its list of records.

None of them has an index. So the counts of a large topic come from a *sample*: short runs of
records that are spread evenly over its segments. Payloads cost more than rows, so they can be
sampled even where all rows are counted.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from itertools import accumulate, groupby
from operator import attrgetter
from typing import Final

from inspect_db.pages import JsonObject, decode_stored
from inspect_db.pages.topic_records.json_fields import format_pointer, list_field_paths
from inspect_db.pages.topic_records.topic_log import Range, Row, Segment, TopicLog

#: A topic with more records is sampled, in this many runs.
MAX_COUNTED: Final = 5000
_RUNS: Final = 25
#: The payloads come from at most this many bytes of this many segments.
_PAYLOAD_BYTES: Final = 4 << 20
_PAYLOAD_SEGMENTS: Final = 50
_TOP: Final = 5
_MAX_FIELDS: Final = 40
#: A longer field name is not offered, because it would have to fit into links.
_MAX_NAME_LENGTH: Final = 200


def summarize_topic(log: TopicLog, sample: list[Row] | None = None) -> JsonObject:
    """The most frequent keys, producers and fields among ``records`` records.

    ``complete`` says whether these are all records. Fields are counted in ``payloads`` of them.
    With a ``sample``, no other records are read.
    """
    complete = sample is None and sum(segment.records for segment in log.segments) <= MAX_COUNTED
    whole = [Range(segment, 0, segment.size) for segment in log.segments]
    rows = sample
    if rows is None:
        rows = log.read_rows(whole if complete else _spread_runs(log.segments))
    return {
        "complete": complete,
        "records": len(rows),
        **_count_top("keys", rows, ("partition", "key")),
        **_count_top("producers", rows, ("producer",)),
        **_count_fields(log, rows),
    }


def _spread_runs(segments: list[Segment]) -> list[Range]:
    """Choose runs of about equally many records, from the topic's first record to its last."""
    firsts = [0, *accumulate(segment.records for segment in segments)]
    length = MAX_COUNTED // _RUNS
    ranges = []
    for run in range(_RUNS):
        first = run * (firsts[-1] - length) // (_RUNS - 1)
        for index in range(bisect_right(firsts, first) - 1, len(segments)):
            segment, skipped = segments[index], first - firsts[index]
            if skipped + length <= 0:
                break
            start, end = (
                min(max(count, 0), segment.records) * segment.size // segment.records
                for count in (skipped, skipped + length)
            )
            ranges.append(Range(segment, start, end))
    return ranges


def _count_top(name: str, rows: list[Row], columns: tuple[str, ...]) -> JsonObject:
    """The most frequent values of ``columns``, and the number of different values."""
    row_values = list(zip(*(map(attrgetter(column), rows) for column in columns), strict=True))
    records = Counter(row_values)
    sizes = {values: 0 for values, _ in records.most_common(_TOP)}
    for values, row in zip(row_values, rows, strict=True):
        if values in sizes:
            sizes[values] += row.payload_bytes
    top = [
        dict(zip(columns, map(decode_stored, columns, values), strict=True))
        | {"records": records[values], "payload_bytes": size}
        for values, size in sizes.items()
    ]
    return {name: top, f"{name}_total": len(records)}


def _count_fields(log: TopicLog, rows: list[Row]) -> JsonObject:
    rows = _choose_payloads(rows)
    payloads = log.read_payloads(log.cover_rows(rows))
    known = [data for data in map(payloads.get_whole, rows) if data is not None]
    shapes = list(map(list_field_paths, known))
    counts = Counter(path for paths in shapes for path in paths or ()).most_common()
    return {
        "payloads": len(known),
        "not_json": shapes.count(None),
        **_offer("fields", [(path[0], count) for path, count in counts if not path[1:]]),
        **_offer("paths", [(format_pointer(path), count) for path, count in counts if path[1:]]),
    }


def _offer(key: str, counts: list[tuple[str, int]]) -> JsonObject:
    usable = [item for item in counts if 0 < len(item[0]) <= _MAX_NAME_LENGTH]
    return {
        key: [{"name": name, "records": count} for name, count in usable[:_MAX_FIELDS]],
        f"{key}_total": len(counts),
    }


def _choose_payloads(rows: list[Row]) -> list[Row]:
    """Choose as many rows as can be read quickly, evenly from all ``rows``."""
    files = sum(1 for _ in groupby(row.file_id for row in rows))
    if files <= _PAYLOAD_SEGMENTS and sum(row.payload_bytes for row in rows) <= _PAYLOAD_BYTES:
        return rows
    chosen: list[Row] = []
    for run in range(_RUNS):
        part = rows[run * len(rows) // _RUNS : (run + 1) * len(rows) // _RUNS]
        bytes_left = _PAYLOAD_BYTES // _RUNS
        for row in part:
            bytes_left -= row.payload_bytes
            if bytes_left < 0 or row.file_id != part[0].file_id:
                break
            chosen.append(row)
    return chosen
