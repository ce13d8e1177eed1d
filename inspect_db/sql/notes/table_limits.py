"""Say what the files no longer show, for any statement, named query or page that depends on it.

Compaction removes old commits, so ``offset_history`` can lack rows. Each such :class:`Limit` lists
the tables and the named queries that it affects, and :data:`LIMITS` has them all. A page takes the
limits of the query that it shows. Damage is the subject of :mod:`inspect_db.sql.notes.gaps`.

A limit's SQL selects the affected groups or topics. It keeps to the :class:`Scope` that was asked
about, whose fields are its parameters, and leaves out those for which the files rule a loss out.

A query that describes the files as they are, such as ``space``, has no limit although its tables
have. ``tests/inspector/sql/test_one_rule.py`` lists every such difference with its reason.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final, Self

from cursus.layout import INTERNAL_TOPIC
from cursus.replay.finding_limits import format_names
from cursus.replay.partial import ONE_TOPIC, REPORTS
from inspect_db.schema import SqlConnection, expand
from inspect_db.schema.coverage import coverage_of, has_backup_history, missing_evidence_message
from inspect_db.sql.catalogue import require_group_filter
from inspect_db.sql.restores import describe_restores, list_restores
from inspect_db.sql.scope import EVERYTHING, Scope
from inspect_db.values import SqlValue, from_name, to_sql_name


class Note(str):
    """A note on a result. A page folds it, unless the result ``misleads`` whoever misses it."""

    misleads: bool

    def __new__(cls, text: str, *, misleads: bool = False) -> Self:
        note = super().__new__(cls, text)
        note.misleads = misleads
        return note


class IncompleteNote(Note):
    """A note which says that a limit or a known loss has made the result incomplete."""


class HistoryNote(IncompleteNote):
    """A note on the missing history of groups. It ends with ``advice``, which can be empty."""

    facts: str
    advice: str

    @classmethod
    def of(cls, facts: str, advice: str, *, misleads: bool = False) -> HistoryNote:
        note = cls(f"{facts} {advice}" if advice else facts, misleads=misleads)
        note.facts, note.advice = facts, advice
        return note

    def add_consequence(self, sentence: str, *, misleads: bool = True) -> HistoryNote:
        """Return the note with a sentence on what it means for one result or page."""
        return self.of(f"{self.facts} {sentence}", self.advice, misleads=misleads)

    def drop_advice_given_in(self, notes: Sequence[str]) -> HistoryNote:
        """Return the note without its advice if one of the other ``notes`` already has that."""
        is_given = any(isinstance(note, HistoryNote) and note.advice for note in notes)
        return self.of(self.facts, "", misleads=self.misleads) if is_given else self


def advise_on_history(connection: SqlConnection, schema: str = "main") -> str:
    """Say how to get the compacted history of groups, or nothing if backups cannot supply it."""
    # Backups are compared with a whole log directory.
    if coverage_of(connection, schema) or has_backup_history(connection, schema):
        return ""
    return (
        "If you have older backups, build the database again with `--history BACKUPS` to add the "
        "history that they contain."
    )


class _UnrelatedNote(str):
    """A note that is only about other ``topics`` than those which its statement quotes."""

    schema: str
    summary: str
    topics: list[str]


def fold_unrelated_notes(notes: Sequence[str]) -> list[str]:
    """Replace the notes that probably do not matter by one short line for each database.

    The advice on missing history remains only in the first note that has it.
    """
    folded = [
        note.drop_advice_given_in(notes[:index]) if isinstance(note, HistoryNote) else note
        for index, note in enumerate(notes)
        if not isinstance(note, _UnrelatedNote)
    ]
    unrelated = [note for note in notes if isinstance(note, _UnrelatedNote)]
    for schema in dict.fromkeys(note.schema for note in unrelated):
        own = [note for note in unrelated if note.schema == schema]
        summary = " or ".join(dict.fromkeys(note.summary for note in own))
        topics = dict.fromkeys(topic for note in own for topic in note.topics)
        line = f"other topics {summary}: {format_names(topics)}."
        folded.append(line if schema == "main" else f"{schema}: {line}")
    return folded


@dataclass(frozen=True, slots=True)
class Limit:
    """A reason why ``tables`` and the named ``queries`` can be incomplete or misleading.

    ``sql`` selects the affected names from the schema ``{0}``, and optionally a remark on each.
    They replace ``{names}`` in ``text``, where ``{s}`` and ``{ies}`` are the endings of a plural.
    """

    tables: tuple[str, ...]
    queries: tuple[str, ...]
    sql: str
    text: str
    #: If there are any, the limit affects only a statement that reads one of these columns.
    columns: tuple[str, ...] = ()
    omits_rows: bool = True
    #: Can the rows that remain lead to a wrong conclusion? Then no page folds the note.
    misleads: bool = False
    #: If the names are topics: the few words that remain if a statement quotes only other topics.
    summary: str = ""
    #: If the limit is about the history of groups: selects the time after which nothing is missing,
    #: or null. The time replaces ``{time}`` in ``end_text``, and the note is a ``HistoryNote``.
    end_sql: str = ""
    end_text: str = ""
    #: Only a database that was built with ``--history`` has the limit, or what its SQL reads.
    needs_backups: bool = False

    def describe(
        self, connection: SqlConnection, scope: Scope = EVERYTHING, schema: str = "main"
    ) -> str | None:
        """Return the note, or ``None`` if the database does not have this limit in ``scope``."""
        if self.needs_backups and not has_backup_history(connection, schema):
            return None
        rows = _select(connection, self.sql, scope, schema)
        remarks = {from_name(name): f" ({rest[0]})" if rest else "" for name, *rest in rows}
        if not remarks:
            return None
        names = sorted(remarks, key=lambda name: name not in scope.quoted)
        note = self.text.format(
            names=format_names(names, remarks),
            s="s" if names[1:] else "",
            ies="ies" if names[1:] else "y",
        )
        note = note if schema == "main" else f"{schema}: {note}"
        if self.end_sql:
            for (end,) in _select(connection, self.end_sql, scope, schema):
                if time := _format_next_second(end):
                    note += f" {self.end_text.format(time=time)}"
            return HistoryNote.of(note, advise_on_history(connection, schema))
        is_unquoted = scope.topic is None and names[0] not in scope.quoted
        if self.summary and is_unquoted and _has_any_topic(connection, schema, scope.quoted):
            unrelated = _UnrelatedNote(note)
            unrelated.schema, unrelated.summary, unrelated.topics = schema, self.summary, names
            return unrelated
        return (IncompleteNote if self.omits_rows else Note)(note, misleads=self.misleads)


@dataclass(frozen=True, slots=True)
class _RestoreLimit(Limit):
    """Describes the restores of these ``kinds`` in the span. They affect all groups and topics."""

    kinds: tuple[str, ...] = ("restore", "recovery", "rollback")

    def describe(
        self, connection: SqlConnection, scope: Scope = EVERYTHING, schema: str = "main"
    ) -> str | None:
        restores = [it for it in list_restores(connection, scope, schema) if it.kind in self.kinds]
        # What happened at a given time is in the archive of the first restore after it.
        note = describe_restores(restores if scope.until is None else restores[::-1])
        prefix = "" if schema == "main" else f"{schema}: "
        return note and IncompleteNote(prefix + note, misleads=True)


def _select(connection: SqlConnection, sql: str, scope: Scope, schema: str) -> list[Any]:
    """Return the rows that the SQL of a limit selects in ``scope``."""
    sql = sql if scope.group is None else require_group_filter(sql)
    values = {key: value for key, value in asdict(scope).items() if key != "quoted"}
    # Only a name without a schema finds the views of :mod:`inspect_db.compat.in_place`.
    prefix = "" if schema == "main" else f'"{schema}".'
    try:
        return list(connection.execute(sql.format(schema, prefix=prefix), values))
    except Exception as error:  # sqlite3 and apsw have no common error class
        if missing_evidence_message(error) is None:
            raise
        return []  # every result from partial evidence has a note of its own


def _format_next_second(stored_time: SqlValue) -> str | None:
    """Round a time up, so that the note stays true. A user can paste the result as a parameter."""
    try:
        time = datetime.fromisoformat(str(stored_time)[:19]) + timedelta(seconds=1)
    except (ValueError, OverflowError):
        return None
    return f"{time.isoformat()}Z"


def _has_any_topic(connection: SqlConnection, schema: str, names: frozenset[str]) -> bool:
    sql = f'select 1 from "{schema}".topics where topic = ?'
    return any(connection.execute(sql, (to_sql_name(name),)).fetchall() for name in names)


#: For the lifecycle records of one group: does one name the topic or a pattern, or none any topic?
_MAY_HAVE_READ_TOPIC: Final = """(
    :topic is null or coalesce(max(nullif(topic, '') = :topic or topic glob '*[*?]*'), true)
)"""
#: The gaps in the histories of groups. The revisions of a group, topic and epoch are consecutive,
#: and so are the epochs of a group. So a gap shows that records are gone, and the records around it
#: give the times at which it ``began`` and ``ended``. The three parts find:
#:
#: 1. Missing revisions. A row of ``snapshot_runs`` summarises commits with consecutive revisions.
#: 2. Missing registrations. A registration and its tombstone each take one epoch. Such a gap
#:    ``hides_commits`` unless each of its epochs still has commits, which the first part examines.
#: 3. Ended epochs that have lost all commits in a topic. Commits and registrations can be in
#:    different partitions, which are compacted separately.
#:
#: Compaction keeps a group's last commit in each topic. So an epoch can have lost all its commits
#: only if a later epoch has some.
_GAPS: Final = expand(f"""
with runs as materialized (
    select *, (
        select revision from "{{0}}".snapshots
        where (group_name, topic, epoch) = (r.group_name, r.topic, r.epoch)
          and revision < r.first_revision and @is_in_history(state)
        order by revision desc limit 1
    ) as previous
    from "{{0}}".snapshot_runs as r
    where +first_revision > 1 -- with the plus, SQLite reads the index of runs, not every commit
      and (:group is null or group_name = :group) and (:topic is null or topic = :topic)
),
epoch_gaps as materialized (
    select group_name, began, ended, exists (
        select 1 from "{{0}}"._histories
        where group_name = l.group_name and epoch > l.first_missing
          and (:topic is null or topic = :topic)
    ) and (l.epoch - first_missing + 1) / 2 > (
        select count(*) from "{{0}}".group_lives
        where group_name = l.group_name and epoch >= l.first_missing and epoch < l.epoch
          and commits > 0
    ) as hides_commits
    from (
        select group_name, epoch, lag(written_at) over by_epoch as began, written_at as ended,
            lag(epoch + iif(type = 'group_registration', 2, 1), 1, 1) over by_epoch as first_missing
        from "{{0}}".lifecycle_records
        where :group is null or group_name = :group
        window by_epoch as (partition by group_name order by epoch, written_at)
    ) as l
    where epoch > first_missing
),
last_epochs as materialized (
    select group_name, topic, max(epoch) as epoch from "{{0}}"._histories
    where (:group is null or group_name = :group) and (:topic is null or topic = :topic)
      and epoch > 1 and exists (
        select 1 from "{{0}}".files where topic = '{INTERNAL_TOPIC}' and marker_bytes is not null
      )
    group by group_name, topic
)
select group_name, coalesce(
    (select min(committed_at) from "{{0}}".snapshots
     where (group_name, topic, epoch, revision) = (r.group_name, r.topic, r.epoch, r.previous)),
    (select min(written_at) from "{{0}}".lifecycle_records
     where (group_name, epoch) = (r.group_name, r.epoch))
) as began, first_committed_at as ended, true as hides_commits
from runs as r
where first_revision - 1 > coalesce(previous, 0)
  and first_revision - 1 > (
    select coalesce(max(i.revision), 0)
    from "{{0}}".lifecycle_records as l
    join "{{0}}".initial_offsets as i using (file_id, position)
    where (l.group_name, i.topic, l.epoch) = (r.group_name, r.topic, r.epoch)
  )
