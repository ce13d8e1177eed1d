"""The result of a recovery as text. Totals are never cut; details are, to fit one screen."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final

from cursus.formats.display import safe_text
from cursus.formats.terminal import Command, counted, fits_one_screen
from cursus.replay.limited import listed
from inspect_db.recovery.result import Missing, Result
from inspect_db.recovery.route import Beside

_MOST_DETAILS: Final = 3
#: In the text of a step, this precedes a command that a person must adapt.
EXAMPLE: Final = " For example: "


def screen(result: Result) -> list[str]:
    """The lines. If they cannot fit one screen, the last one repeats the answer."""
    # First the notes give way, then the details of one kind after the other, from the last.
    kinds = len(result.missing)
    choices = [(_MOST_DETAILS, kinds, notes) for notes in range(_MOST_DETAILS, -1, -1)]
    choices += [(1, explained, 0) for explained in range(kinds, -1, -1)]
    for choice in choices:
        if fits_one_screen(lines := list(_lines(result, *choice))):
            return lines
    warning = " Some topics are open to everyone, see the top." * bool(result.open_topics)
    warning += " Read the warning at the top." * bool(result.warnings and not warning)
    return [*_lines(result, 1, kinds, 0), f"{_answer(result)}.{warning}"]


def _answer(result: Result) -> str:
    if result.complete:
        return "RECOVERED COMPLETELY"
    if not result.missing:
        return "RECOVERED"
    if any(item.count is not None for item in result.missing):
        return "RECOVERED, BUT SOMETHING IS MISSING"
    return "RECOVERED, BUT SOMETHING MAY BE MISSING"


def _lines(result: Result, details: int, explained: int, notes: int) -> Iterator[str]:
    def near(path: str) -> str:
        return safe_text(os.path.relpath(path, os.path.dirname(result.new_dir)))

    yield from (f"WARNING: {safe_text(text)}." for text in result.warnings)
    if result.expected:
        warning = "Some settings come from a damaged manifest. If they are wrong"
        if result.open_topics:
            names = safe_text(listed(result.open_topics))
            warning = f"OPEN TO EVERYONE: {names}, whose settings are unknown. To protect topics"
        yield f"{warning}, correct {near(result.expected)} and run:"
        yield Command(f"  {result.repeat}")
    yield from (f"CHECK WHO HAS ACCESS: {safe_text(text)}." for text in result.borrowed)
    yield f"{_answer(result)}: {safe_text(result.new_dir)}"
    counts = [counted(result.records, "record")]
    if snapshots := sum(item.snapshots for item in result.topics):
        counts.append(counted(snapshots, "snapshot"))
    counts.append(counted(len(result.topics), "topic"))
    yield f"It has {', '.join(counts)} and {counted(len(result.groups), 'group')}."
    for number, item in enumerate(result.missing):
        yield f"{safe_text(_sentence(item, details if number < explained else 0))}."
    yield "Groups have no offsets. Producer IDs and transactional IDs begin anew."
    yield from (f"Note: {safe_text(text)}." for text in result.notes[:notes])
    rest = len(result.notes[notes:])
    more = f" and {counted(rest, 'more note' if notes else 'note')}" if rest else ""
    report = near(Beside(result.new_dir).report)
    yield f"Details{more}: {report}. Salvage: {near(result.salvage)}."
    for number, step in enumerate(result.steps, 1):
        text, lead, pattern = step.text.partition(EXAMPLE)
        yield f"{number}. {' '.join(filter(None, (text, step.without, lead.strip())))}"
        if command := step.command or pattern:
            yield Command(f"   {command}")


def _sentence(item: Missing, details: int) -> str:
    if not (details and item.details) or item.kind == "settings":
        return item.text
    rest = len(item.details[details:])
    return f"{item.text}: {'; '.join(item.details[:details])}{f' (and {rest:,} more)' * bool(rest)}"
