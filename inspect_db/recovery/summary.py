"""The result of a recovery as text. To fit one screen, it cuts details, never totals or access."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import Final

from cursus.console.display import safe_text
from cursus.console.terminal import Command, counted, fits_one_screen
from cursus.formats.metadata import access_risks
from inspect_db.bootstrap.cutover import BUILT, STOP, Beside
from inspect_db.check.assessment import Step, split_sentences
from inspect_db.recovery.result import Missing, Result

_MOST_DETAILS: Final = 3
_OF_RECORDS: Final = frozenset({"lost", "possibly_lost", "doubtful", "left_out", "differing"})
_OF_OFFSETS: Final = frozenset({"positions", "groups"})
_NOT_OF_RECORDS: Final = _OF_OFFSETS | {"settings"}
#: In the text of a step, this precedes a command that a person must adapt.
EXAMPLE: Final = " For example: "


def screen(result: Result) -> list[str]:
    """The lines. If they cannot fit one screen, the last ones repeat what has scrolled away."""
    # First the notes give way, then the details of one kind after the other, except the worst.
    kinds = len(result.missing)
    choices = [(_MOST_DETAILS, kinds, notes) for notes in range(_MOST_DETAILS, -1, -1)]
    choices += [(1, explained, 0) for explained in range(kinds, 0, -1)]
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
    if all(item.kind in _OF_OFFSETS for item in result.missing):
        return "RECOVERED, BUT CHECK THE CONSUMER OFFSETS"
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
    yield from _describe_contents(result)
    for number, item in enumerate(result.missing):
        yield f"{safe_text(item.text)}."
        if number < explained:
            yield from _list_details(item, details)
    # Otherwise the step that restores the offsets says where the groups start.
    if result.groups and not any(step.owner for step in result.steps):
        yield "Consumer groups start at the first record."
    yield "Producer sequence numbers and transaction epochs restart, as on a new broker."
    yield from (f"Note: {safe_text(text)}." for text in result.notes[:notes])
    rest = len(result.notes[notes:])
    more = f" with {counted(rest, 'more note' if notes else 'note')}" if rest else ""
    report = near(Beside(result.new_dir).report)
    yield f"Report{more}: {report}. Salvaged records: {near(result.salvage)}."
    yield from _format_steps(result.steps)


def _describe_contents(result: Result) -> Iterator[str]:
    """Count what the new directory has, and what the backups have repaired."""
    counts = [counted(result.records, "application record")]
    if snapshots := sum(item.snapshots for item in result.topics):
        counts.append(counted(snapshots, "snapshot"))
    counts.append(counted(len(result.topics), "topic"))
    yield f"Recovered {', '.join(counts)} and {counted(len(result.groups), 'group')}."
    if replaced := sum(item.replaced for item in result.differences):
        records = counted(replaced, "damaged record")
        yield f"Replaced {records} from backups. The salvage keeps the old bytes in replaced/."
    if keys := sum(item.keys for item in result.lost_keys if item.restored):
        yield f"Restored {counted(keys, 'key')} of compacted topics from backups."
    if result.missing and all(item.kind in _NOT_OF_RECORDS for item in result.missing):
        yield "No lost records detected."


def _list_details(item: Missing, limit: int) -> Iterator[str]:
    """Yield an indented line for each of the first ``limit`` details."""
    if item.kind in _NOT_OF_RECORDS:
        return  # other lines list these topics and groups, and the reasons change no step
    shown, rest = item.details[:limit], len(item.details[limit:])
    for number, text in enumerate(shown, 1):
        more = f" (and {rest:,} more)" if rest and number == len(shown) else ""
        yield f"  {safe_text(text)}{more}"


def _format_steps(steps: Sequence[Step]) -> Iterator[str]:
    """Yield each step's action, then a line for each condition or warning, then its command."""
    # The source was not in use. Only the operator knows whether that is still so.
    done = 2 if tuple(steps[:2]) == (STOP, BUILT) else 0
    if done:
        yield "Make sure that the broker and applications are stopped. Continue with step 3."
    for number, step in enumerate(steps[done:], done + 1):
        text, lead, example = step.text.partition(EXAMPLE)
        action, *warnings = split_sentences(text)
        yield f"{number}. {action}"
        yield from (f"   {line}" for line in (*warnings, step.without, lead.strip()) if line)
        if command := step.command or example:
            yield Command(f"   {command}")
