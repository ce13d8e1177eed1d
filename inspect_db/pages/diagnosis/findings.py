"""Create the JSON documents for the list of findings, for one code, and for one finding.

A finding is one observation of the startup check, such as a damaged record. Its code says which
kind it is. The overview page also uses the summaries at the end of this module.

``read_if_available`` returns ``None`` if the database was built from only a part of a log
directory, and lacks a table that the query reads. The key ``places`` lists example rows with their
path and position.
"""

from typing import Any, Final

from cursus.replay.verdict_text import STEP_TITLES
from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import (
    FINDING_COLUMNS,
    LIST_LIMIT,
    JsonObject,
    fetch_all,
    fetch_int,
    fetch_one,
    read_if_available,
)
from inspect_db.pages.pagination import Listing, ListOptions

#: Maximum number of locations that are shown for similar findings or actions.
_MAX_LOCATIONS: Final = 3
#: The ID of the finding to show first, as in the verdict's text. The verdict on JSON reports is
#: decided by ``only_reports``, but a problem that the reports show matters more to the reader.
LEADING_FINDING: Final = """(
    select coalesce(iif(c.code = 'only_reports', (
        select finding_id from findings
        where effect in ('refuses', 'unknown') and code <> 'only_reports'
        order by effect <> 'refuses', finding_id limit 1
    ), null), c.finding_id)
    from build join findings as c on c.finding_id = build.first_cause
)"""
_OF_CODE: Final = Listing(
    FINDING_COLUMNS,
    "findings as f",
    searched="f.path || ' ' || f.message",
    key="f.finding_id",
    sorts={"order": "f.finding_id", "path": "f.path"},
    where="f.code = ?",
)


def summarize_findings(connection: SqlConnection) -> JsonObject:
    """All kinds of findings, what is lost, and what a broker would change at startup."""
    return {
        "steps": summarize_steps(connection),
        **group_findings(connection),
        "actions": read_if_available(lambda: group_actions(connection)),
        **list_losses(connection),
    }


def describe_code(connection: SqlConnection, code: str, options: ListOptions) -> JsonObject | None:
    """What a code means, and its findings. The result is ``None`` for an unknown code."""
    description = fetch_one(
        connection, "select code, meaning, action from finding_codes where code = ?", (code,)
    )
    return description and description | _OF_CODE.read(connection, options, (code,))


def describe_finding(connection: SqlConnection, finding_id: int) -> JsonObject | None:
    """One finding with its whole advice, or ``None`` if there is no such finding."""
    item = fetch_one(
        connection,
        f"select {FINDING_COLUMNS}, c.meaning, p.topic, p.partition, "
        f"f.finding_id is {LEADING_FINDING} as first_cause "
        "from findings as f join finding_codes as c on c.code = f.code "
        "left join files as p on p.file_id = f.file_id where f.finding_id = ?",
        (finding_id,),
    )
    if item is None:
        return None
    location = (item["file_id"], item["position"])
    topic_exists = (
        "select count(*) from topics where topic = (select topic from files where file_id = ?)"
    )
    if not read_if_available(lambda: fetch_int(connection, topic_exists, (item["file_id"],))):
        item["topic"] = None  # not every directory is a topic
    return item | {
        "same_code": fetch_int(
            connection, "select count(*) from findings where code = ?", (item["code"],)
        ),
        "groups": read_if_available(
            lambda: fetch_all(
                connection,
                "select group_name from snapshots where (file_id, position) = (?1, ?2) union "
                "select group_name from lifecycle_records where (file_id, position) = (?1, ?2)",
                location,
            )
        ),
    }


# -- summaries, which the overview shows too -------------------------------------------------


def summarize_steps(connection: SqlConnection) -> list[JsonObject]:
    """The five startup steps, with the numbers of their findings."""
    summaries = fetch_all(
        connection,
        "select s.step, s.name, s.outcome, "
        "coalesce(sum(f.severity = 'error'), 0) as errors, "
        "coalesce(sum(f.severity = 'warning'), 0) as warnings, "
        "coalesce(sum(f.severity = 'info'), 0) as notes "
        "from recovery_steps as s left join findings as f on f.step = s.step "
        "group by s.step order by s.step",
    )
    return [{**step, "title": STEP_TITLES[step["step"]]} for step in summaries]


def group_findings(connection: SqlConnection) -> JsonObject:
    """The findings, grouped by step, code, severity and effect.

    Each group lists the locations of its first few findings.
    """
    examples = fetch_all(
        connection,
        f"select {FINDING_COLUMNS}, c.meaning, n.total from (select finding_id, "
        "row_number() over (partition by step, code, severity, effect order by finding_id) as n, "
        "count(*) over (partition by step, code, severity, effect) as total from findings) as n "
        "join findings as f on f.finding_id = n.finding_id "
        "join finding_codes as c on c.code = f.code "
        f"where n.n <= {_MAX_LOCATIONS} order by f.step is null, f.step, f.finding_id",
    )
    groups: dict[tuple[Any, ...], JsonObject] = {}
    for example in examples:
        key = (example["step"], example["code"], example["severity"], example["effect"])
        details = {k: v for k, v in example.items() if k not in {"meaning", "total", "action"}}
        group = groups.setdefault(
            key,
            {
                "step": example["step"],
                "code": example["code"],
                "severity": example["severity"],
                "effect": example["effect"],
                "meaning": example["meaning"],
                "actions": [],
                "total": example["total"],
                "places": [],
            },
        )
        group["places"].append(details)
        if example["action"] not in group["actions"]:
            group["actions"].append(example["action"])
    by_step: dict[int | None, list[JsonObject]] = {}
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


def group_actions(connection: SqlConnection) -> list[JsonObject]:
    """What a broker would change at startup, by kind."""
    examples = fetch_all(
        connection,
        "select a.step, a.kind, a.path, a.file_id, a.position, a.message, n.total from "
        "(select action_id, row_number() over (partition by kind order by action_id) as n, "
        "count(*) over (partition by kind) as total from recovery_actions) as n "
        "join recovery_actions as a on a.action_id = n.action_id "
        f"where n.n <= {_MAX_LOCATIONS} order by a.action_id",
    )
    kinds: dict[str, JsonObject] = {}
    for example in examples:
        kind, count = example.pop("kind"), example.pop("total")
        kinds.setdefault(kind, {"kind": kind, "total": count, "places": []})
        kinds[kind]["places"].append(example)
    return list(kinds.values())


_REPORTS_LOSS: Final = (
    "effect in ('refuses', 'unknown', 'data_missing', 'repairs') and (lost_bytes is not null "
    "or lost_records is not null or lost_first_offset is not null)"
)


def list_losses(connection: SqlConnection) -> JsonObject:
    """The findings that say how much data is lost or at risk."""
    return {
        "lost": fetch_all(
            connection,
            "select finding_id, code, effect, path, file_id, position, lost_bytes, lost_records, "
            f"lost_first_offset, lost_last_offset from findings where {_REPORTS_LOSS} "
            f"order by finding_id limit {LIST_LIMIT}",
        ),
        "lost_total": fetch_int(connection, f"select count(*) from findings where {_REPORTS_LOSS}"),
    }
