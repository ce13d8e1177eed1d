"""Compute the full verdict of ``inspect-db verdict``, and format it as JSON or as text.

:func:`check_and_assess` collects these parts in a ``Judgement``:

1. The startup check (``plan``) says whether a broker would start, and lists problems as findings.
2. The assessment says what happened (incidents), which records are affected (impact), and what
   to do (the recovery steps).
3. The scrub compares each record with the user's backups, if there are any.
4. The offers are optional steps and warnings, for example about a full disk.

The JSON format is stable::

    {"log_dir", "as_of", "verdict", "startup_verdict", "in_use", "release",
     "broker", "broker_rules", "own_broker_verdict", "start_erases_records",
     "checked_records", "unchecked_records",
     "steps": [{"step", "name", "outcome", "findings": […]}],
     "actions": [{"step", "kind", "path", "position", "message",
                  "files": [{"path", "keeps", "written", "sha256", "size"}]}],
     "findings": [{"code", "severity", "effect", "step", "path", "position", "length",
                   "message", "lost": {"bytes", "records", "first_offset", "last_offset"} | null,
                   "action"}],
     "incidents": [{"kind", "text", "path", "position"}],
     "impact": [{"topic", "partition", "group", "aggregate", "measure", "records", "precision"}],
     "way_out": [{"text", "command", "owner", "without"}],
     "incomplete_transactions": [{"transactional_id", "epoch", "topic", "partition", "certainty",
                                  "surviving_offsets", "consumer_offsets"}],
     "remedy", "data_may_be_missing",
     "offers": [{"kind", "text", "command", "copy", "topic", "group", "records"}],
     "comparisons": [{"copy", "compared", "unchecked"}],
     "differences": [{"topic", "partition", "offset", "path", "position", "copy", "replaced",
                      "reason"}],
     "divergences": [{"topic", "partition", "offset", "copy"}],
     "snapshot_comparisons": [{"copy", "compared", "unchecked"}],
     "snapshot_differences": [{"topic", "partition", "aggregate", "version", "path", "position",
                               "copy", "withdrawn"}],
     "lost_keys": [{"topic", "partition", "keys", "records", "first", "last", "copy", "restored",
                    "reason"}]}

``findings`` at the top level lists the findings of all steps, then the findings without a step.

``copy`` is the path of a backup. ``way_out`` has the recovery steps, in which ``owner`` marks the
step that restores the consumer offsets, and ``without`` says what happens if it is skipped.
``remedy`` is one of :data:`inspect_db.check.assessment.Remedy`, or null if nothing was assessed.
"""

import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import msgspec

from cursus import layout
from cursus.catalogue.findings import Finding, Lost
from cursus.console.display import safe_text
from cursus.console.progress import stage
from cursus.console.shell import quote
from cursus.console.terminal import Command, fits_one_screen, format_quantity
from cursus.evidence.copies import freeze_copies
from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs.deleted_files import list_deleted_files
from cursus.formats import timestamps
from cursus.formats.recovery.incomplete_transactions import NOT_EXAMINED
from cursus.host.process_limit import explain_thread_limit
from cursus.replay import verdict_text
from cursus.replay.interfaces import Evidence
from cursus.replay.later_start import erases_records
from cursus.replay.openings import Action, FileOutcome
from cursus.replay.partial import is_incremental
from cursus.replay.plan import Plan
from cursus.replay.release import WRITER_RULES, Release
from cursus.replay.startup_config import StartupConfig
from inspect_db.check.assessment import Assessment, Impact, Incident, Offer
from inspect_db.check.backup_directory import is_backup
from inspect_db.check.judgement import Judgement, judge, open_and_check
from inspect_db.check.scrub_result import Scrub, describe_difference, describe_loss
from inspect_db.failure import Failure
from inspect_db.incident import causes, conflicts, host_checks, restoring, retention, text
from inspect_db.sources import Source
from inspect_db.sources.file_types import is_archive
lazy from inspect_db.incident import brief
lazy from inspect_db.incident.assess import assess
lazy from inspect_db.incident.way_out import CommandContext

