"""Find out which records of a database have the time of their append."""

from __future__ import annotations

from inspect_db.schema import SqlConnection
from inspect_db.values import SqlName


def _select_segments(topic: SqlName | None) -> str:
    return "topic = :topic" if topic is not None else "topic <> '__consumer_offsets'"


def has_times(connection: SqlConnection, topic: SqlName | None = None) -> bool:
    """Does a record of this topic, or of any topic of an application, have a time?"""
    sql = (
        f"select 1 from segments as s where {_select_segments(topic)} and exists "
        "(select 1 from _record_runs where file_id = s.file_id and second > 0) limit 1"
    )
    return bool(connection.execute(sql, {"topic": topic}).fetchall())


def count_untimed(connection: SqlConnection, topic: SqlName | None = None) -> int:
    """Count the records without a time in the live segments, including transaction markers."""
    sql = f"""
        select total(iif(
            exists (select 1 from _record_runs where file_id = s.file_id),
            (select sum(records) from _record_runs indexed by _record_runs_by_second
             where file_id = s.file_id and second is null),
            records
        ))
        from segments as s where {_select_segments(topic)} and state = 'live'
    """
    return int(connection.execute(sql, {"topic": topic}).fetchall()[0][0])
