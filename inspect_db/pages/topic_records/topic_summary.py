"""Count the keys, producers and JSON fields of a topic, for the links above its list of records.

None of them has an index. So the counts of a large topic come from a *sample*: short runs of
records that are spread evenly over its segments. Payloads cost more than rows, so they can be
sampled even where all rows are counted.
"""

from bisect import bisect_right
from collections import Counter
from itertools import accumulate, groupby
from operator import attrgetter
from typing import Final

from inspect_db.pages import JsonObject, decode_stored
from inspect_db.pages.topic_records.json_fields import (
    FieldPath,
    count_types,
    format_pointer,
    is_counted,
    read_fields,
)
from inspect_db.pages.topic_records.topic_log import Range, Row, Segment, TopicLog
from inspect_db.values import name_bytes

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


class PayloadSample:
    """The whole payloads of some ``rows``, and the ``types`` of their fields, the usual first."""

    def __init__(self, log: TopicLog, rows: list[Row], *, has_all_rows: bool = False) -> None:
        chosen = _choose_payloads(rows)
        found = log.read_payloads(log.cover_rows(chosen))
        self.payloads = [data for data in map(found.get_whole, chosen) if data is not None]
        self.is_complete = (
            has_all_rows and len(self.payloads) == len(rows) and not log.blocked_offsets
        )
        types = count_types(self.payloads)
        self.not_json = len(self.payloads) - types.pop((), Counter()).total()
        self.types = dict(sorted(types.items(), key=lambda item: -item[1].total()))

    def has_field(self, path: FieldPath) -> bool:
        """Does any of the payloads have this field?"""
        if is_counted(path):
            return path in self.types
        quoted = b"" if path[-1].isdigit() else name_bytes(f'"{path[-1]}"')
        likely = (data for data in self.payloads if quoted in data or b"\\" in data)
        return any(read_fields(data, [path]) for data in likely)


def summarize_topic(
    log: TopicLog, sample: list[Row] | None = None
) -> tuple[JsonObject, PayloadSample]:
    """The most frequent keys, producers and fields among ``records`` records.

    ``complete`` says whether these are all records. Fields are counted in ``payloads`` of them.
    With a ``sample``, no other records are read.
    """
    complete = sample is None and sum(segment.records for segment in log.segments) <= MAX_COUNTED
    whole = [Range(segment, 0, segment.size) for segment in log.segments]
    rows = sample
    if rows is None:
        rows = log.read_rows(whole if complete else _spread_runs(log.segments))
    payloads = PayloadSample(log, rows, has_all_rows=complete)
    fields = payloads.types.items()
    summary = {
        "complete": complete,
        "records": len(rows),
        **_count_top("keys", rows, ("partition", "key")),
        **_count_top("producers", rows, ("producer",)),
        "payloads": len(payloads.payloads),
        "not_json": payloads.not_json,
        **_offer("fields", [(path[0], types) for path, types in fields if not path[1:]]),
        **_offer("paths", [(format_pointer(path), types) for path, types in fields if path[1:]]),
        "rare_types": [
            {"path": format_pointer(path), "type": kind, "records": count}
            for path, types in fields
            if len(types) > 1 and len(path[-1]) <= _MAX_NAME_LENGTH
            for kind, count in types.most_common()[1:]
        ][:_MAX_FIELDS],
        "has_hot_key": _has_hot_key(rows),
    }
    return summary, payloads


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


def _has_hot_key(rows: list[Row]) -> bool:
    """Does a key have 1 % of the records, and over twice as many as the mean of the other keys?"""
    counts = Counter(map(attrgetter("key"), rows))
    del counts[None]
    top = max(counts.values(), default=0)
    return 100 * top >= len(rows) and top * (len(counts) - 1) > 2 * (counts.total() - top)


def _offer(key: str, counts: list[tuple[str, Counter[str]]]) -> JsonObject:
    usable = [item for item in counts if 0 < len(item[0]) <= _MAX_NAME_LENGTH]
    return {
        key: [{"name": name, "records": types.total()} for name, types in usable[:_MAX_FIELDS]],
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
