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
from inspect_db.values import SqlName, from_name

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
