"""Format an assessment as text, for ``inspect-db verdict`` and the browser's overview page.

An assessment has the incidents (what happened), the impact (one figure per row, such as the lost
records of a partition) and the recovery steps. An ``Offer`` is an optional step.

A row's ``measure`` says what it counts, and its ``precision`` is ``exact``, ``at_most``,
``at_least`` or ``unknown``. ``everything`` is the option ``--all``. A ``Command`` is a line that
the reader is meant to copy into a shell.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from cursus.console.display import safe_text, shorten
from cursus.console.name_lists import MAX_NAMES, format_names, join_first, join_with_and
from cursus.console.terminal import display_width, format_quantity, pad_to_width
from inspect_db.check.assessment import Assessment, Impact, Offer, Step
from inspect_db.check.steps import (
    StepLayout,
    find_command,
    format_step,
    lay_out,
)
from inspect_db.check.transaction_text import describe_incomplete, summarize_incomplete

MEASURES: Final[Mapping[str, str]] = {
    "destroyed": "records known to be lost",
    "changed": "corrupt records that are left out",
    "left_out": "intact records that are not restored",
    "recoverable": "recoverable records",
    "possibly_missing": "records that may be lost",
    "read_again": "records redelivered",
    "never_read": "records possibly missed",
    "missing_versions": "versions missing",
}
NOT_STORED: Final = (
    "This database does not include the causes, the impact or the recovery steps. To get them, "
    "run `inspect-db verdict` of this release on the whole log directory."
)
#: The numbers of rows and of optional steps that are shown without ``--all``.
ROWS: Final = 8
OFFERS: Final = 4
_DEFAULT_SUBJECTS: Final = {
    "read_again": "other groups, if any",
    "never_read": "any group",
    "missing_versions": "any aggregate",
}
#: The measures whose figures add up, with the words for their total.
_TOTALS: Final = {
    "destroyed": "known to be lost",
    "changed": "corrupt and left out",
    "left_out": "intact but not restored",
    "possibly_missing": "may be lost",
    "recoverable": "recoverable",
}
_HOST_FIXES: Final = {
    "space": "free some disk space",
    "permissions": "correct the permissions or the mount",
    "unfinished_replace": "finish the interrupted `cursus replace`",
}
_OVERDUE: Final = "Overdue segments"
_OPTIONAL: Final = "Optional steps"
_RENUMBERED: Final = "Offsets can change, because this recovery renumbers the records."
_COUNTED: Final = "These figures count application records, without transaction markers."
_LOST_GROUPS: Final = (
    "If a whole group is lost, its consumers read their topics from the beginning."
)
NO_IMPACT: Final = "No lost or redelivered records detected."
#: Reconciles ``NO_IMPACT`` with a headline that reports missing data.
_DAMAGE_WITHOUT_IMPACT: Final = (
    "Either the missing data is not an application record, or the recovery steps restore it."
)
#: For records that only a file other than the log implies, such as an index. That file may belong
#: to an earlier log, so the records may never have existed in this one.
_PER_OTHER_FILES: Final = "missing according to other files"
_NAME_WIDTH: Final = 60


def format_subject(item: Impact) -> str:
    """Return the partition, group or aggregate that a figure is about, without escaping it."""
    where = item.topic if item.partition is None else f"{item.topic}/{item.partition}"
    if item.aggregate is not None:
        return f"aggregate {item.aggregate} in {where}"
    if item.group is not None:
        return f"group {item.group} on {where}"
    return where or _DEFAULT_SUBJECTS.get(item.measure, "any partition")


def format_measure(item: Impact) -> str:
    """Return the label that says what a figure counts."""
    if (item.measure, item.precision) == ("possibly_missing", "at_least"):
        return f"records {_PER_OTHER_FILES}"
    if item.measure == "destroyed" and item.precision in {"at_most", "unknown"}:
        return "records lost"
    return MEASURES[item.measure]


def is_redundant(item: Impact, rows: Sequence[Impact]) -> bool:
    """Does a possible loss of unknown size only repeat another row about the same partition?"""
    return (item.measure, item.precision) == ("possibly_missing", "unknown") and any(
        (other.measure, other.precision) == ("destroyed", "unknown")
        and (other.topic, other.partition) == (item.topic, item.partition)
        for other in rows
    )


def format_totals(rows: Sequence[Impact]) -> str:
    """Return a sentence that sums the figures of all partitions, or ``""`` if there are none.

    For example, exactly 10 and at most 5 ``destroyed`` records, and at most 3 ``possibly_missing``
    ones, give "In total: 10 to 15 records known to be lost; at most 3 records may also be lost."
    """
    parts: list[str] = []
    is_destroyed_unknown = False
    for measure, words in _TOTALS.items():
        if not (figures := [item for item in rows if item.measure == measure]):
            continue
        # The total lies between ``low`` and ``high``, but ``high`` is valid only if ``bounded``.
        bounded = all(item.precision in {"exact", "at_most"} for item in figures)
        high = sum(item.records or 0 for item in figures)
        low = sum(item.records or 0 for item in figures if item.precision in {"exact", "at_least"})
        # Choose words that claim no more than the bounds do: "known to be lost" needs a minimum
        # above 0, and a possible loss states its minimum only if it has no maximum.
        if measure == "destroyed" and not low:
            words = "lost"
            is_destroyed_unknown = not bounded
        elif measure == "possibly_missing" and low and not bounded:
            words = _PER_OTHER_FILES
        elif measure == "possibly_missing":
            low = 0
            if parts and bounded:
                words = "may also be lost"
        number = _format_record_range(low, high, bounded=bounded)
        if measure == "possibly_missing" and not bounded and parts:
            if not low and is_destroyed_unknown:
                continue  # a second unknown number adds nothing
            # The open-ended figure comes first, or readers would take the other for the whole loss.
            parts = [f"{number} {words}", f"in addition, {parts[0]}", *parts[1:]]
        else:
            parts.append(f"{number} {words}")
    return f"In total: {'; '.join(parts)}." if parts else ""


def _format_record_range(low: int, high: int, *, bounded: bool) -> str:
    if not bounded:
        return (
            f"at least {format_quantity(low, 'record')}" if low else "an unknown number of records"
        )
    records = format_quantity(high, "record")
    if low == high:
        return records
    return f"{low:,} to {records}" if low else f"at most {records}"


def is_harmless(assessment: Assessment) -> bool:
    """Is there an incident whose impact was computed, and found to be empty?"""
    kinds = {item.kind for item in assessment.incidents}
    # For these kinds of incident, an empty impact does not show that nothing was lost.
    uncounted = {"unknown", "other_release", "unfinished_replace", "permissions"}
    return bool(kinds) and not assessment.impact and not kinds & uncounted


def format_figure(item: Impact) -> str:
    """Format a number with its precision, such as ``at most 1,020``."""
    if item.records is None:
        return "unknown"
    bound = "" if item.precision == "exact" else f"{item.precision.replace('_', ' ')} "
    return f"{bound}{item.records:,}"


def recovers(assessment: Assessment) -> bool:
    """Do the steps build a new directory with ``inspect-db recover``, and install it?"""
    return all(
        find_command(assessment.way_out, program) is not None
        for program in ("inspect-db recover", "cursus replace")
    )


def repairs(assessment: Assessment) -> bool:
    """Do the steps run ``cursus repair``?"""
    return find_command(assessment.way_out, "cursus repair") is not None


def has_full_procedure(assessment: Assessment) -> bool:
    """Do the steps lead from a loss or from damage to a running broker?

    Only such a verdict is long, and only its reader can do without the findings.
    """
    kinds = {item.kind for item in assessment.incidents}
    starts = find_command(assessment.way_out, "systemctl start") is not None
    is_serious = bool(assessment.impact) or recovers(assessment) or repairs(assessment)
    return starts and is_serious and "other_release" not in kinds


def format_assessment(
    assessment: Assessment,
    *,
    everything: bool,
    host_fixes: Sequence[Offer] = (),
    before_steps: Iterable[str] = (),
    damaged: bool = False,
    notes: Sequence[str] = (),
    hides_findings: bool = False,
) -> Iterator[str]:
    """Yield the sections of an assessment, each after an empty line.

    ``host_fixes`` are problems of the machine that must be fixed before the recovery steps.
    ``before_steps`` are further lines that the reader must see before a step starts a broker.
    ``damaged`` means that the headline reports missing data. ``notes`` follow the figures of the
    impact.
    """
    yield from _format_incidents(assessment, everything=everything, hides_findings=hides_findings)
    if assessment.impact or notes or is_harmless(assessment):
        yield ""
        yield ("Expected result of the steps below" if assessment.way_out else "Expected result")
    if assessment.impact:
        yield from _format_impact(assessment, everything=everything)
    elif is_harmless(assessment):
        yield from _format_no_impact(assessment, damaged=damaged)
    yield from (f"  {note}" for note in notes)
    if host_fixes:
        yield from ("", "Before you start a broker here", *_format_each_offer(host_fixes, {}))
    yield from before_steps
    if assessment.way_out:
        yield from ("", "Recovery steps")
    for number, step in enumerate(assessment.way_out, 1):
        yield from _format_step(f"{number}.", step)


def _format_incidents(
    assessment: Assessment, *, everything: bool, hides_findings: bool
) -> Iterator[str]:
    # The notice about another release is the first line of the verdict.
    if incidents := [item for item in assessment.incidents if item.kind != "other_release"]:
        yield ""
        yield "What happened (--all has the details)" if hides_findings else "What happened"
        for item in incidents:
            # Beside a worse incident, the signs of a crash only distract.
            brief = item.kind == "crash" and len(incidents) > 1 and not everything
            first_sentence, _, _ = item.text.partition(". ")
            yield "  " + safe_text(f"{first_sentence}." if brief else item.text)


def _format_impact(assessment: Assessment, *, everything: bool) -> Iterator[str]:
    rows = [item for item in assessment.impact if not is_redundant(item, assessment.impact)]
    shown, sentences = (rows, []) if everything else _select_figures(rows, assessment)
    is_cut = not everything and len(shown) > ROWS
    # The reader can add up a short table, and the last line of a long verdict has the total too.
    if (everything or is_cut) and sum(item.measure in _TOTALS for item in rows) > 1:
        yield f"  {format_totals(rows)}"
    if shown:
        yield from _format_table(pick_largest_impacts(shown, ROWS) if is_cut else shown)
    if is_cut:
        yield f"  … and {len(shown) - ROWS:,} more (--all shows them)"
    if everything:
        sentences.append(_COUNTED)
    sentences += describe_incomplete(
        assessment.incomplete_transactions, salvage_dir=None, everything=everything
    )
    # Otherwise the step for the applications says what follows from new offsets.
    if everything and recovers(assessment):
        sentences.append(_RENUMBERED)
    yield from (f"  {safe_text(sentence)}" for sentence in sentences)


def _select_figures(
    rows: Sequence[Impact], assessment: Assessment
) -> tuple[list[Impact], list[str]]:
    """Return the rows that tell the reader something, and sentences that replace the others."""
    shown, sentences = list(rows), []
    if any(it.is_loss and it.precision in {"unknown", "at_least"} for it in rows):
        # If a loss has no bound, it goes without saying that what consumers miss has none.
        shown = [it for it in shown if it.measure in _TOTALS or it.precision != "unknown"]
    if recovers(assessment) or repairs(assessment):
        # The step for the applications names the aggregates, with their versions.
        shown = [it for it in shown if it.measure != "missing_versions"]
    suspected = [it for it in shown if (it.measure, it.records) == ("possibly_missing", None)]
    if len(suspected) > 1 or any(it.topic is None for it in suspected):
        shown = [it for it in shown if it not in suspected]
        has_other_rows = any(it.measure in _TOTALS for it in shown)
        sentences.append(_describe_suspected(suspected, has_other_rows=has_other_rows))
    # No file shows such a group, so its figure is just the size of all logs.
    lost_groups = [it for it in shown if (it.measure, it.group) == ("read_again", None)]
    has_offsets_step = _find_offsets_step(assessment) is not None
    if lost_groups and (has_offsets_step or recovers(assessment) or repairs(assessment)):
        shown = [it for it in shown if it not in lost_groups]
        sentences.append(_LOST_GROUPS)
    return shown, sentences


def _describe_suspected(rows: Sequence[Impact], *, has_other_rows: bool) -> str:
    """Say in one sentence which partitions may have lost an unknown number of records."""
    names = [shorten(format_subject(item)) for item in rows if item.topic]
    places = join_first(names) if len(names) > MAX_NAMES else join_with_and(names)
    if any(item.topic is None for item in rows):
        anywhere = "any other partition" if places or has_other_rows else "any partition"
        places = f"{places}, or in {anywhere}" if places else anywhere
    return f"An unknown number of records may be lost in {places}."


def _format_no_impact(assessment: Assessment, *, damaged: bool) -> Iterator[str]:
    yield f"  {NO_IMPACT}"
    if damaged:
        yield f"  {_DAMAGE_WITHOUT_IMPACT}"
    if recovers(assessment):
        yield f"  {_RENUMBERED}"


def _format_step(label: str, step: Step) -> Iterator[str]:
    sentences, command = lay_out(step)
    layout = StepLayout(list(map(safe_text, sentences)), command)
    return format_step(f"  {label}", layout, command_indent=4)


def format_offers(
    offers: Sequence[Offer], footnotes: Mapping[Offer, str], *, everything: bool
) -> Iterator[str]:
    """Yield the section with the optional steps, after an empty line."""
    if offers:
        yield from ("", _OPTIONAL)
    yield from _format_first_offers(offers, len(offers) if everything else OFFERS, footnotes)


def format_overdue(offers: Sequence[Offer], advice: str, *, everything: bool) -> Iterator[str]:
    """Yield the section about segments that retention will soon delete, after an empty line."""
    if offers:
        yield from ("", _OVERDUE)
        yield from _format_first_offers(offers, len(offers) if everything else ROWS, {})
        yield f"  {advice}"


def _format_first_offers(
    offers: Sequence[Offer], count: int, footnotes: Mapping[Offer, str]
) -> Iterator[str]:
    yield from _format_each_offer(offers[:count], footnotes)
    if len(offers) > count:
        yield f"  … and {len(offers) - count:,} more (--all shows them)"


def _format_each_offer(offers: Sequence[Offer], footnotes: Mapping[Offer, str]) -> Iterator[str]:
    for item in offers:
        yield from _format_step("-", Step(item.text, item.command))
        if item in footnotes:
            yield f"    {safe_text(footnotes[item])}"


def format_reminder(offers: Sequence[Offer]) -> str:
    """Return one line that points to the optional steps, for the end of a long report."""
    kinds = {item.kind for item in offers}
    fixes = [words for kind, words in _HOST_FIXES.items() if kind in kinds]
    sentences = [f"Before you start a broker here, {' and '.join(fixes)}."] if fixes else []
    if "overdue_segment" in kinds:
        sentences.append(f'A broker will delete old records: see "{_OVERDUE}".')
    if "unproven_positions" in kinds:
        sentences.append(
            f'Consumers can reprocess fewer records: see "{_OPTIONAL}" before you start them.'
        )
    elif any(item.backup_path for item in offers):
        sentences.append(f'A backup differs from the directory: see "{_OPTIONAL}".')
    return " ".join(sentences)


def summarize_impact(assessment: Assessment) -> str:
    """Return the impact in one line, for the end of a long report."""
    offsets_step = _find_offsets_step(assessment)
    if is_harmless(assessment) and not offsets_step:
        return NO_IMPACT
    sentences = [
        format_totals(assessment.impact),
        summarize_incomplete(assessment.incomplete_transactions),
    ]
    if is_harmless(assessment):
        sentences = ["No lost records detected."]
    missing = [it.group for it in assessment.impact if it.measure == "never_read" and it.group]
    if missing:
        sentences.append(name_groups_that_miss(missing))
    has_redeliveries = any(item.measure == "read_again" for item in assessment.impact)
    if has_redeliveries:
        more = f", more if you do not restore offsets (step {offsets_step})" if offsets_step else ""
        sentences.append(f"Consumers may reprocess records{more}.")
    elif offsets_step:
        sentences.append(
            f"Restore offsets (step {offsets_step}), or consumers will reprocess records."
        )
    return " ".join(filter(None, sentences))


def name_groups_that_miss(groups: Iterable[str]) -> str:
    """Return a sentence with the escaped names of groups that may never get some records."""
    names = sorted(set(groups))
    noun = "Groups" if len(names) > 1 else "Group"
    return f"{noun} {safe_text(format_names(names))} may miss records."


def _find_offsets_step(assessment: Assessment) -> int | None:
    """Return the number of the step that restores the consumer offsets, if there is one."""
    # Only that step says what happens if it is skipped.
    return next(
        (number for number, step in enumerate(assessment.way_out, 1) if step.if_skipped),
        None,
    )


def pick_largest_impacts(rows: Sequence[Impact], count: int) -> list[Impact]:
    """Pick ``count`` rows, taking the largest of each measure in turn so that none is hidden."""
    # A row's rank is its place within its measure: 1 for the largest figure.
    ranks = {}
    count_by_measure = dict.fromkeys(MEASURES, 0)
    for index in sorted(range(len(rows)), key=lambda index: -(rows[index].records or 0)):
        measure = rows[index].measure
        count_by_measure[measure] += 1
        ranks[index] = count_by_measure[measure]
    best_ranked = sorted(ranks, key=lambda index: ranks[index])[:count]
    return [rows[index] for index in sorted(best_ranked)]


def _format_table(rows: Sequence[Impact]) -> Iterator[str]:
    cells = [
        (
            safe_text(format_subject(item), 2 * _NAME_WIDTH),
            format_measure(item),
            format_figure(item),
        )
        for item in rows
    ]
    name_width, measure_width, number_width = (
        max(display_width(row[column]) for row in cells) for column in range(3)
    )
    name_width = min(name_width, _NAME_WIDTH)
    for name, measure, number in cells:
        yield (
            f"  {pad_to_width(name, name_width)}  "
            f"{measure:<{measure_width}}  {number:>{number_width}}"
        )
