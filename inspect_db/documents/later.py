"""The consumer records that only later releases write (docs/later-releases.md)."""

from __future__ import annotations

from inspect_db.documents import LINES, Object, if_known, objects, total
from inspect_db.reading import Rows
from inspect_db.values import SqlName


def count(rows: Rows) -> int | None:
    """The number of such records, or ``None`` if it is unknown."""
    return if_known(lambda: total(rows, "select count(*) from later_consumer_records"))


def of_group(rows: Rows, group: SqlName) -> list[Object] | None:
    """The newest such records of a group, or ``None`` if they are unknown."""
    return if_known(
        lambda: objects(
            rows,
            "select type, version, topic, epoch, revision, transactional_id, members, written_at, "
            "current, problem, file_id, position from later_consumer_records "
            "where group_name = ? order by current desc, epoch desc, written_at desc "
            f"limit {LINES}",
            (group,),
        )
    )
