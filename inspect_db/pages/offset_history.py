"""The committed offsets of a group over time, and the offsets that it lost.

A group can have millions of snapshots. So the timeline looks up evenly spaced revisions, and adds
every revision that a reader must not miss.
"""

from __future__ import annotations

from typing import Final

from inspect_db.db.record_reader import Rows
from inspect_db.pages import LINES, Object, first, objects, total
from inspect_db.sql.notes import on_older_losses
from inspect_db.values import SqlName, name, number

#: Number of evenly spaced snapshots in a timeline.
SAMPLES: Final = 160
#: Maximum number of partitions in a timeline. More lines cannot be told apart.
SERIES: Final = 8
#: Maximum number of combinations of topic and epoch in a timeline. The newest are shown.
_HISTORIES: Final = 24

_SNAPSHOT: Final = (
    "select topic, epoch, revision, committed_at, code, disputed, file_id, position "
    "from snapshots where group_name = ? and state <> 'deleted'"
)
_IN_HISTORY: Final = f"{_SNAPSHOT} and topic = ? and epoch = ?"


def losses(rows: Rows, group: SqlName) -> Object:
    """The offsets that a group lost, each with the first snapshot after the loss."""
    found = objects(
        rows,
        "select topic, partition, epoch_before, offset_before, committed_before, epoch_after, "
        "offset_after, committed_after, cause, began_again, repeated_at_most, explanation "
        "from offset_losses where group_name = ? "
        "order by cause not in ('moved_back', 'unexplained'), epoch_after desc, "
        f"committed_after desc, topic, partition limit {LINES}",
        (group,),
    )
    return {
        "losses": [item | {"snapshot": _find_snapshot_after(rows, group, item)} for item in found],
        "losses_total": total(
            rows, "select count(*) from offset_losses where group_name = ?", (group,)
        ),
        "losses_notes": list(on_older_losses(rows, group)),
    }


def _find_snapshot_after(rows: Rows, group: SqlName, loss: Object) -> Object | None:
    """The first snapshot after a loss. It begins a run, because no run goes back."""
    if loss["offset_after"] is None:
        return None
    return first(
        rows,
        "select h.revision, h.file_id, h.position from snapshot_runs as r "
        "cross join offset_history as h on (h.group_name, h.topic, h.epoch, h.revision) "
        "= (r.group_name, r.topic, r.epoch, r.first_revision) "
        "where (r.group_name, r.topic, r.epoch) = (?1, ?2, ?3) and r.first_committed_at is ?4 "
        "and h.partition = ?5 and h.committed_offset = ?6 and h.state <> 'deleted' "
        "and (?7 or ?8 = (select p.committed_offset from offset_history as p "
        "where (p.group_name, p.topic, p.epoch, p.partition) = (?1, ?2, ?3, ?5) "
        "and p.revision < h.revision and p.state <> 'deleted' order by p.revision desc limit 1)) "
        "order by h.revision limit 1",
        (
            *(group, name(loss["topic"]), number(loss["epoch_after"]), loss["committed_after"]),
            *(loss["partition"], number(loss["offset_after"])),
            *(loss["epoch_after"] != loss["epoch_before"], number(loss["offset_before"])),
        ),
    )


def timeline(rows: Rows, group: SqlName, lost: list[Object]) -> Object:
    """The lives of a group, and ``points`` with an offset for each partition of ``series``."""
    histories = objects(
        rows,
        "select topic, epoch, min(first_revision) as low, max(last_revision) as high "
        "from snapshot_runs where group_name = ? group by topic, epoch "
        f"order by epoch desc, topic limit {_HISTORIES + 1}",
        (group,),
    )
    shown = histories[:_HISTORIES]
    sampled = [_sample(rows, group, item, SAMPLES // len(shown)) for item in shown]
    points = [point for found, _ in sampled for point in found]
    points += _notable(rows, group, lost)
    oldest = min((item["epoch"] for item in shown), default=0)
    unique = {(it["file_id"], it["position"]): it for it in points if it["epoch"] >= oldest}
    points = sorted(unique.values(), key=lambda it: (it["epoch"], it["topic"], it["revision"]))
    series, more = _series(rows, points, lost)
    for point in points:
        point["offsets"] = _offsets(rows, point, series)
    return {
        "series": [{"topic": topic, "partition": partition} for topic, partition in series],
        "more_series": more,
        "points": points,
        "sampled": len(histories) > len(shown) or not all(whole for _, whole in sampled),
        "lives": objects(
            rows,
            "select epoch, state, began, ended, epoch in (select epoch_after from offset_losses "
            "where group_name = ?1 and began_again) as began_again "
            "from group_lives where group_name = ?1 "
            f"and epoch >= ?2 order by epoch desc limit {_HISTORIES}",
            (group, number(oldest)),
        )[::-1],
    }


def _sample(rows: Rows, group: SqlName, history: Object, most: int) -> tuple[list[Object], bool]:
    """About ``most`` snapshots of a history, and whether these are all."""
    key = (group, name(history["topic"]), number(history["epoch"]))
    found = objects(rows, f"{_IN_HISTORY} order by revision limit {most + 1}", key)
    if len(found) <= most:
        return found, True
    low, high = int(history["low"]), int(history["high"])
    sql = f"{_IN_HISTORY} and revision >= ? order by revision limit 1"
    steps = (number(low + (high - low) * step // most) for step in range(most + 1))
    return [point for at in steps for point in objects(rows, sql, (*key, at))], False


def _notable(rows: Rows, group: SqlName, lost: list[Object]) -> list[Object]:
    """The rejected and disputed snapshots, and the snapshots on both sides of each loss."""
    found = []
    for marked in ("code is not null", "disputed = 1"):  # each has an index of its own
        found += objects(rows, f"{_SNAPSHOT} and {marked} limit {LINES}", (group,))
    after = dict.fromkeys(
        (name(loss["topic"]), number(loss["epoch_after"]), number(loss["snapshot"]["revision"]))
        for loss in lost
        if loss["snapshot"] is not None
    )
    for key in after:
        sql = f"{_IN_HISTORY} and revision <= ? order by revision desc limit 2"
        found += objects(rows, sql, (group, *key))
    return found


def _series(
    rows: Rows, points: list[Object], lost: list[Object]
) -> tuple[list[tuple[str, int]], bool]:
    """The partitions to draw, and whether there are more. Those with a loss are preferred."""
    last = {(point["epoch"], point["topic"]): point for point in points}
    found = [(loss["topic"], loss["partition"]) for loss in lost]
    for point in reversed(last.values()):
        held = rows.execute(
            "select partition from snapshot_offsets where file_id = ? and position = ? "
            f"order by partition limit {SERIES + 1}",
            (point["file_id"], point["position"]),
        )
        found += [(point["topic"], partition) for (partition,) in held.fetchall()]
    found = list(dict.fromkeys(found))
    return sorted(found[:SERIES]), len(found) > SERIES


def _offsets(rows: Rows, point: Object, series: list[tuple[str, int]]) -> list[int | None]:
    wanted = [partition for topic, partition in series if topic == point["topic"]]
    found = objects(
        rows,
        "select partition, committed_offset from snapshot_offsets where file_id = ? "
        f"and position = ? and partition in ({', '.join('?' * len(wanted))})",
        (point["file_id"], point["position"], *wanted),
    )
    held = {(point["topic"], item["partition"]): item["committed_offset"] for item in found}
    return [held.get(key) for key in series]
