"""Decide whether a changed record of ``__consumer_offsets`` prevents the start.

It does if it can decide the current state of a group. The replay's result is not enough to tell,
because a changed revision or epoch can make the newest record look outdated. So the last record of
each key counts too.

Source: docs/spec/README.md, decision 106.
"""

from dataclasses import replace

from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import Finding
from cursus.replay.changed_records import RECORD_CHANGED
from cursus.replay.checks.consumer_state import ConsumerResult


def refuse_deciding_records(findings: list[Finding], consumers: ConsumerResult) -> list[Finding]:
    """Return ``findings``, in which the changed records that can decide a state refuse."""
    if all(item.code != RECORD_CHANGED for item in findings):
        return findings
    deciding = _locate_deciding_records(consumers)
    return [
        replace(
            item,
            effect="refuses",
            message=f"{item.message}. It can decide the state of a consumer group",
        )
        if (item.code, item.effect) == (RECORD_CHANGED, FINDINGS[RECORD_CHANGED].effect)
        and ((item.path, item.position) in deciding or "repeated" in item.detail)
        else item
        for item in findings
    ]


def _locate_deciding_records(consumers: ConsumerResult) -> set[tuple[str, int]]:
    """Return the path and position of the current and of the last record of each key."""
    snapshots = consumers.snapshots
    last_snapshots: dict[tuple[str, str], tuple[int, int]] = {}
    for (group, topic, _), history in snapshots.histories.items():
        for it in history if group in consumers.groups else ():
            if it.state == "live":
                place = it.segment_index, it.run.last_position or it.run.address.position
                last_snapshots[group, topic] = max(place, last_snapshots.get((group, topic), place))
    outcomes = snapshots.individual_outcomes.items()
    current = (place for place, (outcome, _) in outcomes if outcome == "snapshot_current")
    places = {*last_snapshots.values(), *current}
    rows = [row for row in consumers.non_snapshot_rows if row.state == "live"]
    deciding = [row for row in rows if row.disposition in {"lifecycle_current", "rejected"}]
    deciding += {row.key: row for row in rows}.values()
    return {
        *((snapshots.segments[index].path, position) for index, position in places),
        *((row.path, row.position) for row in deciding),
    }
