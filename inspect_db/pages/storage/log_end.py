"""Find where a topic's log ended at given times, and when nothing was written, for its chart.

The end of a partition is known at a second if the latest record up to it and the earliest one after
it have consecutive offsets. Otherwise, the records between them are gone or have no time, or the
clock went back. That takes two seeks in an index, however many records there are.
"""

import json
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final, NamedTuple

from inspect_db.db.record_reader import SqlConnection
from inspect_db.pages import JsonObject
from inspect_db.pages.storage.behind_leader import format_seconds
from inspect_db.pages.storage.lost_offsets import Jumps
from inspect_db.sql.commit_history import parse_seconds
from inspect_db.sql.commit_pace import Period
from inspect_db.sql.last_event import read_plausible_period
from inspect_db.sql.undone_time import subtract_undone
from inspect_db.values import SqlName, to_sql_number

#: Maximum number of steps of the line, and of searches for them. A wide topic gets fewer steps.
_MAX_STEPS: Final = 300
_MAX_SEARCHES: Final = 15_000
#: So many places of the whole log are read to see whether the clock went back.
_CLOCK_SAMPLES: Final = 5000
_MAX_SILENCES: Final = 8
_MIN_SILENCE_SECONDS: Final = 60
_SEGMENTS: Final = """
select p.partition, p.log_end, s.file_id, s.size, sum(s.size) over ()
from partitions as p
left join segments as s on (s.topic, s.partition, s.state) = (p.topic, p.partition, 'live')
where p.topic = ?1 and coalesce(p.partition = ?2, true)
"""
#: The runs of a segment that are nearest in time to each of some seconds, on both sides.
_NEIGHBOURS: Final = """
select second, first_offset, last_offset from _record_runs where file_id = ?1 and last_position in (
    select (select last_position from _record_runs where file_id = ?1 and second <= value
            order by second desc, last_position desc limit 1) from json_each(?2)
    union all
    select (select last_position from _record_runs where file_id = ?1 and second > value
            order by second, last_position limit 1) from json_each(?2)
)
"""
_AT_POSITIONS: Final = """
select second, first_offset, last_offset from _record_runs where file_id = ?1 and last_position in (
    select (select min(last_position) from _record_runs
            where file_id = ?1 and last_position >= value) from json_each(?2)
) and +second is not null
"""


class _Run(NamedTuple):
    second: float
    start: int
    end: int


class _Level(NamedTuple):
    """A log end, and the seconds of the appends between which it applied."""

    offset: int
    since: float
    until: float


@dataclass(slots=True)
class _Partition:
    """The runs that have been read, and the earliest and latest second of each segment's file."""

    runs: set[_Run]
    segments: dict[int, tuple[float, float]] = field(default_factory=dict)


