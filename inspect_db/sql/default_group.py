"""Recognise an unused ``default-group``.

The broker registers this group by itself, for its first topic. Until it commits, all records of
that topic count as its lag, although nobody waits for them.
"""

from typing import Final

from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP
from inspect_db.schema import SqlConnection
from inspect_db.values import SqlName

#: ``g`` is the alias of a table with the column ``group_name``.
UNUSED_DEFAULT_GROUP: Final = (
    f"(g.group_name = '{DEFAULT_GROUP}' and not exists "
    f"(select 1 from _group_totals where group_name = '{DEFAULT_GROUP}' and has_offsets))"
)


def find_unused_group(connection: SqlConnection) -> str | None:
    """Return the name of the default group if it is unused."""
    sql = f"select 1 from _group_totals as g where {UNUSED_DEFAULT_GROUP}"
    return DEFAULT_GROUP if connection.execute(sql).fetchall() else None


def read_lag_of_other_groups(connection: SqlConnection) -> tuple[SqlName, int | None] | None:
    """Return the topic of an unused default group, and the highest lag of its other groups."""
    row = connection.execute(
        "select topic from consumer_groups as g cross join _topic_totals as t using (topic) "
        f"where {UNUSED_DEFAULT_GROUP} and t.lag > 0"
    ).fetchone()
    if row is None:
        return None
    (lag,) = connection.execute(
        "select cast(max(lag) as integer) from ("
        "select total(coalesce(unread + coalesce(unreachable, 0), lag)) as lag "
        "from group_partitions "
        "where topic = ? and group_name <> ? group by group_name)",
        (row[0], DEFAULT_GROUP),
    ).fetchone()
    return row[0], lag