EXIT_CODES: Final[Mapping[str, int]] = {
    "starts_clean": 0,
    "starts_with_repairs": 3,
    "starts_with_damage": 4,
    "refuses": 5,
    "undetermined": 6,
}
#: Matches advice that tells the reader to run ``inspect-db verdict``. In the output of that very
#: command, it is rewritten to point to the steps above.
_REFERRAL: Final = re.compile(
    r"([Ff]ollow the) (?:way out|recovery steps) that `inspect-db verdict` prints[^.]*"
)
#: The optional steps that come too late once the recovery steps have started everything.
_BEFORE_A_START: Final = frozenset({"newer_copy", "unproven_positions", "overtaken_groups"})
#: The number of differences and of losses of keys that are shown without ``--all``.
_DIFFERENCES: Final = 3
_AFTER_SAVING_BOTH: Final = (
    "The directory's record is then in saved/, and the backup's in saved/differing/.",
    "If the directory's record is right, keep it, and pass a newer backup from now on.",
    "If the backup's is right, do this instead of any numbered steps:",
    "- Stop the applications and the broker. If they were running, remove saved/ and save again.",
    "- Copy the backup's line over the line with the same offset in saved/.",
    "- Start a broker on an empty directory, and pass its address as --broker to "
    "`cursus restore saved --edited --execute`. Run any `cursus offset reset` that it prints.",
    "- Stop that broker, and install its directory NEW with "
    "`cursus replace --log-dir LOG_DIR --with NEW --archive OLD --execute`.",
)
UNEXPLAINED: Final = "the verdict has no explanation"


def check_and_assess(
    source: Source,
    config: StartupConfig | None = None,
    as_of: int = 0,
    *,
    settings: Mapping[str, Any] | None = None,
    fill_from: Sequence[str] = (),
    config_file: str | None = None,
    same_topics: Sequence[str] = (),
    no_backups: bool = False,
) -> Judgement:
    """Run the startup check and assess its result. Raises :class:`Failure`.

    ``settings`` are from the broker's ``config_file``. ``fill_from`` lists copies, and
    ``same_topics`` the topics that nobody has deleted since. The printed commands repeat
    ``no_backups``.
    """
    # A database and the JSON reports of ``cursus-storage`` have no logs that could be assessed.
    if source.kind in {"database", "reports"}:
        if fill_from:
            raise Failure(f"--fill-from needs a log directory or an archive, not {source.name}")
        return judge(source, config, as_of)
    settings = settings or {}
    while True:
        with (
            freeze_copies(fill_from, is_archive) as has_changed,
            open_and_check(source.require_whole_directory(), config, as_of) as (evidence, plan),
        ):
            restoring.refuse_configured_live_copy(evidence.location, settings)
            if is_incremental(plan):
                return Judgement.of(plan)  # files are missing from the archive, not from the broker
            try:
                judgement = assess_safely(
                    evidence,
                    plan,
                    config,
                    settings,
                    fill_from,
                    config_file,
                    is_from_archive=evidence.location.is_copy,
                    same_topics=same_topics,
                    no_backups=no_backups,
                )
            except Failure:
                if not has_changed():
                    raise
            else:
                judgement = _add_warnings(judgement, evidence, plan, settings, config_file)
                # A nightly run may have deleted a backup while it was read, or renamed it.
                if not (judgement.offers or judgement.data_may_be_missing) or not has_changed():
                    return judgement


