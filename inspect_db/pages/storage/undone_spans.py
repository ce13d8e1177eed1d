"""Read the restores that a chart marks, and keep their spans from counting as pauses."""

from collections.abc import Sequence
from math import inf

from cursus.console.terminal import format_duration
from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import JsonObject
from inspect_db.pages.time_span import ALL_TIMES, TimeSpan
from inspect_db.sql.commit_history import parse_seconds
from inspect_db.sql.commit_pace import Period
from inspect_db.sql.restores import list_restores
from inspect_db.sql.scope import Scope


def read_restores(connection: SqlConnection, span: TimeSpan) -> list[JsonObject]:
    """List the restores in a span, from the newest. This reads ``restores.TABLES``."""
    scope = Scope(since=span.since, until=span.until)
    return [it._asdict() for it in list_restores(connection, scope)]


def subtract_undone(pause: Period, restores: Sequence[JsonObject]) -> list[Period]:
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


def measure_pause(pause: Period, restores: Sequence[JsonObject]) -> float:
    """Return the seconds of a pause that no restore explains."""
    return sum(it.seconds for it in subtract_undone(pause, restores))


def shorten_waits(connection: SqlConnection, stuck: Sequence[JsonObject]) -> list[JsonObject]:
    """Return the items of stuck groups with a ``duration`` that leaves out the undone time."""
    restores, items = read_restores(connection, ALL_TIMES), []
    for item in stuck:
        start = parse_seconds(item["since"]) or 0
        seconds = round(measure_pause(Period(start, start + item["seconds"]), restores), 3)
        items.append(item | {"duration": format_duration(seconds)} if restores else item)
    return items
