"""Write the notes that accompany a query result, such as "payloads are truncated".

A query can succeed and still mislead. If the build stored only the first 100 bytes of each payload,
``where payload like '%x%'`` silently misses records. Each ``notes_on_…`` function looks for one
such cause, and returns sentences to show with the result: the build omitted data, data is lost, or
the result has records that no consumer receives.

For a built-in query, the front ends call :func:`notes_on_query`, and ``query_checks`` calls the
functions for particular queries. For a user's SQL, the front ends call :func:`notes_on_statement`
and :func:`notes_on_escapes`. These do not parse the SQL, but look for tables and columns among its
lower-case tokens (``words``). ``table_limits`` and ``gaps`` know what each table can lack, and the
``scope`` says which topic or group was asked about.

A database that was built from only a part of a log directory lacks some tables. So several checks
first ask ``coverage_of``, which lists the available ones, or returns ``None`` if all are.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise, takewhile
from typing import Final

from cursus.console.terminal import format_quantity
from cursus.formats.record import MAX_RECORD_BYTES
from cursus.layout import INTERNAL_TOPIC, parse_log_partition
from cursus.replay.finding_limits import format_names
from inspect_db.db.record_reader import DEFAULT_LIMIT
from inspect_db.schema import RECORD_VIEWS, SqlConnection, schema_objects
from inspect_db.schema.coverage import coverage_of
from inspect_db.schema.unrecorded import is_unrecorded
from inspect_db.sql.catalogue import NamedQuery, Table
from inspect_db.sql.functions import FUNCTIONS
from inspect_db.sql.lexer import has_star, sources_of, tables_of, tokens_of, words_of
from inspect_db.sql.notes.table_limits import LIMITS, IncompleteNote, Limit, fold_unrelated_notes
from inspect_db.sql.scope import EVERYTHING, Scope
from inspect_db.sql.user_tables import is_foreign
from inspect_db.values import SqlValue, from_name
lazy from inspect_db.sql.notes import gaps, record_times

StatementCheck = Callable[[SqlConnection, str, Scope], tuple[str, ...]]

#: The largest value of ``--payload-bytes``.
MAX_STORED_PAYLOAD_BYTES: Final = 1 << 20
#: A statement can be much cheaper than a count of all records, so its note counts only this many.
_MAX_COUNTED: Final = 10_000
_NO_LIMIT: Final = -1
#: One row for each payload of more than ``:size`` bytes in ``:topic``, unless that is ``:omitted``.
_LONG_PAYLOADS: Final = """
select 1 from "{0}".segments as s cross join "{0}"._record_rows as r using (file_id)
where s.largest_record > :size and s.topic is not :omitted and r.payload_bytes > :size
  and (:topic is null or s.topic = :topic)
"""
#: The table of the records that transactions hold in the transaction journal.
_STAGED: Final = "staged_records"
_LONG_STAGED_PAYLOADS: Final = """
select 1 from "{0}".staged_records where payload_bytes > :size and coalesce(topic = :topic, true)
"""
_SNAPSHOTS: Final = "aggregate_snapshots"
_LONG_SNAPSHOTS: Final = """
select 1 from aggregate_snapshots where payload_bytes > :size and coalesce(topic = :topic, true)
"""
_WITH_PAYLOADS: Final = frozenset((*RECORD_VIEWS, _STAGED))
#: The tables and views with the column ``unread``, the records that a group still has to read.
_WITH_UNREAD: Final = frozenset(("committed_offsets", "consumer_lag", "group_partitions"))
#: With these words, a statement reads from the log directory what the database lacks of a payload.
_READS_WHOLE_PAYLOAD: Final = "payload ( file_id , position , payload_bytes )"
#: With these words of the query ``payload_search``, a statement also finds what JSON has escaped.
_DECODES_ESCAPES: Final = "instr ( json_extract ( string , '$' ) ,"
#: Words that end a comparison.
_COMPARISON_ENDS: Final = frozenset(
    ("and", "or", "from", "where", "then", "group", "order", "limit")
)
#: Unreachable records are on the disk, so a search finds them.
_LOST_OFFSETS: Final = """
select topic, partition, records from damage
where kind <> 'unreachable' and (:topic is null or topic = :topic)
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


def note_on_search(connection: SqlConnection, table: str, condition: str) -> str | None:
    """The note on truncated payloads, for a search that has the database but not the log files.

    Only the rows that meet the SQL ``condition`` count.
    """
    return _note_on_payloads(connection, "main", table, is_search=True, condition=condition)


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