def _add_warnings(
    judgement: Judgement,
    evidence: LogDirectory,
    plan: Plan,
    settings: Mapping[str, Any],
    config_file: str | None,
) -> Judgement:
    """Add the coverage of checksums, and the warnings about retention, the host and a backup."""
    assessment, offers = judgement.assessment or Assessment(), judgement.offers
    # Warn of groups that retention has overtaken, unless other advice covers lost records.
    if not (assessment.impact or offers):
        offers = tuple(retention.warn_of_overtaken_groups(plan))
    # Files that were unpacked from an archive say nothing about the broker's machine.
    # No broker runs on a backup either, so its permissions stay as they are.
    if not (evidence.location.is_copy or is_backup(evidence.location.path, settings)):
        host_offers = list(host_checks.check_host(evidence, plan, settings, config_file))
        # If wrong permissions hid files, the conclusions above are void.
        if denial := host_checks.explain_denial(plan, assessment, host_offers):
            judgement = replace(judgement, assessment=denial, remedy="by_hand", behind_copy=False)
            offers = ()
        # A segment is overdue if retention will delete it soon after the broker starts.
        offers = (
            *host_offers,
            *offers,
            *retention.warn_of_overdue_segments(evidence, plan, settings),
        )
    scans = [scan for item in plan.partitions.values() for scan in item.log.segments]
    judgement = replace(
        judgement,
        checked_records=sum(it.checked_records for it in scans),
        unchecked_records=sum(it.unchecked_records for it in scans),
        offers=offers,
    )
    return restoring.add_notice(judgement, evidence.location, plan, settings, config_file)


def compute_assessment(
    evidence: LogDirectory, plan: Plan, config: StartupConfig | None
) -> Assessment:
    """Return the incidents, impact and recovery steps. If nothing has happened, no log is read."""
    judgement = assess_safely(
        evidence, plan, config, settings={}, fill_from=(), is_from_archive=evidence.location.is_copy
    )
    result = judgement.assessment or Assessment()
    return restoring.drop_start_of_backup(result, evidence.location, plan, settings={})


def assess_safely(
    evidence: Evidence,
    plan: Plan,
    config: StartupConfig | None,
    settings: Mapping[str, Any],
    fill_from: Sequence[str],
    config_file: str | None = None,
    *,
    is_from_archive: bool = False,
    same_topics: Sequence[str] = (),
    no_backups: bool = False,
    is_only_a_check: bool = False,
) -> Judgement:
    """Return the result of the startup check, with its assessment, optional steps and scrub.

    A bug in the assessment becomes an incident, not an error.
    """
    judgement = Judgement.of(plan)
    try:
        if not (
            fill_from
            or causes.find_incidents(plan, renames=())
            or conflicts.find_conflict_copies(evidence)
            or (plan.in_use and list_deleted_files(plan.log_dir))
        ):
            return replace(judgement, assessment=Assessment(), remedy="none")
        context = CommandContext(
            plan.log_dir,
            settings,
            fill_from,
            is_from_archive=is_from_archive,
            config=config_file,
            same_topics=same_topics,
            is_only_a_check=is_only_a_check,
            no_backups=no_backups,
            is_for_upstream=plan.release.is_judged_by_writer,
        )
        with stage("computing the impact"), explain_thread_limit(Failure):
            result = assess(evidence, plan, config, context)
        return replace(
            judgement,
            assessment=result.assessment,
            remedy=result.remedy,
            offers=result.offers,
            behind_copy=result.is_behind_backup,
            scrub=result.scrub or Scrub(),
        )
    except Failure:
        raise
    except Exception as error:  # a bug in the explanation must not cost the verdict
        # The tests turn this warning into an error.
        warnings.warn(f"{UNEXPLAINED}: {error!r:.200}", RuntimeWarning, stacklevel=1)
        message = (
            "Because of a bug, the causes, the impact and the recovery steps are missing: "
            f"{error!r:.200}"
        )
        unknown = Impact(measure="possibly_missing", records=None, precision="unknown")
        incident = Incident("unknown", f"{message}. Please report it.")
        assessment = Assessment((incident,), (unknown,), (), NOT_EXAMINED)
        return replace(judgement, assessment=assessment, remedy="by_hand")


# -- JSON ----------------------------------------------------------------------------


def lost_json(lost: Lost | None) -> dict[str, int | None] | None:
    """The data loss of a finding as a JSON object, or ``None`` if no data was lost."""
    if lost is None:
        return None
    return {
        "bytes": lost.bytes,
        "records": lost.records,
        "first_offset": lost.first_offset,
        "last_offset": lost.last_offset,
    }


