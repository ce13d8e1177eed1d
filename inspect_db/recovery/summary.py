"""Format the report of a recovery for the terminal and for ``NEW_DIR-report.txt``.

To fit one screen, it drops notes and details, but never totals, access warnings or steps.

In the report, ``missing`` has one entry for each kind of loss, the most serious first.
``settings_file`` is the path of a file in which the operator can correct topic settings, and
``rerun_command`` the command that recovers again with it. A ``Command`` is a line that the reader
is meant to copy into a shell.
"""

import os
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from cursus.console.display import safe_text
from cursus.console.name_lists import format_names
from cursus.console.terminal import Command, fits_one_screen, format_quantity
from cursus.formats.metadata import access_risks
from inspect_db.bootstrap.cutover import RecoveryPaths
from inspect_db.check.steps import find_command, format_staying_out, format_step, lay_out
from inspect_db.check.transaction_text import describe_incomplete
from inspect_db.incident.applications import KEEP_LATER_EVENTS
from inspect_db.incident.step_order import OUTDATED_MANIFEST
from inspect_db.incident.text import name_groups_that_miss
from inspect_db.recovery.result import Missing, RecoveryReport

_MOST_DETAILS: Final = 3
#: The kinds of loss that concern records. ``doubtful`` ones may be corrupt, ``left_out`` ones were
#: saved but not restored, and ``differing`` ones have another version in a backup.
_RECORD_KINDS: Final = frozenset(
    {"changed", "lost", "lost_logs", "possibly_lost", "doubtful", "left_out", "differing"}
    | {"unknown_end", "held_back"}
)
#: Groups have lost their exact offsets (``positions``), or whole ``groups`` may be lost.
_OFFSET_KINDS: Final = frozenset({"positions", "groups"})
_METADATA_KINDS: Final = _OFFSET_KINDS | {"settings"}
#: The other kinds are doubts: a group without proven offsets may never have had any.
_CERTAIN_KINDS: Final = frozenset(
    {"changed", "lost", "lost_logs", "doubtful", "left_out", "held_back", "settings"}
)


class _Layout(NamedTuple):
    """How much is shown. Only the first ``detailed_kinds`` kinds of loss get details."""

    detailed_kinds: int
    max_details: int = 1
    max_notes: int = 0


def format_screen(result: RecoveryReport) -> list[str]:
    """Return the lines to print. If they exceed one screen, the last ones repeat the result."""
    # Try ever shorter layouts: first with fewer notes, then with details for fewer kinds of loss.
    kind_count = len(result.missing)
    layouts = [
        _Layout(kind_count, _MOST_DETAILS, max_notes) for max_notes in range(_MOST_DETAILS, -1, -1)
    ]
    layouts += [_Layout(detailed_kinds) for detailed_kinds in range(kind_count, 0, -1)]
    for layout in layouts:
        if fits_one_screen(lines := list(_format_lines(result, layout))):
            return lines
    return [*_format_lines(result, _Layout(kind_count)), *_repeat_result(result)]


def format_losses(missing: Sequence[Missing]) -> Iterator[str]:
    """Yield the losses of a rebuild with all their details, for a decision about them."""
    for item in missing:
        yield f"{safe_text(item.text)}."
        yield from (f"  {safe_text(text)}" for text in item.details)


def format_advice(result: RecoveryReport) -> Iterator[str]:
    """Yield what the operator must know and do once a rebuilt directory is installed."""
    yield from _list_access_warnings(result)
    yield from _list_other_warnings(result)
    yield from (f"Note: {safe_text(text)}." for text in result.caveats)
    yield from map(safe_text, result.advice)


def format_returned(result: RecoveryReport, limit: int | None = None) -> Iterator[str]:
    """Yield the first ``limit`` ranges of records that have come back, with their origins."""
    if shown := result.returned[:limit]:
        yield "These records came back:"
        yield from (f"  {safe_text(text)}" for text in shown)
        if hidden_count := len(result.returned) - len(shown):
            yield f"  … and {format_quantity(hidden_count, 'more range')}, which the report lists"


