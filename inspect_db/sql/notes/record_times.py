"""Find the records that have no time of their append, and write the note about them."""

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from cursus.console.terminal import format_quantity
from cursus.layout import INTERNAL_TOPIC
from cursus.replay.finding_limits import format_names
from inspect_db.schema import RECORD_VIEWS, SLOT_COLUMNS, SqlConnection
from inspect_db.schema.unrecorded import is_unrecorded
from inspect_db.sql.notes.table_limits import IncompleteNote
from inspect_db.sql.scope import LISTED
from inspect_db.values import SqlValue, from_name

_USE_COMMITS: Final = "The query offsets_at shows how far the groups had read at a given time."
_OLDER_DATABASE: Final = (
    "an earlier inspect-db release built this database, so it has no times and no checksum states "
    f"of records. Build it again from the log directory. {_USE_COMMITS}"
)
_UNTIMED: Final = """
select topic, sum(iif(
    exists (select 1 from {0}_record_runs where file_id = s.file_id),
    (select sum(records) from {0}_record_runs indexed by _record_runs_by_second
     where file_id = s.file_id and second is null),
    records
)) as untimed
from {0}segments as s where {1} and state = 'live' and coalesce(partition = :partition, 1)
group by topic having untimed
"""


def _format_sql(sql: str, topic: SqlValue, schema: str) -> str:
    condition = "topic = :topic" if topic is not None else f"topic <> '{INTERNAL_TOPIC}'"
    return sql.format(f'"{schema}".', condition)


def has_times(connection: SqlConnection, topic: SqlValue = None, schema: str = "main") -> bool:
    """Does a record of this topic, or of any topic of an application, have a time?"""
    sql = (
        "select 1 from {0}segments as s where {1} and exists "
        "(select 1 from {0}_record_runs where file_id = s.file_id and second > 0) limit 1"
    )
    return bool(connection.execute(_format_sql(sql, topic, schema), {"topic": topic}).fetchall())


def _count_by_topic(
    connection: SqlConnection, topic: SqlValue, schema: str, partition: SqlValue = None
) -> dict[str, int]:
    rows = connection.execute(
        _format_sql(_UNTIMED, topic, schema), {"topic": topic, "partition": partition}
    )
    return {from_name(name): count for name, count in rows}


def describe_untimed(count: int) -> str:
    """The beginning of the note, for databases and exports."""
    return f"a filter on the time leaves out {format_quantity(count, 'record')} without a time"


def notes_on_untimed(
    connection: SqlConnection,
    topic: SqlValue = None,
    schema: str = "main",
    partition: SqlValue = None,
) -> tuple[str, ...]:
    """The note on the records that a filter on the time leaves out, if there are any."""
    ((stored,),) = connection.execute(f'select records from "{schema}".build').fetchall()
    if is_unrecorded(connection, "record times", schema):
        note = _OLDER_DATABASE
    elif stored != "all" or not (counts := _count_by_topic(connection, topic, schema, partition)):
        return ()  # a build without records has a note of its own
    else:
        topics = "topics" if len(counts) > 1 else "topic"
        place = topics if partition is None else f"partition {int(partition)} of topic"
        note = f"{describe_untimed(sum(counts.values()))}, in {place} {format_names(counts)}."
        if not has_times(connection, topic, schema):
            note += f" No record there has one. {_USE_COMMITS}"
    return (IncompleteNote(note if schema == "main" else f"{schema}: {note}"),)


def notes_on_columns(
    connection: SqlConnection,
    words: Sequence[str],
    tables: frozenset[str],
    topic: SqlValue,
    schema: str,
) -> tuple[str, ...]:
    """The note on a statement that reads these ``tables``, if it depends on what is absent."""
    applies = "appends" in tables or "_record_runs_by_second" in words
    if not applies and not tables.isdisjoint(RECORD_VIEWS) and {*SLOT_COLUMNS} & {*words}:
        applies = may_filter_by_time(words) or is_unrecorded(connection, "record times", schema)
    return notes_on_untimed(connection, topic, schema) if applies else ()


def may_filter_by_time(words: Sequence[str]) -> bool:
    """Does a statement do more than show ``appended_at``, without asking for its absence?"""
    if "appended_at is null" in " ".join(words):
        return False
    if list(words[:2]) == ["with", LISTED]:  # a list of records selects the column twice
        shown = r"(?<=payload_bytes , )appended_at ,|, appended_at(?= from decoded)"
        words = re.sub(shown, "", " ".join(words)).split()
    depth, is_result_column = 0, True
    for word, following in pairwise([*words, ""]):
        depth += (word == "(") - (word == ")")
        is_result_column &= word != "from"
        if word == "appended_at" and (
            depth or not is_result_column or following not in {",", "from"}
        ):
            return True
    return False
