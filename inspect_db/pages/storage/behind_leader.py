"""Compute how far each group of a topic was behind the leading one, for the topic's chart.

Where records have no time, the lag of the past is unknown. But the highest offset that any group
had committed, the *lead*, shows how long the log was at least.

A long history is sampled, and nothing is interpolated: a burst between two sampled commits would
look like an outage. So a value can be too low, but never too high. To keep the peaks, the gaps of
the sample in which the lead has advanced most are searched for a pause.
"""

import heapq
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from inspect_db.pages import JsonObject
from inspect_db.pages.stretch import Stretch
from inspect_db.sql.commit_history import Commit, History
from inspect_db.sql.commit_pace import COMMIT_INTERVAL, Period

#: The search for a pause covers one of this many gaps of the sample, and at least a few.
_GAPS_PER_SEARCH: Final = 100
_MIN_SEARCHES: Final = 3
#: A pause ends this many seconds before the next commit, which may itself raise the lead.
_MOMENT: Final = 0.001


class _Point(NamedTuple):
    time: float
    behind: int
    after_gap: bool = False


class _Lead:
    """The highest offset over time. An ended epoch no longer counts: its log may be gone."""

    def __init__(self, stretches: Sequence[Stretch], samples: Sequence[list[Commit]]) -> None:
        changes = []
        for line, (stretch, commits) in enumerate(zip(stretches, samples, strict=True)):
            changes += [(commit.time, line, commit.offset) for commit in commits]
            if not stretch.holds:
                changes.append((max(stretch.ended, *(it.time for it in commits)), line, 0))
        self._times: list[float] = []
        self._offsets = [0]
        current = [0] * len(stretches)
        for time, line, offset in sorted(changes, key=lambda change: change[0]):
            current[line] = offset
            self._times.append(time)
            self._offsets.append(max(current))

    def measure(self, commit: Commit, time: float) -> int:
        """Return how far the offset of a commit was behind at this time."""
        return max(self._offsets[bisect_right(self._times, time)] - commit.offset, 0)

    def measure_doubt(self, gap: tuple[Commit, Commit]) -> int:
        """Return how much further a group can have been behind within a gap than at its ends."""
        before, after = gap
        return self.measure(before, after.time) - max(self.measure(it, it.time) for it in gap)


def measure_behind_leader(
    stretches: Sequence[Stretch], period: Period, max_commits: int, max_points: int
) -> list[list[JsonObject]]:
    """Return about ``max_points`` points for each stretch, from ``max_commits`` commits in all."""
    strides = _choose_strides(stretches, max_commits)
    samples = [
        sorted({it.first, *it.history.read_every(stride, it.first, it.last), it.last})
        for it, stride in zip(stretches, strides, strict=True)
    ]
    lead = _Lead(stretches, samples)
    slot = period.seconds / max(max_points // 3, 1)
    results = []
    for stretch, commits, stride in zip(stretches, samples, strides, strict=True):
        searched = sorted({*commits, *_search_pauses(stretch.history, commits, lead)})
        points = list(_iter_points(searched, stride, lead, period, slot))
        if stretch.holds:
            points += _follow_pause(stretch.last, period, lead, slot)
        elif stretch.ended:
            # The leader can end a moment earlier, as when the topic is deleted. So stop at the
            # last commit of any group.
            commits_before = (it.last.time for it in stretches if it.first.time < stretch.ended)
            end = min(stretch.ended - _MOMENT, max(commits_before, default=0))
            points += _follow_pause(stretch.last, Period(period.start, end), lead, slot)
        results.append([_describe(point) for point in _keep_extremes(points, slot)])
    return results


def _choose_strides(stretches: Sequence[Stretch], max_commits: int) -> list[int]:
    """Share the commits evenly. What a short stretch does not need goes to the longer ones."""
    lengths = [it.last.revision - it.first.revision + 1 for it in stretches]
    share = 1
    for index, length in enumerate(sorted(lengths)):
        share = max(max_commits // (len(lengths) - index), 1)
        max_commits -= min(length, share)
    return [-(-length // share) for length in lengths]


def _search_pauses(history: History, commits: list[Commit], lead: _Lead) -> Iterator[Commit]:
    """Bisect the most doubtful gaps down to two consecutive commits, and yield those on the way."""
    gaps = [gap for gap in pairwise(commits) if gap[1].revision > gap[0].revision + 1]
    count = max(len(gaps) // _GAPS_PER_SEARCH, _MIN_SEARCHES)
    for gap in heapq.nlargest(count, gaps, key=lead.measure_doubt):
        before, after = gap
        while middle := history.read_between(before, after):
            yield middle
            before, after = max((before, middle), (middle, after), key=lead.measure_doubt)


def _iter_points(
    commits: list[Commit], stride: int, lead: _Lead, period: Period, slot: float
) -> Iterator[_Point]:
    for before, commit in pairwise([commits[0], *commits]):
        step = commit.revision - before.revision
        if step == 1:
            # Healthy groups commit the same records up to one interval apart.
            end = commit.time - COMMIT_INTERVAL
            if end > before.time and lead.measure(before, end):
                end = commit.time - _MOMENT
            pause = Period(period.start, min(end, period.end))
            yield from _follow_pause(before, pause, lead, slot)
        if commit.has_offset and period.start <= commit.time <= period.end:
            yield _Point(commit.time, lead.measure(commit, commit.time), step > stride)


def _follow_pause(commit: Commit, period: Period, lead: _Lead, slot: float) -> Iterator[_Point]:
    """Yield points for the part of ``period`` after ``commit``, in which no other one follows."""
    start = max(commit.time, period.start)
    if commit.has_offset and start < period.end:
        steps = range(int((period.end - start) / slot) + 1)
        for time in (*(start + step * slot for step in steps), period.end):
            yield _Point(time, lead.measure(commit, time))


def _keep_extremes(points: list[_Point], slot: float) -> Iterator[_Point]:
    """Keep the lowest, the highest and the last point of each ``slot`` of seconds."""
    points = sorted(points)
    for _, group in groupby(points, lambda point: point.time // slot):
        own = list(group)
        ranked = sorted(own, key=lambda point: point.behind)
        first, *others = sorted({ranked[0], ranked[-1], own[-1]})
        yield first._replace(after_gap=any(point.after_gap for point in own))
        yield from others


def format_seconds(time: float) -> str:
    """Convert seconds since 1970 to a stored time."""
    return f"{datetime.fromtimestamp(time, UTC):%Y-%m-%dT%H:%M:%S.%f}000Z"


def _describe(point: _Point) -> JsonObject:
    return {"at": format_seconds(point.time), "offsets": point.behind, "after_gap": point.after_gap}
