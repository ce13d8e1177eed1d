"""Decide and build for ``cursus repair``, which runs this module as a child process.

``cursus.backup.repair.inspector`` is the other side, and ``cursus.evidence.repair_messages`` has
the calls. Nothing here writes in the log directory.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final

from cursus.console import progress
from cursus.console.display import safe_line
from cursus.console.name_lists import join_first
from cursus.console.shell import quote
from cursus.evidence import confirm, known_scans, parallel_scan
from cursus.evidence.copies import freeze_copies
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.gc_tuning import collect_rarely
from cursus.evidence.live_copy import name_current_backup
from cursus.evidence.output_places import sum_file_sizes
from cursus.evidence.repair.lost_records import ScannedLogs
from cursus.evidence.repair.plan import Repair
from cursus.evidence.repair_messages import (
    Built,
    Decision,
    InspectorError,
    Progress,
    Question,
    Repaired,
)
from cursus.formats import timestamps
from cursus.host.process_limit import explain_thread_limit
from cursus.host.processes import Channel, connect_to_parent
from cursus.host.user_files import read_limited
from cursus.replay.plan import Plan
from cursus.replay.startup_config import StartupConfig
from inspect_db.bootstrap.cutover import RecoveryPaths
from inspect_db.check.assessment import Offer, Step
from inspect_db.check.steps import format_optional_steps, format_staying_out, format_step, lay_out
from inspect_db.failure import Failure
from inspect_db.incident.assess import assess
from inspect_db.incident.offers import select_staying_out
from inspect_db.incident.way_out import CommandContext
from inspect_db.salvage.backups.choice import choose_copies, describe_choices
from inspect_db.salvage.backups.copies import keep_backups_open
from inspect_db.sources.file_types import is_archive
lazy from inspect_db.recovery import result, run, summary
lazy from inspect_db.recovery.request import RecoveryRequest

_MOST_RETURNED: Final = 20


def main() -> None:
    """Answer the calls of the parent, until it ends this process."""
    parent = connect_to_parent()
    collect_rarely()
    # This process is in the background, so only the parent may draw on the terminal.
    progress.watch(partial(_send_progress, parent))
    with open_inspector() as inspector:
        while True:
            try:
                name, argument = parent.receive()
            except EOFError:
                return
            try:
                answer = getattr(inspector, name)(argument)
            except InspectorError as error:
                answer = error
            except OSError as error:  # not every subclass survives a pickle
                answer = OSError(error.errno, error.strerror or str(error), error.filename)
            parent.send(answer)


def _send_progress(parent: Channel, stage: progress.Stage | None) -> None:
    if stage is not None:
        parent.send(Progress(stage.activity, stage.total, stage.done(), stage.unit))


@contextmanager
def open_inspector() -> Iterator[RepairInspector]:
    """Yield an inspector, whose directories stay open until the block ends."""
    with ExitStack() as stack:
        yield RepairInspector(stack)


@contextmanager
def _explain_errors() -> Iterator[None]:
    try:
        with explain_thread_limit(Failure):
            yield
    except (Failure, LogDirectoryError) as error:
        # The parent's option for copies has another name than the inspector's.
        raise InspectorError(str(error).replace("--fill-from", "--from")) from error


class RepairInspector:
    """Implements ``cursus.evidence.repair_messages.Inspector``."""

    _context: CommandContext
    _checked: tuple[LogDirectory, Plan]

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._backups = stack.enter_context(keep_backups_open())

    @_explain_errors()
    def decide(self, question: Question) -> Decision:
        """Run the startup check, and get the verdict's remedy."""
        paths, notes = _choose_sources(question)
        self._stack.enter_context(freeze_copies(paths, is_archive))
        config = StartupConfig.from_settings(question.settings)
        self._checked = evidence, plan = self._check(question, config)
        self._context = context = CommandContext(
            question.log_dir,
            question.settings,
            paths,
            config=question.config_file,
            same_topics=question.same_topics,
            no_backups=question.no_backups,
            is_for_upstream=plan.release.is_judged_by_writer,
            wants_only_remedy=True,
        )
        with progress.stage("choosing the remedy"):
            found = assess(evidence, plan, config, context)
        steps = enumerate(found.assessment.way_out, 1)
        repair = found.repair if found.remedy == "in_place" else None
        return Decision(
            found.remedy,
            plan,
            size=sum_file_sizes(evidence),
            times={it.path: it.mtime_ns for it in evidence.entries},
            has_bad_blocks=ScannedLogs.of(plan).has_bad_blocks,
            bad_blocks=evidence.bad_blocks,
            notes=[safe_line(f"Note: {text}.") for text in notes],
            incidents=[safe_line(it.text) for it in found.assessment.incidents],
            steps=[line for number, it in steps for line in format_step(f"{number}.", lay_out(it))],
            verdict_command=_format_verdict_command(context),
            is_behind_copy=found.is_behind_backup,
            offers=_format_offers(found.offers),
            stays_out=list(format_staying_out(select_staying_out(found.offers))),
            repaired=_describe_repair(repair) if repair else None,
        )

    def _check(self, question: Question, config: StartupConfig) -> tuple[LogDirectory, Plan]:
        log_dir, now = question.log_dir, timestamps.from_unix_ns(time.time_ns())
        if not question.is_locked:
            checked = confirm.open_and_check(log_dir, config, now, for_writer=True)
            return self._stack.enter_context(checked)
        evidence = self._stack.enter_context(LogDirectory.at(log_dir, holds_lock=True))
        self._stack.enter_context(known_scans.share_scans())
        with progress.stage("checking", sum_file_sizes(evidence)):
            return evidence, parallel_scan.plan(evidence, config, now, for_writer=True)

    @_explain_errors()
    def preview(self, new_dir: str) -> Built:
        """Say what :meth:`build` would lose, and what it would leave in the copies."""
        missing, stays_out = run.preview(self._make_request(new_dir), self._checked)
        if missing:
            self._require_readable_copies()
        losses = list(summary.format_losses(missing))
        return Built(losses, advice=(), stays_out=list(format_staying_out(stays_out)))

    @_explain_errors()
    def build(self, new_dir: str) -> Built:
        """Build the directory."""
        plans: list[Plan] = []
        report = run.recover(self._make_request(new_dir), self._checked, plans.append)
        if not report.keeps_offsets:  # the copy with the manifest has gone since the decision
            raise Failure("the offsets cannot be kept. Follow the steps of `inspect-db verdict`")
        if report.missing:
            self._require_readable_copies()
        return _describe_build(report, plans[-1])

    def _require_readable_copies(self) -> None:
        """Nobody should give up records that may lack only a permission."""
        paths = (
            os.path.join(backup.name, item.path)
            for backup in self._backups.values()
            for item in backup.plan.findings
            if item.code == "file_unreadable"
        )
        if denied := [it for it in dict.fromkeys(paths) if _is_denied(it)]:
            raise Failure(
                f"something would be lost, but this account may not read {join_first(denied)}, "
                "which may have it. Correct the permission, or run the command as root. To go on "
                "without that copy, pass --no-backups, and name only the others with --from"
            )

    def read_report(self, new_dir: str) -> Built:
        """Return what an earlier run has built. Its installation must end even without a report."""
        path = RecoveryPaths(new_dir).report
        try:
            return _describe_build(result.decode(read_limited(path)))
        except OSError, ValueError:
            return Built([safe_line(f"The loss is unknown, because {path} cannot be read.")], ())

    def _make_request(self, new_dir: str) -> RecoveryRequest:
        context = self._context
        return RecoveryRequest(
            context.log_dir,
            RecoveryPaths(new_dir),
            fill_from=context.fill_from,
            config=context.config,
            settings=context.settings,
            same_topics=context.same_topics,
            no_backups=context.no_backups,
            is_installed_at_once=True,
        )


