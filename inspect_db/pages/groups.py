"""The JSON document that describes a consumer group.

It has the epochs of the group, and the revisions of its committed offsets.
"""

from __future__ import annotations

from typing import Final

from inspect_db.db.record_reader import Rows
from inspect_db.pages import (
    LINES,
    Object,
    findings_where,
    first,
    if_known,
    objects,
    partial_note,
    recovered,
    total,
    uncommitted,
)
from inspect_db.pages.offset_history import losses, timeline
from inspect_db.pages.pagination import Listing
from inspect_db.values import SqlName, SqlNumber, from_name
from inspect_db.values import name as stored_name

#: Maximum number of revisions on the page. The newest come first.
REVISIONS: Final = 50
#: Maximum number of partitions that are shown for one snapshot.
ITEMS: Final = 12

#: Short words for the common outcomes of a record. Any other outcome is shown as its code.
_MARKS: Final = {
    "lifecycle_current": "counts",
    "lifecycle_superseded": "earlier",
    "lifecycle_duplicate": "repeated",
    "lifecycle_stale": "fenced",
    "snapshot_current": "counts",
    "snapshot_superseded": "earlier",
    "snapshot_duplicate": "repeated",
    "snapshot_equals_initial": "repeated",
    "snapshot_no_lifecycle": "fenced",
    "snapshot_fenced_deleted": "fenced",
    "snapshot_fenced_epoch": "fenced",
    "snapshot_stale_revision": "fenced",
    "rejected": "refused",
    "evidence": "not read",
}
#: The reason why a record has no effect.
_REASONS: Final = {
    "lifecycle_stale": "a record of a later epoch comes before it",
    "lifecycle_duplicate": "the same record is in the log already",
    "snapshot_no_lifecycle": "the log has no registration of the group",
    "snapshot_fenced_deleted": "the group was deleted",
    "snapshot_fenced_epoch": "it belongs to a different epoch of the group",
    "snapshot_stale_revision": "the registration carries newer offsets",
    "snapshot_equals_initial": "the registration carries the same offsets",
    "snapshot_duplicate": "the same commit is in the log already",
    "rejected": "a broker rejects this record",
    "evidence": "a broker stops before it, or does not read this segment",
}

GROUPS: Final = Listing(
    "g.group_name, g.state, g.topic, g.epoch, g.disputed, s.lag, s.bytes, s.last_activity, "
    "s.outside, s.unexplained, s.lost, g.partition_count",
    "consumer_groups as g cross join _group_totals as s using (group_name)",
    searched="g.group_name || ' ' || coalesce(g.topic, '')",
    key="g.group_name",
    sorts={
        "-lag": "s.lag",
        "name": "g.group_name",
        "topic": "g.topic",
        "-bytes": "s.bytes",
        "-activity": "s.last_activity",
    },
    filters={
        "behind": "s.lag > 0",
        "troubled": "g.disputed or g.state = 'conflict' or s.outside or s.unexplained or s.lost",
        "live": "g.state = 'live'",
        "deleted": "g.state = 'deleted'",
    },
)


def group(rows: Rows, name: SqlName) -> Object | None:
    """The JSON document that describes a group.

    The result is ``None`` if the database does not contain the group.
    """
    state = first(
        rows,
        "select state, topic, partition_count, epoch, next_epoch, disputed "
        "from consumer_groups where group_name = ?",
        (name,),
    )
    lives = _lives(rows, name)
    snapshots = total(rows, "select count(*) from snapshots where group_name = ?", (name,))
    old = if_known(
        lambda: objects(
            rows,
            "select topic, partition, committed_offset, unread from historical_offsets "
            f"where group_name = ? order by topic, partition limit {LINES}",
            (name,),
        )
    )
    newer = of_group(rows, name)
    if state is None and not lives and not snapshots and not old and not newer:
        return None
    unknown = dict.fromkeys(("topic", "partition_count", "epoch", "next_epoch"))
    lost = losses(rows, name)
    return {
        "group": from_name(name),
        **(state or {**unknown, "state": "unregistered", "disputed": 0}),
        "recovered": recovered(rows),
        **partial_note(rows),
        **_committed(rows, name),
        "totals": first(
            rows,
            "select lag, bytes, last_activity, lost from _group_totals where group_name = ?",
            (name,),
        ),
        **lost,
        "timeline": timeline(rows, name, lost["losses"]),
        "epochs": _epochs(rows, name, lives),
        "recreations": total(
            rows, "select max(count(*) - 1, 0) from group_lives where group_name = ?", (name,)
        ),
        "revisions_total": snapshots,
        "historical_offsets": old,
        "later_records": newer,
        **findings_where(rows, _OF_GROUP, (name, name)),
    }


def count_partitions(rows: Rows, listed: list[Object]) -> dict[str, int]:
    """The number of partitions on disk for the topics of these groups."""
    names = list({stored_name(item["topic"]) for item in listed if item["topic"] is not None})
    marks = ", ".join("?" * len(names))
    sql = f"select topic, partitions_on_disk from topics where topic in ({marks})"
    found = if_known(lambda: objects(rows, sql, names))
    return {item["topic"]: item["partitions_on_disk"] for item in found or ()}


