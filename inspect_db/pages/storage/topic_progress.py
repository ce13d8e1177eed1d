"""Read how far each group of a topic had got over time, for the chart on the topic's page.

Each group has one *line* for each of its epochs. A *point* of a line is a commit, with the offset
of one partition or the sum of all offsets. Its key ``between`` says what lies between the point and
the previous one, or the start of the epoch:

* ``nothing``: the revisions are consecutive.
* ``missing``: commits that are no longer on disk, usually because of compaction.
* ``omitted``: commits that the sample leaves out.

A topic can have thousands of groups, partitions or epochs, and millions of commits. The constants
below limit what is read of each.
"""

from __future__ import annotations

import heapq
from datetime import datetime
from itertools import pairwise
from typing import Final, NamedTuple

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import JsonObject, fetch_all, fetch_int
from inspect_db.pages.consumers.offset_history import LAST_EVENT_TABLES, is_long_silence
from inspect_db.sql.default_group import UNUSED_DEFAULT_GROUP
from inspect_db.sql.last_event import read_last_event, read_plausible_period
from inspect_db.values import SqlName, SqlNumber, to_sql_name, to_sql_number

#: A user who may not view these tables gets the page without the chart.
TABLES: Final = (*LAST_EVENT_TABLES, "_base_offsets", "_consumer_records", "_histories")
#: Maximum number of groups. Those with the highest lag are shown.
MAX_GROUPS: Final = 50
#: Maximum number of lines. The oldest epochs of each group are left out first.
MAX_LINES: Final = 150
#: Maximum number of points of one line, and of all lines together.
MAX_LINE_POINTS: Final = 300
_MAX_POINTS: Final = 3000
#: Maximum number of offsets in the sums of all points. A wide topic gets fewer points.
_MAX_OFFSETS: Final = 100_000

#: The groups that have committed in the topic, or are registered for it. ``reads`` is 0 if the
#: group has been deleted since, or is now registered for another topic.
_GROUPS: Final = f"""
with named as (
    select group_name, max(epoch) as commit_epoch
    from (
        select group_name, epoch from _histories where topic = :topic
        union all
        select group_name, null from consumer_groups where topic = :topic
    )
    group by group_name
)
select group_name, coalesce(g.state, 'unregistered') as state, g.topic, g.epoch, g.disputed,
    g.partition_count, s.lag, s.lost, s.skipped, commit_epoch is not null as has_commits,
    count(*) over () as total,
    g.state is 'live' and (g.topic is :topic or g.epoch is commit_epoch) as reads,
    {UNUSED_DEFAULT_GROUP} as unused
from named
left join consumer_groups as g using (group_name)
left join _group_totals as s using (group_name)
order by has_commits desc, reads desc, s.lag desc, s.last_activity desc, group_name
limit {MAX_GROUPS}
"""
_EPOCHS: Final = """
select epoch, min(first_revision) as low, max(last_revision) as high
from snapshot_runs
where group_name = ? and topic = ?
group by epoch
order by epoch desc
limit ?
"""
_COMMIT: Final = """
select revision, committed_at, file_id, position
from snapshots
where group_name = ? and topic = ? and epoch = ? and revision between ? and ?
  and state <> 'deleted' and code is null
order by revision {}
limit 1
"""
#: SQLite cannot add unsigned 64-bit numbers.
_OFFSETS: Final = (
    "select group_concat(committed_offset) from snapshot_offsets where file_id = ? and position = ?"
)


class _Commit(NamedTuple):
    revision: int
    at: str | None
    file_id: int
    position: int


class _History:
    """The accepted commits of one group in one topic and epoch."""

    def __init__(
        self,
        connection: SqlConnection,
        key: tuple[SqlName, SqlName, SqlNumber],
        period: tuple[str, str],
    ) -> None:
        self._connection, self._key, self._period = connection, key, period

    def _find(self, low: int, high: int, order: str = "asc") -> _Commit | None:
        values = (*self._key, to_sql_number(low), to_sql_number(high))
        row = self._connection.execute(_COMMIT.format(order), values).fetchone()
        return row and _Commit(int(row[0]), *row[1:])

    def _is_dated(self, commit: _Commit) -> bool:
        return self._period[0] <= (commit.at or "") <= self._period[1]

    def sample(self, low: int, high: int, limit: int) -> list[tuple[_Commit, str]]:
        """Return up to ``limit`` commits, each with what lies between it and the previous one.

        Only revisions have an index, and evenly spaced revisions would hide a pause. So each step
        takes the two neighbours that are furthest apart in time, and adds the commit between them.
        The result is empty if the first or last commit has no usable time.
        """
        first, last = self._find(low, high), self._find(low, high, "desc")
        if not (first and last and self._is_dated(first) and self._is_dated(last)):
            return []
        commits = {first.revision: first, last.revision: last}
        after_gap = {first.revision}
        spans = [(0.0, first.revision, last.revision)] if last.revision > first.revision + 1 else []
        for _ in range(3 * limit):  # a step can also find a gap, or a commit without a time
            if not spans or len(commits) >= limit:
                break
            _, left, right = heapq.heappop(spans)
            half = (left + right + 1) // 2
            middle = self._find(half, right - 1) or self._find(left + 1, half - 1, "desc")
            if middle is None:
                after_gap.add(right)
            elif self._is_dated(middle):
                commits[middle.revision] = middle
                for begin, end in ((commits[left], middle), (middle, commits[right])):
                    if end.revision > begin.revision + 1:
                        seconds = abs(_count_seconds(begin.at, end.at))
                        heapq.heappush(spans, (-seconds, begin.revision, end.revision))
        sample = []
        for previous, revision in pairwise([0, *sorted(commits)]):
            between = "missing" if revision in after_gap else "omitted"
            sample.append((commits[revision], between if revision > previous + 1 else "nothing"))
        return sample


