"""Draw the committed offsets of a group over time as SVG, for the page of the group.

The input is the ``timeline`` of :mod:`inspect_db.pages.offset_history`, in which each point is one
snapshot of the group's offsets, and ``lives`` lists the group's epochs.

Each partition is a line of steps, and each lifecycle epoch is a band. A dashed line marks where
the group began again without its offsets. A snapshot that a broker rejects is not part of a line.
It has rings instead, which link to its record.

Horizontal positions are percentages, so the chart fills the page and its text keeps its size. Paths
cannot use percentages, so the lines are in an inner SVG that is stretched.

A snapshot is *rejected* if it has an error ``code``, and *disputed* if another one has the same
revision but different offsets. ``series`` lists the partitions, and the ``offsets`` of each point
are in that order.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import groupby, pairwise
from typing import Final

from markupsafe import Markup

from cursus.console.display import safe_text
from inspect_db.datasette.filters import parse_time, truncate
from inspect_db.datasette.urls import PageUrls
from inspect_db.pages import JsonObject

#: The heights in pixels at which the highest offset and offset 0 are drawn.
TOP: Final = 40
BOTTOM: Final = 240
_HEIGHT: Final = BOTTOM + 26
#: Percent of the width that stays free on each side, so that marks at the ends are whole.
MARGIN: Final = 2


@dataclass(frozen=True, slots=True)
class _Axes:
    """The scales of the chart.

    ``positions`` has the horizontal position of each point, and ``ticks`` the times below the
    chart. The horizontal axis is the time from ``begin`` to ``end``, or else each commit takes
    ``commit_width``. The vertical axis goes up to the offset ``highest``, with a grid line every
    ``step``.
    """

    positions: Sequence[float]
    ticks: Sequence[datetime]
    begin: datetime | None
    end: datetime | None
    step: int
    highest: int
    commit_width: float = 0

    def x(self, time: datetime) -> float:
        assert self.begin is not None
        assert self.end is not None
        return _to_chart_percent((time - self.begin) / (self.end - self.begin))

    def y(self, offset: int) -> float:
        return BOTTOM - (BOTTOM - TOP) * offset / self.highest


def _to_chart_percent(share: float) -> float:
    return MARGIN + (100 - 2 * MARGIN) * min(max(share, 0), 1)


def draw_offsets(timeline: JsonObject, urls: PageUrls, *, by_time: bool) -> Markup:
    """The chart of a timeline. It is empty if there are no committed offsets.

    Without ``by_time``, the commits are evenly spaced.
    """
    points = timeline["points"]
    if not points or not timeline["series"]:
        return Markup("")
    axes = _compute_axes(timeline, by_time=by_time)
    return Markup(
        '<svg class="chart" width="100%" height="{height}" role="group" aria-label="Committed '
        'offsets over time">{bands}{grid}<svg viewBox="0 0 100 {height}" height="{height}" '
        'preserveAspectRatio="none" aria-hidden="true">{lines}</svg>{labels}{restarts}{marks}</svg>'
    ).format(
        height=_HEIGHT,
        bands=Markup("").join(_draw_bands(timeline, axes)),
        grid=Markup("").join(_draw_grid(axes)),
        lines=Markup("").join(_draw_lines(timeline, axes)),
        labels=Markup("").join(_draw_labels(axes, points[0])),
        restarts=Markup("").join(_draw_restarts(timeline, axes)),
        marks=Markup("").join(_draw_marks(timeline, axes, urls)),
    )


def choose_default_axis(timeline: JsonObject) -> str | None:
    """``time``, or ``commits`` if one pause would take more than half of the width.

    The result is ``None`` if there is no choice, because times are missing or all equal.
    """
    times = sorted(_list_times(timeline))
    if not times or times[0] == times[-1]:
        return None
    pause = max(later - earlier for earlier, later in pairwise(times))
    return "commits" if 2 * pause > times[-1] - times[0] else "time"


def _list_times(timeline: JsonObject) -> list[datetime]:
    """Return the times of all points and then of the epochs, or nothing if a point has no time."""
    times = [parse_time(point["committed_at"]) for point in timeline["points"]]
    epoch_times = [
        parse_time(epoch[key]) for epoch in timeline["lives"] for key in ("began", "ended")
    ]
    return list(filter(None, times + epoch_times)) if times and all(times) else []


def _compute_axes(timeline: JsonObject, *, by_time: bool) -> _Axes:
    points = timeline["points"]
    max_offset = max((offset or 0 for point in points for offset in point["offsets"]), default=0)
    # Choose a round grid step that needs at most five lines, and round the top up to a multiple.
    steps = (size * 10**power for power in range(21) for size in (1, 2, 5))
    step = next(step for step in steps if 5 * step >= max_offset)
    highest = max(-(-max_offset // step), 1) * step
    if by_time:
        times = _list_times(timeline)
        begin, end = min(times), max(times)
        positions = [
            _to_chart_percent((time - begin) / (end - begin)) for time in times[: len(points)]
        ]
        ticks = [begin + (end - begin) * share / 4 for share in range(5)]
        return _Axes(
            positions=positions, ticks=ticks, begin=begin, end=end, step=step, highest=highest
        )
    count = len(points)
    positions = [_to_chart_percent(index / count) for index in range(count)]
    return _Axes(
        positions=positions,
        ticks=[],
        begin=None,
        end=None,
        step=step,
        highest=highest,
        commit_width=(100 - 2 * MARGIN) / count,
    )


def _draw_bands(timeline: JsonObject, axes: _Axes) -> Iterator[Markup]:
    """Draw a band for each epoch, from its registration to its deletion, if these are on disk."""
    positions: dict[int, list[float]] = {}
    for point, position in zip(timeline["points"], axes.positions, strict=True):
        positions.setdefault(point["epoch"], []).append(position)
    for epoch in timeline["lives"]:
        band_positions = positions.get(epoch["epoch"], [])
        if axes.begin is not None:
            band_positions += [
                axes.x(time) for key in ("began", "ended") if (time := parse_time(epoch[key]))
            ]
        if not band_positions:
            continue
        start = min(band_positions)
        end = (
            100 - MARGIN if epoch["state"] == "current" else max(band_positions) + axes.commit_width
        )
        name = f"epoch {epoch['epoch']:,}"
        yield Markup(
            '<rect class="band {}" x="{:.2f}%" width="{:.2f}%" y="0" height="{}">'
            "<title>{}: {}</title></rect>"
        ).format(
            "current" if epoch["state"] == "current" else "over",
            *(start, max(end - start, 0.4), BOTTOM, name, safe_text(str(epoch["state"]))),
        )
        # The widths are percentages. A narrow band gets only the number, or no label at all.
        if end - start >= 4:
            yield Markup('<text class="epoch" x="{:.2f}%" y="16">{}</text>').format(
                (start + end) / 2, name if end - start >= 18 else truncate(str(epoch["epoch"]), 3)
            )


def _draw_restarts(timeline: JsonObject, axes: _Axes) -> Iterator[Markup]:
    """Draw a dashed line where the group began again without its offsets.

    Without it, a high first commit of a new epoch would look like ordinary progress.
    """
    for epoch in timeline["lives"]:
        if not epoch.get("began_again"):
            continue
        points = zip(timeline["points"], axes.positions, strict=True)
        position = min(
            (
                point_position
                for point, point_position in points
                if point["epoch"] >= epoch["epoch"]
            ),
            default=100 - MARGIN,
        )
        if axes.begin is not None and (began := parse_time(epoch["began"])):
            position = axes.x(began)
        yield Markup(
            '<line class="restart" x1="{0:.2f}%" x2="{0:.2f}%" y1="{1}" y2="{2}">'
            "<title>The group began again in epoch {3}</title></line>"
        ).format(position, TOP - 14, BOTTOM, f"{epoch['epoch']:,}")


def _draw_grid(axes: _Axes) -> Iterator[Markup]:
    for offset in range(0, axes.highest + 1, axes.step):
        yield Markup('<line class="grid" x1="0" x2="100%" y1="{0:.1f}" y2="{0:.1f}"/>').format(
            axes.y(offset)
        )


def _draw_labels(axes: _Axes, oldest: JsonObject) -> Iterator[Markup]:
    for offset in range(axes.step, axes.highest + 1, axes.step):
        yield Markup('<text x="2" y="{:.1f}">{}</text>').format(axes.y(offset) - 4, f"{offset:,}")
    # Compaction can have removed earlier revisions, and whole epochs.
    epoch, revision = oldest["epoch"], oldest["revision"]
    start = f"revision {revision:,}" + (f" of epoch {epoch:,}" if epoch != 1 else "")
    texts = ["first commit" if epoch == revision == 1 else start, "", "", "", "last commit"]
    if axes.ticks:
        span = max(axes.ticks) - min(axes.ticks)
        form = "%b, %H:%M:%S" if span < timedelta(minutes=10) else "%b, %H:%M"
        form = "%b %Y" if span > timedelta(days=180) else form
        texts = [f"{time.day} {time:{form}}" for time in axes.ticks]
    kinds = ("first", "between", "between", "between", "last")
    for share, (kind, text) in enumerate(zip(kinds, texts, strict=True)):
        yield Markup('<text class="{}" x="{:.0f}%" y="{}">{}</text>').format(
            kind, _to_chart_percent(share / 4), BOTTOM + 18, text
        )


def _draw_lines(timeline: JsonObject, axes: _Axes) -> Iterator[Markup]:
    accepted = [
        (point, position)
        for point, position in zip(timeline["points"], axes.positions, strict=True)
        if point["code"] is None
    ]
    for index in range(len(timeline["series"])):
        for _, epoch_points in groupby(accepted, key=lambda item: item[0]["epoch"]):
            steps = [
                (position, axes.y(offset))
                for point, position in epoch_points
                if (offset := point["offsets"][index]) is not None
            ]
            if steps:
                path = "M{:.2f} {:.1f}".format(*steps[0])
                path += "".join(f"H{x:.2f}V{y:.1f}" for x, y in steps[1:])
                # Even with length 0, the round ends of the line make a single commit visible.
                path += f"h{axes.commit_width:.2f}"
                # A flat line that is less than one percent wide is drawn as a dot.
                is_dot = (
                    len({y for _, y in steps}) == 1
                    and steps[-1][0] + axes.commit_width < steps[0][0] + 1
                )
                yield Markup('<path class="series s{}{}" d="{}"/>').format(
                    index, " dot" if is_dot else "", path
                )


def _draw_marks(timeline: JsonObject, axes: _Axes, urls: PageUrls) -> Iterator[Markup]:
    """Mark the rejected and disputed snapshots, each with a link to its record."""
    for point, position in zip(timeline["points"], axes.positions, strict=True):
        if point["code"] is None and not point["disputed"]:
            continue
        kind = "disputed" if point["code"] is None else "rejected"
        shapes = Markup("<title>Revision {} of {} is {}</title>").format(
            f"{point['revision']:,}", safe_text(truncate(point["topic"], 80)), kind
        )
        line = Markup('<line class="{0}" x1="{1:.2f}%" x2="{1:.2f}%" y1="{2}" y2="{3}"/>')
        for part in ("target", "dashes"):  # the target is invisible, and wide enough to click
            shapes += line.format(part, position, TOP - 14, BOTTOM)
        for offset in dict.fromkeys(point["offsets"]):
            if offset is not None:
                ring = Markup('<circle cx="{:.2f}%" cy="{:.1f}" r="5"/>')
                shapes += ring.format(position, axes.y(offset))
        if point["position"] < 0:  # a record from a JSON report has no page
            yield Markup('<g class="{}">{}</g>').format(kind, shapes)
        else:
            url = urls.record(point["file_id"], point["position"])
            yield Markup('<a class="{}" href="{}">{}</a>').format(kind, url, shapes)
