"""The JSON document for the first page: the verdict, its cause, and a summary of the directory."""

from __future__ import annotations

from typing import Any, Final

from cursus.replay.verdict_text import STEP_TITLES
from inspect_db.coverage import coverage_of
from inspect_db.documents import (
    FINDING,
    LINES,
    Object,
    first,
    if_known,
    objects,
    partial_note,
    recovered,
    total,
)
from inspect_db.judging import stored_headline
from inspect_db.queries_catalogue import named_queries
from inspect_db.reading import Rows

#: Maximum number of places that are shown for similar findings or actions.
_PLACES: Final = 3


def overview(rows: Rows) -> Object:
    """The JSON document for the first page.

    Raises ``LookupError`` if the database contains a value that a build never writes.
    """
    build = first(
        rows,
        "select tool_version, built_at, log_dir, as_of, in_use, verdict, records, "
        "payload_bytes, hashed, changed_files, inventory is not null as has_inventory from build",
    )
    if build is None:
        raise LookupError("the table build is empty")
    word, sentence = stored_headline(rows, build["verdict"])
    coverage = coverage_of(rows)
    return {
        **partial_note(rows),
        "build": build,
        "word": word,
        "sentence": sentence,
        "steps": _steps(rows),
        "first_cause": _first_cause(rows),
        **_found(rows),
        "actions": if_known(lambda: _actions(rows)),
        **_lost(rows),
        **(if_known(lambda: _topics(rows)) or dict.fromkeys(("topics", "topics_total"))),
        **(if_known(lambda: _groups(rows)) or dict.fromkeys(("groups", "groups_total"))),
        **(dict.fromkeys(("records", "files", "bytes")) if coverage else _sums(rows)),
        "queries": [
            {"name": query.name, "title": query.title, "question": query.question}
            for query in named_queries().values()
            if not query.databases  # these queries need two databases, but Datasette serves one
            if coverage is None or query.name in coverage.queries
        ],
    }


def _sums(rows: Rows) -> Object:
    return {
        "records": total(rows, "select coalesce(sum(live_records), 0) from partitions"),
        "files": total(rows, "select count(*) from files where type = 'file'"),
        "bytes": total(rows, "select coalesce(sum(size), 0) from files where type = 'file'"),
    }


def _steps(rows: Rows) -> list[Object]:
    found = objects(
        rows,
        "select s.step, s.name, s.outcome, "
        "coalesce(sum(f.severity = 'error'), 0) as errors, "
        "coalesce(sum(f.severity = 'warning'), 0) as warnings, "
        "coalesce(sum(f.severity = 'info'), 0) as notes "
        "from recovery_steps as s left join findings as f on f.step = s.step "
        "group by s.step order by s.step",
    )
    return [{**step, "title": STEP_TITLES[step["step"]]} for step in found]


def _first_cause(rows: Rows) -> Object | None:
    return first(
        rows,
        f"select {FINDING}, c.meaning from build as b join findings as f "
        "on f.finding_id = b.first_cause join finding_codes as c on c.code = f.code",
    )


def _found(rows: Rows) -> Object:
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


def _actions(rows: Rows) -> list[Object]:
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


def _lost(rows: Rows) -> Object:
    return {
        "lost": objects(
            rows,
            "select finding_id, code, effect, path, file_id, position, lost_bytes, lost_records, "
            f"lost_first_offset, lost_last_offset from findings where {_LOST} "
            f"order by finding_id limit {LINES}",
        ),
        "lost_total": total(rows, f"select count(*) from findings where {_LOST}"),
    }


def _topics(rows: Rows) -> Object:
    damaged = "(select count(distinct d.partition) from damage as d where d.topic = t.topic)"
    if (coverage := coverage_of(rows)) and "damage" not in coverage.tables:
        damaged = "null"
    return {
        "topics": objects(
            rows,
            "select t.topic, t.state, t.declared, t.declared_partitions, t.partitions_on_disk, "
            "t.cleanup_policy, (select sum(live_records) from partitions as p "
            f"where p.topic = t.topic) as live_records, {damaged} as damaged "
            f"from topics as t order by t.topic limit {LINES}",
        ),
        "topics_total": total(rows, "select count(*) from topics"),
    }


def _groups(rows: Rows) -> Object:
    return {
        "groups": objects(
            rows,
            "select g.group_name, g.state, g.topic, g.epoch, g.partition_count, g.disputed, "
            "(select count(*) from committed_offsets as c where c.group_name = g.group_name) "
            "as committed_partitions from consumer_groups as g "
            f"order by g.group_name limit {LINES}",
        ),
        "groups_total": total(rows, "select count(*) from consumer_groups"),
        "recovered": recovered(rows),
    }