def _count_seconds(begin: str | None, end: str | None) -> float:
    return (datetime.fromisoformat(end or "") - datetime.fromisoformat(begin or "")).total_seconds()


def read_progress(
    connection: SqlConnection, topic: SqlName, partition: int | None
) -> JsonObject | None:
    """Return the groups of a topic with their lines, those that need attention first.

    Without a ``partition``, each offset is the sum over all partitions. The result is ``None`` if
    the database has no times.
    """
    last_event = read_last_event(connection)
    if last_event is None:
        return None
    groups = fetch_all(connection, _GROUPS, {"topic": topic})
    total = groups[0]["total"] if groups else 0
    has_more_epochs = _add_lines(connection, topic, partition, groups)
    log_end = _read_log_end(connection, topic, partition)
    times = [point["at"] for group in groups for line in group["lines"] for point in line["points"]]
    span = _count_seconds(min(times, default=last_event), last_event)
    for group in groups:
        del group["total"]
        group |= _describe_last_commit(group, last_event, log_end, span)
    groups.sort(key=lambda group: (not group["lines"], not group["silent"]))
    return {
        "partition": partition,
        "last_event": last_event,
        "log_end": log_end,
        "groups": groups,
        "groups_total": total,
        "more_epochs": has_more_epochs,
    }


def _add_lines(
    connection: SqlConnection, topic: SqlName, partition: int | None, groups: list[JsonObject]
) -> bool:
    """Add ``lines`` to each group, oldest first. Return whether epochs were left out."""
    most = MAX_LINES // max(len(groups), 1)
    keys = [(to_sql_name(group["group_name"]), topic) for group in groups]
    epochs = [fetch_all(connection, _EPOCHS, (*key, most + 1)) for key in keys]
    count = sum(len(own[:most]) for own in epochs)
    width = 1 if partition is not None else _count_partitions(connection, topic, groups)
    limit = min(min(_MAX_POINTS, _MAX_OFFSETS // width) // max(count, 1), MAX_LINE_POINTS)
    period = read_plausible_period(connection)
    for group, key, own in zip(groups, keys, epochs, strict=True):
        group["lines"] = []
        for item in reversed(own[:most]):
            history = _History(connection, (*key, to_sql_number(item["epoch"])), period)
            points = [
                {"at": commit.at, "revision": commit.revision, "offset": offset, "between": between}
                for commit, between in history.sample(int(item["low"]), int(item["high"]), limit)
                if (offset := _read_offset(connection, commit, partition)) is not None
            ]
            if points:
                group["lines"].append({"epoch": item["epoch"], "points": points})
    return any(len(own) > most for own in epochs)


def _count_partitions(connection: SqlConnection, topic: SqlName, groups: list[JsonObject]) -> int:
    """Estimate how many offsets a commit has. The logs of a topic can be gone."""
    on_disk = fetch_int(connection, "select count(*) from partitions where topic = ?", (topic,))
    return int(max(1, on_disk, *(group["partition_count"] or 0 for group in groups)))


def _read_offset(connection: SqlConnection, commit: _Commit, partition: int | None) -> int | None:
    """Return the offset of a partition in a commit, or else the sum of all its offsets."""
    sql, values = _OFFSETS, [commit.file_id, to_sql_number(commit.position)]
    if partition is not None:
        sql, values = f"{sql} and partition = ?", [*values, to_sql_number(partition)]
    (offsets,) = connection.execute(sql, values).fetchone()
    return None if offsets is None else sum(map(int, offsets.split(",")))


def _read_log_end(connection: SqlConnection, topic: SqlName, partition: int | None) -> int | None:
    """Return the log end of a partition, or else the sum. It is ``None`` if a log is missing."""
    rows = connection.execute(
        "select iif(?2 is null and t.missing_partitions, null, p.log_end) "
        "from partitions as p join topics as t using (topic) "
        "where topic = ?1 and coalesce(p.partition = ?2, true)",
        (topic, None if partition is None else to_sql_number(partition)),
    ).fetchall()
    ends = [end for (end,) in rows]
    return sum(map(int, ends)) if ends and None not in ends else None


def _describe_last_commit(
    group: JsonObject, last_event: str, log_end: int | None, span: float
) -> JsonObject:
    """Describe the last commit of a group's current epoch, in a chart of ``span`` seconds.

    A group that has read everything has no reason to commit, so it does not count as ``silent``.
    """
    lines = group["lines"]
    if not (group["reads"] and lines and lines[-1]["epoch"] == group["epoch"]):
        return {"offset": None, "seconds_since_commit": None, "silent": False}
    last = lines[-1]["points"][-1]
    silence = max(_count_seconds(last["at"], last_event), 0)
    is_behind = bool(group["lag"]) and (log_end is None or last["offset"] < log_end)
    return {
        "offset": last["offset"],
        "seconds_since_commit": int(silence),
        "silent": is_behind and is_long_silence(silence, span),
    }