union all
select * from epoch_gaps as g
where hides_commits or :topic is null or (
    select {_MAY_HAVE_READ_TOPIC} from "{{0}}".lifecycle_records where group_name = g.group_name
)
union all
select l.group_name, l.began, coalesce(l.ended, (
    select written_at from "{{0}}".lifecycle_records
    where group_name = l.group_name and epoch > l.epoch order by epoch limit 1
)), true
from last_epochs as t
cross join "{{0}}".group_lives as l on l.group_name = t.group_name and l.epoch < t.epoch
where l.state = 'over'
  and (l.topic = t.topic or t.topic glob replace(substr(l.topic, 1, 10000), '[', '[[]'))
  and not exists (
    select 1 from "{{0}}".snapshot_runs
    where (group_name, topic, epoch) = (l.group_name, t.topic, l.epoch)
  )
""")
#: Without a span of time, every gap counts. An unknown time never rules out a gap.
_IS_IN_SPAN: Final = "coalesce(:since < ended, true) and coalesce(:until >= began, true)"
#: The time at which the last of some gaps ended, or null if the end of one is unknown. A clock can
#: have gone back during a gap, and a record without a time has one from the year 1 or 1970.
_LAST_END: Final = """
iif(min(coalesce(ended, '')) >= '1971', max(max(ended, coalesce(began, ''))), null)
"""


def _select_groups_with_gaps(condition: str) -> str:
    return f"""
    select distinct group_name from ({_GAPS}) as gaps
    where {_IS_IN_SPAN} and ({condition}) order by group_name
    """


def _select_end_of_gaps(condition: str) -> str:
    """The span does not count here, because the note promises that nothing later is missing."""
    return f"select {_LAST_END} from ({_GAPS}) as gaps where {condition}"


def _unless_group_rules_out(condition: str) -> str:
    """Keep the gaps of the groups that meet ``condition``, or whose state is unknown."""
    return f"""not exists (
        select 1 from "{{0}}".consumer_groups as g
        where g.group_name = gaps.group_name and not ({condition})
    )"""


MISSING_COMMITS: Final = Limit(
    tables=(
        *("consumer_records", "snapshots", "snapshot_offsets", "snapshot_runs", "offset_history"),
        *("offset_revisions", "group_lives", "events"),
    ),
    queries=("forward_steps", "group_lives", "offset_history", "offsets_at", "timeline"),
    sql=_select_groups_with_gaps("coalesce(:kind not in ('transaction', 'abort'), true)"),
    text="earlier revisions of group{s} {names} are no longer on disk, usually because "
    "compaction has removed them.",
    end_sql=_select_end_of_gaps("true"),
    end_text="The missing revisions are from before {time}.",
)
#: A chart shows only commits, so a missing registration does not make its lines doubtful.
MISSING_COMMITS_IN_CHART: Final = replace(
    MISSING_COMMITS, tables=(), queries=(), sql=_select_groups_with_gaps("hides_commits")
)
#: A group in epoch 1 was never deleted, and a broker lets no offset move back. So it has lost no
#: offset and has no commit of an ended epoch, whatever compaction has removed.
_HAD_EARLIER_EPOCH: Final = "epoch is not 1"
_MISSING_COMMITS_OF_EPOCHS: Final = replace(
    MISSING_COMMITS,
    tables=("offset_losses", "lifecycle_epochs"),
    queries=("offset_losses", "topic_history", "late_commits", "ignored_commits"),
    sql=_select_groups_with_gaps(_unless_group_rules_out(_HAD_EARLIER_EPOCH)),
    end_sql=_select_end_of_gaps(_unless_group_rules_out(_HAD_EARLIER_EPOCH)),
)
#: Only where records are gone does it matter when a group passed them.
_MAY_HAVE_PASSED_LOSS: Final = _unless_group_rules_out(f"""
    {_HAD_EARLIER_EPOCH} or g.topic glob '*[*?]*'
    or exists (select 1 from "{{0}}".partitions where topic = g.topic and base_offset > 0)
    or exists (select 1 from "{{0}}".damage where topic = g.topic)