def notes_on_escapes(sql: str, values: Mapping[str, object]) -> tuple[str, ...]:
    """The note on a statement that looks in payloads for letters which JSON can escape."""
    words, tokens = words_of(sql), [token[0] for token in tokens_of(sql)]
    if not any(table in _WITH_PAYLOADS for _, table in tables_of(words)):
        return ()
    if _DECODES_ESCAPES in " ".join(words):
        return ()
    for index in (index for index, word in enumerate(words) if word == "payload"):
        # The column can be inside a function, and the pattern can consist of several parts.
        following = tokens[index + 1 : index + 16]
        comparison = list(takewhile(lambda token: token.lower() not in _COMPARISON_ENDS, following))
        in_instr = "instr" in words[max(index - 6, 0) : index]
        if in_instr or {"like", "glob"} & {*map(str.lower, comparison)}:
            texts = (values.get(token[1:]) if token[0] in ":@$" else token for token in comparison)
            if any(isinstance(text, str) and not text.isascii() for text in texts):
                return (
                    "JSON can store such letters as escapes. The query payload_search finds both.",
                )
    return ()


def notes_on_statement(connection: SqlConnection, sql: str, scope: Scope) -> tuple[str, ...]:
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


def notes_on_payload_column(connection: SqlConnection, table: str, scope: Scope) -> tuple[str, ...]:
    """The note that ``select payload`` would get, for a table that is read by its name."""
    words = ["payload", "from", table] if table in _WITH_PAYLOADS else []
    return tuple(_notes_on_records(connection, words, set(), scope))


def _find_tables_read(connection: SqlConnection, sql: str) -> dict[str, frozenset[str]]:
    """The documented tables and views that a statement reads, by schema.

    A view that the user has added stands for the tables that it reads.
    """
    words = words_of(sql)
    documented = schema_objects().keys()
    by_schema = {}
    for schema in ("main", *sorted({*map(str.lower, _attached_schemas(connection))} & {*words})):
        names = {name for owner, name in sources_of(words) if owner == schema}
        if pending := names - documented:
            views = _read_views(connection, schema)
            while pending:
                inner = {name for _, name in sources_of(words_of(views.get(pending.pop(), "")))}
                pending |= inner - names - documented
                names |= inner
        # Wherever the column ``unread`` stands, it depends on the logs as it does in this view.
        if names & _WITH_UNREAD and (has_star(words) or {"unread", "lag"} & {*words}):
            names.add("group_partitions")
        if tables := names & documented:
            by_schema[schema] = frozenset(tables)
    return by_schema


def _read_views(connection: SqlConnection, schema: str) -> dict[str, str]:
    sql = f"select lower(name), sql from \"{schema}\".sqlite_schema where type = 'view'"
    return dict(connection.execute(sql).fetchall())


def _notes_on_limit(
    limit: Limit, connection: SqlConnection, sql: str, scope: Scope
) -> tuple[str, ...]:
    """The notes on a statement that reads a table with this limit."""
    if (
        limit.columns
        and not has_star(words := words_of(sql))
        and {*words}.isdisjoint(limit.columns)
    ):
        return ()
    wider = [other for other in LIMITS[: LIMITS.index(limit)] if other.text == limit.text]
    return tuple(
        note
        for schema, tables in _find_tables_read(connection, sql).items()
        if not tables.isdisjoint(limit.tables)
        and all(tables.isdisjoint(other.tables) for other in wider)
        and (note := limit.describe(connection, scope, schema))
    )


def _notes_on_times(connection: SqlConnection, sql: str, scope: Scope) -> tuple[str, ...]:
    words = words_of(sql)
    return tuple(
        note
        for schema, tables in _find_tables_read(connection, sql).items()
        for note in record_times.notes_on_columns(connection, words, tables, scope.topic, schema)
    )


def _notes_on_damaged_tables(connection: SqlConnection, sql: str, scope: Scope) -> tuple[str, ...]:
    # A group leads to its topic, but a table that is joined to the group can have any topic.
    tables = (schema_objects()[name] for _, name in tables_of(words_of(sql)))
    if any("group_name" not in table.columns for table in tables):
        scope = replace(scope, group=None)
    return notes_on_damage(connection, _find_tables_read(connection, sql), scope)


