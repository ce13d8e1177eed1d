"""Create the section "Records this group missed" of the page of a consumer group.

It combines two built-in queries. ``never_received`` finds the ranges of offsets that the group
cannot have read, for example because retention deleted them first. ``forward_steps`` finds the
largest *steps* between two commits. A commit of 10 followed by one of 5,000 is a step of 4,990,
which can mean that an offset reset has skipped these records. Most steps are ordinary work, so the
page shows only the *notable* ones.

``offset_losses`` adds the records that the group may have skipped by committing its old offset in a
new log.
"""

from collections.abc import Iterator
from functools import cache
from itertools import islice
from operator import itemgetter
from statistics import median_low
from typing import Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import LIST_LIMIT, JsonObject, fetch_all
from inspect_db.schema import expand
from inspect_db.sql import checks
from inspect_db.sql.catalogue import named_queries
from inspect_db.sql.notes import query_checks
from inspect_db.values import SIGNED_MAX, SqlName, to_sql_name, to_sql_number

#: A user who may not view these tables gets the page without this section.
TABLES: Final = (
    *("damage", "files", "group_lives", "initial_offsets", "offset_history", "segments", "topics"),
    *("committed_offsets", "partitions", "snapshots", "snapshot_offsets", "consumer_groups"),
    *("findings", "_base_offsets", "_consumer_records", "_group_totals", "_histories"),
    *("lifecycle_records", "removals", "lost_offsets", "_listed_topics", "operations"),
)
#: The reasons for records that precede the start of a log, and are not known to be lost.
_REMOVED: Final = ("retention", "removed")
#: Number of steps on the page.
MAX_STEPS: Final = 5
#: This many of the largest steps are examined. After compaction, the first step of each partition
#: is the sum of many commits, and would hide the others.
_EXAMINED_STEPS: Final = 200
#: A step stands out if it is this many times the usual one, and has at least this many offsets.
_UNUSUAL_FACTOR: Final = 10
_UNUSUAL_OFFSETS: Final = 20
#: If a group has committed at most this many offsets, steps of every size are searched.
_SHORT_HISTORY: Final = 4_000
#: Otherwise, a step must be at least 1/n of the group's total progress, which keeps the search
#: fast.
_STEP_DIVISOR: Final = 500
#: The number of offsets that a group has committed, and its total progress in records. Commits
#: are numbered by revision, from ``low`` to ``high`` for each topic and epoch of the group. To be
#: fast, the query reads only these two commits, and sums over their partitions:
#: offsets = the number of commits; progress = the offset at ``high`` - the offset at ``low``.
_HISTORY_SIZE: Final = expand("""
with histories as (
    select topic, epoch, min(first_revision) as low, max(last_revision) as high,
        total(last_revision - first_revision + 1) as commits
    from snapshot_runs where group_name = :group group by topic, epoch
)
select total(iif(revision = high, commits, 0)),
    total(committed_offset * ((revision = high) - (revision = low)))
from histories as h
cross join offset_history as o
    on (o.group_name, o.topic, o.epoch) = (:group, h.topic, h.epoch) and revision in (low, high)
where @is_in_history(o.state)
""")
#: The steps among the latest 2,000 offsets that a group has committed for one topic in one life.
_LATEST_STEPS: Final = expand("""
select step from (
    select revision, lag(revision, 1, 0) over history as previous,
        committed_offset - lag(committed_offset, 1, 0) over history as step
    from (
        select partition, revision, committed_offset from offset_history
        where (group_name, topic) = (?1, ?2) and epoch between @life(?1, ?3) and ?3
          and @is_in_history(state)
        order by epoch desc, revision desc
        limit 2000
    )
    window history as (partition by partition order by revision)
)
where step > 0 and revision = previous + 1
""")
_SKIPPED: Final = expand("""
select topic, partition, epoch_after as epoch, 0 as first_offset, possibly_skipped as offsets,
    epoch_after in (
        select @life(:group, g.epoch) from consumer_groups as g
        where group_name = :group and state = 'live'
    ) as is_current
from offset_losses
where group_name = :group and possibly_skipped is not null
order by epoch_after desc, committed_after desc, topic, partition
""")


