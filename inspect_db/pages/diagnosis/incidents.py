"""Create the part of the overview page that shows the incidents and their impact.

The build stores an *assessment* of the log directory. Its *incidents* are sentences that say what
happened. Its *impact* is a table that counts the lost or redelivered records. Neither has row IDs,
so this module looks up what the page can link to.

An incident links to the *finding* (a problem that the startup check has reported) at its path and
position, or else to that file. Such a link target has the key ``place``. A migrated database can
have only the sentence, which is searched for the path, position or message of each finding.
"""

from typing import Final

import msgspec

from cursus.catalogue import INCIDENTS, Trait, codes_with
from inspect_db.check.assessment import Assessment, Impact, Incident
from inspect_db.db.record_reader import SqlConnection
from inspect_db.incident import text
from inspect_db.incident.verdict import assessment_json
from inspect_db.pages import LIST_LIMIT, JsonObject, fetch_all, fetch_one
from inspect_db.schema.unrecorded import is_unrecorded
from inspect_db.values import to_sql_name, to_sql_number

#: SQL that tests whether the sentence ``?1`` contains the path ``f.path``, followed by ``{}``.
#: It compares blobs, because names can have any bytes.
_MENTIONS: Final = "instr(?1, cast(' ' || f.path || {} as blob))"
_MENTIONS_PATH: Final = " or ".join(_MENTIONS.format(f"'{end}'") for end in " :,.")
_MENTIONS_POSITION: Final = " or ".join(
    _MENTIONS.format(f"' at byte ' || f.position || '{end}'") for end in ":,"
)
_ALL_GROUP_NAMES: Final = " union all ".join(
    f"select group_name from {table}"
    for table in ("consumer_groups", "group_lives", "_histories", "historical_offsets")
)
_DAMAGE_CODES: Final = ", ".join(
    f"'{code}'" for code, kind in INCIDENTS.items() if kind in {"damaged_bytes", "missing"}
)
_TORN_CODES: Final = ", ".join(f"'{code}'" for code in sorted(codes_with(Trait.TORN_WRITE)))
#: One row for each log with lost offsets or with a finding about damage. ``torn`` is 1 if the only
#: damage is an interrupted write, and ``logs`` is the number of all such logs. Orphans (directories
#: that the manifest does not declare) come last, because they must not hide the damage of a live
#: log. Neither must a torn tail.
_DAMAGED_LOGS: Final = f"""
select topic, partition, min(finding_id) as finding_id, count(*) over () as logs,
    coalesce(min(torn), 0) as torn,
    exists (select 1 from topics as t where t.topic = signs.topic and declared = 0) as undeclared
from (
    select topic, partition, null as finding_id, iif(kind = 'damaged', null, 0) as torn from damage
    union all
    select p.topic, p.partition, f.finding_id, f.code in ({_TORN_CODES})
    from findings as f join files as p using (file_id)
    where p.kind = 'segment_log' and f.code in ({_DAMAGE_CODES}, {_TORN_CODES})
) as signs
group by topic, partition
order by undeclared, torn, topic, partition
limit {LIST_LIMIT}
"""


def list_damaged_logs(connection: SqlConnection) -> JsonObject:
    """Each log with damaged bytes or lost offsets, and the number of these offsets by kind."""
    logs = fetch_all(connection, _DAMAGED_LOGS)
    count = logs[0]["logs"] if logs else 0
    for log in logs:
        del log["logs"]
        log["offsets"] = {}
        sql = "select kind, records from damage where (topic, partition) = (?, ?) order by kind"
        for kind, records in connection.execute(
            sql, (to_sql_name(log["topic"]), to_sql_number(log["partition"]))
        ):
            log["offsets"][kind] = log["offsets"].get(kind, 0) + int(records)
        sql = "select file_id, position from findings where finding_id = ?"
        log["place"] = fetch_one(connection, sql, (log["finding_id"],))
    return {"damaged_logs": logs, "damaged_logs_total": count}