def notes_on_damage(
    connection: SqlConnection,
    tables_by_schema: Mapping[str, frozenset[str]],
    scope: Scope = EVERYTHING,
    *,
    only_unreadable: bool = False,
) -> tuple[str, ...]:
    """The notes on data that a statement would have read, but that is lost or unreadable.

    Corrupt records get a note of their own, because their rows are there.
    """
    messages = []
    for schema, tables in tables_by_schema.items():
        all_gaps = gaps.find_gaps(connection, schema)
        has_topics = any(gap.topic not in {None, INTERNAL_TOPIC} for gap in all_gaps)
        topic = _find_only_topic(connection, schema, scope, by_group=has_topics)
        relevant_gaps = [
            gap
            for gap in all_gaps
            if gap.affects(tables, topic) and (gap.is_unreadable or not only_unreadable)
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


def _find_only_topic(
    connection: SqlConnection, schema: str, scope: Scope, *, by_group: bool
) -> str | None:
    """Return the topic that was asked about, or ``by_group`` the only one that the group read."""
    if isinstance(scope.topic, str | bytes):
        return from_name(scope.topic)
    if not by_group or scope.group is None or scope.transaction is not None:
        return None
    if coverage_of(connection, schema):
        return None
    sql = (
        f"select distinct topic from \"{schema}\".group_lives where group_name = ? and topic <> ''"
    )
    match connection.execute(sql, (scope.group,)).fetchall():
        case [row] if isinstance(row[0], str) and {"*", "?"}.isdisjoint(row[0]):
            return row[0]
    return None


def _notes_on_build(connection: SqlConnection, sql: str, scope: Scope) -> tuple[str, ...]:
    """The notes on a statement that reads what the build left out, or never had."""
    words = words_of(sql)
    attached = _attached_schemas(connection)
    other_schemas = sorted(name for name in attached if name.lower() in words)
    return (
        *_notes_on_records(connection, words, {name.lower() for name in attached}, scope),
        *_notes_on_omissions(connection, words, scope),
        *_notes_on_partial_evidence(connection, other_schemas),
    )


def _notes_on_omissions(connection: SqlConnection, words: list[str], scope: Scope) -> Iterator[str]:
    """Yield a note if the build left rows or values out of the tables that a statement reads."""
    tables = {table for schema, table in tables_of(words) if schema == "main"}
    if tables & {"records", "orphan_contents", "orphan_directories"}:
        yield from notes_on_unread_folders(connection)
    if "offset_losses" in tables:
        yield from notes_on_older_losses(connection, scope.group)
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


def reads_payloads(query: NamedQuery | Table | str) -> bool:
    """Does the result depend on the payloads in the database, even with the files at hand?"""
    if isinstance(query, NamedQuery):
        return False
    words = words_of(query.sql(()) if isinstance(query, Table) else query)
    views = any(table in _WITH_PAYLOADS for _, table in tables_of(words))
    return views and (_mentions_payload(words) or has_star(words))


def _mentions_payload(words: Sequence[str]) -> bool:
    return any(word == "payload" and following != "(" for word, following in pairwise([*words, ""]))


def _notes_on_records(
    connection: SqlConnection, words: list[str], attached: set[str], scope: Scope
) -> Iterator[str]:
    """Yield a note if a statement reads records or payloads that are missing or truncated."""
    notes = []
    for schema, table in tables_of(words):
        if schema != "main" and schema not in attached:
            continue
        note = None
        if table in _WITH_PAYLOADS:
            note = _note_on_view(connection, schema, table, words, scope.topic)
        elif table == "appends":  # which has no payloads, whatever the words are
            note = _note_on_view(connection, schema, table, (), scope.topic)
        elif table == "consumer_records" and _mentions_payload(words):
            note = (
                "consumer_records has only the beginning of a payload, and only if the record is "
                "faulty. To search payloads, use the view records."
            )
        if note:
            notes.append(note if schema == "main" else f"{schema}: {note}")
    yield from dict.fromkeys(notes)  # two views can have the same note
    yield from _notes_on_functions(connection, words, scope)


def _notes_on_functions(connection: SqlConnection, words: list[str], scope: Scope) -> Iterator[str]:
    """Yield a note if ``payload()`` or a similar function gives null, or truncates its result."""
    tables = {table for _, table in tables_of(words)}
    called = {word for word, following in pairwise(words) if word in FUNCTIONS and following == "("}
    if tables == {_SNAPSHOTS} and called - {"payload"}:
        yield "record_json() and record_hex() are null for a snapshot. Use payload() instead."
    if tables and tables <= {_STAGED, "journal_frames"} and called:
        yield (
            "payload() and similar functions are null for the transaction journal. Use the column "
            "payload of staged_records, or the query journal_records."
        )
    sources = [_LONG_SNAPSHOTS] if _SNAPSHOTS in tables else []
    if tables != {_SNAPSHOTS}:
        sources.append(_LONG_PAYLOADS.format("main"))
    if _reads_with_default_limit(words) and (
        count_text := _describe_long_payloads(
            connection,
            " union all ".join(sources),
            size=DEFAULT_LIMIT,
            topic=scope.topic,
            omitted_topic=None,
            count_limit=_MAX_COUNTED,
        )
    ):
        yield (
            f"the log directory has {count_text} of more than {DEFAULT_LIMIT:,} bytes. "
            "payload() and similar functions truncate these, "
            "unless a third argument sets a higher limit."
        )


def _reads_with_default_limit(words: Sequence[str]) -> bool:
    """Is ``payload()`` or a similar function called without its third argument, the limit?"""
    for index, word in enumerate(words):
        if word in FUNCTIONS:
            call = list(takewhile(lambda token: token != ")", words[index + 1 : index + 16]))
            if call[:1] == ["("] and call.count(",") < 2:
                return True
    return False


def _note_on_view(
    connection: SqlConnection, schema: str, view: str, words: Sequence[str], topic: SqlValue
) -> str | None:
    """Return the note on a view of records, if the build left out records or payloads."""
    built = connection.execute(f'select records, payload_bytes from "{schema}".build')
    ((records, stored_bytes),) = built.fetchall()
    if records != "all":
        return (
            f"the database was built with --records {records}, so records are missing. Build it "
            "again with --records all."
        )
    if _READS_WHOLE_PAYLOAD in " ".join(words):
        return None
    # If no payloads are stored, `select *` needs no note: the column is obviously empty.
    if _mentions_payload(words) or (stored_bytes and has_star(words)):
        return _note_on_payloads(connection, schema, view, is_search=False, topic=topic)
    return None


def _note_on_payloads(
    connection: SqlConnection,
    schema: str,
    view: str,
    *,
    is_search: bool,
    topic: SqlValue = None,
    condition: str = "true",
) -> str | None:
    """Return the note on payloads that the database has only in part, or ``None``.

    A search gets an exact count of them. For a statement, counting stops at a limit.
    """
    ((stored_bytes,),) = connection.execute(
        f'select payload_bytes from "{schema}".build'
    ).fetchall()
    # This view shows null instead of a truncated payload, and omits the internal topic.
    whole_or_null = view == "committed_records"
    sql = f"{_LONG_STAGED_PAYLOADS if view == _STAGED else _LONG_PAYLOADS} and {condition}"
    count_text = _describe_long_payloads(
        connection,
        sql.format(schema),
        size=stored_bytes,
        topic=topic,
        omitted_topic=INTERNAL_TOPIC if whole_or_null else None,
        count_limit=_NO_LIMIT if is_search else _MAX_COUNTED,
    )
    if not count_text:
        return None
    if is_search:
        advice = "To search the files instead, add --evidence LOG_DIR."
    elif stored_bytes < MAX_STORED_PAYLOAD_BYTES:
        advice = f"Build it again with --payload-bytes {MAX_STORED_PAYLOAD_BYTES}."
    elif view == _STAGED:
        advice = "`inspect-db dump` prints the whole journal."
    else:
        advice = f"With --evidence, use payload(file_id, position, {MAX_RECORD_BYTES})."
    size = format_quantity(stored_bytes, "byte")
    if not stored_bytes:
        return f"payloads are null, because the database does not contain them. {advice}"
    if whole_or_null:
        return (
            f"payloads of more than {size} are null, because the database does not contain them. "
            f"This affects {count_text}. {advice}"
        )
    verb = "searched" if is_search else "read"
    return (
        f"{count_text} could not be {verb} in full, because the database has only the first "
        f"{size} of each. {advice}"
    )


def _describe_long_payloads(
    connection: SqlConnection,
    sql: str,
    size: int,
    topic: SqlValue,
    omitted_topic: str | None,
    count_limit: int,
) -> str:
    """The number of payloads above ``size`` in words, or an empty text if there are none."""
    values = {"size": size, "topic": topic, "omitted": omitted_topic, "most": count_limit}
    ((count,),) = connection.execute(f"select count(*) from ({sql} limit :most)", values).fetchall()
    if not count:
        return ""
    text = format_quantity(count, "payload")
    return f"at least {text}" if count == count_limit else text


#: The parts of :func:`notes_on_statement`. Like ``query_checks.CHECKS``, they are separate for a
#: front end with permissions per table.
STATEMENT_CHECKS: Final[tuple[StatementCheck, ...]] = (
    _notes_on_build,
    _notes_on_damaged_tables,
    _notes_on_times,
    *(partial(_notes_on_limit, limit) for limit in LIMITS if limit.tables),
)
