"""Show the view ``passed_records`` for one record, and for each day of one group.

Each row of that view costs a search of the commits. So a busy day gets a sample: evenly spaced
offsets, which include its last record in each segment, so that no unfinished day looks finished.
"""

import json
from collections import defaultdict
from statistics import median_low
from typing import Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import JsonObject, fetch_all, fetch_list, read_if_available
from inspect_db.sql.result_cache import run_cached
from inspect_db.values import SqlName

#: A user who may not view these tables gets the pages without these sections.
TABLES: Final = (
    *("passed_records", "_passes", "_topic_groups", "_consumer_records"),
    *("_record_rows", "segments", "files"),
)
_MAX_DAYS: Final = 31
#: The number of records that all days together may look up, besides the last one of each range.
MAX_SAMPLE: Final = 6_000
_MAX_RANGES: Final = 3_000
#: Divide the segments of a group's topics into a range of offsets for each day, from the newest.
#: A row knows only where the range before it ends.
_RANGES: Final = f"""
with recursive ends (file_id, day, last_offset, first_offset) as (
    select file_id, (select max(second) from _record_runs where file_id = s.file_id) / 86400,
        last_offset, first_offset
    from _topic_groups cross join segments as s using (topic)
    where group_name = ? and state = 'live' and typeof(last_offset) = 'integer'
    union all
    select e.file_id, u.second / 86400, u.last_offset, e.first_offset
    from ends as e cross join _record_runs as u on (u.file_id, u.last_position) = ({{0}})
    order by 2 desc limit {_MAX_RANGES}
)
select date(day * 86400, 'unixepoch'), file_id, coalesce((
    select last_offset + 1 from _record_runs where (file_id, last_position) = ({{0}})
), first_offset), last_offset
from ends as e where day is not null
""".format("""
    select file_id, last_position from _record_runs
    where file_id = e.file_id and second < e.day * 86400 order by second desc, last_position desc
""")
_SAMPLE: Final = """
select substr(appended_at, 1, 10) as day, delay_seconds, kind, at_most
from (
    select distinct json_extract(value, '$[0]') as file_id, (
        select position from records
        where file_id = json_extract(value, '$[0]') and record_offset <= json_extract(value, '$[1]')
          and transaction_marker is null
        order by record_offset desc
    ) as position
    from json_each(?)
)
cross join passed_records using (file_id, position)
where group_name = ?
"""


def list_passing_groups(connection: SqlConnection, file_id: int, position: int) -> JsonObject:
    """List when each group passed a record. Those that have not come first."""
    sql = (
        "select group_name, passed_at, delay_seconds, kind, at_most, epoch, revision "
        "from passed_records where file_id = ? and position = ? order by passed_at, group_name"
    )
    return fetch_list(connection, "passed_by", sql, (file_id, position))


def list_daily_delays(connection: SqlConnection, group: SqlName) -> JsonObject:
    """List the delays of a group by the day of the records, from the newest."""
    return read_if_available(lambda: run_cached(_read_days, connection, group, keep=64)) or {}


def _read_days(connection: SqlConnection, group: SqlName) -> JsonObject:
    rows = connection.execute(_RANGES, (group,)).fetchall()
    ranges = defaultdict(list)
    for day, file_id, first, last in rows:
        ranges[day].append((file_id, range(last, first - 1, -1)))
    is_cut = len(rows) == _MAX_RANGES  # then the oldest day can lack ranges
    days = sorted(ranges, reverse=True)[: min(_MAX_DAYS, len(ranges) - is_cut)]
    steps = {
        day: sum(len(it) for _, it in ranges[day]) * len(days) // MAX_SAMPLE + 1 for day in days
    }
    sample = [(id_, it) for day in days for id_, span in ranges[day] for it in span[:: steps[day]]]
    records = defaultdict(list)
    for record in fetch_all(connection, _SAMPLE, (json.dumps(sample), group)):
        records[record["day"]].append(record)
    return {
        "delays": [
            _summarise(it, records[it], is_sample=steps[it] > 1) for it in days if records[it]
        ],
        "delays_omit_days": len(days) < len(ranges),
    }


def _summarise(day: str, records: list[JsonObject], *, is_sample: bool) -> JsonObject:
    delays = [it["delay_seconds"] for it in records if it["kind"] == "commit" and not it["at_most"]]
    return {
        "day": day,
        "is_sample": is_sample,
        "examined": len(records),
        "not_passed": sum(it["kind"] is None for it in records),
        "skipped": sum(it["kind"] not in {None, "commit"} for it in records),
        "unknown": sum(it["kind"] == "commit" and it["at_most"] for it in records),
        "median_seconds": median_low(delays) if delays else None,
        "max_seconds": max(delays, default=None),
    }
