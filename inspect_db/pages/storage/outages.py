"""Find the outages of a topic's groups, which its chart marks.

Over weeks, a pause of some hours is only a kink in a line. An *outage* is such a pause between two
consecutive commits. It must be much longer than the group's other pauses, and records must have
waited in its middle, because a group that has read everything has no reason to commit. The
time that a restore has undone is no part of a pause.
"""

from collections.abc import Iterator, Sequence
from itertools import islice, pairwise
from typing import Final, NamedTuple

from inspect_db.pages import JsonObject
from inspect_db.pages.storage.behind_leader import format_seconds
from inspect_db.pages.storage.log_end import LogEnd, select_unusual
from inspect_db.pages.stretch import Stretch
from inspect_db.sql.commit_history import parse_seconds
from inspect_db.sql.commit_pace import Period
from inspect_db.sql.undone_time import measure_pause, subtract_undone

#: A group with more similar pauses than this works in batches.
_MAX_PER_LINE: Final = 3
#: Only the longest pauses of all lines are examined, each with so many other lines.
_MAX_EXAMINED: Final = 10
_MAX_WITNESSES: Final = 3
#: An outage takes at least this share of the chart, and this many seconds.
_MIN_SHARE: Final = 1 / 300
_MIN_SECONDS: Final = 600


class _Pause(NamedTuple):
    period: Period
    line: JsonObject
    before: JsonObject


def add_outages(
    lines: Sequence[tuple[JsonObject, Stretch]],
    log: LogEnd | None,
    chart: Period,
    restores: Sequence[JsonObject],
) -> None:
    """Fill the ``outages`` of each line, the longest first."""
    least = max(chart.seconds * _MIN_SHARE, _MIN_SECONDS)
    found = (pause for line, _ in lines for pause in _find_pauses(line, restores))
    pauses = [pause for pause in found if pause.period.seconds >= least]
    for pause in sorted(pauses, key=lambda it: -it.period.seconds)[:_MAX_EXAMINED]:
        if _had_waiting_records(pause, [stretch for _, stretch in lines], log):
            since, until = map(format_seconds, pause.period)
            pause.line["outages"].append({"since": since, "until": until})


def _find_pauses(line: JsonObject, restores: Sequence[JsonObject]) -> Iterator[_Pause]:
    periods: list[Period] = []
    known: dict[Period, _Pause] = {}
    for before, after in pairwise(line["points"]):
        whole = Period(*(parse_seconds(it["at"]) or 0 for it in (before, after)))
        if after["between"] == "nothing":
            periods += (parts := subtract_undone(whole, restores))
            known.update((part, _Pause(part, line, before)) for part in parts)
        else:  # of the commits between two points of a sample, only the mean pause is known
            mean = measure_pause(whole, restores) / max(after["revision"] - before["revision"], 1)
            periods.append(Period(whole.start, whole.start + mean))
    if len(periods) > _MAX_PER_LINE:  # otherwise, nothing shows what is usual
        yield from (known[it] for it in select_unusual(periods, _MAX_PER_LINE) if it in known)


def _had_waiting_records(pause: _Pause, stretches: Sequence[Stretch], log: LogEnd | None) -> bool:
    """Had the log grown by the middle of a pause, or else had another group read further?"""
    start, middle = int(pause.period.start), int(sum(pause.period) / 2)
    if log:
        log.read([start, middle])
        if (first := log.get(start)) is not None and (second := log.get(middle)) is not None:
            return second > first
    active = (it for it in stretches if it.holds or it.first.time <= middle <= it.last.time)
    for stretch in islice(active, _MAX_WITNESSES + 1):  # one of them is the group itself
        commit, _ = stretch.history.bisect(lambda it: it.time > middle)
        if commit and commit.time > start and commit.offset > pause.before["offset"]:
            return True
    return False
