"""Create the section "Records this group missed" of the page of a consumer group.

It combines two built-in queries. ``never_received`` finds the ranges of offsets that the group
cannot have read, for example because retention deleted them first. ``forward_steps`` finds the
largest *steps* between two commits. A commit of 10 followed by one of 5,000 is a step of 4,990,
which can mean that an offset reset has skipped these records.
"""

from __future__ import annotations

from typing import Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import LIST_LIMIT, JsonObject, fetch_all
from inspect_db.sql import checks, limit_notes
from inspect_db.sql.catalogue import named_queries
from inspect_db.values import SIGNED_MAX, SqlName

#: A user who may not view these tables gets the page without this section.
TABLES: Final = (
    *("damage", "files", "group_lives", "initial_offsets", "offset_history", "segments", "topics"),
)
#: Number of steps on the page.
MAX_STEPS: Final = 5
#: If a group has committed at most this many offsets, steps of every size are searched.
_SHORT_HISTORY: Final = 4_000
#: Otherwise, a step must be at least 1/n of the group's total progress, which keeps the search
#: fast.
_STEP_DIVISOR: Final = 500
#: The number of offsets that a group has committed, and its total progress in records. Commits
#: are numbered by revision, from ``low`` to ``high`` for each topic and epoch of the group. To be
#: fast, the query reads only these two commits, and sums over their partitions:
#: offsets = the number of commits; progress = the offset at ``high`` - the offset at ``low``.
_HISTORY_SIZE: Final = """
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
"""


def list_missed_records(connection: SqlConnection, group: SqlName) -> JsonObject:
    """Return the results of ``never_received`` and ``forward_steps`` for a group.

    ``undecided`` has the ranges that the group may or may not have read, and ``ended_epochs`` has
    those from its earlier epochs. If ``min_step`` is above 1, smaller steps were not searched.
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
    unassigned_counts = [
        item["records"] or 0 for item in missed_ranges if item["reason"] == "not_assigned"
    ]
    return {
        "never_received": missed_ranges[:LIST_LIMIT],
        "never_received_total": len(missed_ranges),
        "undecided": undecided[:LIST_LIMIT],
        "undecided_total": len(undecided),
        "ended_epochs": ended[-LIST_LIMIT:],
        "ended_epochs_total": len(ended),
        "unassigned": {"partitions": len(unassigned_counts), "records": sum(unassigned_counts)}
        if unassigned_counts
        else None,
        "notes": list(limit_notes.notes_on_gaps(connection, query, values)),
        **_find_forward_steps(connection, group),
    }


def _find_forward_steps(connection: SqlConnection, group: SqlName) -> JsonObject:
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
        "limit": MAX_STEPS,
    }
    steps = fetch_all(connection, named_queries()["forward_steps"].sql, values)
    return {"forward_steps": steps, "min_step": min_step}
