"""Keep the time that a restore has undone from counting as a pause.

The files do not show whether a group committed during that time, or whether producers wrote. So
every duration of a pause, in a chart, a sentence or a note, leaves it out.
"""

from collections.abc import Mapping, Sequence
from math import inf
from typing import Any

from inspect_db.schema import SqlConnection
from inspect_db.sql.commit_history import parse_seconds
from inspect_db.sql.commit_pace import Period
from inspect_db.sql.restores import list_restores
from inspect_db.sql.scope import Scope

#: The fields of each :class:`inspect_db.sql.restores.Restore`, as the pages have them.
type Restores = Sequence[Mapping[str, Any]]


def read_restores(
    connection: SqlConnection, since: str | None = None, until: str | None = None
) -> list[dict[str, Any]]:
    """List the restores in a span, from the newest. This reads ``restores.TABLES``."""
    return [it._asdict() for it in list_restores(connection, Scope(since=since, until=until))]


def subtract_undone(pause: Period, restores: Restores) -> list[Period]:
    """Return the parts of a pause that remain without the spans that ``restores`` have undone."""
    parts = [pause]
    for item in restores:
        start, end, at = (parse_seconds(item[key]) for key in ("since", "until", "at"))
        is_rolled_back = item["kind"] == "rollback" and pause.start <= (at or 0) <= pause.end
        if is_rolled_back or (item["kind"] == "restore" and (start or 0) < (end or 0)):
            before = [Period(it.start, min(it.end, start or -inf)) for it in parts]
            after = [Period(max(it.start, end or inf), it.end) for it in parts]
            parts = [it for it in before + after if it.seconds > 0]
    return parts


def measure_pause(pause: Period, restores: Restores) -> float:
    """Return the seconds of a pause that no restore explains."""
    return sum(it.seconds for it in subtract_undone(pause, restores))