def finding_json(item: Finding) -> dict[str, Any]:
    """One finding as a JSON object."""
    return {
        "code": item.code,
        "severity": item.severity,
        "effect": item.effect,
        "step": item.step,
        "path": item.path,
        "position": item.position,
        "length": item.length,
        "message": item.message,
        "lost": lost_json(item.lost),
        "action": item.action,
    }


FINDING_COLUMNS: Final = (
    *("code", "severity", "effect", "step", "path", "position", "length", "message"),
    *("lost_bytes", "lost_records", "lost_first_offset", "lost_last_offset", "action"),
)


def finding_row(item: Finding) -> dict[str, Any]:
    """One finding as a flat row with the columns of :data:`FINDING_COLUMNS`."""
    row = finding_json(item)
    lost = row.pop("lost") or {}
    row |= {f"lost_{name}": value for name, value in lost.items()}
    return {name: row.get(name) for name in FINDING_COLUMNS}


def action_json(action: Action) -> dict[str, Any]:
    """One startup action as a JSON object."""
    return {
        "step": action.step,
        "kind": action.kind,
        "path": action.path,
        "position": action.position,
        "message": action.message,
        "files": [outcome_json(outcome) for outcome in action.files],
    }


def outcome_json(outcome: FileOutcome) -> dict[str, Any]:
    """The result of an action for one file, as a JSON object."""
    return {
        "path": outcome.path,
        "keeps": outcome.keeps,
        "written": outcome.written,
        "sha256": outcome.sha256,
        "size": outcome.size,
    }


def verdict_json(judgement: Judgement | Plan) -> dict[str, Any]:
    """The whole verdict as a JSON object."""
    judgement = Judgement.of(judgement) if isinstance(judgement, Plan) else judgement
    release = Release.of(judgement.findings)
    return {
        "log_dir": judgement.log_dir,
        "as_of": timestamps.format_rfc3339(judgement.as_of),
        "verdict": judgement.verdict,
        "startup_verdict": judgement.startup_verdict,
        "in_use": judgement.in_use,
        "release": release.age,
        "broker": "upstream" if release.is_judged_by_writer else "own",
        "broker_rules": WRITER_RULES if release.is_judged_by_writer else None,
        "own_broker_verdict": "refuses" if release.is_judged_by_writer else judgement.verdict,
        "start_erases_records": any(map(erases_records, judgement.findings)),
        "checked_records": judgement.checked_records,
        "unchecked_records": judgement.unchecked_records,
        "steps": [
            {
                "step": step.step,
                "name": step.name,
                "outcome": step.outcome,
                "findings": [finding_json(item) for item in step.findings],
            }
            for step in judgement.steps
        ],
        "actions": [action_json(action) for action in judgement.actions],
        "findings": [finding_json(item) for item in judgement.findings],
        **{
            name: list(map(msgspec.to_builtins, getattr(judgement.scrub, name)))
            for name in (
                "comparisons",
                "differences",
                "divergences",
                "lost_keys",
                "snapshot_comparisons",
                "snapshot_differences",
            )
        },
        **assessment_json(judgement.assessment),
        "remedy": judgement.remedy,
        "data_may_be_missing": judgement.data_may_be_missing,
        "offers": list(map(msgspec.to_builtins, judgement.offers)),
    }


def assessment_json(assessment: Assessment | None) -> dict[str, Any]:
    """The fields of the assessment, such as ``impact``. They are null if they are unknown."""
    if assessment is None:
        return dict.fromkeys(Assessment.__struct_encode_fields__)
    return {name: list(items) for name, items in msgspec.to_builtins(assessment).items()}


# -- the page --------------------------------------------------------------------------


