"""Measure the pace of a group from its commits, without reading all of them.

A history can have millions of commits. Each function here is a binary search or takes a sample, so
it reads a few dozen commits through the index of revisions. Times are seconds since 1970.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import groupby, pairwise
from typing import Any, Final, NamedTuple

from inspect_db.schema import SqlConnection
from inspect_db.values import SIGNED_MAX, SqlName, SqlNumber

#: The usual step is taken from this many commits.
_RECENT_COMMITS: Final = 16
#: With fewer commits than this on disk, the registration stands in for the earlier ones.
_FEW_COMMITS: Final = 3
#: Bounds the search for pauses if the clock of the broker has jumped back and forth.
_MAX_SAMPLES: Final = 150

_COMMITS: Final = """
select s.revision, s.committed_at, coalesce((
    select committed_offset from snapshot_offsets as o
    where (o.file_id, o.position, o.partition) = (s.file_id, s.position, ?4)
), 0)
from snapshots as s
where (s.group_name, s.topic, s.epoch) = (?1, ?2, ?3) and s.revision between ?5 and ?6
  and s.state <> 'deleted' and s.code is null and s.committed_at > '1971'
order by s.revision {order}
limit ?7
"""


def parse_seconds(stored_time: Any) -> float | None:
    """Convert a stored time to seconds. Return ``None`` for null, or if it is not a time."""
    try:
        time = datetime.fromisoformat(stored_time[:26].removesuffix("Z"))
    except (AttributeError, TypeError, ValueError):
        return None
    return time.replace(tzinfo=UTC).timestamp()


class Commit(NamedTuple):
    """A commit, and the offset that it has for one partition, or else 0."""

    revision: int
    time: float
    offset: int
    stored_time: str


class Period(NamedTuple):
    """The time between two moments."""

    start: float
    end: float

    @property
    def seconds(self) -> float:
        """The length of the period."""
        return self.end - self.start


@dataclass(frozen=True, slots=True)
class Pace:
    """How an offset has moved: its longest recent ``pauses`` first, and its largest ``step``."""

    pauses: list[Period]
    step: float


@dataclass(frozen=True, slots=True)
class History:
    """The commits of one group in one epoch, with their offsets for one partition."""

    connection: SqlConnection
    group: SqlName
    topic: SqlName
    epoch: SqlNumber
    partition: SqlNumber
    #: Searches in the same history begin with the same commits.
    _known: dict[tuple[int, int, str, int], list[Commit]] = field(default_factory=dict)

    def find_first_beyond(self, offset: int) -> Commit | None:
        """Find the first commit on disk with an offset above ``offset``."""
        return self._bisect(lambda commit: commit.offset > offset)[1]

    def find_pause_at(self, time: float) -> Period | None:
        """Find the period without a commit around ``time``, if there are commits on both sides."""
        before, after = self._bisect(lambda commit: commit.time > time)
        return _estimate_pause(before, after) if before and after else None

    def measure_pace(self, revision: int, registered_at: float | None) -> Pace | None:
        """Measure the pace up to ``revision``. Return ``None`` if no such commit is on disk."""
        recent = self._read(0, revision, "desc", _RECENT_COMMITS)[::-1]
        if not recent:
            return None
        commits = self._sample_before(recent) if len(recent) == _RECENT_COMMITS else recent
        if len(recent) < _FEW_COMMITS and registered_at is not None:
            commits = recent = [Commit(0, registered_at, 0, ""), *recent]
        steps = (
            (after.offset - before.offset) / max(after.revision - before.revision, 1)
            for before, after in pairwise(recent)
        )
        # A pause that belongs to the group's rhythm would have come again. So a pause counts only
        # if the group has not worked for much longer since.
        pauses = [
            pause
            for pause in _list_pauses(commits)
            if 2 * pause.seconds >= commits[-1].time - pause.end
        ]
        return Pace(sorted(pauses, key=lambda pause: -pause.seconds), max(steps, default=0))

    def _sample_before(self, recent: list[Commit]) -> list[Commit]:
        """Add earlier commits: few from long ago, but enough to show each pause that counts."""
        first = self._read(0, recent[0].revision, "asc")[0]
        commits, spans = [first, *recent], [(first, recent[0])]
        while spans and len(commits) < _MAX_SAMPLES:
            before, after = spans.pop()
            is_long = 3 * (after.time - before.time) > recent[-1].time - after.time
            has_moved = before.offset != after.offset
            if is_long and has_moved and (middle := self._read_between(before, after)):
                commits.append(middle)
                spans += [(before, middle), (middle, after)]
        return sorted(set(commits))

    def _bisect(self, is_after: Callable[[Commit], bool]) -> tuple[Commit | None, Commit | None]:
        """Find the last commit for which ``is_after`` is false, and the first for which it is."""
        ends = self._read(0, SIGNED_MAX, "asc") + self._read(0, SIGNED_MAX, "desc")
        if not ends:
            return None, None
        before, after = ends
        if is_after(before):
            return None, before
        if not is_after(after):
            return after, None
        while middle := self._read_between(before, after):
            before, after = (before, middle) if is_after(middle) else (middle, after)
        return before, after

    def _read_between(self, before: Commit, after: Commit) -> Commit | None:
        """Read a commit near the middle. Compaction leaves gaps, so look on both sides."""
        if after.revision - before.revision < 2:
            return None
        middle = (before.revision + after.revision) // 2
        commits = self._read(middle, after.revision - 1, "asc") or self._read(
            before.revision + 1, middle, "desc"
        )
        return commits[0] if commits else None

    def _read(self, low: int, high: int, order: str, limit: int = 1) -> list[Commit]:
        if (search := (low, high, order, limit)) not in self._known:
            self._known[search] = self._query(*search)
        return self._known[search]

    def _query(self, low: int, high: int, order: str, limit: int) -> list[Commit]:
        key = (self.group, self.topic, self.epoch, self.partition)
        rows = self.connection.execute(
            _COMMITS.format(order=order), (*key, low, min(high, SIGNED_MAX), limit)
        )
        return [
            Commit(revision, parse_seconds(stored_time) or 0, int(offset), stored_time)
            for revision, stored_time, offset in rows.fetchall()
        ]


def _list_pauses(commits: list[Commit]) -> list[Period]:
    """List the periods in which the offset stood still, each until its next move."""
    stands = [list(same) for _, same in groupby(commits, key=lambda commit: commit.offset)]
    pauses = []
    for stand, moved in pairwise(stands):
        last = _estimate_pause(stand[-1], moved[0])
        pauses.append(Period(last.start - (stand[-1].time - stand[0].time), last.end))
    return pauses


def _estimate_pause(before: Commit, after: Commit) -> Period:
    """Return the time between two commits, or the mean time if others lay between them."""
    seconds = (after.time - before.time) / max(after.revision - before.revision, 1)
    return Period(after.time - seconds, after.time)
