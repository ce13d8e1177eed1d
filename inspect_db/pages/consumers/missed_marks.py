"""Find the groups that have missed records, for the marks in lists of groups.

As on the page of a group, the query ``never_received`` decides. Only records that are gone count: a
recovery may bring damaged ones back, and the other reasons have marks of their own.

The caller must check that the user may view ``missed_records.TABLES``.
"""

from typing import Final, NamedTuple

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import JsonObject
from inspect_db.schema.coverage import coverage_of
from inspect_db.sql.catalogue import named_queries
from inspect_db.sql.default_group import UNUSED_DEFAULT_GROUP
from inspect_db.sql.result_cache import run_cached
from inspect_db.values import SqlName, from_name, to_sql_name

#: The query searches the commits of each partition of each group, so it examines only so many.
MAX_POSITIONS: Final = 2_000
_SHORTENED: Final = (
    "select topic from partitions where (base_offset > 0 or missing_offsets) "
    "and topic <> '__consumer_offsets'"
)
#: The groups that can have missed records, with the number of their positions.
_CANDIDATES: Final = f"""
with shortened as materialized ({_SHORTENED})
select group_name,
    max(partition_count, iif(topic glob '*[*?,]*', (select count(*) from shortened), 1))
from consumer_groups as g cross join _group_totals using (group_name)
where state = 'live' and (topic in shortened or topic glob '*[*?,]*')
  and not {UNUSED_DEFAULT_GROUP} and {{chosen}}
order by last_activity desc, group_name limit {MAX_POSITIONS + 1}
"""
#: The inner name ``consumer_groups`` hides the table from the query.
_CERTAINTIES: Final = """
with chosen as materialized (select * from consumer_groups where {chosen})
select group_name, min(certainty)
from (with consumer_groups as (select * from chosen) select * from ({query}
))
where certainty <> 'unknown' and reason in ('retention', 'removed', 'missing')
group by group_name
"""


class Survey(NamedTuple):
    """``missed`` has ``certain`` or ``probably`` for each group that has missed records."""

    missed: dict[str, str]
    examined_all: bool | None


def survey_groups(connection: SqlConnection, *only: SqlName) -> Survey:
    """Examine the most recently active of these groups, or of all."""
    if coverage_of(connection):
        return Survey({}, None)
    if not connection.execute(f"{_SHORTENED} limit 1").fetchall():
        return Survey({}, True)
    sql = _CANDIDATES.format(chosen=_match_names(len(only)) if only else "true")
    candidates = connection.execute(sql, only).fetchall()
    names, left = [], MAX_POSITIONS
    for name, positions in candidates:
        if (cost := int(positions or 1)) <= left:
            names.append(name)
            left -= cost
    query = named_queries()["never_received"].sql.replace(":group", "null")
    sql = _CERTAINTIES.format(chosen=_match_names(len(names)), query=query)
    rows = connection.execute(sql, names).fetchall() if names else []
    return Survey({from_name(name): word for name, word in rows}, len(names) == len(candidates))


def mark_groups(connection: SqlConnection, survey: Survey, groups: list[JsonObject]) -> JsonObject:
    """Add ``missed`` to the groups that a page shows, and return the keys for its document."""
    missed = survey.missed
    if survey.examined_all is False and groups:
        names = (to_sql_name(item["group_name"]) for item in groups)
        missed = missed | run_cached(survey_groups, connection, *names, is_permitted=True).missed
    for item in groups:
        item["missed"] = missed.get(item["group_name"])
    return {"missed_examined_all": survey.examined_all}


def _match_names(count: int) -> str:
    return f"group_name in ({', '.join('?' * count)})"
