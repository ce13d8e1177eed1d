"""Compute the lag that the groups of a topic had over time, for the small lines on its page.

A point is the log end minus the committed offset, both at the end of one second. Nothing is
interpolated. The seconds are evenly spaced, plus those at which the longest pauses of a group begin
and end, so that an outage has its full height.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final

from inspect_db.pages import JsonObject
from inspect_db.pages.storage.behind_leader import format_seconds
from inspect_db.pages.storage.log_end import LogEnd, select_unusual
from inspect_db.pages.stretch import Stretch
from inspect_db.sql.commit_history import parse_seconds
from inspect_db.sql.commit_pace import Period

#: Maximum number of evenly spaced seconds in all lines. Each takes a search of the commits.
_MAX_SECONDS: Final = 400
_MAX_PAUSES: Final = 10


def add_lags(lines: Sequence[tuple[JsonObject, Stretch]], log: LogEnd) -> None:
    """Give each line its points ``lag``."""
    count = max(min(_MAX_SECONDS, 2 * log.max_seconds) // max(len(lines), 1), 2)
    even = {*log.grid[:: -(-len(log.grid) // count)], log.grid[-1]}
    gaps = {second for second in log.grid if log.get(second) is None}
    chosen = []
    for line, stretch in lines:
        log.check_clock(parse_seconds(point["at"]) or 0 for point in line["points"])
        own = _choose_seconds(line, stretch, min(log.max_seconds // (3 * len(lines)), _MAX_PAUSES))
        chosen.append({second for second in own if log.grid[0] <= second <= log.grid[-1]})
    log.read(second for seconds in chosen for second in seconds)
    for (line, stretch), seconds in zip(lines, chosen, strict=True):
        line["lag"], after_gap = [], False
        for second in sorted(seconds | even | gaps):
            if (lag := _measure(stretch, log, second)) is not None:
                point = {"at": format_seconds(second), "offsets": lag, "after_gap": after_gap}
                line["lag"].append(point)
            after_gap = lag is None


def _choose_seconds(line: JsonObject, stretch: Stretch, max_pauses: int) -> Iterator[int]:
    times = [parse_seconds(point["at"]) or 0 for point in line["points"]]
    steps = zip(pairwise(times), line["points"][1:], strict=True)
    pauses = [Period(*step) for step, point in steps if point["between"] != "omitted"]
    pauses = select_unusual(pauses, max_pauses)
    # The distances to the leader have a larger sample, which also shows a group that was slow.
    if any(point["offsets"] for point in line["behind"]):
        peak = max(line["behind"], key=lambda point: point["offsets"])["at"]
        before, after = stretch.history.bisect(lambda commit: commit.stored_time > peak)
        pauses += [Period(before.time, after.time)] if before and after else []
    yield from (int(times[0]), int(times[-1]), int(stretch.ended) - 1)
    for pause in pauses:
        yield from (int(pause.start), int(pause.end) - 1, int(pause.end))


def _measure(stretch: Stretch, log: LogEnd, second: int) -> int | None:
    if (end := log.get(second)) is None:
        return None
    commit, following = stretch.history.bisect(lambda it: it.time >= second + 1)
    if not (commit and commit.has_offset and commit.offset <= end):
        return None
    holds = stretch.holds or second + 1 <= stretch.ended
    applies = following.revision == commit.revision + 1 if following else holds
    return end - commit.offset if applies else None