def _is_denied(path: str) -> bool:
    try:
        os.stat(path)
    except OSError as error:
        return isinstance(error, PermissionError)
    return not os.access(path, os.R_OK, effective_ids=True)


def _choose_sources(question: Question) -> tuple[list[str], list[str]]:
    """Return the paths of the copies, and the notes that say which of them are used."""
    paths, notes = [os.path.abspath(it) for it in question.sources], []
    series = question.series
    if series and series not in map(os.path.realpath, paths):
        if choose_copies(series, question.log_dir).is_of_series:
            paths.append(series)
        else:
            state = "has no nightly backup" if os.path.isdir(series) else "is no directory"
            notes.append(f"{series} {state}, so no record comes from there")
    if question.same_topics and not paths:
        raise Failure("--same-topic needs --from, or configured backups")
    return paths, [*notes, *describe_choices(paths, question.log_dir)]


def _format_offers(offers: Sequence[Offer]) -> list[str]:
    return list(format_optional_steps(Step(it.text, it.command) for it in offers if it.backup_path))


def _format_verdict_command(context: CommandContext) -> str:
    words = ["inspect-db verdict", quote(context.log_dir)]
    words += [f"--config {quote(context.config)}"] if context.config else []
    words += (f"--fill-from {quote(path)}" for path in context.fill_from)
    words += (f"--same-topic {quote(topic)}" for topic in context.same_topics)
    words += ["--no-backups"] if context.no_backups else []
    return " ".join(words)


def _describe_repair(repair: Repair) -> Repaired:
    copies = (it for it in repair.originals.list_copies() if isinstance(it, LogDirectory))
    return Repaired(
        [name_current_backup(os.path.realpath(it.location.path)) for it in copies],
        [log.entry for log in repair.originals.logs],
        repair.plan,
        repair.gaps,
        repair.outdated_indexes,
    )


def _describe_build(report: result.RecoveryReport, plan: Plan | None = None) -> Built:
    losses = list(summary.format_losses(report.missing))
    advice = list(summary.format_advice(report))
    returned = list(summary.format_returned(report, _MOST_RETURNED))
    stays_out = list(format_staying_out(report.stays_out))
    return Built(
        losses, advice, plan, returned, stays_out, concerns_applications=bool(report.advice)
    )
