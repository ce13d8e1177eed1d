"""The incident, the impact and the way out in words, for the terminal and the overview."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from cursus.formats.display import safe_text
from cursus.formats.terminal import display_width, padded
from inspect_db.incident.result import Assessment, Impact

MEASURES: Final[Mapping[str, str]] = {
    "destroyed": "records destroyed",
    "left_out": "intact records that the restore leaves out",
    "recoverable": "records recovered",
    "possibly_missing": "records possibly missing",
    "read_again": "records it reads again",
    "never_read": "records it never gets",
    "missing_versions": "versions missing",
}
NOT_STORED: Final = (
    "This database has no incident, impact or way out. To get them, run `inspect-db verdict` of "
    "this release on the whole log directory."
)
#: The number of rows that are shown without ``--all``.
ROWS: Final = 8
_EVERY: Final = {"read_again": "group", "never_read": "group", "missing_versions": "aggregate"}
_NAME: Final = 60


class Command(str):
    """A line that must not be wrapped, so that it can be copied."""

    __slots__ = ()


def subject(item: Impact) -> str:
    """What a figure is about. The result is not escaped."""
    where = item.topic if item.partition is None else f"{item.topic}/{item.partition}"
    if item.aggregate is not None:
        return f"aggregate {item.aggregate} in {where}"
    if item.group is not None:
        return f"group {item.group} on {where}"
    return where or f"any {_EVERY.get(item.measure, 'partition')}"


def figure(item: Impact) -> str:
    """A number with its precision, such as ``at most 1,020``."""
    if item.records is None:
        return "unknown"
    bound = "" if item.precision == "exact" else f"{item.precision.replace('_', ' ')} "
    return f"{bound}{item.records:,}"


def lines(found: Assessment, *, everything: bool) -> Iterator[str]:
    """The three sections, each after an empty line."""
    if not found.incidents:
        return
    # The notice about another release is the first line of the verdict.
    if told := [item for item in found.incidents if item.kind != "other_release"]:
        yield from ("", "What happened")
        yield from (f"  {safe_text(item.text)}" for item in told)
    if found.impact:
        yield from ("", "Impact, after the way out")
        yield from _table(found.impact if everything else foremost(found.impact, ROWS))
        if not everything and len(found.impact) > ROWS:
            yield f"  … and {len(found.impact) - ROWS:,} more (--all shows them)"
    elif all(item.kind not in {"unknown", "other_release"} for item in found.incidents):
        yield from ("", "Impact, after the way out", "  No file shows a lost or repeated record.")
    if found.way_out:
        yield from ("", "Way out")
    for number, step in enumerate(found.way_out, 1):
        text = f"{step.text} {step.without}" if step.without else step.text
        yield f"  {number}. {safe_text(text)}"
        if step.command is not None:
            yield Command(f"       {step.command}")


def foremost(rows: Sequence[Impact], count: int) -> list[Impact]:
    """The largest figures of each measure in turn, so that no measure is hidden."""
    ranks, seen = {}, dict.fromkeys(MEASURES, 0)
    for at in sorted(range(len(rows)), key=lambda at: -(rows[at].records or 0)):
        ranks[at] = seen[rows[at].measure] = seen[rows[at].measure] + 1
    return [rows[at] for at in sorted(sorted(ranks, key=ranks.__getitem__)[:count])]


def _table(rows: Sequence[Impact]) -> Iterator[str]:
    cells = [(safe_text(subject(it), 2 * _NAME), MEASURES[it.measure], figure(it)) for it in rows]
    left, middle, right = (max(display_width(row[at]) for row in cells) for at in range(3))
    for name, measure, number in cells:
        yield f"  {padded(name, min(left, _NAME))}  {measure:<{middle}}  {number:>{right}}"
