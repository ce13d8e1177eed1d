"""Read the history of a topic, for the pages of topics and groups.

Truncating or deleting a topic also ends the current *epoch* (lifetime) of its groups. The built-in
query ``topic_history`` reads or infers such events, and returns two kinds of row::

    at     event      group_name  epoch  ended_with  stood_at
    10:00  truncated                                             an event of the topic
    10:00  ...        billing     1      10:00       0:41 1:17   the end of a group's epoch

``ended_with`` is the time of the topic event that ended the epoch, if any. ``stood_at`` has the
group's last committed offsets.
"""

from typing import Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import LIST_LIMIT, JsonObject, fetch_all
from inspect_db.pages.consumers.groups import MAX_PARTITIONS
from inspect_db.sql import checks
from inspect_db.sql.catalogue import named_queries
from inspect_db.sql.notes import query_checks
from inspect_db.values import SqlName, to_sql_name

#: A user who may not view these tables gets the page without the history.
TABLES: Final = (
    *("damage", "group_lives", "lifecycle_records", "offset_history", "snapshot_runs"),
    *("initial_offsets", "_base_offsets", "_consumer_records", "_histories", "_listed_topics"),
    "operations",
)
_EVENT_KEYS: Final = ("at", "event", "certainty", "not_before", "not_after", "why")
#: Causes in ``offset_losses`` that mean that somebody deleted the group or its topic's records.
_DELIBERATE: Final = ("group_deleted", "topic_truncated", "topic_recreated")
#: Follows the common table expressions of ``topic_history``, and says why each epoch ended.
_CAUSES: Final = """
select epoch,
    case
        when sign = 'recorded' then 'recorded_' || event
        when sign is not null then 'topic_' || event
        when event is not null then 'last_group_ended'
        else 'group_deleted'
    end as cause
from endings
where group_name = :group and ended is not null
"""
#: The page of a group reads the histories of at most this many topics.
_MAX_TOPICS: Final = 3


def read_history(connection: SqlConnection, topic: SqlName) -> JsonObject:
    """The latest events of a topic, and the groups that ended last. Both are oldest first.

    The page lists the recorded events as operations, so ``inferred`` has only the others.
    """
    query, values = named_queries()["topic_history"], {"topic": topic}
    if checks.why_unanswerable(connection, query):
        return {"history": None, "inferred": None, "ended_groups": None, "notes": []}
    items = fetch_all(connection, query.sql, values)
    events = [item for item in items if item["group_name"] is None]
    inferred = [item for item in events if item["position"] is None]
    ended = [item for item in items if item["group_name"] is not None]
    return {
        **_list_events("history", events),
        **_list_events("inferred", inferred),
        "ended_groups": [
            item | _parse_offsets(item["stood_at"] or "") for item in ended[-LIST_LIMIT:]
        ],
        "ended_groups_total": len(ended),
        "notes": query_checks.notes_on_missing_rows(connection, query.name, values),
    }


def find_loss_causes(
    connection: SqlConnection, group: SqlName, losses: list[JsonObject]
) -> list[str]:
    """Return why a group lost its committed offsets, for each of its rows in ``offset_losses``.

    Each row already has a cause. But if the group was deleted, the history of its topic says more
    exactly whether the topic was truncated or deleted with it. Using that cause also keeps the
    pages of a group and its topic consistent.
    """
    query = named_queries()["topic_history"]
    topics = dict.fromkeys(item["topic"] for item in losses if item["cause"] in _DELIBERATE)
    by_epoch: dict[tuple[str, int], str] = {}
    if topics and not checks.why_unanswerable(connection, query):
        for topic in list(topics)[:_MAX_TOPICS]:
            values = {"topic": to_sql_name(topic), "group": group}
            for row in fetch_all(connection, query.fragment + _CAUSES, values):
                by_epoch[topic, row["epoch"]] = row["cause"]
    return [
        by_epoch.get((item["topic"], item["epoch_before"]), str(item["cause"]))
        if item["cause"] in _DELIBERATE
        else item["cause"]
        for item in losses
    ]


def _list_events(name: str, events: list[JsonObject]) -> JsonObject:
    latest = [{key: item[key] for key in _EVENT_KEYS} for item in events[-LIST_LIMIT:]]
    return {name: latest, f"{name}_total": len(events)}


def _parse_offsets(text: str) -> JsonObject:
    """Parse the last committed offsets of a group, which are ``partition:offset`` pairs."""
    pairs = sorted(tuple(map(int, pair.split(":"))) for pair in text.split())
    shown = [
        {"partition": partition, "committed_offset": offset}
        for partition, offset in pairs[:MAX_PARTITIONS]
    ]
    return {"stood_at": shown, "stood_at_total": len(pairs)}
