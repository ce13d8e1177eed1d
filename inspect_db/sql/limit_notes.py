"""Write the notes that say when the result of a named query is incomplete.

A named query is one of the inspector's built-in SQL queries, and a *note* is a sentence that is
shown with its result, such as "the result has only the first 20 of 340 rows". A result must have a
note whenever a limit or a known loss removes rows from it. So after each query, every front end
calls all of :data:`CHECKS` with the query and its parameter ``values``. Each check looks for one
cause, and returns nothing if that does not apply.

A new query is covered through its parameter ``limit``, and through the damage to the tables that it
reads. For compaction, retention and the like, list it in :mod:`inspect_db.sql.table_limits`. A page
that shows the rows of a query calls :func:`notes_on_missing_rows`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from itertools import islice
from typing import Final

from cursus.console.display import shorten
from cursus.console.name_lists import MAX_NAMES, join_first
from cursus.console.terminal import format_quantity
from cursus.replay.finding_limits import format_names
from inspect_db.schema import SqlConnection
from inspect_db.sql import notes, record_times, stuck_groups
from inspect_db.sql.catalogue import NamedQuery, named_queries
from inspect_db.sql.lexer import tables_of, words_of
from inspect_db.sql.result_cache import run_cached
from inspect_db.sql.scope import read_query_scope
from inspect_db.sql.table_limits import LIMITS, HistoryNote, IncompleteNote, Limit
from inspect_db.values import SIGNED_MAX, SqlValue, from_name

Values = Mapping[str, SqlValue]
Check = Callable[[SqlConnection, NamedQuery, Values], tuple[str, ...]]

#: The rows after a limit are counted only this far, so that the count is cheaper than the query.
_MAX_COUNTED: Final = 10_000
_ORDER_AND_LIMIT: Final = re.compile(r"(\norder by [^\n]+)?\nlimit :limit\Z")
#: SQL with one row for each row of the full result, where removing the limit does not give this.
_UNLIMITED_SQL: Final = {
    "keys_with_most_versions": (
        "select distinct topic, partition, key from records "
        "where state = 'live' and key is not null and (:topic is null or topic = :topic)"
    ),
}
#: The searches in the logs count the lost offsets in a note of their own.
_SEARCHES: Final = "records_of_key payload_search"
#: The notes on events that leave no trace in a log directory, by query.
_UNRECORDED: Final = {
    "forward_steps": (
        "an offset reset, which skips records, looks the same on disk as a fast consumer."
    ),
    "never_received": (
        "an offset reset may have skipped more records. See the query forward_steps."
    ),
    "topic_history": "only tombstones of groups show a deletion, so events can be missing.",
}
#: The partitions without a commit at the time of the query ``offsets_at``. A row has the group, the
#: topic, the number of partitions and those with a commit. A group without an epoch at that time
#: has no topic, and its last column says whether the files prove that it was not registered.
#:
#: Epochs are consecutive, and compaction keeps the newest lifecycle record. So they prove it if no
#: epoch follows the group's last record by then, or if the record of the next epoch is a later one.
#:
#: This continues the common table expressions of that query. ``lives`` has each group's epoch at
#: that time. ``begun`` has, in ``at_most``, the last revision of the *run* of consecutive offset
#: snapshots that had begun by then. All snapshots of a run have the same partitions, so the last
#: one stands for the one at that time.
_UNCOMMITTED: Final = """,
subscriptions as materialized (
    select group_name, epoch, topic, max(partition_count) as partition_count
    from lives cross join lifecycle_records using (group_name, epoch)
    where type = 'group_registration' and state <> 'deleted'
    group by group_name
),
expected as (
    select * from subscriptions where topic not glob '*[*?]*'
    union all
    select g.group_name, g.epoch, t.topic, g.partition_count
    from subscriptions as g
    cross join topics as t on t.topic glob replace(substr(g.topic, 1, 10000), '[', '[[]')
    where g.topic glob '*[*?]*' and t.topic <> '__consumer_offsets' and t.declared is not 0
)
select e.group_name, e.topic, e.partition_count, (
    select group_concat(o.partition)
    from snapshots as s cross join snapshot_offsets as o using (file_id, position)
    where (s.group_name, s.topic, s.epoch, s.revision) = (b.group_name, b.topic, b.epoch, b.at_most)
)
from expected as e
left join begun as b using (group_name, topic, epoch)
where not exists (
    select 1 from snapshots as s
    where (s.group_name, s.topic, s.epoch, s.revision) = (b.group_name, b.topic, b.epoch, b.at_most)
      and e.partition_count = (
        select count(*) from snapshot_offsets as o
        where (o.file_id, o.position) = (s.file_id, s.position) and o.partition < e.partition_count
      )
)
union all
select group_name, null, null, last_epoch <= epoch_then or exists (
    select 1 from lifecycle_records
    where (group_name, epoch) = (absent.group_name, absent.epoch_then + 1) and written_at > :moment
      and state <> 'unconfirmed'
)
from (
    select group_name, max(epoch) as last_epoch, (
        select coalesce(max(epoch), 0) from lifecycle_records
        where group_name = l.group_name and written_at <= :moment
          and state not in ('deleted', 'unconfirmed')
    ) as epoch_then
    from group_lives as l
    where (:group is null or group_name = :group)
      and group_name not in (select group_name from lives)
    group by group_name
) as absent
order by 1, 2
"""


def notes_on_limit(connection: SqlConnection, query: NamedQuery, values: Values) -> tuple[str, ...]:
    """The note on rows that the parameter ``limit`` leaves out."""
    limit = values.get("limit")
    if not isinstance(limit, int):
        return ()
    count_limit = min(limit + _MAX_COUNTED, SIGNED_MAX)
    # A deprecated form has the rows of the current query.
    current = named_queries().get(query.name, query)
    unlimited_sql = _UNLIMITED_SQL.get(query.name) or _ORDER_AND_LIMIT.sub("", current.sql)
    sql = f"select count(*) from (select 1 from ({unlimited_sql}\n) limit :most)"
    ((total,),) = connection.execute(sql, {**values, "most": count_limit}).fetchall()
    messages = []
    if total > limit:
        total_text = format_quantity(total, "row")
        if total == count_limit:
            total_text = f"at least {total_text}"
        messages.append(
            f"the result has only the first {limit:,} of {total_text}. To get more, raise the "
            "parameter limit."
        )
    elif query.name == "largest_records":
        ((records,),) = connection.execute(
            "select coalesce(sum(records), 0) from segments"
        ).fetchall()
        if records > total:
            messages.append(
                f"the database lists only the {total:,} largest of {records:,} records."
            )
    return tuple(map(IncompleteNote, messages))


def notes_on_gaps(connection: SqlConnection, query: NamedQuery, values: Values) -> tuple[str, ...]:
    """The notes on data that the query would have read, but that is lost or unreadable."""
    scope = read_query_scope(values)
    tables_read = tables_of(words_of(named_queries().get(query.name, query).sql))
    if query.name == "stalled_partitions":  # a hidden table has its lags and its history
        tables_read.append(("main", "group_partitions"))
    losses_already_noted = query.name in _SEARCHES.split() and notes.notes_on_losses(
        connection, scope.topic
    )
    tables_by_schema = {
        schema: frozenset(table for owner, table in tables_read if owner == schema)
        for schema, _ in tables_read
    }
    return notes.notes_on_damage(
        connection,
        tables_by_schema,
        scope,
        only_unreadable=bool(losses_already_noted),
    )


def _notes_on_table_limit(
    limit: Limit, connection: SqlConnection, query: NamedQuery, values: Values
) -> tuple[str, ...]:
    """The note on one entry of :data:`LIMITS`, if it affects this query."""
    if query.name not in limit.queries:
        return ()
    note = run_cached(limit.describe, connection, read_query_scope(values))
    if isinstance(note, HistoryNote) and query.if_commits_are_missing:
        note = note.add_consequence(f"{query.if_commits_are_missing}.")
    return (note,) if note else ()


def notes_on_missing_rows(connection: SqlConnection, query: str, values: Values) -> list[str]:
    """The notes on damage and on :data:`LIMITS`, for a page with the rows of a named query."""
    checks: tuple[Check, ...] = (notes_on_gaps, *_LIMIT_CHECKS)
    return [note for check in checks for note in check(connection, named_queries()[query], values)]


def _notes_on_unsearched(connection: SqlConnection, _: Values) -> tuple[str, ...]:
    """The note that a payload search skips the other texts of event-sourcing topics."""
    sql = "select 1 from aggregates union all select 1 from aggregate_snapshots limit 1"
    note = (
        "the snapshots of aggregates, and the metadata and event types of records, were not "
        "searched."
    )
    return (note,) if connection.execute(sql).fetchall() else ()


def _notes_on_unassigned(connection: SqlConnection, values: Values) -> tuple[str, ...]:
    """The note on consumer lag (the query ``unread``), if a group omits some partitions."""
    sql = (
        "select group_name, count(*), sum(records) "
        f"from ({named_queries()['never_received'].sql}\n) "
        "where reason = 'not_assigned' group by group_name order by 3 desc, 1"
    )
    if not (groups := connection.execute(sql, {"group": values.get("group")}).fetchall()):
        return ()
    name, partitions, records = groups[0]
    others = [from_name(other) for other, *_ in groups[1:]]
    left_out = format_quantity(records, "record") if records else "all records"
    note = (
        f"group {format_names([from_name(name)])} does not read "
        f"{format_quantity(partitions, 'partition')} of "
        f"its topic, so the result leaves out {left_out} there. "
    )
    if others:
        note += f"Other groups that do not read all partitions: {format_names(others)}. "
    return (IncompleteNote(f"{note}See the query never_received."),)


def _notes_on_uncommitted(connection: SqlConnection, values: Values) -> tuple[str, ...]:
    """The note on the groups and partitions that had no commit at the time of ``offsets_at``."""
    # Replace the final select of the query, and keep its common table expressions.
    sql = named_queries()["offsets_at"].fragment + _UNCOMMITTED
    cursor = connection.execute(sql, {"group": values.get("group"), "moment": values["moment"]})
    by_group: dict[str, list[str]] = {}
    absent_groups: list[str] = []
    unknown_groups: list[str] = []
    for group, topic, count, committed in cursor:
        if topic is None:
            is_proven = committed
            (absent_groups if is_proven else unknown_groups).append(from_name(group))
        else:
            by_group.setdefault(from_name(group), []).append(
                _describe_uncommitted(from_name(topic), count, committed)
            )
    messages = []
    if by_group:
        details = {group: f" ({join_first(partitions)})" for group, partitions in by_group.items()}
        messages.append(
            "the result leaves out the partitions that had no commit on disk at that time, for "
            f"{'groups' if len(by_group) > 1 else 'group'} {format_names(list(by_group), details)}."
        )
    if absent_groups:
        messages.append(
            f"the result leaves out {notes.format_groups(absent_groups)}, which had no "
            "current registration or commit at that time. See the query group_lives."
        )
    if unknown_groups:
        messages.append(
            f"the result leaves out {notes.format_groups(unknown_groups)}, which may have had "
            "offsets at that time. The registrations and commits that would show this are no "
            "longer on disk."
        )
    return tuple(messages)


def _describe_uncommitted(topic: str, count: int, committed: str | None) -> str:
    """Name the partitions below ``count`` that the comma-separated list ``committed`` lacks."""
    if committed is None:
        return f"all of {shorten(topic)}"
    with_commit = {int(partition) for partition in committed.split(",") if int(partition) < count}
    first = islice(
        (partition for partition in range(count) if partition not in with_commit), MAX_NAMES
    )
    names = [f"{shorten(topic)}/{partition}" for partition in first]
    return join_first(names, total=count - len(with_commit))


def notes_on_unrecorded(
    _rows: SqlConnection, query: NamedQuery, _values: Values
) -> tuple[str, ...]:
    """The note on what no log directory records."""
    return (_UNRECORDED[query.name],) if query.name in _UNRECORDED else ()


def _notes_on_reversed_span(_: SqlConnection, values: Values) -> tuple[str, ...]:
    since, until = values.get("since"), values.get("until")
    is_reversed = since and until and str(since) > str(until)
    return ("since is later than until, so the span is empty.",) if is_reversed else ()


def _only_for(names: str, check: Callable[[SqlConnection, Values], tuple[str, ...]]) -> Check:
    """Return a check that applies only to the queries in ``names``, which spaces separate."""
    return lambda rows, query, values: check(rows, values) if query.name in names.split() else ()


_LIMIT_CHECKS: Final = tuple(
    partial(_notes_on_table_limit, limit) for limit in LIMITS if limit.queries
)
#: The checks are separate so that a front end with permissions per table can run each on its own:
#: they read tables that the query itself does not.
CHECKS: Final[tuple[Check, ...]] = (
    _only_for(_SEARCHES, lambda rows, values: notes.notes_on_losses(rows, values.get("topic"))),
    _only_for(
        f"{_SEARCHES} orphan_contents orphan_directories copies",
        lambda rows, _: notes.notes_on_unread_folders(rows),
    ),
    _only_for("stalled_partitions", stuck_groups.notes_on_silent_groups),
    _only_for("timeline written_between", _notes_on_reversed_span),
    notes_on_limit,
    notes_on_gaps,
    *_LIMIT_CHECKS,
    _only_for("payload_search", _notes_on_unsearched),
    _only_for(
        "written_between",
        lambda rows, values: record_times.notes_on_untimed(rows, values.get("topic")),
    ),
    _only_for("unread", _notes_on_unassigned),
    _only_for("offsets_at", _notes_on_uncommitted),
    _only_for(
        "offset_losses", lambda rows, values: notes.notes_on_older_losses(rows, values.get("group"))
    ),
    notes_on_unrecorded,
)