def format_page(judgement: Judgement, *, everything: bool = False) -> Iterator[str]:
    """Yield the verdict as lines of text. A long report ends with a one-line summary.

    If the verdict comes from a database, the first line says when the database was built.
    """
    lines = list(_format_report(judgement, everything=everything))
    result = judgement.assessment
    yield from lines
    if not fits_one_screen(lines):
        yield ""
        headline = verdict_text.format_headline(judgement)
        impact = text.summarize_impact(result) if result else ""
        # A headline reads "REFUSES: a broker does not start…". Repeat only its first part.
        if any(map(erases_records, judgement.findings)):
            yield headline  # the impact holds only for those who follow the steps
        else:
            yield f"{headline.partition(':')[0]}. {impact}" if impact else headline
        if reminder := text.format_reminder(judgement.offers):
            yield reminder


def _format_report(judgement: Judgement, *, everything: bool) -> Iterator[str]:
    """Yield the sections of the verdict.

    Their order is: the headline, what happened, the impact, what to read before acting, the
    recovery steps, the optional steps, and the findings. ``verdict_text`` formats the results of
    the startup check, which the broker logs too, and ``text`` formats the assessment.
    """
    if judgement.built_at is not None:
        log_dir = safe_text(judgement.log_dir)
        yield f"From a database that was built at {judgement.built_at} from {log_dir}."
        yield "The directory may be different now."
        yield ""
    assessment = judgement.assessment
    # A lack of disk space comes even before the headline.
    yield from host_checks.announce_shortage(judgement.offers)
    is_brief = not everything and assessment is not None and text.has_full_procedure(assessment)
    *opening, about_check = verdict_text.format_opening(judgement, is_brief=is_brief)
    yield from restoring.adapt_opening(opening, judgement.offers)
    if checked := judgement.checked_records:
        total = checked + (judgement.unchecked_records or 0)
        has_unreadable = any(it.lost or it.code == "file_unreadable" for it in judgement.findings)
        noun = "readable record" if has_unreadable else "record"
        coverage = f"checksums cover {checked:,} of {format_quantity(total, noun)}"
        yield from [f"{about_check}; {coverage}"] if is_brief else [about_check, f"  {coverage}"]
    else:
        yield about_check
    if assessment is not None:
        yield from _format_assessed(judgement, assessment, everything=everything)
        return
    # An older database or a partial directory has only the results of the startup check.
    yield from verdict_text.format_details(judgement, everything=everything)
    if judgement.built_at is not None and judgement.verdict != "starts_clean":
        yield from ("", text.NOT_STORED)


def _format_assessed(
    judgement: Judgement, assessment: Assessment, *, everything: bool
) -> Iterator[str]:
    """Yield the sections that follow the headline."""
    # The offers go to three sections: fixes to the machine (unless a recovery step has the same
    # command), warnings about retention, and the remaining optional steps.
    step_commands = {step.command for step in assessment.way_out if step.command}
    host_fixes = [
        item
        for item in judgement.offers
        if item.kind in host_checks.KINDS and item.command not in step_commands
    ]
    overdue = [item for item in judgement.offers if item.kind == retention.KIND]
    with_own_section = {*host_checks.KINDS, *restoring.KINDS, retention.KIND}
    optional_steps: Sequence[Offer] = [
        item for item in judgement.offers if item.kind not in with_own_section
    ]
    findings = judgement.findings
    notes: Sequence[str] = ()
    footnotes: Mapping[Offer, str] = {}
    if assessment.way_out or optional_steps:
        assessment, optional_steps, findings, notes, footnotes = brief.arrange(
            judgement, assessment, optional_steps, everything=everything
        )
    explains_all = everything or any(map(causes.has_unknown_cause, assessment.incidents))

    before_steps = list(text.format_overdue(overdue, retention.ADVICE, everything=everything))
    after_steps = list(text.format_offers(optional_steps, footnotes, everything=everything))
    if any(item.kind in _BEFORE_A_START for item in optional_steps) and assessment.way_out:
        before_steps, after_steps = before_steps + after_steps, []
    remedy = "The repair" if text.repairs(assessment) else "A recovery"
    comparison = list(
        _describe_scrub(judgement.scrub, judgement.log_dir, remedy, everything=everything)
    )
    # The differences must be read before the steps that decide them. Beside an incident, a
    # comparison that found no difference would only distract.
    if judgement.scrub.has_findings:
        before_steps = comparison + before_steps
    elif everything or judgement.scrub.divergences or not assessment.incidents:
        after_steps = comparison + after_steps
    yield from restoring.format_notices(judgement.offers)
    yield from text.format_assessment(
        assessment,
        everything=everything,
        host_fixes=host_fixes,
        before_steps=before_steps,
        damaged=verdict_text.choose_headline(judgement.verdict, judgement.findings)
        == verdict_text.HEADLINES["starts_with_damage"],
        notes=notes,
        hides_findings=not explains_all and findings != judgement.findings,
    )
    yield from after_steps
    if explains_all:
        yield from _explain_findings(judgement, assessment, everything=everything)
    else:
        yield from _summarize_findings(judgement, findings, assessment)