class LogEnd:
    """The end of one partition over time, or the sum of all. Each must have a present log end."""

    def __init__(
        self, connection: SqlConnection, topic: SqlName, partition: int | None, jumps: Jumps
    ) -> None:
        self._connection = connection
        self._jumps = jumps
        self._levels: dict[int, _Level] = {}
        self._partitions: dict[int, _Partition] = {}
        #: The seconds at which the line has a point.
        self.grid: list[int] = []
        #: The periods through which the clock is known to have passed twice.
        self.repeated: list[Period] = []
        #: The earliest and the latest time of each segment, without impossible ones.
        self.bounds: list[float] = []
        year, latest = read_plausible_period(connection)
        low, high = parse_seconds(f"{year}-01-01") or 0, parse_seconds(latest) or 2**32
        self._plausible = Period(low, high)
        values = topic, None if partition is None else to_sql_number(partition)
        for number, end, file_id, size, total in connection.execute(_SEGMENTS, values).fetchall():
            log_end = jumps.remove_from(number, int(end))
            edges = {_Run(-inf, 0, 0), _Run(inf, log_end, log_end)}
            log = self._partitions.setdefault(number, _Partition(edges))
            if runs := self._read_runs(_NEIGHBOURS, number, file_id, [int(low), int(high)]):
                positions = [*range(0, size, total // _CLOCK_SAMPLES + 1)]
                log.runs.update(runs, self._read_runs(_AT_POSITIONS, number, file_id, positions))
                log.segments[file_id] = min(runs).second, max(runs).second
                self.bounds += (run.second for run in runs)
        self.max_seconds = max(_MAX_SEARCHES // len(self._partitions), 2)

    def _read_runs(self, sql: str, partition: int, file_id: int, values: list[int]) -> list[_Run]:
        rows = self._connection.execute(sql, (file_id, json.dumps(values))).fetchall()
        low, high = self._plausible.start, self._plausible.end
        place = partial(self._jumps.remove_from, partition)
        return [
            _Run(at, place(int(first)), place(int(last) + 1))
            for at, first, last in rows
            if low < at <= high
        ]

    def read_grid(self, period: Period) -> None:
        """Read the log end at evenly spaced seconds."""
        steps = min(self.max_seconds, _MAX_STEPS)
        times = (period.start + period.seconds * step / steps for step in range(steps))
        self.grid = sorted({*map(int, times), int(period.end)})
        self.read(self.grid)

    def read(self, wanted: Iterable[int]) -> None:
        """Read the log end at these seconds, so that :meth:`get` has it."""
        # Before its first record, a topic can have had another log, which was truncated.
        first = min(self.bounds)
        levels = {it: (0, -inf, inf) for it in sorted({*wanted} - {*self._levels}) if it >= first}
        for number, log in self._partitions.items():
            seconds = list(levels)
            for file_id, (low, high) in log.segments.items():
                if inside := seconds[bisect_left(seconds, low) : bisect_left(seconds, high)]:
                    log.runs.update(self._read_runs(_NEIGHBOURS, number, file_id, inside))
            runs = sorted(log.runs)
            self.check_clock(run.second for run in sorted(runs[1:-1], key=lambda run: run.start))
            for second in seconds:
                index = bisect_right(runs, (second, inf))
                before, after = runs[index - 1 : index + 1]
                total, since, until = levels.pop(second)
                if before.end == after.start:
                    since, until = max(since, before.second), min(until, after.second)
                    levels[second] = total + before.end, since, until
        self._levels |= {second: _Level(*level) for second, level in levels.items()}

    def check_clock(self, times: Iterable[float]) -> None:
        """Note where times, in the order of their writes, go back. Such a time has two log ends."""
        latest = -inf
        for time in map(int, times):
            if time < latest and not self._is_repeated(time, latest):
                # The times are a sample, so the clock can have gone back a little further.
                margin = min(latest - time, (max(self.bounds) - min(self.bounds)) / _MAX_STEPS)
                self.repeated.append(Period(time - margin, latest + margin))
            latest = max(latest, time)

    def _is_repeated(self, start: float, end: float) -> bool:
        return any(it.start <= start and end <= it.end for it in self.repeated)

    def get(self, second: int) -> int | None:
        """Return the log end at the end of a second, or ``None`` if it is unknown."""
        level = self._levels.get(second)
        return level.offset if level and not self._is_repeated(second, second) else None

    def describe(self, restores: Sequence[JsonObject]) -> JsonObject:
        """Return the line, its silences, and the periods that the clock repeated."""
        return {
            "points": [{"at": format_seconds(it), "offset": self.get(it)} for it in self.grid],
            "silences": [_describe_period(it) for it in self._find_silences(restores)],
            "repeated": [_describe_period(it) for it in self.repeated],
        }

    def _find_silences(self, restores: Sequence[JsonObject]) -> list[Period]:
        """Return the pauses between appends that are wide enough to see, and not the usual ones."""
        levels = {self._levels[it] for it in self.grid if self.get(it) is not None}
        pauses = [Period(it.since, self.grid[-1] if it.until == inf else it.until) for it in levels]
        pauses = [part for pause in pauses for part in subtract_undone(pause, restores)]
        least = max((self.grid[-1] - self.grid[0]) / _MAX_STEPS, _MIN_SILENCE_SECONDS)
        return [it for it in select_unusual(pauses, _MAX_SILENCES) if it.seconds >= least]


def select_unusual(pauses: Iterable[Period], limit: int) -> list[Period]:
    """Return up to ``limit`` pauses, longest first, that are much longer than those beyond it.

    To show only some of many similar pauses would make them look like an incident.
    """
    ranked = sorted(pauses, key=lambda it: (-it.seconds, it.start))
    usual = ranked[limit].seconds if ranked[limit:] else 0
    return [it for it in ranked[:limit] if it.seconds >= 3 * usual]


def _describe_period(period: Period) -> JsonObject:
    return {"since": format_seconds(period.start), "until": format_seconds(period.end)}
