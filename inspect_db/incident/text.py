"""The incident, the impact and the way out in words, for the terminal and the overview."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from cursus.console.display import safe_text
from cursus.console.terminal import Command, counted, display_width, padded
from inspect_db.check.assessment import Assessment, Impact, Offer

MEASURES: Final[Mapping[str, str]] = {
    "destroyed": "records destroyed",
    "left_out": "intact records that the restore leaves out",
    "recoverable": "records recovered",
    "possibly_missing": "records possibly missing",
    "read_again": "records repeated",
    "never_read": "records never read",
    "missing_versions": "versions missing",
}
NOT_STORED: Final = (
    "This database has no incident, impact or way out. To get them, run `inspect-db verdict` of "
    "this release on the whole log directory."
)
#: The number of rows that are shown without ``--all``.
ROWS: Final = 8
OFFERS: Final = 4
_EVERY: Final = {
    "read_again": "any unlisted group",
    "never_read": "any group",
    "missing_versions": "any aggregate",
}
#: The measures whose figures add up, with the words for their total.
_TOTALS: Final = {
    "destroyed": "destroyed",
    "left_out": "left out",
    "possibly_missing": "possibly missing",
    "recoverable": "recovered",
}
_FIRST: Final = {
    "space": "gain room on the full disk",
    "permissions": "correct the permissions",
    "unfinished_replace": "finish the interrupted `cursus replace`",
}
_OVERDUE: Final = "Overdue segments"
_RENUMBERED: Final = "Offsets change: a recovery renumbers records."
NO_IMPACT: Final = "No file shows a lost or repeated record."
_NAME: Final = 60


def subject(item: Impact) -> str:
    """What a figure is about. The result is not escaped."""
    where = item.topic if item.partition is None else f"{item.topic}/{item.partition}"
    if item.aggregate is not None:
        return f"aggregate {item.aggregate} in {where}"
    if item.group is not None:
        return f"group {item.group} on {where}"
    return where or _EVERY.get(item.measure, "any partition")


def what(item: Impact) -> str:
    """What a figure counts."""
    if (item.measure, item.precision) == ("possibly_missing", "at_least"):
        # The other file can also belong to an earlier log, so the records may never have existed.
        return "records that only other files mention"
    return MEASURES[item.measure]


def totals(rows: Sequence[Impact]) -> str:
    """One sentence with the records of all partitions. It is empty if no figure is about them."""
    parts: list[str] = []
    for measure, words in _TOTALS.items():
        if not (found := [item for item in rows if item.measure == measure]):
            continue
        bounded = all(item.precision in {"exact", "at_most"} for item in found)
        high = sum(item.records or 0 for item in found)
        low = sum(item.records or 0 for item in found if item.precision in {"exact", "at_least"})
        if measure == "possibly_missing":
            low = 0
        if not bounded:
            number = f"at least {counted(low, 'record')}" if low else "an unknown number of records"
        elif low == high:
            number = counted(high, "record")
        else:
            number = f"{f'{low:,} to' if low else 'at most'} {counted(high, 'record')}"
        if measure == "possibly_missing" and not bounded and parts:
            # After an upper bound, readers would take that for the whole loss.
            parts = [f"{number} {words}", f"in addition, {parts[0]}", *parts[1:]]
        else:
            parts.append(f"{number} {words}")
    return f"In total: {'; '.join(parts)}." if parts else ""


def is_harmless(found: Assessment) -> bool:
    """Has something happened that is known to cost nothing?"""
    kinds = {item.kind for item in found.incidents}
    uncounted = {"unknown", "other_release", "unfinished_replace", "permissions"}
    return bool(kinds) and not found.impact and not kinds & uncounted


def figure(item: Impact) -> str:
    """A number with its precision, such as ``at most 1,020``."""
    if item.records is None:
        return "unknown"
    bound = "" if item.precision == "exact" else f"{item.precision.replace('_', ' ')} "
    return f"{bound}{item.records:,}"


def lines(
    found: Assessment, *, everything: bool, first: Sequence[Offer] = (), overdue: Iterable[str] = ()
) -> Iterator[str]:
    """The sections, each after an empty line. The way out needs the corrections in ``first``.

    The lines in ``overdue`` must be read before the way out starts a broker.
    """
    # The notice about another release is the first line of the verdict.
    if told := [item for item in found.incidents if item.kind != "other_release"]:
        yield from ("", "What happened")
        for item in told:
            # Beside a worse incident, the signs of a crash only distract.
            brief = item.kind == "crash" and len(told) > 1 and not everything
            yield f"  {safe_text(item.text.partition('. ')[0] + '.' if brief else item.text)}"
    if found.impact:
        yield from ("", "Impact, after the way out")
        if sum(item.measure in _TOTALS for item in found.impact) > 1:
            yield f"  {totals(found.impact)}"
        yield from _table(found.impact if everything else foremost(found.impact, ROWS))
        if not everything and len(found.impact) > ROWS:
            yield f"  … and {len(found.impact) - ROWS:,} more (--all shows them)"
    elif is_harmless(found):
        yield from ("", "Impact, after the way out", f"  {NO_IMPACT}")
    recovers = any(str(step.command).startswith("inspect-db recover ") for step in found.way_out)
    if recovers and (found.impact or is_harmless(found)):
        yield f"  {_RENUMBERED}"
    if first:
        yield from ("", "Before a broker runs here", *_offered(first))
    yield from overdue
    if found.way_out:
        yield from ("", "Way out")
    for number, step in enumerate(found.way_out, 1):
        text = f"{step.text} {step.without}" if step.without else step.text
        yield f"  {number}. {safe_text(text)}"
        if step.command is not None:
            yield Command(f"       {step.command}")


def of_offers(offers: Sequence[Offer], *, everything: bool) -> Iterator[str]:
    """The section with the commands that no script may run unasked, after an empty line."""
    if offers:
        yield from ("", "For you to decide")
    yield from _first_offers(offers, len(offers) if everything else OFFERS)


def of_overdue(offers: Sequence[Offer], advice: str, *, everything: bool) -> Iterator[str]:
    """The section with the topics that have a long overdue segment, after an empty line."""
    if offers:
        yield from ("", _OVERDUE)
        yield from _first_offers(offers, len(offers) if everything else ROWS)
        yield f"  {advice}"


def _first_offers(offers: Sequence[Offer], count: int) -> Iterator[str]:
    yield from _offered(offers[:count])
    if len(offers) > count:
        yield f"  … and {len(offers) - count:,} more (--all shows them)"


def _offered(offers: Sequence[Offer]) -> Iterator[str]:
    for item in offers:
        yield f"  - {safe_text(item.text)}"
        if item.command is not None:
            yield Command(f"      {item.command}")


def reminder(offers: Sequence[Offer]) -> str:
    """One line about the offers, for the end of a page whose beginning has left the screen."""
    kinds = {item.kind for item in offers}
    due = [words for kind, words in _FIRST.items() if kind in kinds]
    said = [f"Before a broker runs here, {' and '.join(due)}."] * bool(due)
    if "overdue_segment" in kinds:
        said.append(f'A broker will delete old records: see "{_OVERDUE}".')
    if "unproven_positions" in kinds:
        said.append('Groups can repeat less: see "For you to decide" before consumers start.')
    elif any(item.copy for item in offers):
        said.append('A copy differs: see "For you to decide".')
    return " ".join(said)


def answer(found: Assessment) -> str:
    """The cost in one line, for the end of a page whose beginning has left the screen."""
    number = _step_for_offsets(found)
    if is_harmless(found) and not number:
        return "As far as the files show, the way out loses and repeats no record."
    said = [totals(found.impact)]
    if is_harmless(found):
        said = ["As far as the files show, the way out loses no record."]
    again = any(item.measure == "read_again" for item in found.impact)
    if again:
        said.append(f"Groups may repeat records{f', more without step {number}' * bool(number)}.")
    elif number:
        said.append(f"Without step {number}, groups repeat records.")
    return " ".join(filter(None, said))


def _step_for_offsets(found: Assessment) -> int | None:
    """The number of the step on which the figures of the groups depend."""
    return next((number for number, step in enumerate(found.way_out, 1) if step.without), None)


def foremost(rows: Sequence[Impact], count: int) -> list[Impact]:
    """The largest figures of each measure in turn, so that no measure is hidden."""
    ranks, seen = {}, dict.fromkeys(MEASURES, 0)
    for at in sorted(range(len(rows)), key=lambda at: -(rows[at].records or 0)):
        ranks[at] = seen[rows[at].measure] = seen[rows[at].measure] + 1
    return [rows[at] for at in sorted(sorted(ranks, key=ranks.__getitem__)[:count])]


def _table(rows: Sequence[Impact]) -> Iterator[str]:
    cells = [(safe_text(subject(it), 2 * _NAME), what(it), figure(it)) for it in rows]
    left, middle, right = (max(display_width(row[at]) for row in cells) for at in range(3))
    for name, measure, number in cells:
        yield f"  {padded(name, min(left, _NAME))}  {measure:<{middle}}  {number:>{right}}"
