"""Draw the committed offsets of a group over time as SVG.

Each partition is a line of steps, and each lifecycle epoch is a band. A dashed line marks where
the group began again without its offsets. A snapshot that a broker rejects is not part of a line.
It has rings instead, which link to its record.

Horizontal positions are percentages, so the chart fills the page and its text keeps its size. Paths
cannot use percentages, so the lines are in an inner SVG that is stretched.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import groupby, pairwise
from typing import Final

from markupsafe import Markup

from cursus.console.display import safe_text
from inspect_db.datasette.filters import parsed, short
from inspect_db.datasette.urls import Addresses
from inspect_db.pages import JsonObject

#: The heights in pixels at which the highest offset and offset 0 are drawn.
TOP: Final = 40
BOTTOM: Final = 240
_HEIGHT: Final = BOTTOM + 26
#: Percent of the width that stays free on each side, so that marks at the ends are whole.
MARGIN: Final = 2


@dataclass(frozen=True, slots=True)
class _Axes:
    """``places`` has the position of each point, and ``ticks`` the times below the chart.

    The axis is the time from ``begin`` to ``end``, or else it has one ``slot`` for each commit.
    """

    places: Sequence[float]
    ticks: Sequence[datetime]
    begin: datetime | None
    end: datetime | None
    step: int
    highest: int
    slot: float = 0

    def x(self, moment: datetime) -> float:
        assert self.begin is not None
        assert self.end is not None
        return _percent((moment - self.begin) / (self.end - self.begin))

    def y(self, offset: int) -> float:
        return BOTTOM - (BOTTOM - TOP) * offset / self.highest


def _percent(share: float) -> float:
    return MARGIN + (100 - 2 * MARGIN) * min(max(share, 0), 1)


def offsets(timeline: JsonObject, at: Addresses, *, by_time: bool) -> Markup:
    """The chart of a timeline. It is empty if there are no committed offsets.

    Without ``by_time``, the commits are evenly spaced.
    """
    points = timeline["points"]
    if not points or not timeline["series"]:
        return Markup("")
    axes = _axes(timeline, by_time=by_time)
    return Markup(
        '<svg class="chart" width="100%" height="{height}" role="group" aria-label="Committed '
        'offsets over time">{bands}{grid}<svg viewBox="0 0 100 {height}" height="{height}" '
        'preserveAspectRatio="none" aria-hidden="true">{lines}</svg>{labels}{restarts}{marks}</svg>'
    ).format(
        height=_HEIGHT,
        bands=Markup("").join(_bands(timeline, axes)),
        grid=Markup("").join(_grid(axes)),
        lines=Markup("").join(_lines(timeline, axes)),
        labels=Markup("").join(_labels(axes)),
        restarts=Markup("").join(_draw_restarts(timeline, axes)),
        marks=Markup("").join(_marks(timeline, axes, at)),
    )


def usual_axis(timeline: JsonObject) -> str | None:
    """``time``, or ``commits`` if one pause would take more than half of the width.

    The result is ``None`` if there is no choice, because times are missing or all equal.
    """
    times = sorted(_times(timeline))
    if not times or times[0] == times[-1]:
        return None
    pause = max(later - earlier for earlier, later in pairwise(times))
    return "commits" if 2 * pause > times[-1] - times[0] else "time"


def _times(timeline: JsonObject) -> list[datetime]:
    """The times of all points and then of the lives, or nothing if a point has no time."""
    times = [parsed(point["committed_at"]) for point in timeline["points"]]
    lives = [parsed(life[key]) for life in timeline["lives"] for key in ("began", "ended")]
    return list(filter(None, times + lives)) if times and all(times) else []


def _axes(timeline: JsonObject, *, by_time: bool) -> _Axes:
    points = timeline["points"]
    most = max((offset or 0 for point in points for offset in point["offsets"]), default=0)
    steps = (size * 10**power for power in range(21) for size in (1, 2, 5))
    step = next(step for step in steps if 5 * step >= most)
    highest = max(-(-most // step), 1) * step
    times = _times(timeline)
    if by_time:
        begin, end = min(times), max(times)
        places = [_percent((moment - begin) / (end - begin)) for moment in times[: len(points)]]
        ticks = [begin + (end - begin) * share / 4 for share in range(5)]
        return _Axes(places, ticks, begin, end, step, highest)
    count = len(points)
    places = [_percent(index / count) for index in range(count)]
    ticks = [times[min(count * share // 4, count - 1)] for share in range(5)] if times else []
    return _Axes(places, ticks, None, None, step, highest, (100 - 2 * MARGIN) / count)


def _bands(timeline: JsonObject, axes: _Axes) -> Iterator[Markup]:
    """An epoch reaches from its registration to its tombstone, as far as these are on disk."""
    places: dict[int, list[float]] = {}
    for point, place in zip(timeline["points"], axes.places, strict=True):
        places.setdefault(point["epoch"], []).append(place)
    for life in timeline["lives"]:
        held = places.get(life["epoch"], [])
        if axes.begin is not None:
            held += [axes.x(it) for key in ("began", "ended") if (it := parsed(life[key]))]
        if not held:
            continue
        start = min(held)
        end = 100 - MARGIN if life["state"] == "current" else max(held) + axes.slot
        name = f"epoch {life['epoch']:,}"
        yield Markup(
            '<rect class="band {}" x="{:.2f}%" width="{:.2f}%" y="0" height="{}">'
            "<title>{}: {}</title></rect>"
        ).format(
            "current" if life["state"] == "current" else "over",
            *(start, max(end - start, 0.4), BOTTOM, name, safe_text(str(life["state"]))),
        )
        if end - start >= 4:
            yield Markup('<text class="epoch" x="{:.2f}%" y="16">{}</text>').format(
                (start + end) / 2, name if end - start >= 18 else short(str(life["epoch"]), 3)
            )


def _draw_restarts(timeline: JsonObject, axes: _Axes) -> Iterator[Markup]:
    """Without a mark, a high first commit of a new epoch would look like ordinary progress."""
    for life in timeline["lives"]:
        if not life.get("began_again"):
            continue
        points = zip(timeline["points"], axes.places, strict=True)
        place = min((at for it, at in points if it["epoch"] >= life["epoch"]), default=100 - MARGIN)
        if axes.begin is not None and (began := parsed(life["began"])):
            place = axes.x(began)
        yield Markup(
            '<line class="restart" x1="{0:.2f}%" x2="{0:.2f}%" y1="{1}" y2="{2}">'
            "<title>The group began again in epoch {3}</title></line>"
        ).format(place, TOP - 14, BOTTOM, f"{life['epoch']:,}")


def _grid(axes: _Axes) -> Iterator[Markup]:
    for offset in range(0, axes.highest + 1, axes.step):
        yield Markup('<line class="grid" x1="0" x2="100%" y1="{0:.1f}" y2="{0:.1f}"/>').format(
            axes.y(offset)
        )


def _labels(axes: _Axes) -> Iterator[Markup]:
    for offset in range(axes.step, axes.highest + 1, axes.step):
        yield Markup('<text x="2" y="{:.1f}">{}</text>').format(axes.y(offset) - 4, f"{offset:,}")
    texts = ["first commit", "", "", "", "last commit"]
    if axes.ticks:
        span = max(axes.ticks) - min(axes.ticks)
        form = "%b, %H:%M:%S" if span < timedelta(minutes=10) else "%b, %H:%M"
        form = "%b %Y" if span > timedelta(days=180) else form
        texts = [f"{moment.day} {moment:{form}}" for moment in axes.ticks]
    kinds = ("first", "between", "between", "between", "last")
    for share, (kind, text) in enumerate(zip(kinds, texts, strict=True)):
        yield Markup('<text class="{}" x="{:.0f}%" y="{}">{}</text>').format(
            kind, _percent(share / 4), BOTTOM + 18, text
        )


def _lines(timeline: JsonObject, axes: _Axes) -> Iterator[Markup]:
    accepted = [
        (point, place)
        for point, place in zip(timeline["points"], axes.places, strict=True)
        if point["code"] is None
    ]
    for index in range(len(timeline["series"])):
        for _, life in groupby(accepted, key=lambda item: item[0]["epoch"]):
            steps = [
                (place, axes.y(offset))
                for point, place in life
                if (offset := point["offsets"][index]) is not None
            ]
            if steps:
                path = "M{:.2f} {:.1f}".format(*steps[0])
                path += "".join(f"H{x:.2f}V{y:.1f}" for x, y in steps[1:])
                path += f"h{axes.slot:.2f}"  # even with length 0, round ends show a single commit
                is_dot = (
                    len({y for _, y in steps}) == 1 and steps[-1][0] + axes.slot < steps[0][0] + 1
                )
                yield Markup('<path class="series s{}{}" d="{}"/>').format(
                    index, " dot" * is_dot, path
                )


def _marks(timeline: JsonObject, axes: _Axes, at: Addresses) -> Iterator[Markup]:
    for point, place in zip(timeline["points"], axes.places, strict=True):
        if point["code"] is None and not point["disputed"]:
            continue
        kind = "disputed" if point["code"] is None else "rejected"
        shapes = Markup("<title>Revision {} of {} is {}</title>").format(
            f"{point['revision']:,}", safe_text(short(point["topic"], 80)), kind
        )
        line = Markup('<line class="{0}" x1="{1:.2f}%" x2="{1:.2f}%" y1="{2}" y2="{3}"/>')
        for part in ("target", "dashes"):  # the target is invisible, and wide enough to click
            shapes += line.format(part, place, TOP - 14, BOTTOM)
        for offset in dict.fromkeys(point["offsets"]):
            if offset is not None:
                ring = Markup('<circle cx="{:.2f}%" cy="{:.1f}" r="5"/>')
                shapes += ring.format(place, axes.y(offset))
        if point["position"] < 0:  # a record from a JSON report has no page
            yield Markup('<g class="{}">{}</g>').format(kind, shapes)
        else:
            address = at.record(point["file_id"], point["position"])
            yield Markup('<a class="{}" href="{}">{}</a>').format(kind, address, shapes)
