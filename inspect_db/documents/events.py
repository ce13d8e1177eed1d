"""The JSON document of the timeline: the query ``timeline``, and the times of files."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from inspect_db.documents import Object, first, objects, plain, total
from inspect_db.documents.listing import PAGE
from inspect_db.reading import Rows
from inspect_db.sql import checks, notes
from inspect_db.sql.catalogue import named_queries

#: The parameters of the query that a reader can set.
FIELDS: Final = ("since", "until", "who", "topic")
#: An offset commit is shown with at most this many partitions.
_OFFSETS: Final = 4
_NO_ZONE: Final = re.compile(r" *\d{4}-\d\d-\d\d[ T][\d:.]+ *")
_FILES: Final = """
select modified_at as at, 'file_written' as event, topic, path, kind, file_id from files
where type = 'file' and modified_at is not null and (?1 is null or modified_at >= ?1)
  and (?2 is null or modified_at <= ?2) and (?3 is null or topic = ?3)
order by modified_at desc, file_id desc limit ?4
"""
_KEYS: Final = (
    *("at", "event", "who", "topic", "epoch", "revision", "initialisation", "outcome"),
    *("file_id", "position", "path", "kind", "topics", "offsets", "offsets_total"),
)


def timeline(rows: Rows, given: Mapping[str, str], *, files: bool, skip: int) -> Object:
    """A page of events, newest first. Raises :class:`QueryError`.

    Many events can have the same time. So the ``next`` page begins at the time ``until``, and omits
    the first ``skip`` events.
    """
    limit = skip + PAGE + 1
    given = {  # the form says that its times are in UTC
        key: f"{text.strip()}Z" if key in FIELDS[:2] and _NO_ZONE.fullmatch(text) else text
        for key, text in given.items()
    }
    query, values, said = checks.checked(
        rows, named_queries()["timeline"], {**given, "limit": str(limit)}, escaped=True
    )
    cursor = rows.execute(query.sql, values)
    columns = [item[0] for item in cursor.description]
    found = [{key: plain(key, it) for key, it in zip(columns, row, strict=True)} for row in cursor]
    if files:
        found += objects(rows, _FILES, (values["since"], values["until"], values["topic"], limit))
        found.sort(key=lambda item: item["at"], reverse=True)
    following = None
    if len(found) >= limit:
        until = found[limit - 1]["at"]
        following = {"until": until, "skip": sum(it["at"] == until for it in found[: limit - 1])}
    return {
        **{field: plain(field, values[field]) for field in FIELDS},
        "files": files,
        "items": [
            dict.fromkeys(_KEYS) | item | _details(rows, item) for item in found[skip : limit - 1]
        ],
        "next": following,
        "notes": [*said, *notes.on_query(rows, query, values)],
    }


def _details(rows: Rows, event: Object) -> Object:
    """The offsets of a commit, or the topics of a transaction."""
    place = (event["file_id"], event.get("position"))
    source = "where file_id = ? and position = ?"
    if event["event"].startswith("transaction_"):
        return first(rows, f"select topics from journal_frames {source}", place) or {}
    if event["event"] != "offset_snapshot":
        return {}
    source = f"from snapshot_offsets {source}"
    sql = f"select partition, committed_offset {source} order by partition limit {_OFFSETS}"
    return {
        "offsets": objects(rows, sql, place),
        "offsets_total": total(rows, f"select count(*) {source}", place),
    }
