"""Draw the segments, damage and committed offsets of a partition as SVG, for its page.

The diagram is stretched to the width of the page, which would distort text. So it contains only
shapes, and the page explains them. The style sheet sets the colour of each class of shapes.

Each segment is a bar. Missing, damaged and corrupt offsets are marked over the full height,
and unreachable records are hatched. Overlapping segments are drawn in separate rows. A segment with
a wrong name is drawn twice: at the offset in its name, and in a lower row at the offsets of its
records. Adjacent segments that are too narrow are drawn as one bar.

A segment's ``seam`` says how it follows the previous one, for example ``overlap`` or ``misnamed``,
and ``previous_last`` is the last offset before it. A record is *unreachable* if it is intact, but
follows damage at which a broker stops reading. ``hwm`` is the high watermark.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

from markupsafe import Markup

from cursus.console.terminal import format_quantity
from cursus.formats.segment.loss_record import Loss, count_lost

WIDTH: Final = 1000
_ROW_HEIGHT: Final = 22
_TOP: Final = 6
#: Maximum number of rows. Further overlapping segments are drawn in the last row.
_MAX_ROWS: Final = 6
#: Minimum width of a shape, so that it is visible.
_MIN_WIDTH: Final = 2.0
_HATCH: Final = Markup(
    '<defs><pattern id="hatch" width="6" height="6" patternUnits="userSpaceOnUse">'
    '<rect class="hatch" width="3" height="6"/></pattern></defs>'
)


@dataclass(slots=True)
class _Bar:
    kind: str
    row: int
    start: float
    end: float


@dataclass(frozen=True, slots=True)
class _Scale:
    """Converts an offset from ``low`` to ``high`` into a horizontal position.

    The ``jumps`` after a lost end get no width, because they would leave none for the records.
    """

    low: int
    high: int
    jumps: Sequence[Loss]

    def __call__(self, offset: int) -> float:
        return self._measure(offset) * WIDTH / max(self._measure(self.high), 1)

    def _measure(self, offset: int) -> int:
        return offset - self.low - count_lost(self.jumps, self.low, offset)


@dataclass(frozen=True, slots=True)
class _Span:
    """The offsets from ``start`` to ``end - 1``.

    ``row`` is the first row of the diagram in which they can be drawn.
    """

    start: int
    end: int
    kind: str
    row: int = 0


def draw_partition(document: dict[str, Any], diagram_data: dict[str, Any]) -> Markup:
    """Draw the diagram of a partition. It is empty if there are no segments.

    Both arguments come from :mod:`inspect_db.pages.storage.topics`: the document of the partition,
    and the data for its diagram.
    """
    segments = diagram_data["segments"]
    spans = list(_list_spans(segments))
    damage = [
        (item["kind"], item["first_offset"], item["last_offset"]) for item in diagram_data["damage"]
    ]
    commits = [item["committed_offset"] for item in diagram_data["committed"]]
    checkpoint = document["hwm_checkpoint"]
    marks = [
        (name, value)
        for name, value in (
            ("start", document["log_start"]),
            ("hwm", document["hwm_effective"] if checkpoint is None else checkpoint),
            ("end", document["log_end"]),
        )
        if isinstance(value, int)
    ]
    if not spans or not marks:
        return Markup("")
    offsets = [value for _, value in marks] + commits
    offsets += [offset for span in spans for offset in (span.start, span.end)]
    offsets += [offset for _, first, last in damage for offset in (first, last + 1)]
    scale = _Scale(min(offsets), max(offsets), diagram_data.get("jumps", ()))
    bars, rows = _arrange_bars(spans, scale)
    height = _TOP * 2 + rows * _ROW_HEIGHT
    shapes = [
        *_draw_overlaps(segments, scale, height),
        *(_draw_bar(bar) for bar in bars),
        *_draw_damage(damage, scale, height),
        *(
            _draw_line("mark commit", scale(commit), height - _TOP, height)
            for commit in dict.fromkeys(commits)
        ),
        *(_draw_line(f"mark {name}", scale(value), 0, height) for name, value in marks),
    ]
    title = Markup("<title>{}</title>").format(_format_title(document, len(segments)))
    return Markup(
        '<svg class="drawing" viewBox="-6 0 {} {}" preserveAspectRatio="none" role="img" '
        'width="100%" height="{}">{}{}{}</svg>'
    ).format(WIDTH + 12, height, height, title, _HATCH, Markup("").join(shapes))


def _format_title(document: dict[str, Any], count: int) -> str:
    return (
        f"{format_quantity(count, 'segment')} from log start {document['log_start']:,} "
        f"to log end {document['log_end']:,}"
    )


# -- segments ---------------------------------------------------------------------------------


def _list_spans(segments: Sequence[dict[str, Any]]) -> Iterator[_Span]:
    """Yield the offset range of each segment, and a second range for each misnamed one."""
    live = [item["base_offset"] for item in segments if item["state"] != "deleted"]
    following = dict(pairwise(live))
    misnamed = []
    for item in segments:
        base, first, last = item["base_offset"], item["first_offset"], item["last_offset"]
        if not isinstance(base, int):
            continue
        if first is None or last is None:
            yield _Span(base, base, _choose_css_class(item))
        elif item["seam"] == "misnamed":
            yield _Span(base, following.get(base, base), "named")
            misnamed.append(_Span(first, last + 1, "misnamed", row=1))
        else:
            yield _Span(first, max(first, last + 1), _choose_css_class(item))
    yield from sorted(misnamed, key=lambda span: span.start)


def _choose_css_class(item: dict[str, Any]) -> str:
    """Return the CSS class of a segment."""
    if item["state"] == "deleted":
        return "deleted"
    if item["active"]:
        return "active"
    return "compacted" if item["compacted"] else "plain"


def _arrange_bars(spans: Iterable[_Span], scale: _Scale) -> tuple[list[_Bar], int]:
    """Arrange the segments as bars in rows. Return the bars and the number of rows."""
    bars: list[_Bar] = []
    row_ends: list[int] = []
    first_deleted_row: int | None = None
    for span in spans:
        if span.kind == "deleted" and first_deleted_row is None:
            first_deleted_row = len(row_ends)
        # Deleted segments get rows below the live ones. Take the first row from ``base`` on in
        # which the span overlaps nothing.
        base = (
            first_deleted_row
            if span.kind == "deleted" and first_deleted_row is not None
            else span.row
        )
        row = next(
            (index for index in range(base, len(row_ends)) if row_ends[index] <= span.start),
            len(row_ends),
        )
        row = min(row, max(_MAX_ROWS - 1, base))
        if row == len(row_ends):
            row_ends.append(span.end)
        row_ends[row] = max(row_ends[row], span.end)
        _add_bar(bars, _Bar(span.kind, row, scale(span.start), scale(span.end)))
    return bars, max(len(row_ends), 1)


def _add_bar(bars: list[_Bar], bar: _Bar) -> None:
    """Append a bar, or merge it into the previous one if both are too narrow to distinguish."""
    last = bars[-1] if bars else None
    if last is not None and (last.kind, last.row) == (bar.kind, bar.row):
        narrow = bar.end - bar.start < 2 * _MIN_WIDTH and last.end - last.start < 4 * _MIN_WIDTH
        if narrow and bar.start - last.end < _MIN_WIDTH / 4:
            last.end = max(last.end, bar.end)
            return
    bars.append(bar)


def _draw_bar(bar: _Bar) -> Markup:
    # Leave a small gap between adjacent bars, so that the user can count them.
    width = max(bar.end - bar.start - 1.2, _MIN_WIDTH)
    return Markup('<rect class="segment {}" x="{:.2f}" y="{}" width="{:.2f}" height="{}"/>').format(
        bar.kind, bar.start, _TOP + bar.row * _ROW_HEIGHT + 2, width, _ROW_HEIGHT - 4
    )


# -- missing, damaged and unreachable offsets -----------------------------------------------


def _draw_damage(
    damage: Iterable[tuple[str, int, int]], scale: _Scale, height: int
) -> Iterator[Markup]:
    """Draw missing and damaged offsets over the full height, and unreachable records as bars."""
    last_kind, last_stop = "", float(-WIDTH)
    for kind, first, end in damage:
        start, stop = scale(first), scale(end + 1)
        if last_kind == kind and stop - last_stop < _MIN_WIDTH / 4:
            continue  # the previous shape would hide this one
        last_kind, last_stop = kind, stop
        top, tall = (_TOP + 2, _ROW_HEIGHT - 4) if kind == "unreachable" else (0, height)
        yield _draw_box("damaged" if kind == "corrupt" else kind, start, stop, top, tall)


def _draw_overlaps(
    segments: Iterable[dict[str, Any]], scale: _Scale, height: int
) -> Iterator[Markup]:
    """Draw the offsets that are in two segments."""
    for item in segments:
        if item["seam"] == "overlap" and item["previous_last"] is not None:
            start, end = sorted((scale(item["previous_last"] + 1), scale(item["base_offset"])))
            yield _draw_box("overlap", start, end, 0, height)


def _draw_box(kind: str, start: float, end: float, top: int, height: int) -> Markup:
    return Markup('<rect class="{}" x="{:.2f}" y="{}" width="{:.2f}" height="{}"/>').format(
        kind, start, top, max(end - start, _MIN_WIDTH), height
    )


def _draw_line(kind: str, x: float, top: int, bottom: int) -> Markup:
    return Markup('<line class="{}" x1="{:.2f}" x2="{:.2f}" y1="{}" y2="{}"/>').format(
        kind, x, x, top, bottom
    )
