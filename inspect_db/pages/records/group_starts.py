"""Find the records that a group has passed, but that may be from before its start.

The registration of a group with ``start="latest"`` has the offsets at which it starts. With other
clients, or another kind of start, the group commits them at once. One that reads the whole log at
once leaves the same commit, so the files can rule such a start out, but not prove it.
"""

from typing import Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import JsonObject, fetch_one
from inspect_db.pages.records.record_list import next_record
from inspect_db.schema import expand
from inspect_db.sql.commit_history import parse_seconds
from inspect_db.sql.result_cache import run_cached
from inspect_db.values import to_sql_name, to_sql_number

TABLES: Final = (
    *("group_lives", "offset_losses", "lifecycle_records", "initial_offsets"),
    *("_consumer_records", "_histories", "_base_offsets"),
)
_COMMITS: Final = """from snapshots as s
    where (s.group_name, s.topic) = (?1, ?2) and s.epoch between l.epoch and l.last_epoch
      and @is_in_history(s.state)"""
#: Each member of a new group commits its own start, so the start can be in a later revision.
#: ``earlier`` is how far the group had come in its earlier lives. A group that was registered
#: with earlier commits did not choose a start.
_START: Final = expand(f"""
select began, (select revision > 1 {_COMMITS} order by epoch, revision limit 1) as is_compacted, (
    select min((
        select committed_offset from snapshot_offsets as o
        where (o.file_id, o.position, o.partition) = (s.file_id, s.position, ?3)
    )) {_COMMITS} and s.revision <= 16 and @is_start(began, s.committed_at)
) as committed_offset, (
    select coalesce(max(repeated_at_most), 0) from offset_losses
    where (group_name, topic, partition, epoch_after) = (?1, ?2, ?3, l.epoch) and began_again
) as earlier, (
    select i.committed_offset
    from lifecycle_records as r cross join initial_offsets as i using (file_id, position)
    where r.group_name = ?1 and r.epoch between l.epoch and l.last_epoch
      and (i.topic, i.partition, i.revision) = (?2, ?3, 0)
) as registered_offset
from (
    select first.epoch, first.began, last.epoch as last_epoch
    from group_lives as last
    cross join group_lives as first
        on (first.group_name, first.epoch) = (?1, coalesce(last.grown_from, last.epoch))
    where last.group_name = ?1 and last.state = 'current'
) as l
where began is not null and not exists (
    select 1 from lifecycle_records as r join initial_offsets as i using (file_id, position)
    where (r.group_name, r.epoch) = (?1, l.epoch) and i.revision > 0
)
""")
_TIME: Final = "select record_offset, appended_at from records where file_id = ? and position = ?"
#: A group, a topic and a partition.
_Key = tuple[str, str, int]


def add_starts(connection: SqlConnection, hits: list[JsonObject]) -> None:
    """Set ``start`` in each group that has passed a hit (see docs/browser-reference.md)."""
    passed = [
        (hit, group, (group["group_name"], hit["topic"], hit["partition"]))
        for hit in hits
        for group in (hit["groups"]["passed"] if hit["groups"] else ())
    ]
    starts = run_cached(_read_starts, connection, frozenset(key for *_, key in passed), keep=16)
    for hit, group, key in passed:
        group["start"] = (
            _judge(starts[key], hit) if starts[key] and not group["historical"] else None
        )


def _read_starts(connection: SqlConnection, keys: frozenset[_Key]) -> dict[_Key, JsonObject]:
    return {key: _read_start(connection, *key) or {} for key in keys}


def _read_start(
    connection: SqlConnection, group: str, topic: str, partition: int
) -> JsonObject | None:
    place = to_sql_name(topic), to_sql_number(partition)
    start = fetch_one(connection, _START, (to_sql_name(group), *place))
    is_inferred = start is not None and start["registered_offset"] is None
    if start and is_inferred and start["committed_offset"] and not start["is_compacted"]:
        last, following = (
            fetch_one(connection, _TIME, next_record(connection, *place, offset) or (-1, -1)) or {}
            for offset in (start["committed_offset"] - 1, start["committed_offset"])
        )
        is_beyond = (
            last.get("record_offset") == start["committed_offset"] - 1
            and _seconds_after(last, start) > 1
        )
        if is_beyond or _seconds_after(following, start) <= -1:
            return None  # the commit was not the log end at the time of the registration
    return start


def _seconds_after(record: JsonObject, start: JsonObject) -> float:
    """The time from the registration to the start of the record's second, or 0 if it is unknown."""
    written, began = parse_seconds(record.get("appended_at")), parse_seconds(start["began"])
    return written - began if written and began else 0


def _judge(start: JsonObject, hit: JsonObject) -> str | None:
    if _seconds_after(hit, start) > 0 or hit["record_offset"] < int(start["earlier"]):
        return None
    if start["registered_offset"] is not None:
        return "later" if hit["record_offset"] < int(start["registered_offset"]) else None
    if start["is_compacted"]:
        return "unknown" if _seconds_after(hit, start) <= -1 else None
    return "possibly_later" if hit["record_offset"] < (start["committed_offset"] or 0) else None
