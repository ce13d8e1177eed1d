"""Find the records that have no time of their append, and write the note about them."""

from collections.abc import Iterator, Sequence
from typing import Final, Literal

from cursus.console.terminal import format_quantity
from cursus.layout import INTERNAL_TOPIC
from cursus.replay.finding_limits import format_names
from inspect_db.schema import LARGE_VIEWS, SLOT_COLUMNS, SqlConnection
from inspect_db.schema.unrecorded import is_unrecorded
from inspect_db.sql.notes.table_limits import IncompleteNote
from inspect_db.sql.scope import Scope
from inspect_db.values import SqlValue, from_name

_USE_COMMITS: Final = "The query offsets_at shows how far the groups had read at a given time."
_OLDER_DATABASE: Final = (
    "an earlier inspect-db release built this database, so it has no times and no checksum states "
    f"of records. Build it again from the log directory. {_USE_COMMITS}"
)
_CLAUSES: Final = frozenset(
    ["select", "from", "where", "on", "having", "group", "order", "limit", "window"]
)
_COMPARISONS: Final = frozenset(
    ["=", "==", "<>", "!=", "<", "<=", ">", ">=", "between", "like", "glob", "in"]
)
#: These give one value for each row, so a record without a time remains in sight as null.
_FORMATTING: Final = frozenset(
    ["date", "time", "datetime", "strftime", "substr", "unixepoch", "julianday"]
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
    return _write_notes(connection, [Scope(topic=topic)], schema, partition, is_filter=True)


def _write_notes(
    connection: SqlConnection,
    scopes: Sequence[Scope],
    schema: str,
    partition: SqlValue = None,
    *,
    is_filter: bool,
) -> tuple[str, ...]:
    prefix = "" if schema == "main" else f"{schema}: "
    if is_unrecorded(connection, "record times", schema):
        return (IncompleteNote(prefix + _OLDER_DATABASE),)
    ((stored,),) = connection.execute(f'select records from "{schema}".build').fetchall()
    counts: dict[str, int] = {}
    for scope in scopes if stored == "all" else ():  # a build without records has its own note
        found = _count_by_topic(connection, scope.topic, schema, partition)
        counts |= {name: found[name] for name in scope.select_names("topic", found)}
    if not counts:
        return ()
    total = sum(counts.values())
    what = f"the times in this result leave out {format_quantity(total, 'record')} without a time"
    topics = "topics" if len(counts) > 1 else "topic"
    place = topics if partition is None else f"partition {int(partition)} of topic"
    note = f"{describe_untimed(total) if is_filter else what}, in {place} {format_names(counts)}."
    if not any(has_times(connection, scope.topic, schema) for scope in scopes):
        note += f" No record there has one. {_USE_COMMITS}"
    return (IncompleteNote(prefix + note),)


def notes_on_columns(
    connection: SqlConnection,
    words: Sequence[str],
    reads: Sequence[tuple[str, Scope]],
    schema: str,
) -> tuple[str, ...]:
    """The note on a statement that ``reads`` these tables, if it depends on what is absent."""
    uses = set(_iter_time_uses(words))
    if "_record_runs_by_second" in words:  # the statement behind a list of records
        uses.add("filter")
    needs_times = bool(uses) or (
        not {*SLOT_COLUMNS}.isdisjoint(words) and is_unrecorded(connection, "record times", schema)
    )
    tables = {"appends", *(LARGE_VIEWS if needs_times else ())}
    if "delay_seconds" in words:
        tables.add("passed_records")
    scopes = list(dict.fromkeys(scope for table, scope in reads if table in tables))
    return _write_notes(connection, scopes, schema, is_filter="filter" in uses) if scopes else ()


def may_filter_by_time(words: Sequence[str]) -> bool:
    """Does a statement do more than show ``appended_at``, without asking for its absence?"""
    return any(_iter_time_uses(words))


def _iter_time_uses(words: Sequence[str]) -> Iterator[Literal["filter", "summary"]]:
    """Yield each use of ``appended_at`` that hides the records without a time."""
    if "appended_at is null" in " ".join(words):
        return
    names = {"appended_at"}
    is_time_column = False
    # For each open bracket: the clause that it is in, and the word before it.
    clauses = [""]
    callers: list[str] = []
    for before, word, after in zip(["", *words], words, [*words[1:], ""], strict=False):
        if is_time_column and not callers:
            # The word at the end of a result column can be an alias, which later clauses can use.
            if after in {",", "from"} and word.isidentifier():
                names.add(word)
                continue
            is_time_column = word not in {",", "from"}
        is_time_column |= word == "appended_at" and clauses[0] == "select"
        if word == "(":
            clauses.append(clauses[-1])
            callers.append(before)
        elif word == ")" and callers:
            del clauses[-1], callers[-1]
        elif word in _CLAUSES:
            clauses[-1] = word
        elif word not in names:
            continue
        elif clauses[-1] in {"where", "on", "having"} or _COMPARISONS & {before, after}:
            yield "filter"
        elif clauses[-1] == "select" and callers[-1:] == ["as"] and after in {",", "from"}:
            continue  # a common table expression passes it on under the same name
        elif not _FORMATTING.issuperset(callers) or (clauses[-1] != "select" and "limit" in words):
            yield "summary"
