"""What the reader of an answer must know. Every front end shows these notes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from typing import Final

from cursus.console.terminal import counted
from cursus.formats.record import MAX_RECORD_BYTES
from cursus.layout import INTERNAL_TOPIC, persisted_partition
from cursus.replay.finding_limits import listed
from inspect_db.db.record_reader import DEFAULT_LIMIT
from inspect_db.schema import RECORD_VIEWS, Rows
from inspect_db.schema.coverage import coverage_of, journal_lack
from inspect_db.sql.catalogue import NamedQuery, Table
from inspect_db.sql.functions import FUNCTIONS
from inspect_db.sql.lexer import tables_of, tokens_of, words_of
from inspect_db.values import SqlValue, from_name

#: The groups that lack commits. The revisions of a group, topic and epoch are consecutive, and so
#: are the epochs of a group. So a gap shows that commits are gone, and the records around the gap
#: show when they were made. Without a span of time, every gap counts. An unknown time never rules
#: out a gap.
_GROUPS: Final = """
with runs as (
    select *, max(last_revision) over (
        partition by group_name, topic, epoch order by first_revision
        rows between unbounded preceding and 1 preceding
    ) as previous
    from snapshot_runs
    where (:group is null or group_name = :group) and (:topic is null or topic = :topic)
)
select group_name from runs as r
where first_revision - 1 > coalesce(previous, 0)
  and first_revision - 1 > (
    select coalesce(max(i.revision), 0)
    from lifecycle_records as l
    join initial_offsets as i using (file_id, position)
    where (l.group_name, i.topic, l.epoch) = (r.group_name, r.topic, r.epoch)
  )
  and coalesce(:since < first_committed_at, true)
  and coalesce(:until >= coalesce(
    (select min(committed_at) from snapshots
     where (group_name, topic, epoch, revision) = (r.group_name, r.topic, r.epoch, r.previous)),
    (select min(written_at) from lifecycle_records
     where (group_name, epoch) = (r.group_name, r.epoch))
  ), true)
union
select group_name from lifecycle_records
where :group is null or group_name = :group
group by group_name
having min(epoch) > 1 and coalesce(:since < min(written_at), true)
order by group_name
"""
#: The largest value of ``--payload-bytes``.
MOST_PAYLOAD_BYTES: Final = 1 << 20
#: A statement can be much cheaper than a count of all records, so its note counts only this many.
_ENOUGH: Final = 10_000
_LONGER: Final = """
select 1 from "{0}".segments as s cross join "{0}"._record_rows as r using (file_id)
where s.largest_record > :size and s.topic is not :omitted and r.payload_bytes > :size
"""
_STAGED: Final = "staged_records"
_LONGER_STAGED: Final = 'select 1 from "{0}".staged_records where payload_bytes > :size'
_WITH_PAYLOADS: Final = frozenset((*RECORD_VIEWS, _STAGED))
#: Words that end a comparison.
_ENDS: Final = frozenset(("and", "or", "from", "where", "then", "group", "order", "limit"))
#: Unreachable records are on the disk, so a search finds them.
_LOST: Final = """
select topic, partition, records from damage
where kind <> 'unreachable' and (:topic is null or topic = :topic)
"""
#: Without a manifest, no topic is declared, and so none can be called an orphan.
_ORPHANS: Final = """
select topic from "{0}".topics as t
where declared = 0 and topic <> :internal and (:topic is null or topic = :topic)
  and exists (select 1 from "{0}".segments where topic = t.topic and state = 'live' and records > 0)
  and not exists (
    select 1 from "{0}".findings where code = 'manifest_missing_with_persisted_topics'
  )
