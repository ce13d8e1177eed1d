"""Measure the pace of a group from its commits, without reading all of them.

A history can have millions of commits. Each function here is a binary search or takes a sample, so
it reads a few dozen commits through the index of revisions. Times are seconds since 1970.
"""

from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from inspect_db.sql.commit_history import Commit, History

#: The default commit interval of the client, in seconds.
COMMIT_INTERVAL: Final = 5.0
#: The usual step is taken from this many commits.
_RECENT_COMMITS: Final = 16
#: With fewer commits than this on disk, the registration stands in for the earlier ones.
_FEW_COMMITS: Final = 3
#: Bounds the search for pauses if the clock of the broker has jumped back and forth.
_MAX_SAMPLES: Final = 150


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


def find_pause_at(history: History, time: float) -> Period | None:
    """Find the period without a commit around ``time``, if there are commits on both sides."""
    before, after = history.bisect(lambda commit: commit.time > time)
    return _estimate_pause(before, after) if before and after else None


def measure_pace(history: History, revision: int, registered_at: float | None) -> Pace | None:
    """Measure the pace up to ``revision``. Return ``None`` if no such commit is on disk."""
    recent = history.read(0, revision, "desc", _RECENT_COMMITS)[::-1]
    if not recent:
        return None
    commits = _sample_before(history, recent) if len(recent) == _RECENT_COMMITS else recent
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


def _sample_before(history: History, recent: list[Commit]) -> list[Commit]:
    """Add earlier commits: few from long ago, but enough to show each pause that counts."""
    first = history.read(0, recent[0].revision, "asc")[0]
    commits, spans = [first, *recent], [(first, recent[0])]
    while spans and len(commits) < _MAX_SAMPLES:
        before, after = spans.pop()
        is_long = 3 * (after.time - before.time) > recent[-1].time - after.time
        has_moved = before.offset != after.offset
        if is_long and has_moved and (middle := history.read_between(before, after)):
            commits.append(middle)
            spans += [(before, middle), (middle, after)]
    return sorted(set(commits))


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
