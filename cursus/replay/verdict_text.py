"""Format the verdict as text.

The report begins with the verdict and its first cause, including the position, the loss and the
advice. After that, it lists the five steps and all other findings. Names from the log directory are
shown with escapes for invisible characters.

A broker that refuses to start logs the whole report, :func:`format_report`. ``inspect-db verdict``
uses the parts: :func:`format_opening`, then its own recovery advice, and then the short
:func:`summarize_findings` or, with ``--all`` (``everything``), :func:`format_details`.

The *verdict* says whether a broker starts. A *finding* is a reported problem, and its ``action`` is
the advice for the operator. ``result.actions`` are different: they are the changes that a broker
would make at startup.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Protocol

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import STEP_NAMES, Finding, Lost
from cursus.console.display import safe_text
from cursus.console.name_lists import join_first
from cursus.console.terminal import format_quantity, format_range
from cursus.formats import timestamps
from cursus.replay import partial
from cursus.replay.changed_records import RECORD_CHANGED
from cursus.replay.later_start import erases_records
from cursus.replay.losses import SIGN_CODES, find_signs_of_loss
from cursus.replay.openings import Action
from cursus.replay.release import WRITER, WRITER_NOTE, Release, is_only_about_format
from cursus.replay.verdicts import StepOutcome, Verdict, may_stop_startup, with_possible_loss

#: Maximum length of a message, in characters. Names from the log directory can be very long.
MAX_MESSAGE_LENGTH: Final = 400
#: Maximum number of findings with the same code that are shown without ``--all``.
_MAX_SHOWN_PER_CODE: Final = 3
#: Maximum number of lines of :func:`summarize_findings`, unless more kinds of findings prevent
#: startup.
_MAX_SUMMARY_LINES: Final = 4
HEADLINES: Final[Mapping[str, tuple[str, str]]] = {
    "starts_clean": ("STARTS CLEAN", "a broker starts on this directory."),
    "starts_with_repairs": (
        "STARTS WITH REPAIRS",
        "a broker starts, but first removes an unfinished record or lowers a high watermark.",
    ),
    "starts_with_damage": (
        "STARTS WITH DAMAGE",
        "a broker starts, but data that was here before is missing.",
    ),
    "undetermined": (
        "UNDETERMINED",
        "this command may not read a file that a broker needs, or the file kept changing.",
    ),
    "refuses": ("REFUSES", "a broker does not start on this directory."),
}
EMPTY: Final = (
    "STARTS CLEAN (EMPTY)",
    "a broker starts with nothing, because this directory has no manifest and no topics.",
)
DOUBTFUL: Final = (
    "STARTS, BUT DATA MAY BE MISSING",
    "a broker starts, but some files point to data that it will not serve.",
)
CHANGED: Final = (
    "STARTS WITH DAMAGE",
    "a broker starts, but does not serve corrupt records.",
)
_LEAVES_GAP: Final = (
    "STARTS WITH DAMAGE",
    "a broker starts, but a log has lost records at its end, so new records follow a gap.",
)
ERASES: Final = (
    "STARTS, BUT ERASES RECORDS",
    "a broker would erase records that are still in the files, so do not start it yet.",
)
_REFUSES_AND_ERASES: Final = (
    "REFUSES",
    "a broker does not start on this directory, and trying can erase records that are still there.",
)
_UNKNOWN_TO_US: Final = (
    "UNDETERMINED",
    "it is unknown whether a broker starts, because a file is unreadable or has unknown content.",
)
#: The code of a record whose transaction has no marker, and is not going to get one.
LOST_MARKER: Final = "txn_record_unresolved"
PARTIAL: Final = ("UNDETERMINED", "the evidence is only a part of a log directory.")
# Codes which say that the input is only a part of a log directory.
_PARTIAL_INPUT_CODES: Final = frozenset({partial.ONE_TOPIC, partial.REPORTS, partial.INCREMENTAL})
#: The codes of the findings that :func:`headline` needs beside the first cause and the losses.
HEADLINE_CODES: Final = SIGN_CODES | _PARTIAL_INPUT_CODES | {RECORD_CHANGED, WRITER_NOTE}
STEP_TITLES: Final = {step: name.replace("_", " ") for step, name in STEP_NAMES.items()}
_OUTCOMES: Final[Mapping[str, str]] = {
    "passed": "passed",
    "repairs": "repairs",
    "refuses": "REFUSES",
    "not_reached": "not reached",
}
_SEVERITIES: Final = ("error", "warning", "info")


class CheckResult(Protocol):
    """The result of a startup check, from a plan or from a database."""

    @property
    def log_dir(self) -> str: ...
    @property
    def in_use(self) -> bool | None: ...
    @property
    def as_of(self) -> int: ...
    @property
    def verdict(self) -> Verdict: ...
    @property
    def steps(self) -> tuple[StepOutcome, ...]: ...
    @property
    def actions(self) -> tuple[Action, ...]: ...
    @property
    def findings(self) -> tuple[Finding, ...]: ...
    @property
    def holds_nothing(self) -> bool: ...
    @property
    def first_cause(self) -> Finding | None: ...


# -- words ------------------------------------------------------------------------------


def headline(verdict: Verdict, findings: Sequence[Finding]) -> tuple[str, str]:
    """Return the verdict in capitals, and the sentence that explains it.

    The sentence names the broker, if the verdict answers for a later upstream release.
    """
    title, sentence = choose_headline(verdict, findings)
    if not Release.of(findings).is_judged_by_writer:
        return title, sentence
    if (title, sentence) == HEADLINES["undetermined"]:
        title, sentence = _UNKNOWN_TO_US
    return title, sentence.replace("a broker", WRITER)


def choose_headline(verdict: Verdict, findings: Sequence[Finding]) -> tuple[str, str]:
    """Return one of the constants above. Damage gets ``DOUBTFUL`` if no finding proves it."""
    if any(item.code in _PARTIAL_INPUT_CODES for item in findings):
        return PARTIAL
    if any(map(erases_records, findings)):
        return _REFUSES_AND_ERASES if verdict == "refuses" else ERASES
    if find_signs_of_loss(findings):
        verdict = with_possible_loss(verdict)
    if verdict != "starts_with_damage":
        return HEADLINES[verdict]
    if any(it.effect == "data_missing" for it in findings):
        return CHANGED if any(it.code == RECORD_CHANGED for it in findings) else HEADLINES[verdict]
    return _LEAVES_GAP if any("continues_at" in it.detail for it in findings) else DOUBTFUL


def describe_keeping(topic: str) -> str:
    """Say what follows from ``cursus keep-record`` in this topic."""
    if topic == layout.INTERNAL_TOPIC:
        return (
            "The broker will trust the corrupt bytes, so a group may skip or reprocess records. "
            "Check the groups with `cursus offset get` before you start their consumers."
        )
    return "Consumers will get the corrupt bytes, without a warning."


def format_location(item: Finding, *, length: bool = True) -> str:
    """Return the path and position of a finding as safe text."""
    where = safe_text(item.path) or "the log directory"
    if item.position is not None:
        where += f" at byte {item.position}"
    if length and item.position is not None and item.length:
        where += f", {format_quantity(item.length, 'byte')}"
    return where


def describe_lost_data(lost: Lost | None) -> str:
    """Describe the lost data. The result is empty if the loss is unknown."""
    if lost is None:
        return ""
    first, last = lost.first_offset, lost.last_offset
    parts = []
    if lost.records:
        parts.append(format_quantity(lost.records, "record"))
    elif lost.bytes is not None and last is None:
        parts.append(format_quantity(lost.bytes, "byte"))
    if first is not None and last is not None and first <= last:
        parts.append(format_range("offset", first, last))
    elif first is not None:
        parts.append(f"from offset {first} on")
    return ", ".join(parts)


# -- the report -------------------------------------------------------------------------


def format_report(
    result: CheckResult, *, everything: bool = False, holds_lock: bool = False
) -> Iterator[str]:
    """Yield the lines of the whole report. With ``holds_lock``, omit who uses the directory."""
    yield from format_opening(result, holds_lock=holds_lock)
    yield from format_details(result, everything=everything)


def format_opening(
    result: CheckResult,
    *,
    is_brief: bool = False,
    holds_lock: bool = False,
) -> Iterator[str]:
    """Return the first lines of the report: the headline and the directory."""
    # There is a notice if an older or a later release wrote the directory.
    release = Release.of(result.findings)
    if release.notice and not release.is_judged_by_writer:
        yield safe_text(release.notice)
        yield ""
    yield format_headline(result)
    yield from _announce_blocked_consumers(result)
    if release.is_judged_by_writer:
        yield safe_text(release.notice)
    yield ""
    # The time of the check, rounded down to a whole second.
    second = result.as_of - result.as_of % timestamps.SECOND
    log_dir = safe_text(result.log_dir)
    checked = f"checked as of {timestamps.format_rfc3339(second)}"
    if not holds_lock:
        checked += f"; {_describe_use(result.in_use)}"
    yield from [f"  {log_dir}, {checked}"] if is_brief else [f"  {log_dir}", f"  {checked}"]


def _announce_blocked_consumers(result: CheckResult) -> Iterator[str]:
    """Yield a line if a transaction that no broker will finish holds the last stable offset."""
    # A running broker may have written the marker since it was looked for. So a directory in use
    # gets the line only beside another sign of a loss.
    if result.verdict == "refuses" or (result.in_use and result.verdict != "starts_with_damage"):
        return
    offsets: dict[str, int] = {}
    contradicted = set()
    for item in result.findings:
        if item.code == LOST_MARKER and "offset" in item.detail:
            name = f"{item.detail['topic']}/{item.detail['partition']}"
            offset = int(str(item.detail["offset"]))
            offsets[name] = min(offset, offsets.get(name, offset))
        elif item.code == "txn_marker_decision_conflict":
            log = layout.classify(tuple(item.path.split("/")), directory=False)
            contradicted.add(f"{log.topic}/{log.partition}")
    places = [f"{name} at offset {offset}" for name, offset in sorted(offsets.items())]
    places += sorted(contradicted.difference(offsets))
    has_changed = any(item.code == RECORD_CHANGED for item in result.findings)
    faults = [
        *(["cannot be matched" if has_changed else "is lost"] if offsets else []),
        *(["contradicts the journal"] if contradicted else []),
    ]
    if places:
        yield (
            f"CONSUMERS {'MAY BE' if result.in_use else 'ARE'} BLOCKED in "
            f"{join_first([safe_text(place) for place in places])}: read-committed consumers "
            f"cannot pass a transaction whose marker {' or '.join(faults)}."
        )


def format_headline(result: CheckResult) -> str:
    """Return the headline with its sentence."""
    chosen = headline(result.verdict, result.findings)
    if chosen == HEADLINES["starts_clean"] and result.holds_nothing:
        chosen = EMPTY
    title, sentence = chosen
    if Release.of(result.findings).notice:
        sentence = sentence.replace("a broker", "a broker of this release")
    return f"{title}: {sentence}"


def summarize_findings(result: CheckResult, all_findings: Sequence[Finding] = ()) -> Iterator[str]:
    """Return one line for each kind of error and warning. The first cause is first.

    Every kind that prevents startup is listed, because the reader must solve all of them. If the
    caller has removed findings from ``result``, ``all_findings`` still has them.
    """
    release, cause = Release.of(result.findings), result.first_cause
    yield from _format_never_stored(release)
    signs = find_signs_of_loss(result.findings)
    # Notes (severity "info") are omitted, unless they suggest a loss or have this code. Nothing
    # else can show that an unchecked record in a backup has changed.
    checksum_code = "backup_checksum_mismatch"
    items = [
        item for item in result.findings if item.severity != "info" or item.code == checksum_code
    ]
    items += [item for item in signs if item.severity == "info" and item.code != checksum_code]
    if release.age == "older":
        items = [item for item in items if _is_damage_in_older_storage(item)]
    groups = sorted(
        _group_by_code(items),
        key=lambda group: (
            not any(item is cause for item in group),
            not may_stop_startup(group[0]),
        ),
    )
    shown = max(_MAX_SUMMARY_LINES, sum(may_stop_startup(group[0]) for group in groups))
    if not groups:
        return
    all_findings = all_findings or result.findings
    listed = sum(map(len, groups[:shown]))
    count = f"{listed:,} of {len(all_findings):,}; " if listed < len(all_findings) else ""
    notable = [*items, *find_signs_of_loss(all_findings)]
    notable += [item for item in all_findings if item.severity != "info"]
    omitted = {item.code for item in notable} - {group[0].code for group in groups[:shown]}
    more = f", and adds {join_first(sorted(omitted))}" if omitted else ""
    yield ""
    yield f"Findings ({count}--all explains them{more})"
    for group in groups[:shown]:
        times = f", {len(group):,} times, first" if len(group) > 1 else ""
        yield (
            f"  {group[0].severity:<8}{group[0].code}{times} in "
            f"{format_location(group[0], length=False)}"
        )


def _is_damage_in_older_storage(item: Finding) -> bool:
    """Would the older release that wrote the directory also see a problem here?"""
    return "older_release" in item.detail and not is_only_about_format(item)


def _format_never_stored(release: Release) -> Iterator[str]:
    """List the kinds of data that are absent because an older release did not store them."""
    if release.never_stored:
        yield ""
        yield "That release never stored"
        yield from (f"  {text}" for text in release.never_stored)


def format_details(result: CheckResult, *, everything: bool = False) -> Iterator[str]:
    """Return the first cause, the steps, the other findings and the actions."""
    release = Release.of(result.findings)
    signs = find_signs_of_loss(result.findings) if result.first_cause is None else []
    cause = _find_leading_finding(result) or min(signs, key=_severity_rank, default=None)
    if cause is not None:
        yield ""
        label = "First blocking problem" if cause.effect == "refuses" else "First problem"
        yield from _format_cause(cause, "Possible data loss" if signs else label)
    yield from _format_never_stored(release)
    other_findings = [item for item in result.findings if item is not cause]
    if release.age == "older" and not everything:
        # Every segment has a finding about its format, and these would hide real damage.
        other_findings = [item for item in other_findings if _is_damage_in_older_storage(item)]
    else:
        yield ""
        yield "Startup steps"
        yield from map(_format_step, result.steps)
    if other_findings:
        yield ""
        yield "Also found" if cause is not None else "Found"
        yield from _format_findings(other_findings, everything, cause)
    if result.actions:
        yield ""
        yield "What a broker would do at startup"
        yield from _format_actions(result.actions, everything)


def _find_leading_finding(result: CheckResult) -> Finding | None:
    """Return the first cause. If that only says that reports were read, prefer their problems."""
    cause = result.first_cause
    if cause is None or cause.code != partial.REPORTS:
        return cause
    problems = (item for item in result.findings if item is not cause and may_stop_startup(item))
    return min(problems, key=lambda item: item.effect != "refuses", default=cause)


def _describe_use(in_use: bool | None) -> str:
    if in_use:
        return "A BROKER IS USING IT: files that are being written can look incomplete"
    if in_use is None:
        return "its locks cannot be seen from here, so check that no broker is using it"
    return "no broker is using it"


def _severity_rank(item: Finding) -> int:
    return _SEVERITIES.index(item.severity)


def _format_cause(item: Finding, label: str) -> Iterator[str]:
    title = STEP_TITLES[item.step] if item.step else ""
    yield f"{label}, step {item.step} ({title}): {item.code}"
    yield f"  {format_location(item, length=False)}"
    yield f"  {_as_sentence(safe_text(item.message, MAX_MESSAGE_LENGTH))}"
    lost = describe_lost_data(item.lost)
    if lost and not is_only_about_format(item):
        label_of_loss = "At risk" if may_stop_startup(item) else "Lost"
        markers = " (including any transaction markers)" if item.lost and item.lost.records else ""
        yield f"  {label_of_loss}: {lost}{markers}"
    yield f"  What to do: {item.action}"


def _as_sentence(text: str) -> str:
    return text[:1].upper() + text[1:] + ("" if text.endswith(".") else ".")


def _format_step(step: StepOutcome) -> str:
    counts = []
    for severity, noun in zip(_SEVERITIES, ("error", "warning", "note"), strict=True):
        number = sum(1 for item in step.findings if item.severity == severity)
        if number:
            counts.append(format_quantity(number, noun))
    line = f"  {step.step}  {STEP_TITLES[step.step]:<21}{_OUTCOMES[step.outcome]:<13}"
    return (line + ", ".join(counts)).rstrip()


def _group_by_code(items: Iterable[Finding]) -> list[list[Finding]]:
    """Group findings by code, severity and effect. The highest severity is first."""
    groups: dict[tuple[str, str, str], list[Finding]] = {}
    for item in items:
        groups.setdefault((item.code, item.severity, item.effect), []).append(item)
    return sorted(groups.values(), key=lambda group: _severity_rank(group[0]))


def _format_findings(
    items: Sequence[Finding], everything: bool, cause: Finding | None
) -> Iterator[str]:
    """Return the lines about all findings, by code.

    ``cause`` is the first cause, whose advice is already in the report.
    """
    printed = {cause.code: [cause.action]} if cause is not None else {}
    for group in _group_by_code(items):
        first = group[0]
        head = f"{first.severity:<8}{first.code}"
        if len(group) > 1:
            head += f", {len(group):,} times"
        yield f"  {head} ({_format_step_numbers(group)}{first.effect.replace('_', ' ')})"
        shown = group if everything else group[:_MAX_SHOWN_PER_CODE]
        for item in shown:
            text = format_location(item, length=False)
            if item.message != FINDINGS[item.code].meaning:
                text += f": {safe_text(item.message, MAX_MESSAGE_LENGTH)}"
            lost = describe_lost_data(item.lost)
            if lost and not is_only_about_format(item) and (everything or item.severity != "info"):
                text += f"; {lost}"
            yield f"    {text}"
        if len(group) > len(shown):
            yield f"    … and {len(group) - len(shown):,} more (--all shows them)"
        if first.severity != "info":
            yield from _format_advice(shown, printed)


def _format_step_numbers(group: Sequence[Finding]) -> str:
    """Return the steps of a group of findings as text, for example ``steps 2 and 3, ``."""
    steps = sorted({str(item.step) for item in group if item.step})
    if not steps:
        return ""
    noun = "steps" if len(steps) > 1 else "step"
    return f"{noun} {' and '.join(steps)}, "


def _format_advice(group: Sequence[Finding], printed: dict[str, list[str]]) -> Iterator[str]:
    """Yield the advice for a group of findings, and add it to ``printed``.

    ``printed`` has the advice that is already in the report, by code. Repeated advice becomes "as
    for CODE above", unless that code had several texts, which would make the reference ambiguous.
    """
    for action in dict.fromkeys(item.action for item in group):
        code = next((code for code, actions in printed.items() if actions == [action]), None)
        printed_for_code = printed.setdefault(group[0].code, [])
        if action not in printed_for_code:
            printed_for_code.append(action)
        advice = f"as for {code} above." if code else action
        yield f"    What to do: {advice}"


def _format_actions(actions: Sequence[Action], everything: bool) -> Iterator[str]:
    groups: dict[str, list[Action]] = {}
    for action in actions:
        groups.setdefault(action.kind, []).append(action)
    for kind, group in groups.items():
        words = kind.replace("_", " ")
        if len(group) > 1:
            yield f"  {words}, {len(group):,} times"
        shown = group if everything else group[:_MAX_SHOWN_PER_CODE]
        for action in shown:
            where = safe_text(action.path)
            if action.position is not None:
                where += f" at byte {action.position}"
            text = f"{where}: {safe_text(action.message, MAX_MESSAGE_LENGTH)}"
            yield f"    {text}" if len(group) > 1 else f"  {words}: {text}"
        if len(group) > len(shown):
            yield f"    … and {len(group) - len(shown):,} more (--all shows them)"