""")
_MISSING_COMMITS_AT_LOSSES: Final = replace(
    MISSING_COMMITS,
    tables=(),
    queries=("never_received",),
    sql=_select_groups_with_gaps(_MAY_HAVE_PASSED_LOSS),
    end_sql=_select_end_of_gaps(_MAY_HAVE_PASSED_LOSS),
)
_STALLED_AFTER_GAP: Final = """
select distinct group_name from "{0}"._stalls
where at_least and (:group is null or group_name = :group) order by group_name
"""
_MISSING_COMMITS_BEFORE_STALLS: Final = replace(
    MISSING_COMMITS,
    tables=(),
    queries=("stalled_partitions",),
    sql=_STALLED_AFTER_GAP,
    end_sql=_select_end_of_gaps(f"group_name in ({_STALLED_AFTER_GAP})"),
)
_GROUPS_WITHOUT_EPOCHS: Final = f"""
select group_name from "{{0}}".lifecycle_records where :group is null or group_name = :group
group by group_name having count(distinct epoch) < max(epoch) and {_MAY_HAVE_READ_TOPIC}
order by group_name
"""
_MISSING_EPOCHS: Final = Limit(
    tables=("lifecycle_records",),
    queries=(),
    sql=_GROUPS_WITHOUT_EPOCHS,
    text="earlier registrations or tombstones of group{s} {names} are no longer on disk, usually "
    "because compaction has removed them.",
    end_sql=f"""
    select {_LAST_END} from (
        select null as began, written_at as ended from "{{0}}".lifecycle_records as l
        where group_name in ({_GROUPS_WITHOUT_EPOCHS}) and epoch > 1 and not exists (
            select 1 from "{{0}}".lifecycle_records
            where (group_name, epoch) = (l.group_name, l.epoch - 1)
        )
    )
    """,
    end_text="The missing records are from before {time}.",
)
#: Consecutive revisions cannot show that the end of an epoch is missing.
_MISSING_ENDS_OF_EPOCHS: Final = Limit(
    tables=(*MISSING_COMMITS.tables, *_MISSING_COMMITS_OF_EPOCHS.tables),
    queries=(*MISSING_COMMITS.queries, *_MISSING_COMMITS_OF_EPOCHS.queries),
    sql=f"""
    select distinct group_name from "{{0}}"._cut_epochs
    where (:group is null or group_name = :group) and (:topic is null or topic = :topic)
      and {_IS_IN_SPAN} and coalesce(:kind = 'commit', true)
    order by group_name
    """,
    text="the last commits before a deletion of group{s} {names} may be missing, because the "
    "backups have a gap at that time. See the table history_gaps.",
    needs_backups=True,
)
#: Only a database of schema 13 can have such records.
_UNCONFIRMED_RECORDS: Final = Limit(
    tables=(*_MISSING_ENDS_OF_EPOCHS.tables, "lifecycle_records"),
    queries=(*_MISSING_ENDS_OF_EPOCHS.queries, "never_received"),
    sql="""
    select group_name from (
        select group_name from "{0}".snapshot_runs where unconfirmed
        union select group_name from "{0}".lifecycle_records where state = 'unconfirmed'
    ) where :group is null or group_name = :group
    """,
    text="summaries of epochs and losses ignore the unconfirmed records of group{s} {names}. An "
    "earlier release has marked them so. Build the database again with `--history BACKUPS`.",
    omits_rows=False,
    needs_backups=True,
)
UNDONE_COMMITS: Final = _RestoreLimit(
    tables=_MISSING_ENDS_OF_EPOCHS.tables, queries=_MISSING_ENDS_OF_EPOCHS.queries, sql="", text=""
)
_UNDONE_RECORDS: Final = replace(
    UNDONE_COMMITS,
    tables=("appends",),
    queries=("written_between", "records_of_key", "payload_search"),
    kinds=("restore", "rollback"),
)
#: The revisions of a transactional ID begin with 1.
REWRITTEN_JOURNAL: Final = Limit(
    tables=("journal_frames", "staged_records", "transaction_partitions", "events"),
    queries=("timeline", "transaction_history", "journal_records", "transaction_outcomes"),
    sql="""
    select transactional_id from "{0}".journal_frames
    where kind <> 'watermark' and (:transaction is null or transactional_id = :transaction)
      and coalesce(:kind in ('transaction', 'abort'), true)
    group by transactional_id
    having min(revision) > 1 and coalesce(:since < min(updated_at), true)
    order by transactional_id
    """,
    text="the journal no longer has the earlier states of {names}, usually because compaction "
    "has removed them.",
)
#: The topics whose earlier records were removed on purpose, with the causes. If retention cannot
#: have removed the start of a log, the table ``damage`` has these offsets. An orphan is usually a
#: copy of a topic, so its truncation counts only if it was asked about. Orphans come last.
_SHORTENED_TOPICS: Final = """
select topic, rtrim(
    iif(truncated, 'truncation, ', '') || iif(expired, 'probably retention, ', '')
    || iif(compacted, 'compaction', ''), ', '
) as causes
from (
    select topic, declared,
        coalesce(lifecycle_epoch, iif(declared is null or topic = :topic, marker_epoch, 1)) > 1
            as truncated,
        exists (
            select 1 from "{0}".partitions as p
            where p.topic = t.topic and base_offset > 0 and not exists (
                select 1 from "{0}".damage as d
                where (d.topic, d.partition) = (p.topic, p.partition) and d.first_offset = 0
            )
        ) as expired,
        topic in (select topic from "{0}".segments where compacted) as compacted
    from "{0}".topics as t
    where (:topic is null or topic = :topic) and {condition}
)
where truncated or expired or compacted
order by declared is 0, topic
"""
_IS_APPLICATION_TOPIC: Final = f"(topic <> '{INTERNAL_TOPIC}' or topic is :topic)"
REMOVED_RECORDS: Final = Limit(
    tables=("records", "largest_records"),
    queries=(),
    sql=_SHORTENED_TOPICS.replace("{condition}", "true"),
    text="earlier records of topic{s} {names} are no longer in the log.",
    summary="lack earlier records",
)
_REMOVED_APPLICATION_RECORDS: Final = replace(
    REMOVED_RECORDS,
    tables=("committed_records", "appends", "producers", "producer_gaps"),
    queries=(
        *("records_of_key", "payload_search", "keys_with_most_versions"),
        *("producer_gaps", "written_between"),
    ),
    sql=_SHORTENED_TOPICS.replace("{condition}", _IS_APPLICATION_TOPIC),
)
_REMOVED_EVENTS: Final = replace(
    REMOVED_RECORDS,
    tables=("aggregates",),
    sql=_SHORTENED_TOPICS.replace("{condition}", "event_sourcing"),
    text="earlier events of topic{s} {names} are no longer in the log.",
)
#: Can transactions have written to the topic? If the journal still has the first state of each ID,
#: it names all such topics. Before schema 7, it names only those whose records remain.
_MAY_HAVE_HAD_TRANSACTIONS: Final = """(
    with ids as (
        select transactional_id, min(revision) as first
        from "{0}".journal_frames
        where kind <> 'watermark' and coalesce(transactional_id = :transaction, true)
        group by transactional_id
    )
    select (
        select max(first > 1) or count(*) and (select schema_version from "{0}".build) < 7 from ids
    ) or exists (
        select 1 from "{0}".transaction_partitions
        where coalesce(transactional_id = :transaction, true)
          and transactional_id not in (select transactional_id from ids)
    ) or :transaction is not null and not exists (select 1 from ids)
) or instr((
    select ',' || group_concat(distinct topics) || ',' from "{0}".journal_frames
    where coalesce(transactional_id = :transaction, true)
), ',' || topic || ',')"""
_REMOVED_TRANSACTIONS: Final = replace(
    REMOVED_RECORDS,
    tables=("transaction_partitions",),
    queries=("transaction_outcomes",),
    sql=_SHORTENED_TOPICS.replace(
        "{condition}", f"{_IS_APPLICATION_TOPIC} and ({_MAY_HAVE_HAD_TRANSACTIONS})"
    ),
)
#: Only the groups of a topic show that it was deleted.
_RECREATED_TOPICS: Final = Limit(
    tables=(
        *(*REMOVED_RECORDS.tables, *_REMOVED_APPLICATION_RECORDS.tables),
        *_REMOVED_TRANSACTIONS.tables,
    ),
    queries=(*_REMOVED_APPLICATION_RECORDS.queries, *_REMOVED_TRANSACTIONS.queries),
    sql="""
    select distinct topic from "{0}".offset_losses
    where cause = 'topic_recreated' and (:topic is null or topic = :topic) order by topic
    """,
    text="somebody has probably deleted and recreated topic{s} {names}, which removed the earlier "
    "records. See the query topic_history.",
    summary=REMOVED_RECORDS.summary,
)
_EARLY_TRANSACTIONS: Final = Limit(
    tables=("incomplete_transactions",),
    queries=(),
    sql=f"""
    select distinct topic from "{{0}}".partitions
    where base_offset > 0 and topic <> '{INTERNAL_TOPIC}' and (:topic is null or topic = :topic)
      and exists (select 1 from "{{0}}".findings where code = 'early_transactions_unchecked')
    order by topic
    """,
    text="the oldest records of topic{s} {names} are gone, usually because of retention. "
    "Transactions that wrote them may be incomplete too.",
)
#: An *orphan* is a topic directory that the manifest does not declare. If the manifest itself is
#: missing, none is reported.
_ORPHANS: Final = Limit(
    tables=("committed_records",),
    queries=("records_of_key", "payload_search"),
    sql=f"""
    select topic from "{{0}}".topics as t
    where declared = 0 and topic <> '{INTERNAL_TOPIC}' and (:topic is null or topic = :topic)
      and exists (
        select 1 from "{{0}}".segments as s
        where topic = t.topic and state = 'live' and records > 0 and (:key is null or exists (
            select 1 from "{{0}}".records where file_id = s.file_id and key = :key
        ))
      )
      and not exists (
        select 1 from "{{0}}".findings where code = 'manifest_missing_with_persisted_topics'
      )
    order by topic
    """,
    text="the result can include records of the orphaned director{ies} {names}, which no consumer "
    "receives. See the query orphan_directories.",
    summary="are orphans",
    omits_rows=False,
)
#: Deleting a topic deletes its groups first. So an orphan with a live group is a newer topic. One
#: such topic casts doubt on the whole manifest, so this limit applies in every scope.
_OUTDATED_MANIFEST: Final = Limit(
    tables=("topics", "orphan_directories", "orphan_contents"),
    queries=(
        *("topics", "orphan_directories", "orphan_contents"),
        *("groups_of_missing_topics", "topic_history"),
    ),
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
    omits_rows=False,
    misleads=True,
)
_UNASSIGNED_PARTITIONS: Final = Limit(
    tables=("group_partitions", "consumer_lag"),
    queries=(),
    sql="""
    select group_name from "{0}".consumer_groups as g
    where (:group is null or group_name = :group)
      and (:topic is null or topic = :topic or topic glob '*[*?]*')
      and state = 'live' and partition_count > 0 and partition_count < iif(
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
    misleads=True,
)
#: Only the manifest or the topic's directory can turn ``group_deleted`` into a more exact cause.
_UNKNOWN_CAUSES: Final = Limit(
    tables=("offset_losses",),
    queries=("offset_losses",),
    sql=f"""
    select distinct l.topic from "{{0}}".findings as f cross join "{{0}}".offset_losses as l
    where f.finding_id = 1 and f.code in ('{REPORTS}', '{ONE_TOPIC}')
      and l.cause = 'group_deleted' and (:group is null or l.group_name = :group)
      and (:topic is null or l.topic = :topic)
    order by l.topic
    """,
    text="the evidence does not show whether somebody truncated or deleted topic{s} {names}. "
    "Either also deletes a topic's groups, and appears here as the cause group_deleted.",
    omits_rows=False,
    misleads=True,
)
_SKIPPED_RECORDS: Final = Limit(
    tables=("offset_losses",),
    queries=("offset_losses", "never_received"),
    sql="""
    select distinct group_name from {prefix}offset_losses
    where possibly_skipped is not null
      and (:group is null or group_name = :group) and (:topic is null or topic = :topic)
    order by group_name
    """,
    text="group{s} {names} may have skipped records by committing an old offset in a new log. The "
    "files cannot prove this. See the column possibly_skipped of offset_losses.",
    omits_rows=False,
)
#: A loss needs a later registration. Compaction keeps a group's last commit in each topic, so a
#: deleted group without commits on disk had no offsets to lose. The note recommends a query that
#: needs no topic, because compaction removes the registration that names it.
_DELETED_GROUPS: Final = Limit(
    tables=("offset_losses",),
    queries=("offset_losses",),
    sql="""
    select group_name from "{0}".consumer_groups as g
    where state = 'deleted' and (:group is null or group_name = :group) and exists (
        select 1 from "{0}".snapshot_runs
        where group_name = g.group_name and (:topic is null or topic = :topic)
    )
    order by group_name
    """,
    text="the deletion of group{s} {names} has no row in offset_losses, because a deleted group "
    "gets its rows only when it is registered again. To see the last offsets of such a group, run "
    "the query offset_history with its name as the parameter group, and read the last revision.",
    omits_rows=False,
)
_LOST_PARTITIONS: Final = Limit(
    tables=("committed_offsets", "consumer_lag", "group_partitions"),
    columns=("unread",),
    queries=("unread", "stalled_partitions"),
    sql="""
    select group_name from "{0}"._group_totals
    where lost and (:group is null or group_name = :group) and (:topic is null or exists (
        select 1 from "{0}".group_partitions as p
        where (p.group_name, p.topic, p.place) = (_group_totals.group_name, :topic, 'no_log')
    ))
    """,
    text="the lag of group{s} {names} is unknown in the partitions whose place is no_log, because "
    "their logs are lost. There, 0 does not mean that all records were read.",
    misleads=True,
)

#: Of the limits with one text, a statement gets only the first that applies, so the widest leads.
LIMITS: Final = (
    UNDONE_COMMITS,
    _UNDONE_RECORDS,
    _ORPHANS,
    _UNKNOWN_CAUSES,
    _SKIPPED_RECORDS,
    _DELETED_GROUPS,
    _UNASSIGNED_PARTITIONS,
    _LOST_PARTITIONS,
    MISSING_COMMITS,
    _MISSING_COMMITS_OF_EPOCHS,
    _MISSING_COMMITS_AT_LOSSES,
    _MISSING_COMMITS_BEFORE_STALLS,
    _MISSING_EPOCHS,
    _MISSING_ENDS_OF_EPOCHS,
    _UNCONFIRMED_RECORDS,
    REWRITTEN_JOURNAL,
    REMOVED_RECORDS,
    _REMOVED_APPLICATION_RECORDS,
    _REMOVED_EVENTS,
    _REMOVED_TRANSACTIONS,
    _RECREATED_TOPICS,
    _EARLY_TRANSACTIONS,
    _OUTDATED_MANIFEST,
)
