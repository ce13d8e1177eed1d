"""Read the offsets that a repair has given up, for the pages of topics, partitions and records."""

from collections import defaultdict
from typing import Final

from cursus.formats.segment.loss_record import EXPLANATIONS, Loss, count_lost
from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import LIST_LIMIT, JsonObject, fetch_all, fetch_int, read_if_available
from inspect_db.values import SqlName, SqlNumber, to_sql_name, to_sql_number

_SOURCE: Final = """
from lost_offsets
where topic = ?1 and coalesce(partition = ?2, true)
  and coalesce(?3 between first_offset and last_offset, true)
"""
_COLUMNS: Final = "partition, first_offset, last_offset, reason, lost_at"


def list_lost(
    connection: SqlConnection, topic: SqlName, partition: SqlNumber | None = None
) -> JsonObject:
    """List the first ranges of a topic or a partition. Without any, the result has no keys."""
    if not (ranges := _read_ranges(connection, topic, partition, None)):
        return {}
    total = fetch_int(connection, f"select count(*) {_SOURCE}", (topic, partition, None))
    return {"lost_offsets": ranges, "lost_offsets_total": total}


def find_lost(
    connection: SqlConnection, topic: SqlName, partition: SqlNumber, offset: int | None
) -> JsonObject | None:
    """Return the range that contains an offset."""
    if offset is None:
        return None
    return next(iter(_read_ranges(connection, topic, partition, to_sql_number(offset))), None)


def _read_ranges(
    connection: SqlConnection, *values: SqlName | SqlNumber | None
) -> list[JsonObject]:
    sql = f"select {_COLUMNS} {_SOURCE} order by 1, 2 limit {LIST_LIMIT}"
    ranges = read_if_available(lambda: fetch_all(connection, sql, values)) or []
    return [it | {"why": EXPLANATIONS[it["reason"]]} for it in ranges]


class Jumps:
    """The offsets that the logs of a topic have skipped after a lost end.

    They are millions, so a chart must leave them out, or it would show nothing else.
    """

    def __init__(self, connection: SqlConnection, topic: SqlName) -> None:
        sql = (
            "select partition, first_offset, last_offset from lost_offsets "
            "where topic = ? and reason = 'unknown_end' order by 1, 2"
        )
        self.by_partition: dict[int, list[Loss]] = defaultdict(list)
        rows = read_if_available(lambda: connection.execute(sql, (topic,)).fetchall())
        for partition, first, last in rows or ():
            self.by_partition[partition].append(Loss(int(first), int(last), "unknown_end"))

    def remove_from(self, partition: int, offset: int) -> int:
        """Return the offset as it would be without the jumps before it."""
        return offset - count_lost(self.by_partition.get(partition, ()), 0, offset)


def remove_jumps(connection: SqlConnection, timeline: JsonObject) -> list[JsonObject]:
    """Return the points of a group's offset timeline, with offsets for its chart."""
    series = [(it["topic"], it["partition"]) for it in timeline["series"]]
    jumps = {topic: Jumps(connection, to_sql_name(topic)) for topic in dict(series)}

    def convert(point: JsonObject) -> JsonObject:
        pairs = zip(series, point["offsets"], strict=True)
        offsets = [it and jumps[topic].remove_from(number, it) for (topic, number), it in pairs]
        return point | {"offsets": offsets}

    return [*map(convert, timeline["points"])]
