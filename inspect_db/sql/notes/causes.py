"""Write the notes that accompany a query result, such as "payloads are truncated".

A query can succeed and still mislead. If the build stored only the first 100 bytes of each payload,
``where payload like '%x%'`` silently misses records. Each ``notes_on_…`` function looks for one
such cause, and returns sentences to show with the result: the build omitted data, data is lost, or
the result has records that no consumer receives.

For a built-in query, the front ends call :func:`notes_on_query`, and ``query_checks`` calls the
functions for particular queries. For a user's SQL, the front ends call :func:`notes_on_statement`.
It does not parse the SQL, but looks for tables and columns among its
lower-case tokens (``words``). ``table_limits`` and ``gaps`` know what each table can lack, and the
``scope`` says which topics, groups and times were asked about in each table.

A database that was built from only a part of a log directory lacks some tables. So several checks
first ask ``coverage_of``, which lists the available ones, or returns ``None`` if all are.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from cursus.console.terminal import format_quantity
from cursus.layout import INTERNAL_TOPIC, parse_log_partition
from cursus.replay.finding_limits import format_names
from inspect_db.schema import SqlConnection, schema_objects
from inspect_db.schema.coverage import coverage_of
from inspect_db.schema.unrecorded import is_unrecorded
from inspect_db.sql.catalogue import NamedQuery
from inspect_db.sql.notes import payloads
from inspect_db.sql.notes.table_limits import LIMITS, IncompleteNote, Limit, fold_unrelated_notes
from inspect_db.sql.scope import EVERYTHING, Scope, StatementScope, read_statement_scope
from inspect_db.sql.user_tables import is_foreign
from inspect_db.syntax.lexer import has_star, words_of
from inspect_db.syntax.structure import sources_of, tables_of
from inspect_db.values import SqlValue, from_name
lazy from inspect_db.sql.notes import gaps, record_times

StatementCheck = Callable[[SqlConnection, str, StatementScope], tuple[str, ...]]
#: For each schema, the tables that are read, each with what is asked of it. A table can repeat.
type Reads = Mapping[str, Sequence[tuple[str, Scope]]]

#: The tables and views with the column ``unread``, the records that a group still has to read.
_WITH_UNREAD: Final = frozenset(("committed_offsets", "consumer_lag", "group_partitions"))
#: Unreachable and corrupt records are on the disk, so a search finds them.
_LOST_OFFSETS: Final = """
select topic, partition, records from damage
where kind in ('missing', 'damaged') and (:topic is null or topic = :topic)
"""
_JOURNAL_QUERIES: Final = frozenset(("timeline", "transaction_history"))
_OLDER_FRAMES_NOTE: Final = (
    "an earlier inspect-db release built this database. It cannot always tell an initialisation "
    "from an abort, and does not include the topics of aborted transactions. Build it again from "
    "the log directory."
)
_NEWER_SETTINGS: Final = {"read_acl", "write_acl", "min_in_sync_replicas", "retention_time"}
OLDER_SETTINGS: Final = (
    "an earlier inspect-db release built this database, so it does not include the access lists of "
    "topics, min_in_sync_replicas and retention_time. Build it again from the log directory."
)
#: A migrated database may have a loss of an ended epoch only if the next commit is lower or absent.
#: This finds the groups for which ``offset_losses`` therefore lacks rows. ``_histories`` has a row
#: for each group, topic and epoch with commits. Groups with two conflicting histories
#: (``disputed``) never have losses. ``began_again`` marks a loss through a new registration.
_OMITTED_LOSSES: Final = """
select distinct h.group_name
from _histories as h
where (:group is null or h.group_name = :group)
  and exists (select 1 from group_lives where group_name = h.group_name and epoch > h.epoch)
  and not exists (select 1 from consumer_groups where group_name = h.group_name and disputed)
  and exists (
    select 1 from offset_history as o
    where (o.group_name, o.topic, o.epoch) = (h.group_name, h.topic, h.epoch)
      and o.revision = (
        select max(last_revision) from snapshot_runs
        where (group_name, topic, epoch) = (h.group_name, h.topic, h.epoch)
      )
      and o.committed_offset > 0
      and not exists (
        select 1 from offset_losses as l
        where (l.group_name, l.topic, l.partition, l.epoch_before)
            = (h.group_name, h.topic, o.partition, h.epoch) and l.began_again
      )
  )
