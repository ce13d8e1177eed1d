"""What happened to a topic, for its page. The query ``topic_history`` decides it."""

from __future__ import annotations

from typing import Final

from inspect_db.db.record_reader import Rows
from inspect_db.pages import LINES, Object, objects
from inspect_db.pages.groups import ITEMS
from inspect_db.sql import checks, limit_notes
from inspect_db.sql.catalogue import named_queries
from inspect_db.values import SqlName, from_name, name

#: A user who may not view these tables gets the page without the history.
TABLES: Final = (
    *("damage", "group_lives", "lifecycle_records", "offset_history", "snapshot_runs"),
    *("_base_offsets", "_consumer_records", "_histories"),
)
_OF_EVENT: Final = ("at", "event", "certainty", "not_before", "not_after", "why")
_DELIBERATE: Final = ("group_deleted", "topic_truncated", "topic_recreated")
_ALONE: Final = "only the group was deleted"
#: The page of a group reads the histories of at most this many topics.
_TOPICS: Final = 3


def history(rows: Rows, topic: SqlName) -> Object:
    """The latest events of a topic, and the groups that ended last. Both are oldest first."""
    query, values = named_queries()["topic_history"], {"topic": topic}
    if checks.lack(rows, query):
        return {"history": None, "ended_groups": None, "notes": []}
    found = objects(rows, query.sql, values)
    events = [item for item in found if item["group_name"] is None]
    ended = [item for item in found if item["group_name"] is not None]
    return {
        "history": [{key: item[key] for key in _OF_EVENT} for item in events[-LINES:]],
        "history_total": len(events),
        "ended_groups": [item | _offsets(item["stood_at"] or "") for item in ended[-LINES:]],
        "ended_groups_total": len(ended),
        "notes": list(limit_notes.on_gaps(rows, query, values)),
    }


def causes(rows: Rows, group: SqlName, losses: list[Object]) -> list[str]:
    """Why a group went back. If it was deleted, the history of the topic decides with what.

    ``offset_losses`` knows less, and the pages of a group and its topic must not disagree.
    """
    query = named_queries()["topic_history"]
    topics = dict.fromkeys(item["topic"] for item in losses if item["cause"] in _DELIBERATE)
    told: dict[tuple[str, int], str] = {}
    for topic in [] if not topics or checks.lack(rows, query) else list(topics)[:_TOPICS]:
        found = objects(rows, query.sql, {"topic": name(topic)})
        events = {item["at"]: item["event"] for item in found if item["group_name"] is None}
        for item in found:
            if item["group_name"] == from_name(group) and item["at"]:
                unclear = "group_deleted" if _ALONE in item["why"] else "last_group_ended"
                event = item["ended_with"] and events.get(item["ended_with"])
                told[topic, item["epoch"]] = f"topic_{event}" if event else unclear
    return [
        told.get((item["topic"], item["epoch_before"]), str(item["cause"]))
        if item["cause"] in _DELIBERATE
        else item["cause"]
        for item in losses
    ]


def _offsets(stood_at: str) -> Object:
    pairs = sorted(tuple(map(int, pair.split(":"))) for pair in stood_at.split())
    shown = [{"partition": at, "committed_offset": offset} for at, offset in pairs[:ITEMS]]
    return {"stood_at": shown, "stood_at_total": len(pairs)}
