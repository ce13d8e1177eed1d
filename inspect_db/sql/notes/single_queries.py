"""Write the notes that belong to one named query, or to a few, such as that of ``offsets_at``.

Nothing here asks which query has run. The registry in ``query_checks`` says which query gets which
note, and in which order. ``values`` are the values of that query's parameters.
"""

from collections.abc import Mapping
from itertools import islice
from typing import Final

from cursus.console.display import shorten
from cursus.console.name_lists import MAX_NAMES, join_first
from cursus.console.terminal import format_quantity
from cursus.replay.finding_limits import format_names
from inspect_db.schema import SqlConnection, expand
from inspect_db.sql.catalogue import named_queries
from inspect_db.sql.notes import causes
from inspect_db.sql.notes.table_limits import IncompleteNote
from inspect_db.values import SqlValue, from_name

Values = Mapping[str, SqlValue]

#: The notes on events that leave no trace in a log directory.
RESET_LOOKS_LIKE_PROGRESS: Final = (
    "unless it was recorded, an offset reset, which skips records, looks the same on disk as a "
    "fast consumer."
)
RESET_MAY_HAVE_SKIPPED: Final = (
    "an offset reset may have skipped more records. See the query forward_steps."
)
DELETIONS_CAN_BE_MISSING: Final = (
    "unless it was recorded, only tombstones of groups show a deletion, so events can be missing."
)
#: One row for each row of the full result of ``keys_with_most_versions``. Removing the limit from
#: that query does not give this.
ALL_KEYS_SQL: Final = (
    "select distinct topic, partition, key from records "
    "where state = 'live' and key is not null and (:topic is null or topic = :topic)"
)


def notes_on_unlisted_records(connection: SqlConnection, listed: int) -> tuple[str, ...]:
    """The note that there are more records than the ``listed`` ones of ``largest_records``."""
    sql = "select coalesce(sum(records), 0) from segments"
    ((records,),) = connection.execute(sql).fetchall()
    if records > listed:
        note = f"the database lists only the {listed:,} largest of {records:,} records."
        return (IncompleteNote(note),)
    return ()


def notes_on_unplanned_start(connection: SqlConnection, _: Values) -> tuple[str, ...]:
    """The note that ``recovery_actions`` is empty if the verdict is for a later release."""
    sql = "select 1 from findings where code = ?"
    note = (
        "only this project's broker has a list of changes, and a later upstream release wrote this "
        "directory. For what that release does at its start, see the query findings_by_code."
    )
    return (note,) if connection.execute(sql, ("later_formats",)).fetchall() else ()


def notes_on_unsearched(connection: SqlConnection, _: Values) -> tuple[str, ...]:
    """The note that a payload search skips the other strings of event-sourcing topics."""
    sql = "select 1 from aggregates union all select 1 from aggregate_snapshots limit 1"
    note = (
        "the snapshots of aggregates, and the metadata and event types of records, were not "
        "searched."
    )
    return (note,) if connection.execute(sql).fetchall() else ()


def notes_on_unassigned(connection: SqlConnection, values: Values) -> tuple[str, ...]:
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
    note += "A broker grows such a group when it starts, unless the group is on a pattern. "
    return (IncompleteNote(f"{note}See the query never_received.", misleads=True),)


def notes_on_uncommitted(connection: SqlConnection, values: Values) -> tuple[str, ...]:
    """The note on the groups and partitions that had no commit at the time of ``offsets_at``."""
    sql = build_uncommitted_sql()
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
            f"the result leaves out {causes.format_groups(absent_groups)}, which had no "
            "current registration or commit at that time. See the query group_lives."
        )
    if unknown_groups:
        messages.append(
            f"the result leaves out {causes.format_groups(unknown_groups)}, which may have had "
            "offsets at that time. The registrations and commits that would show this are no "
            "longer on disk."
        )
    return tuple(messages)


def build_uncommitted_sql() -> str:
    """Return the statement that finds the partitions without a commit at the time ``:moment``.

    A row has the group, the topic, the number of partitions and those with a commit. A group
    without an epoch at that time has no topic, and its last column says whether the files prove
    that it was not registered. Epochs are consecutive, and compaction keeps the newest lifecycle
    record. So they prove it if no epoch follows the group's last record by then, or if the record
    of the next epoch is a later one.

    The note must agree with the query ``offsets_at`` about that time. So the statement starts with
    the ``with`` clause of ``queries/offsets_at.sql``, which defines two tables:

    ``lives (group_name, epoch)``
        The epoch of each group at that time.
    ``begun (group_name, topic, epoch, at_most, life)``
        One row for each life, with its first epoch in ``life``, and the last one that had a commit.
        ``at_most`` is the last revision of the *run* of consecutive offset snapshots that had begun
        by then. All snapshots of a run have the same partitions, so the last one stands for the one
        at that time.
    """
    with_begun_and_lives = named_queries()["offsets_at"].fragment
    return expand(f"""{with_begun_and_lives},
subscriptions as materialized (
    select group_name, epoch, topic, max(partition_count) as partition_count
    from lives cross join lifecycle_records using (group_name, epoch)
    where type = 'group_registration' and @is_in_history(state)
      and (group_name, epoch) not in (select group_name, epoch from _listed_topics)
    group by group_name
),
expected as (
    select l.* from lives cross join _listed_topics as l using (group_name, epoch)
    union all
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
left join begun as b
    on (b.group_name, b.topic, b.life) = (e.group_name, e.topic, @life(e.group_name, e.epoch))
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
      and @is_in_history(state)
)
from (
    select group_name, max(epoch) as last_epoch, (
        select coalesce(max(epoch), 0) from lifecycle_records
        where group_name = l.group_name and written_at <= :moment
          and @is_in_history(state)
    ) as epoch_then
    from group_lives as l
    where (:group is null or group_name = :group)
      and group_name not in (select group_name from lives)
    group by group_name
) as absent
order by 1, 2
""")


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


def notes_on_reversed_span(_: SqlConnection, values: Values) -> tuple[str, ...]:
    """The note that the parameters ``since`` and ``until`` are in the wrong order."""
    since, until = values.get("since"), values.get("until")
    is_reversed = since and until and str(since) > str(until)
    return ("since is later than until, so the span is empty.",) if is_reversed else ()
