"""The JSON documents for the list of findings, and for one finding."""

from __future__ import annotations

from typing import Any, Final

from cursus.replay.verdict_text import STEP_TITLES
from inspect_db.db.record_reader import Rows
from inspect_db.pages import FINDING, LINES, Object, first, if_known, objects, total
from inspect_db.pages.pagination import Choice, Listing

#: Maximum number of places that are shown for similar findings or actions.
_PLACES: Final = 3
_OF_CODE: Final = Listing(
    FINDING,
    "findings as f",
    searched="f.path || ' ' || f.message",
    key="f.finding_id",
    sorts={"order": "f.finding_id", "path": "f.path"},
    where="f.code = ?",
)


def findings(rows: Rows) -> Object:
    """All kinds of findings, what is lost, and what a broker would change at startup."""
    return {
        "steps": steps(rows),
        **found(rows),
        "actions": if_known(lambda: actions(rows)),
        **lost(rows),
    }


def of_code(rows: Rows, code: str, choice: Choice) -> Object | None:
    """What a code means, and its findings. The result is ``None`` for an unknown code."""
    known = first(rows, "select code, meaning, action from finding_codes where code = ?", (code,))
    return known and known | _OF_CODE.read(rows, choice, (code,))


def finding(rows: Rows, finding_id: int) -> Object | None:
    """One finding with its whole advice, or ``None`` if there is no such finding."""
    item = first(
        rows,
        f"select {FINDING}, c.meaning, p.topic, p.partition, "
        "f.finding_id is (select first_cause from build) as first_cause "
        "from findings as f join finding_codes as c on c.code = f.code "
        "left join files as p on p.file_id = f.file_id where f.finding_id = ?",
        (finding_id,),
    )
    if item is None:
        return None
    place = (item["file_id"], item["position"])
    listed = "select count(*) from topics where topic = (select topic from files where file_id = ?)"
    if not if_known(lambda: total(rows, listed, (item["file_id"],))):
        item["topic"] = None  # not every directory is a topic
    return item | {
        "same_code": total(rows, "select count(*) from findings where code = ?", (item["code"],)),
        "groups": if_known(
            lambda: objects(
                rows,
                "select group_name from snapshots where (file_id, position) = (?1, ?2) union "
                "select group_name from lifecycle_records where (file_id, position) = (?1, ?2)",
                place,
            )
        ),
    }


# -- summaries, which the first page shows too -----------------------------------------------


def steps(rows: Rows) -> list[Object]:
    """The five startup steps, with the numbers of their findings."""
    counted = objects(
        rows,
        "select s.step, s.name, s.outcome, "
        "coalesce(sum(f.severity = 'error'), 0) as errors, "
        "coalesce(sum(f.severity = 'warning'), 0) as warnings, "
        "coalesce(sum(f.severity = 'info'), 0) as notes "
        "from recovery_steps as s left join findings as f on f.step = s.step "
        "group by s.step order by s.step",
    )
    return [{**step, "title": STEP_TITLES[step["step"]]} for step in counted]


def found(rows: Rows) -> Object:
    """The findings, grouped by step, code, severity and effect.

    Each group lists the locations of its first few findings.
    """
    places = objects(
        rows,
        f"select {FINDING}, c.meaning, n.total from (select finding_id, "
        "row_number() over (partition by step, code, severity, effect order by finding_id) as n, "
        "count(*) over (partition by step, code, severity, effect) as total from findings) as n "
        "join findings as f on f.finding_id = n.finding_id "
        "join finding_codes as c on c.code = f.code "
        f"where n.n <= {_PLACES} order by f.step is null, f.step, f.finding_id",
    )
    groups: dict[tuple[Any, ...], Object] = {}
    for place in places:
        key = (place["step"], place["code"], place["severity"], place["effect"])
        kept = {k: v for k, v in place.items() if k not in {"meaning", "total", "action"}}
        group = groups.setdefault(
            key,
            {
                "step": place["step"],
                "code": place["code"],
                "severity": place["severity"],
                "effect": place["effect"],
                "meaning": place["meaning"],
                "actions": [],
                "total": place["total"],
                "places": [],
            },
        )
        group["places"].append(kept)
        if place["action"] not in group["actions"]:
            group["actions"].append(place["action"])
    by_step: dict[int | None, list[Object]] = {}
    for group in groups.values():
        by_step.setdefault(group["step"], []).append(group)
    order = {"error": 0, "warning": 1, "info": 2}
    return {
        "found": [
            {
                "step": step,
                "title": STEP_TITLES[step] if step else None,
                "codes": sorted(codes, key=lambda item: order[item["severity"]]),
            }
            for step, codes in by_step.items()
        ],
        "findings_total": sum(group["total"] for group in groups.values()),
    }


def actions(rows: Rows) -> list[Object]:
    """What a broker would change at startup, by kind."""
    places = objects(
        rows,
        "select a.step, a.kind, a.path, a.file_id, a.position, a.message, n.total from "
        "(select action_id, row_number() over (partition by kind order by action_id) as n, "
        "count(*) over (partition by kind) as total from recovery_actions) as n "
        "join recovery_actions as a on a.action_id = n.action_id "
        f"where n.n <= {_PLACES} order by a.action_id",
    )
    kinds: dict[str, Object] = {}
    for place in places:
        kind, count = place.pop("kind"), place.pop("total")
        kinds.setdefault(kind, {"kind": kind, "total": count, "places": []})
        kinds[kind]["places"].append(place)
    return list(kinds.values())


_LOST: Final = (
    "effect in ('refuses', 'unknown', 'data_missing', 'repairs') and (lost_bytes is not null "
    "or lost_records is not null or lost_first_offset is not null)"
)


def lost(rows: Rows) -> Object:
    """The findings that say how much data is lost or at risk."""
    return {
        "lost": objects(
            rows,
            "select finding_id, code, effect, path, file_id, position, lost_bytes, lost_records, "
            f"lost_first_offset, lost_last_offset from findings where {_LOST} "
            f"order by finding_id limit {LINES}",
        ),
        "lost_total": total(rows, f"select count(*) from findings where {_LOST}"),
    }