def format_repair_report(result: RecoveryReport) -> list[str]:
    """Return the report of ``cursus repair``, after which ``new_dir`` no longer exists."""
    return [
        f"REBUILT: {safe_text(result.source)}.",
        *_describe_contents(result),
        *format_losses(result.missing),
        *format_returned(result),
        *format_staying_out(result.stays_out),
        *format_advice(result),
        *(f"Note: {safe_text(text)}." for text in result.notes),
        f"Any readable records that were left out are in {safe_text(result.salvage_dir)}.",
    ]


def _repeat_result(result: RecoveryReport) -> Iterator[str]:
    """Yield the access warnings and the headline again, for the end of a long text."""
    yield from _list_access_warnings(result)
    totals = (f" {item.text}." for item in result.missing if item.kind in _RECORD_KINDS)
    more_above = result.settings_file or result.warnings or result.backup_settings_notes
    warning = " Read the warnings at the top." if more_above else ""
    if result.caveats:
        warning += " Read the note near the top."
    missed = "".join(f" {text}" for text in _name_passed_groups(result))
    yield f"{_choose_headline(result)}.{''.join(totals)}{missed}{warning}"


def _name_passed_groups(result: RecoveryReport) -> Iterator[str]:
    """A directory that has all records does not prove that every group gets them."""
    if result.passed_records:
        yield name_groups_that_miss(item.group for item in result.passed_records)


def _list_access_warnings(result: RecoveryReport) -> Iterator[str]:
    """Yield a warning for each risk that comes from lost or changed topic settings."""
    # A stored report may lack the field ``access``.
    unknown_topics = (name for it in result.missing if it.kind == "settings" for name in it.details)
    risks = result.access or [
        access_risks.Risk(name, "unknown_settings", open=name in result.open_topics)
        for name in unknown_topics
    ]
    yield from (f"{safe_text(text)}." for text in access_risks.format_risk_warnings(risks))
    if result.outdated_settings:
        yield f"WARNING: {OUTDATED_MANIFEST}"


def _list_other_warnings(result: RecoveryReport) -> Iterator[str]:
    for text in result.backup_settings_notes:
        yield f"CHECK WHO HAS ACCESS: {safe_text(text)}."
    yield from (f"WARNING: {safe_text(text)}." for text in result.warnings)


def _choose_headline(result: RecoveryReport) -> str:
    if result.complete:
        return "RECOVERED COMPLETELY"
    if not result.missing:
        return "RECOVERED"
    if all(item.kind == "later_release" for item in result.missing):
        return "RECOVERED, BUT KEEP THE OLD DIRECTORY"
    if all(item.kind == "differing" for item in result.missing):
        return "RECOVERED, BUT RECORDS MAY BE WRONG"
    if all(item.kind == "changed" for item in result.missing):
        return "RECOVERED, BUT RECORDS ARE CORRUPT"
    if all(item.kind in _OFFSET_KINDS for item in result.missing):
        return "RECOVERED, BUT CHECK THE CONSUMER OFFSETS"
    if any(item.kind in _CERTAIN_KINDS for item in result.missing):
        return "RECOVERED, BUT SOMETHING IS MISSING"
    return "RECOVERED, BUT SOMETHING MAY BE MISSING"


def _format_lines(result: RecoveryReport, layout: _Layout) -> Iterator[str]:
    """Yield the warnings, the result, the losses, the notes and the steps."""
    detailed_kinds, max_details, max_notes = layout

    def shorten_path(path: str) -> str:
        return safe_text(os.path.relpath(path, os.path.dirname(result.new_dir)))

    if result.why_offsets_change:
        yield f"OFFSETS CHANGE, because {result.why_offsets_change}."
    yield from _list_access_warnings(result)
    if result.settings_file:
        yield f"To change these settings, correct {shorten_path(result.settings_file)} and run:"
        yield Command(f"  {result.rerun_command}")
    yield from _list_other_warnings(result)
    yield f"{_choose_headline(result)}: {safe_text(result.new_dir)}"
    yield from (f"{text} The records are named below." for text in _name_passed_groups(result))
    yield from _describe_contents(result)
    yield from (f"Note: {safe_text(text)}." for text in result.caveats)
    for number, item in enumerate(result.missing):
        yield f"{safe_text(item.text)}."
        if number < detailed_kinds and _has_new_details(result, item):
            yield from _list_details(item, max_details)
    yield from format_staying_out(result.stays_out)
    yield from map(safe_text, result.advice if result.keeps_offsets else _describe_restart(result))
    yield from (f"Note: {safe_text(text)}." for text in result.notes[:max_notes])
    hidden_count = len(result.notes[max_notes:])
    noun = "more note" if max_notes else "note"
    more = f" with {format_quantity(hidden_count, noun)}" if hidden_count else ""
    report = shorten_path(RecoveryPaths(result.new_dir).report)
    saved = "Records that were left out" if result.keeps_offsets else "Salvaged records"
    yield f"Report{more}: {report}. {saved}: {shorten_path(result.salvage_dir)}."
    if result.aggregates_go_back and any(item.kind == "left_out" for item in result.missing):
        yield KEEP_LATER_EVENTS
    yield from _format_steps(result)