def _explain_findings(
    judgement: Judgement, result: Assessment, *, everything: bool
) -> Iterator[str]:
    for line in verdict_text.format_details(judgement, everything=everything):
        yield _REFERRAL.sub(r"\1 recovery steps above", line) if result.way_out else line


def _summarize_findings(
    judgement: Judgement, selected: tuple[Finding, ...], result: Assessment
) -> Iterator[str]:
    incident_texts = " ".join(item.text for item in result.incidents)
    shortened = replace(judgement, findings=selected)
    for line in verdict_text.summarize_findings(shortened, judgement.findings):
        # A line reads "CODE in PATH". Omit the path if an incident above has already named it.
        code, _, where = line.partition(" in ")
        is_single_code = where and ", " not in code
        yield code if is_single_code and f" {where}:" in incident_texts else line


def _describe_scrub(scrub: Scrub, log_dir: str, remedy: str, *, everything: bool) -> Iterator[str]:
    """Yield the section about the comparison with the backups, after an empty line."""
    if scrub.comparisons:
        noun = "backups" if len(scrub.comparisons) > 1 else "backup"
        yield from ("", f"Comparison with the {noun}")
    differences = [
        f"{item.topic}/{item.partition}: {describe_difference(item)}. "
        + (
            f"{remedy} takes the backup's record."
            if item.replaced
            else f"{remedy} keeps the directory's record, because {item.reason}."
        )
        for item in sorted(scrub.differences, key=lambda item: item.replaced)
    ]
    losses = [
        f"{item.topic}/{item.partition} is missing {describe_loss(item)}. "
        + (
            f"{remedy} restores them."
            if item.restored
            else f"{remedy} does not restore them, because {item.reason}."
        )
        for item in scrub.lost_keys
    ]
    snapshots = [
        f"{item.describe()}. It begins at byte {item.position} of {item.path}."
        for item in scrub.snapshot_differences
    ]
    for lines in (differences, losses, snapshots):
        shown = lines if everything else lines[:_DIFFERENCES]
        yield from (f"  {safe_text(line)}" for line in shown)
        if len(lines) > len(shown):
            yield f"  … and {len(lines) - len(shown):,} more (--all shows them)"
    if any(it.is_unresolved and it.topic != layout.INTERNAL_TOPIC for it in scrub.differences):
        yield (
            "  Where a recovery keeps the directory's record, only the application can tell which "
            "version is right. This command saves both:"
        )
        backups = "".join(f" --fill-from {quote(item.backup_path)}" for item in scrub.comparisons)
        yield Command(f"      inspect-db salvage {quote(log_dir)} -o saved{backups}")
        yield from (f"  {line}" for line in _AFTER_SAVING_BOTH)
    for item in scrub.comparisons:
        yield f"  {safe_text(scrub.describe_count(item))}"
        if item.unchecked:
            unchecked = format_quantity(item.unchecked, "application record")
            yield f"  Not compared: {unchecked}, newer than this backup or not in it."
    yield from (f"  {safe_text(line)}" for line in scrub.describe_snapshot_counts())