def historical(rows: Rows) -> list[Object] | None:
    """The groups that only an older release knew, with the lag that they had."""
    return if_known(
        lambda: objects(
            rows,
            "select group_name, topic, sum(unread) as unread from historical_partitions "
            f"group by group_name, topic order by unread desc, group_name limit {LINES}",
        )
    )


_OF_GROUP: Final = (
    "f.file_id is not null and f.position is not null and (exists (select 1 from "
    "lifecycle_records as l where l.file_id = f.file_id and l.position = f.position "
    "and l.group_name = ?) or exists (select 1 from snapshots as s "
    "where s.file_id = f.file_id and s.position = f.position and s.group_name = ?))"
)


def _committed(rows: Rows, name: SqlName) -> Object:
    return {
        "committed": objects(
            rows,
            "select topic, partition, committed_offset, revision, committed_at, log_start, "
            "log_end, unread, unreachable, place, disputed from committed_offsets "
            f"where group_name = ? order by topic, partition limit {LINES}",
            (name,),
        ),
        "committed_total": total(
            rows, "select count(*) from committed_offsets where group_name = ?", (name,)
        ),
        **(
            if_known(lambda: uncommitted(rows, "group_name = ?", (name,)))
            or {"uncommitted": None, "uncommitted_total": None}
        ),
    }


def _lives(rows: Rows, name: SqlName) -> list[Object]:
    found = objects(
        rows,
        "select type, topic, partition_count, epoch, written_at, disposition, code, state, "
        "file_id, position from lifecycle_records "
        f"where group_name = ? order by epoch desc, file_id, position limit {REVISIONS * 2}",
        (name,),
    )
    return [_marked(item) for item in found]


def _marked(item: Object) -> Object:
    mark = _MARKS.get(item["disposition"], item["disposition"])
    if item["code"] in {"lifecycle_conflict", "offset_snapshot_conflict"}:
        mark = "conflict"
    if item["state"] != "live":
        mark = "not read"
    return {**item, "mark": mark, "reason": _REASONS.get(item["disposition"])}


def _oldest_shown(rows: Rows, name: SqlName) -> tuple[SqlNumber, SqlNumber]:
    """An epoch and revision below which no snapshot is shown. It saves sorting a long history."""
    histories = rows.execute(
        "select topic, epoch from snapshot_runs where group_name = ? group by topic, epoch "
        f"order by epoch desc, max(last_revision) desc limit {REVISIONS}",
        (name,),
    )
    for topic, epoch in histories.fetchall():
        found = rows.execute(
            "select revision from snapshots where group_name = ? and topic = ? and epoch = ? "
            f"order by revision desc limit 1 offset {REVISIONS}",
            (name, topic, epoch),
        ).fetchone()
        if found:
            return epoch, found[0]
    return 0, 0


def _epochs(rows: Rows, name: SqlName, lives: list[Object]) -> list[Object]:
    """The epochs of a group, newest first, with their lifecycle records and revisions."""
    revisions = [
        _marked(item)
        for item in objects(
            rows,
            "select topic, epoch, revision, committed_at, disposition, code, disputed, state, "
            "file_id, position from snapshots where group_name = ?1 "
            "and epoch >= ?2 and revision >= iif(epoch = ?2, ?3, 0) "
            f"order by epoch desc, revision desc, file_id, position limit {REVISIONS}",
            (name, *_oldest_shown(rows, name)),
        )
    ]
    older: dict[tuple[object, ...], dict[object, int]] = {}
    for item in reversed(revisions):
        address = (item["file_id"], item["position"])
        offsets = objects(
            rows,
            "select partition, committed_offset from snapshot_offsets "
            "where file_id = ? and position = ? order by partition",
            address,
        )
        before = older.get((item["topic"], item["epoch"]), {})
        for held in offsets:
            known = before.get(held["partition"])
            held["change"] = None if known is None else held["committed_offset"] - known
        older[item["topic"], item["epoch"]] = {
            held["partition"]: held["committed_offset"] for held in offsets
        }
        item["items"] = offsets[:ITEMS]
        item["items_total"] = len(offsets)
    epochs = sorted({item["epoch"] for item in (*lives, *revisions)}, reverse=True)
    return [
        {
            "epoch": epoch,
            "records": [item for item in lives if item["epoch"] == epoch],
            "revisions": [item for item in revisions if item["epoch"] == epoch],
        }
        for epoch in epochs
    ]


# The consumer records that only later releases write (docs/older-releases.md).


def count(rows: Rows) -> int | None:
    """The number of such records, or ``None`` if it is unknown."""
    return if_known(lambda: total(rows, "select count(*) from later_consumer_records"))


def of_group(rows: Rows, group: SqlName) -> list[Object] | None:
    """The newest such records of a group, or ``None`` if they are unknown."""
    return if_known(
        lambda: objects(
            rows,
            "select type, version, topic, epoch, revision, transactional_id, members, written_at, "
            "current, problem, file_id, position from later_consumer_records "
            "where group_name = ? order by current desc, epoch desc, written_at desc "
            f"limit {LINES}",
            (group,),
        )
    )
