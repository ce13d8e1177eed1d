"""What the reader of an answer must know. Every front end shows these notes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Final

from cursus.formats.terminal import counted
from cursus.layout import INTERNAL_TOPIC
from cursus.replay.limited import listed
from inspect_db.schema import RECORD_VIEWS, Rows
from inspect_db.schema.coverage import coverage_of
from inspect_db.sql.catalogue import NamedQuery
from inspect_db.sql.parameters import words_of
from inspect_db.values import SqlValue, from_name

#: The groups that lack commits. The revisions of a group, topic and epoch are consecutive, and so
#: are the epochs of a group. So a gap shows that commits are gone, and the records around the gap
#: show when they were made. Without a moment, every gap counts. An unknown time never rules out
#: a gap.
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
  and coalesce(:moment < first_committed_at, true)
  and coalesce(:moment >= coalesce(
    (select min(committed_at) from snapshots
     where (group_name, topic, epoch, revision) = (r.group_name, r.topic, r.epoch, r.previous)),
    (select min(written_at) from lifecycle_records
     where (group_name, epoch) = (r.group_name, r.epoch))
  ), true)
union
select group_name from lifecycle_records
where :group is null or group_name = :group
group by group_name
having min(epoch) > 1 and coalesce(:moment < min(written_at), true)
order by group_name
"""
#: The largest value of ``--payload-bytes``.
_MOST: Final = 1 << 20
_LONGER: Final = """
select exists (
    select 1 from main.segments as s cross join main._record_rows as r using (file_id)
    where s.largest_record > :stored and s.topic <> :internal and r.payload_bytes > :stored
)
"""


def on_query(rows: Rows, query: NamedQuery, values: Mapping[str, SqlValue]) -> tuple[str, ...]:
    """The notes on the answer of a named query. Its other databases must be attached."""
    commits = missing_commits(rows, query, values)
    others = [item.name for item in query.databases]
    return (*filter(None, [commits]), *_on_evidence(rows, others))


def on_statement(rows: Rows, sql: str) -> tuple[str, ...]:
    """The notes on the answer of any statement."""
    words = words_of(sql)
    try:
        attached = {name for _, name, _ in rows.execute("pragma database_list")}
    except UnicodeDecodeError:  # a path is not UTF-8; only Datasette forbids this other form
        attached = {name for (name,) in rows.execute("select name from pragma_database_list")}
    attached -= {"main", "temp"}
    others = sorted(name for name in attached if name.lower() in words)
    return (*_on_records(rows, words), *_on_evidence(rows, others))


def missing_commits(rows: Rows, query: NamedQuery, values: Mapping[str, SqlValue]) -> str | None:
    """The note on commits that the answer lacks, or ``None`` if the database shows no gap."""
    if query.if_commits_are_missing is None:
        return None
    found = rows.execute(_GROUPS, {key: values.get(key) for key in ("group", "topic", "moment")})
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


def _on_records(rows: Rows, words: list[str]) -> Iterator[str]:
    """Say so if the build has left out records or payloads that a statement reads."""
    pairs = list(pairwise([*words, ""]))
    views = {name for before, name in pairs if before in {"from", "join"}}
    if views.isdisjoint(RECORD_VIEWS):
        return
    ((records, stored),) = rows.execute("select records, payload_bytes from main.build").fetchall()
    if records != "all":
        yield (
            f"the database was built with --records {records}, so records are missing. Build it "
            "again with --records all."
        )
    elif "committed_records" in views and any(it == "payload" and to != "(" for it, to in pairs):
        (longer,) = rows.execute(_LONGER, {"stored": stored, "internal": INTERNAL_TOPIC}).fetchone()
        if longer:
            which = f"payloads of more than {counted(stored, 'byte')}" if stored else "payloads"
            more = f" Build it again with --payload-bytes {_MOST}." if stored < _MOST else ""
            yield f"{which} are null, because the database does not contain them.{more}"
