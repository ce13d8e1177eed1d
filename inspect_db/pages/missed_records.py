"""The records that a group never got, and its largest forward steps, for its page."""

from __future__ import annotations

from typing import Final

from inspect_db.db.record_reader import Rows
from inspect_db.pages import LINES, Object, objects
from inspect_db.sql import checks, limit_notes
from inspect_db.sql.catalogue import named_queries
from inspect_db.values import SIGNED_MAX, SqlName

#: A user who may not view these tables gets the page without this part.
TABLES: Final = (
    *("damage", "files", "group_lives", "initial_offsets", "offset_history", "segments", "topics"),
)
#: Number of steps on the page.
STEPS: Final = 5
#: A history with at most this many offsets is searched whole.
_SHORT: Final = 4_000
#: In a longer one, a step must be this fraction of the whole distance. Few spans are that long.
_SHARE: Final = 500
_EXTENT: Final = """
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


def missed(rows: Rows, group: SqlName) -> Object:
    """The answers of ``never_received`` and ``forward_steps``.

    ``undecided`` has the ranges whose certainty is unknown, and ``ended_epochs`` the earlier lives
    of the group. If ``min_step`` is above 1, smaller steps were not searched.
    """
    query, values = named_queries()["never_received"], {"group": group}
    if checks.lack(rows, query):
        unknown = dict.fromkeys(("never_received", "undecided", "unassigned", "forward_steps"))
        return unknown | {"min_step": 1, "notes": []}
    found = objects(rows, query.sql, values)
    never = [item for item in found if item["certainty"] != "unknown"]
    doubtful = [item for item in found if item["certainty"] == "unknown"]
    ended = [item for item in doubtful if item["reason"] == "ended_epoch"]
    undecided = [item for item in doubtful if item["reason"] != "ended_epoch"]
    records = [item["records"] or 0 for item in never if item["reason"] == "not_assigned"]
    return {
        "never_received": never[:LINES],
        "never_received_total": len(never),
        "undecided": undecided[:LINES],
        "undecided_total": len(undecided),
        "ended_epochs": ended[-LINES:],
        "ended_epochs_total": len(ended),
        "unassigned": {"partitions": len(records), "records": sum(records)} if records else None,
        "notes": list(limit_notes.on_gaps(rows, query, values)),
        **_steps(rows, group),
    }


def _steps(rows: Rows, group: SqlName) -> Object:
    offsets, distance = rows.execute(_EXTENT, {"group": group}).fetchone()
    least = 1 if offsets <= _SHORT else min(max(int(distance) // _SHARE, 2), SIGNED_MAX)
    values = {"group": group, "topic": None, "partition": None, "min_step": least, "limit": STEPS}
    found = objects(rows, named_queries()["forward_steps"].sql, values)
    return {"forward_steps": found, "min_step": least}
