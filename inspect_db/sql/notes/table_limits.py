"""Say what the files no longer show, for any statement, named query or page that depends on it.

Compaction removes old commits, so ``offset_history`` can lack rows. Each such :class:`Limit` lists
the tables and the named queries that it affects, and :data:`LIMITS` has them all. A page takes the
limits of the query that it shows. Damage is the subject of :mod:`inspect_db.sql.notes.gaps`.

A limit's SQL selects the affected groups or topics. It keeps to the :class:`Scope` that was asked
about, whose fields are its parameters, and leaves out those for which the files rule a loss out.
The SQL is in ``limits/``, in a file with the name of the limit. Files that begin with an underscore
are parts that others include. ``{schema}`` stands for the name of the database.

A query that describes the files as they are, such as ``space``, has no limit although its tables
have. ``tests/inspector/sql/test_one_rule.py`` lists every such difference with its reason.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final, Self, cast

from cursus.replay.finding_limits import format_names
from inspect_db.schema import SqlConnection, read_sql_script
from inspect_db.schema.coverage import coverage_of, has_backup_history, select_if_covered
from inspect_db.sql.catalogue import require_group_filter
from inspect_db.sql.restores import Restore, describe_restores, list_restores
from inspect_db.sql.scope import EVERYTHING, NameField, Scope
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

    ``sql`` selects the affected names from ``{schema}``, and optionally a remark on each.
    They replace ``{names}`` in ``text``, where ``{s}`` and ``{ies}`` are the endings of a plural.
    A limit on the history of groups also gets its likely ``{cause}``.
    """

    tables: tuple[str, ...]
    queries: tuple[str, ...]
    sql: str
    text: str
    #: What the names are. With ``None``, they are the ``{sentences}`` of the note.
    field: NameField | None = "topic"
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
        return self.describe_all(connection, [(self, scope)], schema)

    def describe_all(
        self,
        connection: SqlConnection,
        asked: Sequence[tuple[Limit, Scope]],
        schema: str,
        quoted: frozenset[str] = frozenset(),
    ) -> str | None:
        """Return one note for limits with this text, each in its scope. ``quoted`` names lead."""
        if self.needs_backups and not has_backup_history(connection, schema):
            return None
        remarks: dict[str, str] = {}
        ends: list[str | None] = []
        for limit, scope in asked:
            rows = _select(connection, limit.sql, scope, schema)
            found = {from_name(name): f" ({rest[0]})" if any(rest) else "" for name, *rest in rows}
            kept = scope.select_names(self.field, found) if self.field and scope.tests else found
            remarks |= {name: found[name] for name in kept}
            if kept and limit.end_sql:
                rows = _select(connection, limit.end_sql, scope, schema)
                ends += [_format_next_second(end) for (end,) in rows]
        if not remarks:
            return None
        names = sorted(remarks, key=lambda name: name not in quoted)
        note = self.text.format(
            names=format_names(names, remarks),
            sentences=" Also, ".join(names),
            s="s" if names[1:] else "",
            ies="ies" if names[1:] else "y",
            cause=_explain_missing_history(connection, schema) if self.end_sql else "",
        )
        note = note if schema == "main" else f"{schema}: {note}"
        if self.end_sql:
            if ends and all(ends):
                note += f" {self.end_text.format(time=max(map(str, ends)))}"
            return HistoryNote.of(note, advise_on_history(connection, schema))
        is_unquoted = names[0] not in quoted and not all(it.is_limited("topic") for _, it in asked)
        if self.summary and is_unquoted and _has_any_topic(connection, schema, quoted):
            unrelated = _UnrelatedNote(note)
            unrelated.schema, unrelated.summary, unrelated.topics = schema, self.summary, names
            return unrelated
        return (IncompleteNote if self.omits_rows else Note)(note, misleads=self.misleads)


