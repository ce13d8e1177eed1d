"""Recognise an unused ``default-group``.

The broker registers this group by itself, for its first topic. Later upstream releases register
``default-group@TOPIC`` for each topic. Until such a group commits, all records of its topic count
as its lag, although nobody waits for them.
"""

from typing import Final

from inspect_db.schema import SqlConnection, expand
from inspect_db.values import SqlName

#: ``g`` is the alias of a table with the column ``group_name``.
UNUSED_DEFAULT_GROUP: Final = expand(
    "(@is_default_group(g.group_name) and not exists "
    "(select 1 from _group_totals where group_name = g.group_name and has_offsets))"
)


def find_unused_groups(connection: SqlConnection) -> set[SqlName]:
    """Return the names of the default groups that are unused."""
    sql = f"select group_name from _group_totals as g where {UNUSED_DEFAULT_GROUP}"
    return {name for (name,) in connection.execute(sql)}


def read_lag_of_other_groups(connection: SqlConnection) -> str | None:
    """Return the highest lag of the other groups, for each topic of an unused default group.

    The result is a JSON object by topic, or ``None`` if there is no such topic.
    """
    sql = f"""
        with unused as materialized (
            select topic from consumer_groups as g cross join _topic_totals as t using (topic)
            where {UNUSED_DEFAULT_GROUP} and t.lag > 0
        ),
        others as (
            select topic, total(coalesce(unread + coalesce(unreachable, 0), lag)) as lag
            from group_partitions as g
            where topic in unused and not {UNUSED_DEFAULT_GROUP}
            group by topic, group_name
        )
        select nullif(json_group_object(topic, lag), '{{}}') from (
            select topic, cast(max(lag) as integer) as lag
            from unused left join others using (topic) group by topic
        )
    """
    lags: str | None = connection.execute(sql).fetchone()[0]
    return lags
