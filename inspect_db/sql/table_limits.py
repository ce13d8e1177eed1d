"""Say what the files behind a table no longer show, for any statement that reads this table.

Compaction removes old commits, so ``select … from offset_losses`` can have no row for a group that
lost its offsets. Each such :class:`Limit` lists the tables and views that it affects, and
``notes.notes_on_statement`` applies it to the tables of a statement. The ``where`` clause is not
analysed, so a note names the groups or topics. Damage is the subject of :mod:`inspect_db.sql.gaps`.

Named queries run the same SQL with their parameters as filters, which gives narrower notes.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from cursus.replay.finding_limits import format_names
from cursus.replay.partial import ONE_TOPIC, REPORTS
from inspect_db.schema import SqlConnection
from inspect_db.schema.coverage import missing_evidence_message
from inspect_db.sql.catalogue import require_group_filter
from inspect_db.values import SqlValue, from_name

_NO_FILTERS: Final = dict.fromkeys(("group", "topic", "id", "since", "until"))


@dataclass(frozen=True, slots=True)
class Limit:
    """A reason why ``tables`` can be incomplete or outdated.

    ``sql`` selects the affected names from the schema ``{0}``. They replace ``{names}`` in
    ``text``, where ``{s}`` is the ending of a plural.
    """

    tables: tuple[str, ...]
    sql: str
    text: str

    def describe(
        self, connection: SqlConnection, schema: str = "main", **filters: SqlValue
    ) -> str | None:
        """Return the note, or ``None`` if the database does not have this limit."""
        sql = self.sql if filters.get("group") is None else require_group_filter(self.sql)
        try:
            rows = connection.execute(sql.format(schema), _NO_FILTERS | filters).fetchall()
        except Exception as error:  # sqlite3 and apsw have no common error class
            if missing_evidence_message(error) is None:
                raise
            return None  # every result from partial evidence has a note of its own
        if not (names := [from_name(name) for (name,) in rows]):
            return None
        return self.text.format(names=format_names(names), s="s" if names[1:] else "")


#: The groups with missing commits. The revisions of a group, topic and epoch are consecutive, and
#: so are the epochs of a group. So a gap shows that commits are gone, and the records around the
#: gap show when they were made. Without a span of time, every gap counts. An unknown time never
#: rules out a gap. A row of ``snapshot_runs`` summarises commits with consecutive revisions.
#:
#: Commits and registrations can be in different partitions, which are compacted separately. So all
#: commits of an ended epoch can be gone without such a gap, which the last part looks for.
_GROUPS_WITH_GAPS: Final = """
with runs as materialized (
    select *, (
        select revision from "{0}".snapshots
        where (group_name, topic, epoch) = (r.group_name, r.topic, r.epoch)
          and revision < r.first_revision and state <> 'deleted'
        order by revision desc limit 1
    ) as previous
    from "{0}".snapshot_runs as r
    where +first_revision > 1 -- with the plus, SQLite reads the index of runs, not every commit
      and (:group is null or group_name = :group) and (:topic is null or topic = :topic)
)
select group_name from runs as r
where first_revision - 1 > coalesce(previous, 0)
  and first_revision - 1 > (
    select coalesce(max(i.revision), 0)
    from "{0}".lifecycle_records as l
    join "{0}".initial_offsets as i using (file_id, position)
    where (l.group_name, i.topic, l.epoch) = (r.group_name, r.topic, r.epoch)
  )
  and coalesce(:since < first_committed_at, true)
  and coalesce(:until >= coalesce(
    (select min(committed_at) from "{0}".snapshots
     where (group_name, topic, epoch, revision) = (r.group_name, r.topic, r.epoch, r.previous)),
    (select min(written_at) from "{0}".lifecycle_records
     where (group_name, epoch) = (r.group_name, r.epoch))
  ), true)
union
select group_name from "{0}".lifecycle_records as l
where epoch > 1 and (:group is null or group_name = :group)
  and not exists (
    select 1 from "{0}".lifecycle_records where group_name = l.group_name and epoch <= 1
  )
group by group_name
having coalesce(:since < min(written_at), true)
union
select group_name from "{0}".group_lives as l
where state = 'over' and commits = 0
  and (:group is null or group_name = :group) and (:topic is null or topic = :topic)
  and coalesce(:since < ended, true) and coalesce(:until >= began, true)
  and exists (
    select 1 from "{0}".snapshot_runs where (group_name, topic) = (l.group_name, l.topic)
  )
  and exists (
    select 1 from "{0}".files where topic = '__consumer_offsets' and marker_bytes is not null
  )