order by h.group_name
"""
#: Files that are named like segments, in places where neither a broker nor a build reads them.
_UNREAD_SEGMENTS: Final = """
select path from files
where class = 'foreign' and type <> 'directory' and size > 0
  and instr(cast(path as blob), cast('partition_' as blob))
"""


def format_groups(names: list[str]) -> str:
    """Return "group" or "groups", followed by the first few names."""
    return f"{'groups' if len(names) > 1 else 'group'} {format_names(names)}"


def notes_on_query(
    connection: SqlConnection, query: NamedQuery, values: Mapping[str, SqlValue]
) -> tuple[str, ...]:
    """The notes on the result of a named query. Its other databases must be attached."""
    other_schemas = [item.name for item in query.databases]
    notes = []
    if query.name in _JOURNAL_QUERIES and _has_older_frames(connection):
        notes.append(_OLDER_FRAMES_NOTE)
    return (*notes, *_notes_on_partial_evidence(connection, other_schemas))


def _has_older_frames(connection: SqlConnection) -> bool:
    """Did the build record less about each frame of the journal than a new one does?"""
    return coverage_of(connection) is None and is_unrecorded(connection, "staged records")


def notes_on_losses(connection: SqlConnection, topic: SqlValue = None) -> tuple[str, ...]:
    """The note on a search in one topic or in all, if these have lost offsets."""
    coverage = coverage_of(connection)
    if coverage and "damage" not in coverage.tables:
        return ()
    lost: Counter[str] = Counter()
    for name, partition, count in connection.execute(_LOST_OFFSETS, {"topic": topic}):
        lost[f"{from_name(name)}/{int(partition)}"] += int(count)
    if not lost:
        return ()
    offsets = format_quantity(lost.total(), "missing or damaged offset")
    return (
        IncompleteNote(
            f"the search cannot cover {offsets} in {format_names(list(lost))}. "
            "See the table damage."
        ),
    )


def find_unread_folders(connection: SqlConnection) -> list[str]:
    """Find the directories with segments that the build did not read, such as ``orders copy``.

    A broker ignores a directory whose name is not a topic name, and nested directories.
    """
    paths = (from_name(path).rpartition("/") for (path,) in connection.execute(_UNREAD_SEGMENTS))
    return sorted(
        {
            folder or "."
            for folder, _, name in paths
            if parse_log_partition(name.removesuffix(".deleted"))
        }
    )


def notes_on_unread_folders(connection: SqlConnection) -> tuple[str, ...]:
    """The note on directories that were not read. They can have records of any topic."""
    if not (folders := find_unread_folders(connection)):
        return ()
    several = len(folders) > 1
    noun = "directories" if several else "directory"
    note = (
        f"the result leaves out the segments in the {noun} {format_names(folders)}, "
        "which a broker ignores. Their records may exist nowhere else. To read "
        f"{'such a' if several else 'this'} directory, copy it out of the log directory, give the "
        "copy the name of its topic, and run `inspect-db build` on the copy."
    )
    if several:
        note += " The query other_files lists all their files."
    return (IncompleteNote(note),)


def notes_on_older_losses(connection: SqlConnection, group: SqlValue = None) -> tuple[str, ...]:
    """The note on rows of ``offset_losses`` that the build did not record."""
    coverage = coverage_of(connection)
    if not is_unrecorded(connection, "offset losses") or (
        coverage and "offset_losses" not in coverage.tables
    ):
        return ()
    names = [from_name(name) for (name,) in connection.execute(_OMITTED_LOSSES, {"group": group})]
    if not names:
        return ()
    note = (
        f"an earlier inspect-db release built this database, and left out offsets that "
        f"{format_groups(names)} lost by restarting in a new epoch. The "
        "query offset_history has the commits. For all rows, build it again from the log directory."
    )
    return (IncompleteNote(note),)


def notes_on_statement(
    connection: SqlConnection, sql: str, scope: StatementScope
) -> tuple[str, ...]:
    """The notes on the result of any statement."""
    notes = [note for check in STATEMENT_CHECKS for note in check(connection, sql, scope)]
    return tuple(fold_unrelated_notes(notes))


def notes_on_table(connection: SqlConnection, table: str, scope: Scope) -> tuple[str, ...]:
    """The notes on the rows that a table lacks, for a page that lists them."""
    limits = (limit for limit in LIMITS if table in limit.tables and limit.omits_rows)
    return (
        *notes_on_damage(connection, {"main": frozenset([table])}, scope),
        *filter(None, (limit.describe(connection, scope) for limit in limits)),
    )


def _find_reads(connection: SqlConnection, sql: str, scope: StatementScope) -> Reads:
    """The documented tables and views that a statement reads.

    A view that the user has added stands for the tables that it reads.
    """
    words = words_of(sql)
    documented = schema_objects().keys()
    by_schema = {}
    for schema in ("main", *sorted({*map(str.lower, _attached_schemas(connection))} & {*words})):
        reads = [(table, asked) for owner, table, asked in scope.reads if owner == schema]
        names = {name for owner, name in sources_of(sql) if owner == schema}
        if pending := names - documented:
            views = _read_views(connection, schema)
            while pending:
                view = views.get(pending.pop(), "")
                reads += [read[1:] for read in read_statement_scope(view, {}).reads]
                inner = {name for _, name in sources_of(view)}
                pending |= inner - names - documented
                names |= inner
        # Wherever the column ``unread`` stands, it depends on the logs as it does in this view.
        if has_star(words) or {"unread", "lag"} & {*words}:
            reads += [("group_partitions", it) for table, it in reads if table in _WITH_UNREAD]
        if reads:
            by_schema[schema] = list(dict.fromkeys(reads))
    return by_schema


def _read_views(connection: SqlConnection, schema: str) -> dict[str, str]:
    sql = f"select lower(name), sql from \"{schema}\".sqlite_schema where type = 'view'"
    return dict(connection.execute(sql).fetchall())


def _notes_on_limits(
    limits: Sequence[Limit], connection: SqlConnection, sql: str, scope: StatementScope
) -> tuple[str, ...]:
    """The notes on a statement that reads a table with one of these limits, which share a text."""
    if (
        (columns := limits[0].columns)
        and not has_star(words := words_of(sql))
        and {*words}.isdisjoint(columns)
    ):
        return ()
    notes = []
    for schema, reads in _find_reads(connection, sql, scope).items():
        asked = [(limit, it) for limit in limits for table, it in reads if table in limit.tables]
        if asked := list(dict.fromkeys(asked)):
            notes.append(limits[0].describe_all(connection, asked, schema, scope.quoted))
    return tuple(filter(None, notes))


def _notes_on_times(connection: SqlConnection, sql: str, scope: StatementScope) -> tuple[str, ...]:
    words = words_of(sql)
    return tuple(
        note
        for schema, reads in _find_reads(connection, sql, scope).items()
        for note in record_times.notes_on_columns(connection, words, reads, schema)
    )


def _notes_on_damaged_tables(
    connection: SqlConnection, sql: str, scope: StatementScope
) -> tuple[str, ...]:
    return _notes_on_gaps(connection, _find_reads(connection, sql, scope))


def notes_on_damage(
    connection: SqlConnection,
    tables_by_schema: Mapping[str, frozenset[str]],
    scope: Scope = EVERYTHING,
    *,
    only_unreadable: bool = False,
) -> tuple[str, ...]:
    """The notes on data that a query or a page would have read, but that is lost or unreadable."""
    reads = {schema: [(it, scope) for it in tables] for schema, tables in tables_by_schema.items()}
    return _notes_on_gaps(connection, reads, only_unreadable=only_unreadable)


def _notes_on_gaps(
    connection: SqlConnection, reads_by_schema: Reads, *, only_unreadable: bool = False
) -> tuple[str, ...]:
    """Corrupt records get a note of their own, because their rows are there."""
    messages = []
    for schema, reads in reads_by_schema.items():
        all_gaps = gaps.find_gaps(connection, schema)
        damaged = {gap.topic for gap in all_gaps if gap.topic is not None}
        topics = {
            scope: _select_topics(connection, schema, scope, damaged)
            for scope in {scope for _, scope in reads}
        }
        relevant_gaps = [
            gap
            for gap in all_gaps
            if any(gap.affects(table, topics[scope]) for table, scope in reads)
            and (gap.is_unreadable or not only_unreadable)
        ]
        prefix = "" if schema == "main" else f"{schema}: "
        if losses := [gap for gap in relevant_gaps if not gap.is_changed]:
            contents, *others = {gap.lost_data_noun for gap in losses}
            note = (
                f"this list may be incomplete. It may be missing {'data' if others else contents}, "
                f"because of a problem in the log directory: {gaps.summarise_gaps(losses)}. "
                "See the query findings_by_code."
            )
            messages.append(IncompleteNote(prefix + note))
        if changes := [gap for gap in relevant_gaps if gap.is_changed]:
            note = (
                "this result may be wrong, because records are corrupt: "
                f"{gaps.summarise_gaps(changes)}. The table findings names them."
            )
            messages.append(IncompleteNote(prefix + note, misleads=True))
    return tuple(messages)


def _select_topics(
    connection: SqlConnection, schema: str, scope: Scope, topics: set[str]
) -> set[str]:
    """Return those of ``topics`` that were asked about, by name or through the groups."""
    topics = set(scope.select_names("topic", topics))
    is_by_group = scope.is_limited("group") and not scope.is_limited("transaction")
    if not is_by_group or scope.topic is not None or not topics - {INTERNAL_TOPIC}:
        return topics
    if coverage_of(connection, schema):
        return topics
    sql = f"select distinct group_name, topic from \"{schema}\".group_lives where topic <> ''"
    sql += " and group_name = :group" * (scope.group is not None)
    lives = [tuple(map(from_name, row)) for row in connection.execute(sql, {"group": scope.group})]
    groups = set(scope.select_names("group", {group for group, _ in lives}))
    read = {topic for group, topic in lives if group in groups}
    # A group on a pattern or on a list can read any topic, and so can one that is unknown.
    return topics & read if read and {"*", "?", ","}.isdisjoint("".join(read)) else topics


def _notes_on_build(connection: SqlConnection, sql: str, scope: StatementScope) -> tuple[str, ...]:
    """The notes on a statement that reads what the build left out, or never had."""
    words = words_of(sql)
    attached = _attached_schemas(connection)
    other_schemas = sorted(name for name in attached if name.lower() in words)
    return (
        *payloads.notes_on_records(connection, sql, {name.lower() for name in attached}),
        *_notes_on_omissions(connection, sql, scope),
        *_notes_on_partial_evidence(connection, other_schemas),
    )


def _notes_on_omissions(
    connection: SqlConnection, sql: str, scope: StatementScope
) -> Iterator[str]:
    """Yield a note if the build left rows or values out of the tables that a statement reads."""
    words = words_of(sql)
    tables = {table for schema, table in tables_of(sql) if schema == "main"}
    if tables & {"records", "orphan_contents", "orphan_directories"}:
        yield from notes_on_unread_folders(connection)
    if "offset_losses" in tables:
        groups = {it.group for _, table, it in scope.reads if table == "offset_losses"}
        yield from notes_on_older_losses(connection, groups.pop() if len(groups) == 1 else None)
    reads_settings = "topics" in tables and (has_star(words) or _NEWER_SETTINGS & {*words})
    if (
        reads_settings
        and is_unrecorded(connection, "topic settings")
        and not coverage_of(connection)
    ):
        yield OLDER_SETTINGS


def _attached_schemas(connection: SqlConnection) -> set[str]:
    try:
        names = {name for _, name, _ in connection.execute("pragma database_list")}
    except UnicodeDecodeError:  # a path is not UTF-8; only Datasette forbids this other form
        names = {name for (name,) in connection.execute("select name from pragma_database_list")}
    return {name for name in names - {"main", "temp"} if not is_foreign(connection, name)}


def _notes_on_partial_evidence(
    connection: SqlConnection, other_schemas: list[str]
) -> Iterator[str]:
    """Yield a note for each database that was built from only a part of a log directory."""
    for schema in ("main", *other_schemas):
        if coverage := coverage_of(connection, schema):
            yield coverage.note if schema == "main" else f"{schema}: {coverage.note}"


#: The parts of :func:`notes_on_statement`. Like ``query_checks.CHECKS``, they are separate for a
#: front end with permissions per table.
STATEMENT_CHECKS: Final[tuple[StatementCheck, ...]] = (
    _notes_on_build,
    _notes_on_damaged_tables,
    _notes_on_times,
    *(
        partial(_notes_on_limits, [limit for limit in LIMITS if limit.text == text])
        for text in dict.fromkeys(limit.text for limit in LIMITS if limit.tables)
    ),
)
