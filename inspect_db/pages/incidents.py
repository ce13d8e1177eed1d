"""The incidents and the impact on the first page, each with what it is about."""

from __future__ import annotations

from typing import Final

import msgspec

from cursus.catalogue import INCIDENTS, Trait, codes_with
from inspect_db.check.assessment import Assessment, Impact
from inspect_db.db.record_reader import Rows
from inspect_db.incident import text
from inspect_db.incident.verdict import assessment_json
from inspect_db.pages import LINES, Object, first, objects
from inspect_db.values import name, number

#: The incident names this path as a whole word. Names can have any bytes.
_NAMED: Final = "instr(?1, cast(' ' || f.path || {} as blob))"
_ENDS: Final = " or ".join(_NAMED.format(f"'{end}'") for end in " :,.")
_AT_BYTE: Final = " or ".join(
    _NAMED.format(f"' at byte ' || f.position || '{end}'") for end in ":,"
)
_GROUPS: Final = " union all ".join(
    f"select group_name from {table}"
    for table in ("consumer_groups", "group_lives", "_histories", "historical_offsets")
)
_OF_DAMAGE: Final = ", ".join(
    f"'{code}'" for code, kind in INCIDENTS.items() if kind in {"damaged_bytes", "missing"}
)
_TORN: Final = ", ".join(f"'{code}'" for code in sorted(codes_with(Trait.TORN_WRITE)))
#: Orphans come last, because a left-over copy must not hide the damage of a live log.
_DAMAGED_LOGS: Final = f"""
select topic, partition, min(finding_id) as finding_id, count(*) over () as logs,
    coalesce(min(torn), 0) as torn,
    exists (select 1 from topics as t where t.topic = signs.topic and declared = 0) as undeclared
from (
    select topic, partition, null as finding_id, iif(kind = 'damaged', null, 0) as torn from damage
    union all
    select p.topic, p.partition, f.finding_id, f.code in ({_TORN})
    from findings as f join files as p using (file_id)
    where p.kind = 'segment_log' and f.code in ({_OF_DAMAGE}, {_TORN})
) as signs
group by topic, partition
order by undeclared, topic, partition
limit {LINES}
"""


def damaged_logs(rows: Rows) -> Object:
    """Each log with damaged bytes or lost offsets, and the number of these offsets by kind."""
    logs = objects(rows, _DAMAGED_LOGS)
    count = logs[0]["logs"] if logs else 0
    for log in logs:
        del log["logs"]
        log["offsets"] = {}
        sql = "select kind, records from damage where (topic, partition) = (?, ?) order by kind"
        for kind, records in rows.execute(sql, (name(log["topic"]), number(log["partition"]))):
            log["offsets"][kind] = log["offsets"].get(kind, 0) + int(records)
        sql = "select file_id, position from findings where finding_id = ?"
        log["place"] = first(rows, sql, (log["finding_id"],))
    return {"damaged_logs": logs, "damaged_logs_total": count}


def assessment(rows: Rows, found: Assessment | None) -> Object:
    """The members of the verdict's JSON, with the words and the subjects of their rows."""
    document = assessment_json(found)
    if found is not None:
        for incident in document["incidents"]:
            incident["place"] = _place(rows, incident["text"])
        document["impact"] = [
            msgspec.structs.asdict(item)
            | {"subject": text.subject(item), "what": text.what(item)}
            | {"figure": text.figure(item), "about": _about(rows, item)}
            for item in text.foremost(found.impact, text.ROWS)
        ]
    return document | {
        "impact_total": None if found is None else len(found.impact),
        "impact_summary": None if found is None else text.answer(found) or None,
    }


def _place(rows: Rows, sentence: str) -> Object | None:
    """The finding that an incident quotes, or else the file that it names.

    A database stores only the sentence, which has the path, the position and the message.
    """
    data = (sentence.encode("utf-8", "surrogateescape"),)
    quoted = "instr(?1, cast(rtrim(substr(f.message, 1, 30), '.') as blob))"
    return first(
        rows,
        "select f.finding_id, f.path, f.file_id, f.position, p.type from findings as f "
        "left join files as p using (file_id) "
        f"where {_AT_BYTE} or {quoted} and (f.path = '' or {_ENDS}) "
        f"order by coalesce({_AT_BYTE}, 0) desc, f.path = '', {quoted} desc, f.finding_id limit 1",
        data,
    ) or first(
        rows,
        "select null as finding_id, f.path, f.file_id, null as position, f.type from files as f "
        f"where instr(?1, cast(f.path as blob)) and ({_ENDS}) "
        "order by length(f.path) desc limit 1",
        data,
    )


def _about(rows: Rows, item: Impact) -> list[str]:
    """Which subjects of a figure the database has. Damage can have removed any of them."""
    topic = None if item.topic is None else name(item.topic)
    partition = None if item.partition is None else number(item.partition)
    group, key = (None if it is None else name(it) for it in (item.group, item.aggregate))
    sources = {
        "group": (f"({_GROUPS}) where group_name = ?", (group,)),
        "aggregate": (
            "aggregates where (topic, partition, key) = (?, ?, ?)",
            (topic, partition, key),
        ),
        "partition": (
            "(select topic, partition from partitions union all select topic, ?2 from topics "
            "where ?2 < declared_partitions) where (topic, partition) = (?1, ?2)",
            (topic, partition),
        ),
        "topic": ("topics where topic = ?", (topic,)),
    }
    return [
        subject
        for subject, (source, values) in sources.items()
        if first(rows, f"select 1 from {source}", values)
    ]
