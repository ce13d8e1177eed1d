"""Limit a list of records to a time span.

The column ``appended_at`` is too slow for a filter, so the span becomes byte ranges of segments.
A segment can have several of them, because a clock can go back, and records can lack a time.
"""

from collections.abc import Iterator
from functools import cache
from typing import Final

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import JsonObject, read_if_available
from inspect_db.pages.time_span import TimeSpan
from inspect_db.sql.notes import record_times
from inspect_db.values import SqlName, SqlNumber

RUNS_BY_SECOND: Final = "_record_runs indexed by _record_runs_by_second"


class TimeFilter:
    """Finds the records of a span. ``conditions`` select their rows of ``_record_runs``."""

    def __init__(self, connection: SqlConnection, span: TimeSpan) -> None:
        self._connection, self._span = connection, span
        # Fractions are dropped, because a record can be from any moment of its second.
        self.conditions = [
            f"second {comparison} strftime('%s', '{time[:19]}Z') + 0"
            for comparison, time in zip((">=", "<="), span, strict=True)
            if time
        ]
        self._list_ranges = cache(lambda file_id: list(self._iter_ranges(file_id)))

    def clip(self, file_id: int, start: int, end: int, *, backwards: bool) -> list[tuple[int, int]]:
        """The parts of a byte range in which records of the span begin. Ends are exclusive."""
        ranges = self._list_ranges(file_id) if self.conditions else [(start, end)]
        parts = [(max(low, start), min(high, end)) for low, high in ranges]
        return [(low, high) for low, high in sorted(parts, reverse=backwards) if low < high]

    def _iter_ranges(self, file_id: int) -> Iterator[tuple[int, int]]:
        matches = " and ".join(self.conditions)
        ((position, last),) = self._connection.execute(
            f"select min(last_position), max(last_position) from {RUNS_BY_SECOND} "
            f"where file_id = ? and {matches}",
            (file_id,),
        ).fetchall()

        def find_run(start: int, *, matching: bool) -> int:
            rows = self._connection.execute(
                "select first_position from _record_runs "
                "where file_id = ? and last_position between ? and ? "
                f"and coalesce({matches}, 0) = ? order by last_position limit 1",
                (file_id, start, last, matching),
            ).fetchall()
            return int(rows[0][0] if rows else last + 1)

        while last is not None and position <= last:
            start = find_run(position, matching=True)
            position = find_run(start, matching=False)
            yield start, position

    def describe(self, topic: SqlName) -> JsonObject:
        """The keys that every list of records has for its filter on the time."""
        has_times = read_if_available(lambda: record_times.has_times(self._connection, topic))
        return self._span._asdict() | {"has_times": bool(has_times)}

    def list_notes(self, topic: SqlName, partition: SqlNumber | None) -> list[str]:
        """The note on the records that this filter leaves out, because they have no time."""
        if not self.conditions:
            return []
        return list(record_times.notes_on_untimed(self._connection, topic, partition=partition))
