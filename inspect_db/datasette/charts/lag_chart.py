"""Draw the small line in a group's row on the page of a topic.

It shows the group's lag, and where that is unknown, its distance to the leading group. Each line
has its own scale, so that a retired or nightly group does not flatten the outage of another.
"""

from collections.abc import Iterator
from datetime import timedelta
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from markupsafe import Markup

from inspect_db.datasette.charts.axes import TimeAxis, to_datetime
from inspect_db.pages import JsonObject

_HEIGHT: Final = 36


class SmallLine(NamedTuple):
    """An image, and the highest point of its ``lag`` and of its ``behind``, if it shows them."""

    image: Markup
    peaks: dict[str, JsonObject]


def draw_lag(group: JsonObject, repeated: list[JsonObject], times: TimeAxis) -> SmallLine | None:
    """Draw the line of a group, except in the periods that the clock has ``repeated``."""
    lag = [part for line in group["lines"] for part in _split(line.get("lag", []), [])]
    covered = repeated + [{"since": part[0]["at"], "until": part[-1]["at"]} for part in lag]
    behind = [part for line in group["lines"] for part in _split(line["behind"], covered)]
    if lag:  # a single point at its edge is not worth a second measure
        behind = [part for part in behind if part[0]["at"][:19] != part[-1]["at"][:19]]
    kinds = {kind: parts for kind, parts in (("lag", lag), ("behind", behind)) if parts}
    if not kinds:
        return None
    peaks = {kind: _find_peak(parts, times) for kind, parts in kinds.items()}
    highest = max(_choose_least_height(group), *(peak["offsets"] for peak in peaks.values()))
    scale = (_HEIGHT - 4) / highest
    paths = []
    for kind, parts in kinds.items():
        line = area = ""
        for part in parts:
            places = [(times.x(to_datetime(it["at"])), -scale * it["offsets"]) for it in part]
            path = "M" + "L".join(f"{x:.2f} {y:.1f}" for x, y in places)
            line, area = f"{line}{path}h0", f"{area}{path}V0H{places[0][0]:.2f}z"
        paths += [(f"series {kind}", line)] + ([("area", area)] if kind == "lag" else [])
    image = Markup(
        '<svg class="chart small" viewBox="0 {0} 100 {1}" height="{1}" preserveAspectRatio="none" '
        'aria-hidden="true">{2}</svg>'
    )
    shapes = Markup("").join(Markup('<path class="{}" d="{}"/>').format(*it) for it in paths)
    return SmallLine(image.format(2 - _HEIGHT, _HEIGHT, shapes), peaks)


def _choose_least_height(group: JsonObject) -> float:
    """A healthy group's lag must not look like an outage, so leave room for about ten commits."""
    read, commits = (
        sum(int(it["points"][-1][key] - it["points"][0][key]) for it in group["lines"])
        for key in ("offset", "revision")
    )
    return max(read / min(max(commits / 10, 25), 200), 1)


def _split(points: list[JsonObject], hidden: list[JsonObject]) -> Iterator[list[JsonObject]]:
    """Yield the connected parts of a line, without the seconds of the ``hidden`` periods."""

    def is_shown(point: JsonObject) -> bool:
        return not any(it["since"][:19] <= point["at"][:19] <= it["until"][:19] for it in hidden)

    for own in (list(own) for shown, own in groupby(points, is_shown) if shown):
        starts = [index for index, point in enumerate(own) if point["after_gap"] or not index]
        yield from (own[start:end] for start, end in pairwise([*starts, len(own)]))


def _find_peak(parts: list[list[JsonObject]], times: TimeAxis) -> JsonObject:
    """Return the highest point, with the ``since`` and ``until`` of its surroundings."""
    peak = max((point for part in parts for point in part), key=lambda point: point["offsets"])
    at, margin = to_datetime(peak["at"]), max((times.end - times.begin) / 40, timedelta(minutes=1))
    return peak | {
        "since": f"{at - margin:%Y-%m-%d %H:%M}",
        "until": f"{at + margin:%Y-%m-%d %H:%M}",
    }