def describe_assessment(connection: SqlConnection, stored: Assessment | None) -> JsonObject:
    """Return the assessment as JSON, with labels and link targets for each row."""
    document = assessment_json(stored)
    del document["incomplete_transactions"]  # the pages of transactions have them
    if stored is not None:
        has_paths = not is_unrecorded(connection, "incident paths")
        for entry, incident in zip(document["incidents"], stored.incidents, strict=True):
            entry["place"] = (
                _find_location(connection, incident)
                if has_paths
                else _search_sentence(connection, incident.text)
            )
        # Show the same rows, in the same words, as the verdict in the terminal.
        shown = text.pick_largest_impacts(stored.impact, text.ROWS)
        document["impact"] = [
            msgspec.structs.asdict(item)
            | {"subject": text.format_subject(item), "what": text.format_measure(item)}
            | {"figure": text.format_figure(item), "about": _list_known_subjects(connection, item)}
            | {"redundant": text.is_redundant(item, shown)}
            for item in shown
        ]
    return document | {
        "impact_total": None if stored is None else len(stored.impact),
        "impact_summary": None if stored is None else text.summarize_impact(stored) or None,
    }


def _find_location(connection: SqlConnection, incident: Incident) -> JsonObject | None:
    """Find the most serious finding at the place of an incident, or else its file."""
    if incident.path is None:
        return None
    path = to_sql_name(incident.path)
    finding = fetch_one(
        connection,
        "select f.finding_id, f.path, f.file_id, f.position, p.type from findings as f "
        "left join files as p using (file_id) where f.path = ? and f.position is ? "
        "order by f.severity <> 'error', f.severity = 'info', f.finding_id limit 1",
        (path, incident.position),
    )
    return finding or fetch_one(
        connection,
        "select null as finding_id, path, file_id, null as position, type "
        "from files where path = ?",
        (path,),
    )


def _search_sentence(connection: SqlConnection, sentence: str) -> JsonObject | None:
    """Find the finding that an incident quotes, or else the file that it mentions.

    The sentence has the path, the position and the message.
    """
    data = (sentence.encode("utf-8", "surrogateescape"),)
    # SQL that tests whether the sentence contains the beginning of the finding's message.
    quoted = "instr(?1, cast(rtrim(substr(f.message, 1, 30), '.') as blob))"
    # Prefer a match of path and position, then one of path and message, then one of the message.
    finding = fetch_one(
        connection,
        "select f.finding_id, f.path, f.file_id, f.position, p.type from findings as f "
        "left join files as p using (file_id) "
        f"where {_MENTIONS_POSITION} or {quoted} and (f.path = '' or {_MENTIONS_PATH}) "
        f"order by coalesce({_MENTIONS_POSITION}, 0) desc, f.path = '', "
        f"{quoted} desc, f.finding_id limit 1",
        data,
    )
    return finding or fetch_one(
        connection,
        "select null as finding_id, f.path, f.file_id, null as position, f.type from files as f "
        f"where instr(?1, cast(f.path as blob)) and ({_MENTIONS_PATH}) "
        "order by length(f.path) desc limit 1",
        data,
    )


def _list_known_subjects(connection: SqlConnection, item: Impact) -> list[str]:
    """List the subjects of an impact row that exist in the database, and so have a page.

    Damage can have removed the group, aggregate, partition or topic.
    """
    topic = None if item.topic is None else to_sql_name(item.topic)
    partition = None if item.partition is None else to_sql_number(item.partition)
    group, key = (
        None if name is None else to_sql_name(name) for name in (item.group, item.aggregate)
    )
    sources = {
        "group": (f"({_ALL_GROUP_NAMES}) where group_name = ?", (group,)),
        "aggregate": (
            "aggregates where (topic, partition, key) = (?, ?, ?)",
            (topic, partition, key),
        ),
        # A partition has a page if it is on disk, or if its topic declares it.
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
        if fetch_one(connection, f"select 1 from {source}", values)
    ]