@dataclass(frozen=True, slots=True)
class _RestoreLimit(Limit):
    """Describes the restores of these ``kinds`` in the span. They affect all groups and topics."""

    kinds: tuple[str, ...] = ("restore", "recovery", "rollback")

    def describe_all(
        self,
        connection: SqlConnection,
        asked: Sequence[tuple[Limit, Scope]],
        schema: str,
        quoted: frozenset[str] = frozenset(),
    ) -> str | None:
        restores: list[Restore] = []
        for limit, scope in asked:
            kinds = cast("_RestoreLimit", limit).kinds
            found = [it for it in list_restores(connection, scope, schema) if it.kind in kinds]
            # What happened at a given time is in the archive of the first restore after it.
            restores += found if scope.until is None else found[::-1]
        note = describe_restores(list(dict.fromkeys(restores)))
        prefix = "" if schema == "main" else f"{schema}: "
        return note and IncompleteNote(prefix + self.text + note, misleads=True)


def _read_sql(name: str) -> str:
    return read_sql_script("sql/notes/limits", f"{name}.sql")


def _select(connection: SqlConnection, sql: str, scope: Scope, schema: str) -> list[Any]:
    """Return the rows that the SQL of a limit selects in ``scope``."""
    sql = sql if scope.group is None else require_group_filter(sql)
    values = {key: value for key, value in asdict(scope).items() if key != "tests"}
    return select_if_covered(connection, sql.format(schema=schema), values)


def _explain_missing_history(connection: SqlConnection, schema: str) -> str:
    rows = _select(connection, _read_sql("cause_of_missing_history"), EVERYTHING, schema)
    return str(rows[0][0]) if rows else "usually because compaction has removed them"


def _format_next_second(stored_time: SqlValue) -> str | None:
    """Round a time up, so that the note stays true. A user can paste the result as a parameter."""
    try:
        time = datetime.fromisoformat(str(stored_time)[:19]) + timedelta(seconds=1)
    except ValueError, OverflowError:
        return None
    return f"{time.isoformat()}Z"


def _has_any_topic(connection: SqlConnection, schema: str, names: frozenset[str]) -> bool:
    sql = f'select 1 from "{schema}".topics where topic = ?'
    return any(connection.execute(sql, (to_sql_name(name),)).fetchall() for name in names)


