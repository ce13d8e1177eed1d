"""The result of a recovery as text. To fit one screen, it cuts details, never totals or access."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final

from cursus.console.display import safe_text
from cursus.console.terminal import Command, counted, fits_one_screen
from cursus.formats.metadata import access_risks
from inspect_db.bootstrap.cutover import BUILT, STOP, Beside
from inspect_db.recovery.result import Missing, Result

_MOST_DETAILS: Final = 3
_OF_RECORDS: Final = frozenset({"lost", "possibly_lost", "doubtful", "left_out", "differing"})
#: Other lines name these topics and groups. Why offsets were lost changes no step.
_WITHOUT_DETAILS: Final = frozenset({"settings", "positions", "groups"})
#: In the text of a step, this precedes a command that a person must adapt.
EXAMPLE: Final = " For example: "


def screen(result: Result) -> list[str]:
    """The lines. If they cannot fit one screen, the last ones repeat what has scrolled away."""
    # First the notes give way, then the details of one kind after the other, from the last.
    kinds = len(result.missing)
    choices = [(_MOST_DETAILS, kinds, notes) for notes in range(_MOST_DETAILS, -1, -1)]
    choices += [(1, explained, 0) for explained in range(kinds, -1, -1)]
    for choice in choices:
        if fits_one_screen(lines := list(_lines(result, *choice))):
            return lines
    return [*_lines(result, 1, kinds, 0), *_summary(result)]


def _summary(result: Result) -> Iterator[str]:
    yield from _about_access(result)
    totals = (f" {item.text}." for item in result.missing if item.kind in _OF_RECORDS)
    more_above = result.expected or result.warnings or result.borrowed
    warning = " Read the warnings at the top." * bool(more_above)
    yield f"{_answer(result)}.{''.join(totals)}{warning}"


def _about_access(result: Result) -> Iterator[str]:
    # Reports of earlier releases have no member ``access``.
    unknown = (name for it in result.missing if it.kind == "settings" for name in it.details)
    risks = result.access or [
        access_risks.Risk(name, "unknown_settings", name in result.open_topics) for name in unknown
    ]
    return (f"{safe_text(text)}." for text in access_risks.warnings(risks))


def _answer(result: Result) -> str:
    if result.complete:
        return "RECOVERED COMPLETELY"
    if not result.missing:
        return "RECOVERED"
    if all(item.kind == "differing" for item in result.missing):
        return "RECOVERED, BUT RECORDS MAY BE WRONG"
    if any(item.count is not None for item in result.missing):
        return "RECOVERED, BUT SOMETHING IS MISSING"
    return "RECOVERED, BUT SOMETHING MAY BE MISSING"


def _lines(result: Result, details: int, explained: int, notes: int) -> Iterator[str]:
    def near(path: str) -> str:
        return safe_text(os.path.relpath(path, os.path.dirname(result.new_dir)))

    yield from _about_access(result)
    if result.expected:
        yield f"To change these settings, correct {near(result.expected)} and run:"
        yield Command(f"  {result.repeat}")
    yield from (f"CHECK WHO HAS ACCESS: {safe_text(text)}." for text in result.borrowed)
    yield from (f"WARNING: {safe_text(text)}." for text in result.warnings)
    yield f"{_answer(result)}: {safe_text(result.new_dir)}"
    counts = [counted(result.records, "record")]
    if snapshots := sum(item.snapshots for item in result.topics):
        counts.append(counted(snapshots, "snapshot"))
    counts.append(counted(len(result.topics), "topic"))
    yield f"It has {', '.join(counts)} and {counted(len(result.groups), 'group')}."
    if replaced := sum(item.replaced for item in result.differences):
        records = counted(replaced, "damaged record")
        yield f"Backups have replaced {records}; see the salvage's folder replaced."
    if keys := sum(item.keys for item in result.lost_keys if item.restored):
        yield f"Backups have brought back {counted(keys, 'lost key')}."
    for number, item in enumerate(result.missing):
        yield f"{safe_text(_sentence(item, details if number < explained else 0))}."
    # The owner's step says the same about the groups.
    groups = "Groups have no offsets. " * (not any(step.owner for step in result.steps))
    yield f"{groups}Producer and transactional IDs begin anew."
    yield from (f"Note: {safe_text(text)}." for text in result.notes[:notes])
    rest = len(result.notes[notes:])
    more = f" and {counted(rest, 'more note' if notes else 'note')}" if rest else ""
    report = near(Beside(result.new_dir).report)
    yield f"Details{more}: {report}. Salvage: {near(result.salvage)}."
    # The source was not in use. Only the operator knows whether that will last.
    done = 2 if result.steps[:2] == (STOP, BUILT) else 0
    if done:
        yield "1-2. Done, if applications and broker are stopped."
    for number, step in enumerate(result.steps[done:], done + 1):
        text, lead, pattern = step.text.partition(EXAMPLE)
        yield f"{number}. {' '.join(filter(None, (text, step.without, lead.strip())))}"
        if command := step.command or pattern:
            yield Command(f"   {command}")


def _sentence(item: Missing, details: int) -> str:
    if not (details and item.details) or item.kind in _WITHOUT_DETAILS:
        return item.text
    rest = len(item.details[details:])
    return f"{item.text}: {'; '.join(item.details[:details])}{f' (and {rest:,} more)' * bool(rest)}"
