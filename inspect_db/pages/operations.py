"""Read what operators did, for the overview, the timeline, and the page of each subject."""

import json
from typing import Any, Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import (
    LIST_LIMIT,
    JsonObject,
    fetch_all,
    fetch_int,
    fetch_one,
    read_if_available,
)
from inspect_db.schema.coverage import select_if_covered
from inspect_db.sql.commit_history import read_resets
from inspect_db.values import SqlName, from_name, to_sql_name, to_sql_number

_RESTORE_KINDS: Final = ("restore", "rebuild", "recovery")
_RESTORE: Final = f"kind in {_RESTORE_KINDS}"
#: The overview has room for one operation of each kind.
_MAX_LATEST: Final = 12
_ENDED_GROUP: Final = """kind in ('topic_truncated', 'topic_deleted')
    and ?2 in (select key from json_each(details, '$.groups'))"""
#: Many operations of one kind must not hide the only one of another kind.
_LATEST_OF_EACH_KIND: Final = """
select * from operations where position in (
    select position from operations where {}
    order by row_number() over (partition by kind order by position desc), position desc limit {}
) order by position desc
"""
#: The moves of groups follow the line of their restore, and have its time.
_RESTORE_OF_LINE: Final = """
select kind, went_back_to, source, archive from restores
where position <= ? and restored_at = ? order by position desc limit 1
"""
#: The last operation that has decided which record has an offset, or what its bytes are.
_LAST_OF_OFFSET: Final = """
select position, kind from operations
where kind = 'recovery' or topic = ?1 and (
    kind in ('topic_created', 'topic_truncated', 'topic_deleted')
    or kind in ('records_kept', 'repair') and partition = ?2 and exists (
        select 1 from json_each(details, '$.offsets') as span
        where ?3 between json_extract(details, span.fullkey || '[0]')
            and json_extract(details, span.fullkey || '[1]')
    )
)
order by position desc limit 1
"""
_KNOWN_SPAN: Final = """
select (select at from operations order by position limit 1) as since,
    (select max(at) from operations where kind = 'forgotten') as forgotten_until
"""


def list_latest_operations(connection: SqlConnection) -> JsonObject:
    """List those of the whole directory. The page of a restore has the groups that it moved."""
    return _list_operations(connection, "kind <> 'group_moved'", limit=_MAX_LATEST)


def list_deleted_topics(connection: SqlConnection, text: SqlName) -> JsonObject:
    """List the deletions of the topics that contain a text in their names, and are still gone."""
    is_gone = "kind = 'topic_deleted' and topic not in (select topic from topics)"
    return _list_operations(connection, f"{is_gone} and instr(lower(topic), lower(?1))", text)


def list_operations_of_topic(connection: SqlConnection, name: SqlName) -> JsonObject:
    """Include the restores, because they concern every topic."""
    where = f"(topic = ?1 and kind <> 'group_moved') or {_RESTORE}"
    return _list_operations(connection, where, name)


def list_operations_of_group(connection: SqlConnection, name: SqlName) -> JsonObject:
    """Include the restores, and the truncations and deletions of topics that ended the group."""
    in_json = from_name(name).encode(errors="backslashreplace").decode()  # as the loader has it
    where = f"group_name = ?1 or {_RESTORE} or {_ENDED_GROUP}"
    return _list_operations(connection, where, name, in_json)


def has_own_operation(listed: JsonObject) -> bool:
    """Does the history name the subject of this list? Then it has a page, even if it is gone."""
    return any(it["kind"] not in _RESTORE_KINDS for it in listed.get("operations") or ())


def read_known_span(connection: SqlConnection) -> JsonObject:
    """Say how far back the history reaches. Its ``since`` is ``None`` if there is no history."""
    return {"operations_known": fetch_one(connection, _KNOWN_SPAN)}


def read_operation(connection: SqlConnection, position: int) -> JsonObject:
    """Return the operation at a position of the history."""
    (row,) = fetch_all(connection, "select * from operations where position = ?", (position,))
    return _decode(connection, row)


def mark_resets(connection: SqlConnection, group: SqlName, epoch: JsonObject) -> None:
    """Add ``reset`` to each of the ``revisions`` of an epoch."""
    number, revisions = to_sql_number(epoch["epoch"]), epoch["revisions"]
    topics = {it["topic"] for it in revisions}
    resets = {it: read_resets(connection, group, to_sql_name(it), number) for it in topics}
    for item in revisions:
        item["reset"] = item["revision"] in resets[item["topic"]]


def find_keeping(connection: SqlConnection, record: JsonObject) -> JsonObject | None:
    """Return the operation that has kept a record although it had changed, if one is recorded."""
    offset = record["record_offset"]
    if offset is None or (record["state"], record["checksum_state"]) != ("live", "unchecked"):
        return None
    key = to_sql_name(record["topic"]), record["partition"], to_sql_number(offset)
    for position, kind in select_if_covered(connection, _LAST_OF_OFFSET, key):
        if kind == "records_kept":
            return read_operation(connection, position)
    return None


def describe_restore(connection: SqlConnection, time: SqlName) -> JsonObject | None:
    """The document of the restore, rebuild or recovery of a stored time, with the moved groups."""
    found = _list_operations(connection, f"{_RESTORE} and at = ?1", time)["operations"]
    moves = _list_operations(connection, "kind = 'group_moved' and at = ?1", time)
    return found[0] | moves if found else None


def _list_operations(
    connection: SqlConnection, where: str, *values: Any, limit: int = LIST_LIMIT
) -> JsonObject:
    """List the latest that match, or ``None`` if the evidence was too partial to have a history."""
    sql = _LATEST_OF_EACH_KIND.format(where, limit)
    rows = read_if_available(lambda: fetch_all(connection, sql, values))
    if rows is None:
        return dict.fromkeys(("operations", "operations_total", "operations_known"))
    count = f"select count(*) from operations where {where}"
    total = len(rows) if len(rows) < limit else fetch_int(connection, count, values)
    items = [_decode(connection, row) for row in rows]
    return {"operations": items, "operations_total": total} | read_known_span(connection)


def _decode(connection: SqlConnection, row: JsonObject) -> JsonObject:
    values = {key: json.loads(row[key] or "{}") for key in ("old_values", "new_values", "details")}
    has_restore = row["kind"] in (*_RESTORE_KINDS, "group_moved")
    place = row["position"], row["at"]
    restore = fetch_one(connection, _RESTORE_OF_LINE, place) if has_restore else None
    return row | values | {"restore": restore}