def list_missed_records(connection: SqlConnection, group: SqlName) -> JsonObject:
    """Return the results of ``never_received`` and ``forward_steps`` for a group.

    ``undecided`` has the ranges that the group may or may not have read, and ``ended_epochs`` has
    those from its earlier epochs. ``possibly_missed`` is ``undecided`` without ordinary removals.
    ``stood_still`` has those in which the group made no commit for longer than the retention.
    If ``min_step`` is above 1, smaller steps were not searched.
    """
    query, values = named_queries()["never_received"], {"group": group}
    if checks.why_unanswerable(connection, query):
        unknown = dict.fromkeys(("never_received", "undecided", "unassigned", "forward_steps"))
        return unknown | {"min_step": 1, "notes": []}
    ranges = fetch_all(connection, query.sql, values)
    missed_ranges = [item for item in ranges if item["certainty"] != "unknown"]
    uncertain = [item for item in ranges if item["certainty"] == "unknown"]
    ended = [item for item in uncertain if item["reason"] == "ended_epoch"]
    undecided = [item for item in uncertain if item["reason"] != "ended_epoch"]
    steps = _find_forward_steps(connection, group, missed_ranges)
    # Every group that keeps up has passed the records that retention has since removed. They count
    # only if it has passed them in an unusual step.
    leaps = {
        (step["topic"], step["partition"])
        for step in steps["notable_steps"]
        if step["removed"] and not step["may_be_start"]
    }
    possibly_missed = [
        item
        for item in undecided
        if item["reason"] not in _REMOVED or (item["topic"], item["partition"]) in leaps
    ]
    stood_still = [item for item in undecided if item["stood_still_hours"] is not None]
    unassigned_counts = [
        item["records"] or 0 for item in missed_ranges if item["reason"] == "not_assigned"
    ]
    return {
        "never_received": missed_ranges[:LIST_LIMIT],
        "never_received_total": len(missed_ranges),
        "undecided": undecided[:LIST_LIMIT],
        "undecided_total": len(undecided),
        "stood_still": stood_still[:LIST_LIMIT],
        "stood_still_total": len(stood_still),
        "ended_epochs": ended[-LIST_LIMIT:],
        "ended_epochs_total": len(ended),
        "unassigned": {"partitions": len(unassigned_counts), "records": sum(unassigned_counts)}
        if unassigned_counts
        else None,
        "notes": list(query_checks.notes_on_gaps(connection, query, values)),
        **steps,
        "possibly_missed": possibly_missed[:LIST_LIMIT],
        "possibly_missed_total": len(possibly_missed),
    }


def list_skipped_records(connection: SqlConnection, group: SqlName) -> JsonObject:
    """List the ranges that a group may have skipped by committing its old offset in a new log.

    ``possibly_skipped_now`` is the number of these offsets in the current life of the group.
    """
    items = fetch_all(
        connection,
        _SKIPPED,
        {"group": group},
    )
    return {
        "possibly_skipped": [
            item | {"last_offset": item["offsets"] - 1} for item in items[:LIST_LIMIT]
        ],
        "possibly_skipped_total": len(items),
        "possibly_skipped_now": sum(item["offsets"] for item in items if item["is_current"]),
    }


def _find_forward_steps(
    connection: SqlConnection, group: SqlName, missed_ranges: list[JsonObject]
) -> JsonObject:
    offset_count, progress = connection.execute(_HISTORY_SIZE, {"group": group}).fetchone()
    min_step = (
        1
        if offset_count <= _SHORT_HISTORY
        else min(max(int(progress) // _STEP_DIVISOR, 2), SIGNED_MAX)
    )
    values = {
        "group": group,
        "topic": None,
        "partition": None,
        "min_step": min_step,
        "limit": _EXAMINED_STEPS,
    }
    steps = fetch_all(connection, named_queries()["forward_steps"].sql, values)
    notable = islice(_select_notable_steps(connection, group, steps, missed_ranges), MAX_STEPS)
    return {"forward_steps": steps[:MAX_STEPS], "min_step": min_step, "notable_steps": [*notable]}


def _select_notable_steps(
    connection: SqlConnection,
    group: SqlName,
    steps: list[JsonObject],
    missed_ranges: list[JsonObject],
) -> Iterator[JsonObject]:
    """Yield the steps that may be a start, that pass missed records, or that stand out."""

    @cache
    def find_usual_step(topic: str, epoch: int) -> float:
        key = (group, to_sql_name(topic), to_sql_number(epoch))
        sizes: list[float] = [size for (size,) in connection.execute(_LATEST_STEPS, key)]
        return median_low(sizes or [0])

    locate = itemgetter("topic", "partition", "first_offset")
    missed = {locate(item) for item in missed_ranges if item["reason"] in {*_REMOVED, "missing"}}
    for step in steps:
        is_one_move = step["kind"] != "several_commits" and not step["at_start"]
        if is_one_move and step["removed"] and locate(step) in missed:
            yield step
        elif step["may_be_start"]:
            # A consumer that begins at 0 and commits at once looks like this too.
            if step["offsets"] > max(find_usual_step(step["topic"], step["epoch"]), 1):
                yield step
        elif is_one_move and step["offsets"] >= _UNUSUAL_OFFSETS:
            usual = find_usual_step(step["topic"], step["epoch"])
            if step["offsets"] >= _UNUSUAL_FACTOR * usual:
                yield step