MISSING_COMMITS: Final = Limit(
    tables=(
        *("consumer_records", "snapshots", "snapshot_offsets", "snapshot_runs", "offset_history"),
        *("offset_revisions", "group_lives", "events", "passed_records"),
    ),
    queries=("forward_steps", "group_lives", "offset_history", "offsets_at", "timeline"),
    sql=_read_sql("missing_commits"),
    field="group",
    text="earlier revisions of group{s} {names} are no longer on disk, {cause}.",
    end_sql=_read_sql("missing_commits_end"),
    end_text="The missing revisions are from before {time}.",
)
#: A chart shows only commits, so a missing registration does not make its lines doubtful.
MISSING_COMMITS_IN_CHART: Final = replace(
    MISSING_COMMITS, tables=(), queries=(), sql=_read_sql("missing_commits_in_chart")
)
_MISSING_COMMITS_OF_EPOCHS: Final = replace(
    MISSING_COMMITS,
    tables=("offset_losses", "lifecycle_epochs"),
    queries=("offset_losses", "topic_history", "late_commits", "ignored_commits"),
    sql=_read_sql("missing_commits_of_epochs"),
    end_sql=_read_sql("missing_commits_of_epochs_end"),
)
_MISSING_COMMITS_AT_LOSSES: Final = replace(
    MISSING_COMMITS,
    tables=(),
    queries=("never_received",),
    sql=_read_sql("missing_commits_at_losses"),
    end_sql=_read_sql("missing_commits_at_losses_end"),
)
_MISSING_COMMITS_BEFORE_STALLS: Final = replace(
    MISSING_COMMITS,
    tables=(),
    queries=("stalled_partitions",),
    sql=_read_sql("missing_commits_before_stalls"),
    end_sql=_read_sql("missing_commits_before_stalls_end"),
)
_MISSING_EPOCHS: Final = Limit(
    tables=("lifecycle_records",),
    queries=(),
    sql=_read_sql("missing_epochs"),
    field="group",
    text="earlier registrations or tombstones of group{s} {names} are no longer on disk, {cause}.",
    end_sql=_read_sql("missing_epochs_end"),
    end_text="The missing records are from before {time}.",
)
#: Consecutive revisions cannot show that the end of an epoch is missing.
_MISSING_ENDS_OF_EPOCHS: Final = Limit(
    tables=(*MISSING_COMMITS.tables, *_MISSING_COMMITS_OF_EPOCHS.tables),
    queries=(*MISSING_COMMITS.queries, *_MISSING_COMMITS_OF_EPOCHS.queries),
    sql=_read_sql("missing_ends_of_epochs"),
    field="group",
    text="the last commits before a deletion of group{s} {names} may be missing, because the "
    "backups have a gap at that time. See the table history_gaps.",
    needs_backups=True,
)
UNDONE_COMMITS: Final = _RestoreLimit(
    tables=_MISSING_ENDS_OF_EPOCHS.tables, queries=_MISSING_ENDS_OF_EPOCHS.queries, sql="", text=""
)
#: A recovery keeps the records. The files do not say which topics had undone records.
UNDONE_RECORDS: Final = replace(
    UNDONE_COMMITS,
    tables=(
        *("records", "committed_records", "appends", "largest_records", "aggregates", "producers"),
        *("journal_frames", "staged_records", "transactions", "transaction_partitions"),
    ),
    queries=(
        *("written_between", "records_of_key", "payload_search", "keys_with_most_versions"),
        *("journal_records", "transaction_history", "transaction_outcomes"),
    ),
    kinds=("restore", "rollback"),
)
UNDONE_OPERATIONS: Final = replace(
    UNDONE_RECORDS, tables=("operations",), queries=(), text="operations can be missing, because "
)
MISSING_OPERATIONS: Final = Limit(
    tables=("operations", "events", "passed_records"),
    queries=("timeline", "topic_history", "forward_steps"),
    sql=_read_sql("missing_operations"),
    text="{sentences}",
    field=None,
)
UNRECORDED_OPERATIONS: Final = replace(
    MISSING_OPERATIONS, tables=("operations",), queries=(), sql=_read_sql("unrecorded_operations")
)
_MISSING_TOPIC_OPERATIONS: Final = Limit(
    tables=("operations",),
    queries=(),
    sql=_read_sql("missing_topic_operations"),
    text="the history lacks operations on topic{s} {names}. Upstream Cursus and releases before "
    "0.34.0 record none. The query topic_history infers some.",
)
#: The revisions of a transactional ID begin with 1.
REWRITTEN_JOURNAL: Final = Limit(
    tables=("journal_frames", "staged_records", "transaction_partitions", "events"),
    queries=("timeline", "transaction_history", "journal_records", "transaction_outcomes"),
    sql=_read_sql("rewritten_journal"),
    field="transaction",
    text="the journal no longer has the earlier states of {names}, usually because compaction "
    "has removed them.",
)
REMOVED_RECORDS: Final = Limit(
    tables=("records", "largest_records"),
    queries=(),
    sql=_read_sql("removed_records"),
    text="earlier records of topic{s} {names} are no longer in the log.",
    summary="lack earlier records",
)
_REMOVED_APPLICATION_RECORDS: Final = replace(
    REMOVED_RECORDS,
    tables=("committed_records", "passed_records", "appends", "producers", "producer_gaps"),
    queries=(
        *("records_of_key", "payload_search", "keys_with_most_versions"),
        *("producer_gaps", "written_between"),
    ),
    sql=_read_sql("removed_application_records"),
)
_REMOVED_EVENTS: Final = replace(
    REMOVED_RECORDS,
    tables=("aggregates",),
    sql=_read_sql("removed_events"),
    text="earlier events of topic{s} {names} are no longer in the log.",
)
_REMOVED_TRANSACTIONS: Final = replace(
    REMOVED_RECORDS,
    tables=("transaction_partitions",),
    queries=("transaction_outcomes",),
    sql=_read_sql("removed_transactions"),
)
_RECREATED_TOPICS: Final = Limit(
    tables=(
        *(*REMOVED_RECORDS.tables, *_REMOVED_APPLICATION_RECORDS.tables),
        *_REMOVED_TRANSACTIONS.tables,
    ),
    queries=(*_REMOVED_APPLICATION_RECORDS.queries, *_REMOVED_TRANSACTIONS.queries),
    sql=_read_sql("recreated_topics"),
    text="somebody has deleted and recreated topic{s} {names}, which removed the earlier "
    "records. See the query topic_history.",
    summary=REMOVED_RECORDS.summary,
)
_EARLY_TRANSACTIONS: Final = Limit(
    tables=("incomplete_transactions",),
    queries=(),
    sql=_read_sql("early_transactions"),
    text="the oldest records of topic{s} {names} are gone (see the table removals). "
    "Transactions that wrote them may be incomplete too.",
)
#: An *orphan* is a topic directory that the manifest does not declare. If the manifest itself is
#: missing, none is reported.
_ORPHANS: Final = Limit(
    tables=("committed_records",),
    queries=("records_of_key", "payload_search"),
    sql=_read_sql("orphans"),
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
    sql=_read_sql("outdated_manifest"),
    text="the manifest may be older than the files of topic{s} {names}. If so, the settings and "
    "the epoch of any topic can be outdated, and an orphan can be a topic in use. See the "
    "query findings_by_code.",
    omits_rows=False,
    misleads=True,
)
_UNASSIGNED_PARTITIONS: Final = Limit(
    tables=("group_partitions", "consumer_lag"),
    queries=(),
    sql=_read_sql("unassigned_partitions"),
    field="group",
    text="the topic of group{s} {names} has partitions that were added after the registration. "
    "They do not count as lag until a broker grows the group, which it never does for a pattern. "
    "See the query never_received.",
    misleads=True,
)
#: Only the manifest or the topic's directory can turn ``group_deleted`` into a more exact cause.
_UNKNOWN_CAUSES: Final = Limit(
    tables=("offset_losses",),
    queries=("offset_losses",),
    sql=_read_sql("unknown_causes"),
    text="the evidence does not show whether somebody truncated or deleted topic{s} {names}. "
    "Either also deletes a topic's groups, and appears here as the cause group_deleted.",
    omits_rows=False,
    misleads=True,
)
_SKIPPED_RECORDS: Final = Limit(
    tables=("offset_losses",),
    queries=("offset_losses", "never_received"),
    sql=_read_sql("skipped_records"),
    field="group",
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
    sql=_read_sql("deleted_groups"),
    field="group",
    text="the deletion of group{s} {names} has no row in offset_losses, because a deleted group "
    "gets its rows only when it is registered again. To see the last offsets of such a group, run "
    "the query offset_history with its name as the parameter group, and read the last revision.",
    omits_rows=False,
)
_LOST_PARTITIONS: Final = Limit(
    tables=("committed_offsets", "consumer_lag", "group_partitions"),
    columns=("unread",),
    queries=("unread", "stalled_partitions"),
    sql=_read_sql("lost_partitions"),
    field="group",
    text="the lag of group{s} {names} is unknown in the partitions whose place is no_log, because "
    "their logs are lost. There, 0 does not mean that all records were read.",
    misleads=True,
)

#: A statement gets one note for all limits that have the same text.
LIMITS: Final = (
    UNDONE_COMMITS,
    UNDONE_RECORDS,
    UNDONE_OPERATIONS,
    MISSING_OPERATIONS,
    UNRECORDED_OPERATIONS,
    _MISSING_TOPIC_OPERATIONS,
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
    REWRITTEN_JOURNAL,
    REMOVED_RECORDS,
    _REMOVED_APPLICATION_RECORDS,
    _REMOVED_EVENTS,
    _REMOVED_TRANSACTIONS,
    _RECREATED_TOPICS,
    _EARLY_TRANSACTIONS,
    _OUTDATED_MANIFEST,
)