def _describe_contents(result: RecoveryReport) -> Iterator[str]:
    """Count what the new directory has, and what the backups have repaired."""
    counts = [format_quantity(result.records, "application record")]
    if snapshots := sum(item.snapshots for item in result.topics):
        counts.append(format_quantity(snapshots, "snapshot"))
    counts.append(format_quantity(len(result.topics), "topic"))
    yield f"Recovered {', '.join(counts)} and {format_quantity(len(result.groups), 'group')}."
    if result.keeps_offsets:
        yield "Every record keeps its offset."
    if replaced := sum(item.replaced for item in result.differences):
        records = format_quantity(replaced, "damaged record")
        yield f"Replaced {records} from backups. The salvage keeps the old bytes in replaced/."
    if keys := sum(item.keys for item in result.lost_keys if item.restored):
        yield f"Restored {format_quantity(keys, 'key')} of compacted topics from backups."
    if result.missing and all(item.kind in _METADATA_KINDS for item in result.missing):
        yield "No lost records detected."


def _describe_restart(result: RecoveryReport) -> Iterator[str]:
    """Say what a translation means for transactions, groups and producers."""
    if result.missing:
        salvage_dir = os.path.basename(result.salvage_dir)
        yield from describe_incomplete(result.incomplete_transactions, salvage_dir)
    if result.committed_groups:
        yield f"Committed the offsets of {format_names(result.committed_groups)}."
    if result.uncommitted_groups:
        yield (
            f"Did not commit offsets of {format_names(result.uncommitted_groups)}, "
            "because they are not exact, or may skip new records."
        )
    # The step that restores the offsets already says it for its groups.
    if result.groups and not any(step.restores_offsets for step in result.steps):
        if not result.committed_groups:
            yield "Consumer groups start at the first record."
        elif result.uncommitted_groups:
            yield "Without offsets, a group starts at the first record."
    yield "Producer sequence numbers and transaction epochs restart, as on a new broker."


def _has_new_details(result: RecoveryReport, item: Missing) -> bool:
    """Other lines list the topics without settings, and the groups of a translation."""
    return item.kind not in _METADATA_KINDS or (result.keeps_offsets and item.kind == "positions")


def _list_details(item: Missing, limit: int) -> Iterator[str]:
    """Yield an indented line for each of the first ``limit`` details."""
    shown = item.details[:limit]
    hidden_count = len(item.details[limit:])
    more = f" (the report has {format_quantity(hidden_count, 'more detail')})"
    for number, text in enumerate(shown, 1):
        yield f"  {safe_text(text)}{more if hidden_count and number == len(shown) else ''}"


def _format_steps(result: RecoveryReport) -> Iterator[str]:
    """Yield the steps that remain."""
    # A translation has the verdict's steps, of which those before the installation are done. But
    # only the operator knows whether the broker is still stopped.
    steps = result.steps
    done = 0 if result.keeps_offsets else find_command(steps, "cursus replace") or 0
    if done:
        reminder = "Make sure that the broker and applications are stopped."
        yield f"{reminder} Continue with step {done + 1}."
    for number, step in enumerate(steps[done:], done + 1):
        yield from format_step(f"{number}.", lay_out(step))
