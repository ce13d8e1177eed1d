"""List the stuck groups and the rows of ``stalled_partitions``, for the pages that show groups.

:mod:`inspect_db.sql.stuck_groups` decides who is stuck.

With the constants of that module, a backlog has at least 10 records, and more than three times what
one commit usually covers. A wait stands out if it exceeds 15 seconds, and three times the longest
recent pause of the offset. In a store that is less than a minute old, a quarter of its age replaces
the 15 seconds. The lists already mark a silent group when its wait exceeds one such pause.
"""

from typing import Final

from cursus.console.terminal import format_duration
from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import (
    LIST_LIMIT,
    JsonObject,
    decode_stored,
    fetch_all,
    fetch_int,
    read_if_available,
)
from inspect_db.sql import restores
from inspect_db.sql.catalogue import named_queries, require_group_filter
from inspect_db.sql.result_cache import run_cached
from inspect_db.sql.stuck_groups import Stuck, find_stuck_groups
from inspect_db.values import SqlName, SqlValue, from_name

#: A user who may not view the first table gets the pages without this section. The search for stuck
#: groups needs all of them.
TABLES: Final = (
    "_stalls",
    "_histories",
    "_consumer_records",
    "group_lives",
    "transactions",
    "build",
    "operations",
    *restores.TABLES,
)
_OVERVIEW_ROWS: Final = 3
_KEYS: Final = ("stalled_total", "stalled", "stuck", "stuck_examined_all", "never_read")
#: These partitions are in no lag, so the search for stuck groups does not see them.
_NEVER_READ: Final = f"""
select group_name, count(*) as partitions, sum(p.data_records) as records
from _topic_groups as g
cross join partitions as p on p.topic = g.topic and p.partition >= g.partition_count
cross join _group_totals using (group_name)
where p.data_records > 0
group by group_name order by last_activity desc, group_name limit {LIST_LIMIT}
"""


def list_stalls(
    connection: SqlConnection, group: SqlName | None = None, *, find_stuck: bool = True
) -> JsonObject:
    """List what is stuck in one group or in all. A partial database gives nulls. The keys are::

    stuck                silent groups and stalled partitions, with the best evidence first
    stuck_examined_all   false if there were too many candidates to examine them all
    stalled              the first rows of ``stalled_partitions``, whether stuck or not
    stalled_total        the number of all its rows
    never_read           of all groups, those that lack a partition with records and are not silent
    """

    def read() -> JsonObject:
        if group is None:
            return run_cached(_read_stalls, connection, None, find_stuck)
        # One group is quick to examine, as long as it can use the cached results for all groups.
        return _read_stalls(connection, group, find_stuck)

    return read_if_available(read) or dict.fromkeys(_KEYS)


def select_marked(stuck: list[JsonObject] | None) -> list[JsonObject]:
    """Select what the lists of groups mark. A doubtful stall is only on its group's page."""
    return [item for item in stuck or () if item["stands_out"] or item["kind"] == "silent"]


def _read_stalls(connection: SqlConnection, group: SqlName | None, find_stuck: bool) -> JsonObject:
    where, values = ("", []) if group is None else ("where group_name = ?", [group])
    total = fetch_int(connection, f"select count(*) from _stalls {where}", values)
    survey = find_stuck_groups(connection, group) if find_stuck else None
    sql = require_group_filter(named_queries()["stalled_partitions"].sql)
    never_read = fetch_all(connection, _NEVER_READ) if survey and group is None else []
    silent = {from_name(it.position.group) for it in survey.stuck if it.is_silent} if survey else ()
    return {
        "never_read": [it for it in never_read if it["group_name"] not in silent],
        "stalled_total": total,
        "stalled": (
            _list_likeliest_rows(connection, sql, survey.stuck if survey else [])
            if group is None
            else fetch_all(connection, f"{sql} limit {LIST_LIMIT}", {"group": group})
        ),
        "stuck": survey and [_describe(item) for item in survey.stuck],
        "stuck_examined_all": survey and survey.examined_all,
    }


def _list_likeliest_rows(
    connection: SqlConnection, sql: str, stuck: list[Stuck]
) -> list[JsonObject]:
    """List the rows of the stuck partitions, and then those with most unread records."""
    keys: list[tuple[SqlValue, ...]] = [
        (item.position.group, item.position.topic, item.position.partition) for item in stuck
    ]
    keys += map(
        tuple,
        connection.execute(
            "select group_name, topic, partition from _stalls "
            f"order by unread desc, commits_since desc limit {_OVERVIEW_ROWS}"
        ),
    )
    rows: list[JsonObject] = []
    for group, topic, partition in dict.fromkeys(keys):
        if len(rows) < _OVERVIEW_ROWS:
            rows += fetch_all(
                connection,
                f"select * from ({sql}) where (topic, partition) = (:topic, :partition)",
                {"group": group, "topic": topic, "partition": partition},
            )
    return rows


def _describe(item: Stuck) -> JsonObject:
    position, witness, usual = item.position, item.witness, item.usual_seconds
    return {
        "group_name": from_name(position.group),
        "kind": "silent" if item.is_silent else "stalled",
        "evidence": item.evidence,
        "stands_out": item.stands_out,
        "catching_up": item.is_catching_up,
        "topic": from_name(position.topic),
        "partition": int(position.partition),
        "committed_offset": None if position.offset is None else int(position.offset),
        "unread": item.unread,
        "since": item.since,
        "at_least": not item.is_silent and bool(position.at_least),
        "seconds": round(item.seconds, 3),
        "undone_seconds": round(item.undone_seconds, 3),
        "duration": format_duration(item.seconds),
        "usual_seconds": None if usual is None else round(usual, 3),
        "usual_duration": None if usual is None else format_duration(usual),
        "witness": witness and from_name(witness.group),
        "witnessed_at": witness and witness.commit.stored_time,
        "disputed": position.disputed,
        "doubt": decode_stored("doubt", position.doubt),
    }