order by group_name
"""

MISSING_COMMITS: Final = Limit(
    tables=(
        *("consumer_records", "snapshots", "snapshot_offsets", "snapshot_runs", "offset_history"),
        *("offset_revisions", "offset_losses", "group_lives", "lifecycle_epochs", "events"),
    ),
    sql=_GROUPS_WITH_GAPS,
    text="earlier revisions of group{s} {names} are no longer on disk, usually because "
    "compaction has removed them.",
)
_MISSING_EPOCHS: Final = Limit(
    tables=("lifecycle_records",),
    sql="""
    select group_name from "{0}".lifecycle_records
    group by group_name having count(distinct epoch) < max(epoch) order by group_name
    """,
    text="earlier registrations or tombstones of group{s} {names} are no longer on disk, usually "
    "because compaction has removed them.",
)
#: The revisions of a transactional ID begin with 1.
REWRITTEN_JOURNAL: Final = Limit(
    tables=("journal_frames", "staged_records", "transaction_partitions", "events"),
    sql="""
    select transactional_id from "{0}".journal_frames
    where kind <> 'watermark' and (:id is null or transactional_id = :id)
    group by transactional_id
    having min(revision) > 1 and coalesce(:since < min(updated_at), true)
    order by transactional_id
    """,
    text="the journal no longer has the earlier states of {names}, usually because compaction "
    "has removed them.",
)
#: If retention cannot have removed the start of a log, the table ``damage`` has these offsets.
_SHORTENED_TOPICS: Final = """
select topic from "{0}".partitions as p
where base_offset > 0 and not exists (
    select 1 from "{0}".damage as d
    where (d.topic, d.partition) = (p.topic, p.partition) and d.first_offset = 0
)
union
select topic from "{0}".segments where compacted
order by topic
"""
_REMOVED_RECORDS: Final = Limit(
    tables=("records", "largest_records"),
    sql=_SHORTENED_TOPICS,
    text="earlier records of topic{s} {names} are no longer in the log, usually because "
    "retention or compaction has removed them.",
)
REMOVED_APPLICATION_RECORDS: Final = replace(
    _REMOVED_RECORDS,
    tables=("committed_records", "transaction_partitions", "producers", "producer_gaps"),
    sql=f"select topic from ({_SHORTENED_TOPICS}) where topic <> '__consumer_offsets'",
)
_EARLY_TRANSACTIONS: Final = Limit(
    tables=("incomplete_transactions",),
    sql="""
    select distinct topic from "{0}".partitions
    where base_offset > 0 and topic <> '__consumer_offsets'
      and exists (select 1 from "{0}".findings where code = 'early_transactions_unchecked')
    order by topic
    """,
    text="the oldest records of topic{s} {names} are gone, usually because of retention. "
    "Transactions that wrote them may be incomplete too.",
)
#: Deleting a topic deletes its groups first. So an orphan with a live group is a newer topic.
OUTDATED_MANIFEST: Final = Limit(
    tables=("topics", "orphan_directories", "orphan_contents"),
    sql="""
    select topic from "{0}".topics
    where declared and (undeclared_partitions > 0 or marker_epoch > lifecycle_epoch)
       or declared = 0 and partitions_on_disk > 0
          and exists (select 1 from "{0}".topics where declared)
          and topic in (select topic from "{0}".consumer_groups where state = 'live')
    order by topic
    """,
    text="the manifest may be older than the files of topic{s} {names}. If so, the settings and "
    "the epoch of any topic can be outdated, and an orphan can be a topic in use. See the "
    "query findings_by_code.",
)
_UNASSIGNED_PARTITIONS: Final = Limit(
    tables=("group_partitions", "consumer_lag"),
    sql="""
    select group_name from "{0}".consumer_groups as g
    where state = 'live' and partition_count > 0 and partition_count < iif(
        topic glob '*[*?]*',
        (select max(partitions_on_disk) from "{0}".topics as t
         where t.topic glob replace(substr(g.topic, 1, 10000), '[', '[[]')
           and t.topic <> '__consumer_offsets' and t.declared is not 0),
        (select partitions_on_disk from "{0}".topics as t where t.topic = g.topic)
    )
    order by group_name
    """,
    text="the topic of group{s} {names} has partitions that were added after the registration. "
    "They are never read, and do not count as lag. See the query never_received.",
)
#: Only the manifest or the topic's directory can turn ``group_deleted`` into a more exact cause.
UNKNOWN_CAUSES: Final = Limit(
    tables=("offset_losses",),
    sql=f"""
    select distinct l.topic from "{{0}}".findings as f cross join "{{0}}".offset_losses as l
    where f.finding_id = 1 and f.code in ('{REPORTS}', '{ONE_TOPIC}')
      and l.cause = 'group_deleted' and (:group is null or l.group_name = :group)
    order by l.topic
    """,
    text="the evidence does not show whether somebody truncated or deleted topic{s} {names}. "
    "Either also deletes a topic's groups, and appears here as the cause group_deleted.",
)

LIMITS: Final = (
    UNKNOWN_CAUSES,
    _UNASSIGNED_PARTITIONS,
    MISSING_COMMITS,
    _MISSING_EPOCHS,
    REWRITTEN_JOURNAL,
    _REMOVED_RECORDS,
    REMOVED_APPLICATION_RECORDS,
    _EARLY_TRANSACTIONS,
    OUTDATED_MANIFEST,
)