order by topic
"""
_OF_FRAMES: Final = frozenset(("timeline", "transaction_history"))
_OLDER_FRAMES: Final = (
    "an earlier release built this database. It cannot always tell an initialisation from an "
    "abort, and lacks the topics of aborted transactions. Build it again from the log directory."
)
_NEWER_SETTINGS: Final = {"read_acl", "write_acl", "min_in_sync_replicas", "retention_time"}
OLDER_SETTINGS: Final = (
    "an earlier release built this database, so it lacks the access lists of topics, "
    "min_in_sync_replicas and retention_time. Build it again from the log directory."
)
#: Before schema 9, an ended epoch had no loss unless the next commit was lower, or was missing.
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


class Cut(str):
    """A note which says that a limit or a known loss has cut the answer."""

    __slots__ = ()


def on_query(rows: Rows, query: NamedQuery, values: Mapping[str, SqlValue]) -> tuple[str, ...]:
    """The notes on the answer of a named query. Its other databases must be attached."""
    others = [item.name for item in query.databases]
    older = _OLDER_FRAMES if query.name in _OF_FRAMES and _has_older_frames(rows) else None
    return (*filter(None, [older]), *_on_evidence(rows, others))


def _has_older_frames(rows: Rows) -> bool:
    return coverage_of(rows) is None and journal_lack(rows) is not None


def on_search(rows: Rows, table: str, only: str) -> str | None:
    """The note on a search without evidence, in the rows that meet the condition ``only``."""
    return _on_payloads(rows, "main", table, "searched", -1, only)


def on_losses(rows: Rows, topic: SqlValue = None) -> tuple[str, ...]:
    """The note on a search in one topic or in all, if these have lost offsets."""
    coverage = coverage_of(rows)
    if coverage and "damage" not in coverage.tables:
        return ()
    lost: Counter[str] = Counter()
    for name, partition, count in rows.execute(_LOST, {"topic": topic}):
        lost[f"{from_name(name)}/{int(partition)}"] += int(count)
    if not lost:
        return ()
    offsets = counted(lost.total(), "missing or damaged offset")
    return (
        Cut(f"the search cannot cover {offsets} in {listed(list(lost))}. See the table damage."),
    )


def on_orphans(rows: Rows, topic: SqlValue = None, schema: str = "main") -> tuple[str, ...]:
    """The note on an answer about one topic or all, if it can have records of orphans."""
    if coverage_of(rows, schema):
        return ()
    found = rows.execute(_ORPHANS.format(schema), {"topic": topic, "internal": INTERNAL_TOPIC})
    if not (names := [from_name(name) for (name,) in found]):
        return ()
    note = (
        f"the answer can include records of the orphaned director{'ies' if names[1:] else 'y'} "
        f"{listed(names)}, which no consumer receives. See the query orphan_directories."
    )
    return (note if schema == "main" else f"{schema}: {note}",)


def find_unread_folders(rows: Rows) -> list[str]:
    """Find the folders with segments that the build did not read, such as ``orders copy``.

    A broker ignores a folder whose name is no topic name, and folders inside other folders.
    """
    paths = (from_name(path).rpartition("/") for (path,) in rows.execute(_UNREAD_SEGMENTS))
    return sorted(
        {
            folder or "."
            for folder, _, name in paths
            if persisted_partition(name.removesuffix(".deleted"))
        }
    )


def on_unread_folders(rows: Rows, topic: SqlValue = None) -> tuple[str, ...]:
    """The note on folders that were not read. They can have records of any ``topic``."""
    if not (folders := find_unread_folders(rows)):
        return ()
    several = len(folders) > 1
    note = (
        f"the answer leaves out the segments in the folder{'s' * several} {listed(folders)}, "
        "which a broker ignores. Their records may exist nowhere else. To read "
        f"{'such a' if several else 'this'} folder, copy it out of the log directory, give the "
        "copy the name of its topic, and run `inspect-db build` on the copy."
        + " The query other_files lists all their files."
        * several
    )
    return (Cut(note),)


def on_older_losses(rows: Rows, group: SqlValue = None) -> tuple[str, ...]:
    """The note on rows of ``offset_losses`` that an earlier release did not store."""
    coverage = coverage_of(rows)
    if _read_schema_version(rows) >= 9 or (coverage and "offset_losses" not in coverage.tables):
        return ()
    if not (names := [from_name(it) for (it,) in rows.execute(_OMITTED_LOSSES, {"group": group})]):
        return ()
    note = (
        f"an earlier release built this database, and left out offsets that group"
        f"{'s' * (len(names) > 1)} {listed(names)} lost by beginning again in a new epoch. The "
        "query offset_history has the commits. For all rows, build it again from the log directory."
    )
    return (Cut(note),)


def _read_schema_version(rows: Rows) -> int:
    ((version,),) = rows.execute("select schema_version from build").fetchall()
    return int(version)


def on_committed(rows: Rows, sql: str) -> tuple[str, ...]:
    """The notes on a statement that takes ``committed_records`` for what consumers receive."""
    schemas = [it for it, table in tables_of(words_of(sql)) if table == "committed_records"]
    known = {"main", *map(str.lower, _attached(rows))} if schemas else ()
    return tuple(note for it in schemas if it in known for note in on_orphans(rows, schema=it))


def on_escapes(sql: str, values: Mapping[str, object]) -> tuple[str, ...]:
    """The note on a statement that looks in payloads for letters which JSON can escape."""
    words, tokens = words_of(sql), [token[0] for token in tokens_of(sql)]
    if not any(table in _WITH_PAYLOADS for _, table in tables_of(words)):
        return ()
    for at in (at for at, word in enumerate(words) if word == "payload"):
        # The column can be inside a function, and the pattern can consist of several parts.
        after = list(takewhile(lambda it: it.lower() not in _ENDS, tokens[at + 1 : at + 16]))
        if "instr" in words[max(at - 6, 0) : at] or {"like", "glob"} & {*map(str.lower, after)}:
            texts = (values.get(it[1:]) if it[0] in ":@$" else it for it in after)
            if any(isinstance(text, str) and not text.isascii() for text in texts):
                return (
                    "JSON can store such letters as escapes. The query payload_search finds both.",
                )
    return ()


def on_statement(rows: Rows, sql: str) -> tuple[str, ...]:
    """The notes on the answer of any statement."""
    words = words_of(sql)
    attached = _attached(rows)
    others = sorted(name for name in attached if name.lower() in words)
    return (
        *_on_records(rows, words, {name.lower() for name in attached}),
        *_on_omissions(rows, words),
        *_on_evidence(rows, others),
    )


def _on_omissions(rows: Rows, words: list[str]) -> Iterator[str]:
    """Say so if the build left rows or values out of the tables that a statement reads."""
    tables = {table for schema, table in tables_of(words) if schema == "main"}
    if tables & {"records", "orphan_contents", "orphan_directories"}:
        yield from on_unread_folders(rows)
    if "offset_losses" in tables:
        yield from on_older_losses(rows)
    reads_settings = "topics" in tables and (_has_star(words) or _NEWER_SETTINGS & {*words})
    if reads_settings and _read_schema_version(rows) < 9 and not coverage_of(rows):
        yield OLDER_SETTINGS


def _attached(rows: Rows) -> set[str]:
    try:
        names = {name for _, name, _ in rows.execute("pragma database_list")}
    except UnicodeDecodeError:  # a path is not UTF-8; only Datasette forbids this other form
        names = {name for (name,) in rows.execute("select name from pragma_database_list")}
    return names - {"main", "temp"}


def missing_commits(rows: Rows, query: NamedQuery, values: Mapping[str, SqlValue]) -> str | None:
    """The note on commits that the answer lacks, or ``None`` if the database shows no gap."""
    if query.if_commits_are_missing is None:
        return None
    asked = {key: values.get(key, values.get("moment")) for key in ("since", "until")}
    asked |= {"group": values.get("group", values.get("who")), "topic": values.get("topic")}
    found = rows.execute(_GROUPS, asked)
    if not (groups := [from_name(name) for (name,) in found]):
        return None
    return (
        f"earlier revisions of group{'s' * (len(groups) > 1)} {listed(groups)} are no longer on "
        f"disk, usually because compaction has removed them. {query.if_commits_are_missing}"
    )


def _on_evidence(rows: Rows, others: list[str]) -> Iterator[str]:
    for schema in ("main", *others):
        if coverage := coverage_of(rows, schema):
            yield coverage.note if schema == "main" else f"{schema}: {coverage.note}"


def reads_payloads(question: NamedQuery | Table | str) -> bool:
    """Does the answer depend on the payloads in the database, even with evidence?"""
    if isinstance(question, NamedQuery):
        return False
    words = words_of(question.sql(()) if isinstance(question, Table) else question)
    views = any(table in _WITH_PAYLOADS for _, table in tables_of(words))
    return views and (_names_payload(words) or _has_star(words))


def _names_payload(words: Sequence[str]) -> bool:
    return any(it == "payload" and to != "(" for it, to in pairwise([*words, ""]))


def _has_star(words: Sequence[str]) -> bool:
    return any(to == "*" and it in {"select", "distinct", ",", "."} for it, to in pairwise(words))


def _on_records(rows: Rows, words: list[str], attached: set[str]) -> Iterator[str]:
    """Say so if a statement reads records or payloads that are missing or cut."""
    for schema, table in tables_of(words):
        if schema != "main" and schema not in attached:
            continue
        note = None
        if table in _WITH_PAYLOADS:
            note = _on_view(rows, schema, table, words)
        elif table == "consumer_records" and _names_payload(words):
            note = (
                "consumer_records has only the beginning of a payload, and only if the record is "
                "faulty. To search payloads, use the view records."
            )
        if note:
            yield note if schema == "main" else f"{schema}: {note}"
    if _reads_with_default_limit(words) and (
        longer := _longer(rows, _LONGER.format("main"), DEFAULT_LIMIT, None, _ENOUGH)
    ):
        yield (
            f"the log directory has {longer} of more than {DEFAULT_LIMIT:,} bytes. payload() and "
            "similar functions cut these, unless a third argument sets a higher limit."
        )


def _reads_with_default_limit(words: Sequence[str]) -> bool:
    calls = (words[at + 1 : at + 16] for at, word in enumerate(words) if word in FUNCTIONS)
    return any(
        call[:1] == ["("] and list(takewhile(")".__ne__, call)).count(",") < 2 for call in calls
    )


def _on_view(rows: Rows, schema: str, view: str, words: Sequence[str]) -> str | None:
    built = rows.execute(f'select records, payload_bytes from "{schema}".build')
    ((records, stored),) = built.fetchall()
    if records != "all":
        return (
            f"the database was built with --records {records}, so records are missing. Build it "
            "again with --records all."
        )
    # Nobody takes a column that is empty in every row of `select *` for the payload.
    if _names_payload(words) or (stored and _has_star(words)):
        return _on_payloads(rows, schema, view, "read", _ENOUGH)
    return None


def _on_payloads(
    rows: Rows, schema: str, view: str, verb: str, most: int, only: str = "true"
) -> str | None:
    ((stored,),) = rows.execute(f'select payload_bytes from "{schema}".build').fetchall()
    whole_or_null = view == "committed_records"
    sql = f"{_LONGER_STAGED if view == _STAGED else _LONGER} and {only}"
    longer = _longer(
        rows, sql.format(schema), stored, INTERNAL_TOPIC if whole_or_null else None, most
    )
    if not longer:
        return None
    if verb == "searched":
        advice = "To search the files instead, add --evidence LOG_DIR."
    elif stored < MOST_PAYLOAD_BYTES:
        advice = f"Build it again with --payload-bytes {MOST_PAYLOAD_BYTES}."
    elif view == _STAGED:
        advice = "`inspect-db dump` prints the whole journal."
    else:
        advice = f"With --evidence, use payload(file_id, position, {MAX_RECORD_BYTES})."
    size = counted(stored, "byte")
    if not stored:
        return f"payloads are null, because the database does not contain them. {advice}"
    if whole_or_null:
        return (
            f"payloads of more than {size} are null, because the database does not contain them. "
            f"This affects {longer}. {advice}"
        )
    return (
        f"{longer} could not be {verb} whole, because the database has only the first {size} of "
        f"each. {advice}"
    )


def _longer(rows: Rows, sql: str, size: int, omitted: str | None, most: int) -> str:
    """The number of payloads above ``size`` in words, or an empty text if there are none."""
    values = {"size": size, "omitted": omitted, "most": most}
    ((count,),) = rows.execute(f"select count(*) from ({sql} limit :most)", values).fetchall()
    return "at least " * (count == most) + counted(count, "payload") if count else ""
