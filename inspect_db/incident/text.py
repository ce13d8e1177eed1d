"""The incident, the impact and the way out in words, for the terminal and the overview."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from cursus.console.display import safe_text
from cursus.console.terminal import Command, counted, display_width, padded
from inspect_db.check.assessment import Assessment, Impact, Offer, split_sentences

MEASURES: Final[Mapping[str, str]] = {
    "destroyed": "records known to be lost",
    "left_out": "intact records that are not restored",
    "recoverable": "recoverable records",
    "possibly_missing": "records that may be lost",
    "read_again": "records redelivered",
    "never_read": "records missed",
    "missing_versions": "versions missing",
}
NOT_STORED: Final = (
    "This database does not include the causes, the impact or the recovery steps. To get them, "
    "run `inspect-db verdict` of this release on the whole log directory."
)
#: The number of rows that are shown without ``--all``.
ROWS: Final = 8
OFFERS: Final = 4
_EVERY: Final = {
    "read_again": "other groups, if any",
    "never_read": "any group",
    "missing_versions": "any aggregate",
}
#: The measures whose figures add up, with the words for their total.
_TOTALS: Final = {
    "destroyed": "known to be lost",
    "left_out": "intact but not restored",
    "possibly_missing": "may be lost",
    "recoverable": "recoverable",
}
_FIRST: Final = {
    "space": "free some disk space",
    "permissions": "correct the permissions",
    "unfinished_replace": "finish the interrupted `cursus replace`",
}
_OVERDUE: Final = "Overdue segments"
_OPTIONAL: Final = "Optional steps"
_RENUMBERED: Final = "Offsets can change, because a recovery renumbers the records."
_COUNTED: Final = "These figures count application records, without transaction markers."
NO_IMPACT: Final = "No lost or redelivered records detected."
#: Reconciles ``NO_IMPACT`` with a headline that reports missing data.
_DAMAGE_WITHOUT_IMPACT: Final = (
    "Either the missing data is not an application record, or the recovery steps restore it."
)
#: The other file can also belong to an earlier log, so the records may never have existed.
_PER_OTHER_FILES: Final = "missing according to other files"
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
        return f"records {_PER_OTHER_FILES}"
    if item.measure == "destroyed" and item.precision in {"at_most", "unknown"}:
        return "records lost"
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
        if measure == "destroyed" and not low:
            words = "lost"
        elif measure == "possibly_missing" and low and not bounded:
            words = _PER_OTHER_FILES
        elif measure == "possibly_missing":
            low, words = 0, "may also be lost" if parts and bounded else words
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
    found: Assessment,
    *,
    everything: bool,
    first: Sequence[Offer] = (),
    overdue: Iterable[str] = (),
    damaged: bool = False,
) -> Iterator[str]:
    """The sections, each after an empty line. The way out needs the corrections in ``first``.

    The lines in ``overdue`` must be read before the way out starts a broker. ``damaged`` means
    that the headline reports missing data.
    """
    # The notice about another release is the first line of the verdict.
    if told := [item for item in found.incidents if item.kind != "other_release"]:
        yield from ("", "What happened")
        for item in told:
            # Beside a worse incident, the signs of a crash only distract.
            brief = item.kind == "crash" and len(told) > 1 and not everything
            yield f"  {safe_text(item.text.partition('. ')[0] + '.' if brief else item.text)}"
    result_heading = "Expected result of the steps below" if found.way_out else "Expected result"
    if found.impact:
        yield from ("", result_heading)
        if sum(item.measure in _TOTALS for item in found.impact) > 1:
            yield f"  {totals(found.impact)}"
        yield from _table(found.impact if everything else foremost(found.impact, ROWS))
        if not everything and len(found.impact) > ROWS:
            yield f"  … and {len(found.impact) - ROWS:,} more (--all shows them)"
        yield f"  {_COUNTED}"
    elif is_harmless(found):
        yield from ("", result_heading, f"  {NO_IMPACT}")
        if damaged:
            yield f"  {_DAMAGE_WITHOUT_IMPACT}"
    recovers = any(str(step.command).startswith("inspect-db recover ") for step in found.way_out)
    if recovers and (found.impact or is_harmless(found)):
        yield f"  {_RENUMBERED}"
    if first:
        yield from ("", "Before you start a broker here", *_offered(first))
    yield from overdue
    if found.way_out:
        yield from ("", "Recovery steps")
    for number, step in enumerate(found.way_out, 1):
        text = f"{step.text} {step.without}" if step.without else step.text
        yield from _format_step(f"{number}.", text, step.command)


def _format_step(label: str, text: str, command: str | None) -> Iterator[str]:
    """Yield the action, then a line for each condition or warning, and then the command."""
    action, *notes = split_sentences(safe_text(text))
    indent = " " * (len(label) + 3)
    yield f"  {label} {action}"
    yield from (indent + note for note in notes)
    if command is not None:
        yield Command(f"{indent}    {command}")


def of_offers(offers: Sequence[Offer], *, everything: bool) -> Iterator[str]:
    """The section with the commands that no script may run unasked, after an empty line."""
    if offers:
        yield from ("", _OPTIONAL)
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
        yield from _format_step("-", item.text, item.command)


def reminder(offers: Sequence[Offer]) -> str:
    """One line about the offers, for the end of a page whose beginning has left the screen."""
    kinds = {item.kind for item in offers}
    due = [words for kind, words in _FIRST.items() if kind in kinds]
    said = [f"Before you start a broker here, {' and '.join(due)}."] * bool(due)
    if "overdue_segment" in kinds:
        said.append(f'A broker will delete old records: see "{_OVERDUE}".')
    if "unproven_positions" in kinds:
        said.append(
            f'Consumers can reprocess fewer records: see "{_OPTIONAL}" before you start them.'
        )
    elif any(item.copy for item in offers):
        said.append(f'A backup differs from the directory: see "{_OPTIONAL}".')
    return " ".join(said)


def answer(found: Assessment) -> str:
    """The cost in one line, for the end of a page whose beginning has left the screen."""
    number = _step_for_offsets(found)
    if is_harmless(found) and not number:
        return NO_IMPACT
    said = [totals(found.impact)]
    if is_harmless(found):
        said = ["No lost records detected."]
    again = any(item.measure == "read_again" for item in found.impact)
    if again:
        more = f", more if you do not restore offsets (step {number})" if number else ""
        said.append(f"Consumers may reprocess records{more}.")
    elif number:
        said.append(f"Restore offsets (step {number}), or consumers will reprocess records.")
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
