"""Lead to a restore where a start would be wrong: on a backup, or without a log directory.

The files of a backup permit a start, so the verdict and its exit code do not tell. The advice is a
*notice*: an optional step that is printed first. It is never a recovery step, because scripts run
those, and only a person can decide to discard what was written since a backup.

``settings`` are from the broker's configuration file ``config``. The modules that word commands are
imported late, because a broker's healthy directory does not need them.
"""

import errno
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final
lazy import tempfile

from cursus.console.display import safe_text
from cursus.console.shell import quote
from cursus.console.terminal import Command
from cursus.evidence.checksums import find_backup_change
from cursus.evidence.errors import LogDirectoryError
from cursus.evidence.fs.location import Location
from cursus.evidence.live_copy import find_side, refuse_live_copy
from cursus.formats.recovery.incomplete_transactions import NOT_EXAMINED
from cursus.formats.recovery.series_names import Grade, parse_name
from cursus.replay.losses import find_signs_of_loss
from cursus.replay.plan import Plan
from cursus.replay.startup_config import StartupConfig
from inspect_db.check.assessment import Assessment, Incident, Offer, Step
from inspect_db.check.backup_directory import is_backup, is_configured
from inspect_db.check.judgement import Judgement, open_and_check
from inspect_db.check.steps import PlannedStep, lay_out, to_rows
from inspect_db.failure import Failure
lazy from inspect_db.bootstrap import cutover
lazy from inspect_db.bootstrap.cutover import START, replace_command
lazy from inspect_db.incident import impact, losses, way_out

_IS_BACKUP: Final = "is_backup"
#: The kinds of the notices.
KINDS: Final = frozenset({_IS_BACKUP})
_MOUNT: Final = "If its volume is just not mounted, mount it."


class _LiveCopyNotice(Offer, frozen=True):
    """The notice on a live copy. The class tells it apart, so that the JSON gets no field."""


def add_notice(
    judgement: Judgement,
    location: Location,
    plan: Plan,
    settings: Mapping[str, Any],
    config: str | None,
) -> Judgement:
    """Return the verdict with the notice that applies, if any."""
    if not is_backup(location.path, settings):
        return judgement
    assessment = judgement.assessment or Assessment()
    notice = _describe_backup(location, plan, _is_healthy(plan, assessment), settings, config)
    assessment = drop_start_of_backup(assessment, location, plan, settings)
    remedy = judgement.remedy if assessment.way_out else "none"
    offers = (notice, *judgement.offers)
    return replace(judgement, assessment=assessment, remedy=remedy, offers=offers)


def adapt_opening(lines: Iterable[str], offers: Iterable[Offer]) -> Iterable[str]:
    """Keep the headline of a live copy from saying that a broker starts on the copy itself."""
    if not any(isinstance(item, _LiveCopyNotice) for item in offers):
        return lines
    return (it.replace("on this directory", "on a restore of this live copy") for it in lines)


def format_notices(offers: Iterable[Offer]) -> Iterator[str]:
    """Yield a section for each notice among ``offers``. Its first sentence is the heading."""
    for item in offers:
        if item.kind in KINDS:
            (heading, *sentences), command = lay_out(Step(item.text, item.command))
            yield from ("", safe_text(heading), *(f"  {safe_text(it)}" for it in sentences))
            if command:
                yield Command(f"      {command}")


# -- a backup ------------------------------------------------------------------------------


def drop_start_of_backup(
    assessment: Assessment, location: Location, plan: Plan, settings: Mapping[str, Any]
) -> Assessment:
    """Remove the step that starts a broker on a healthy backup, and a crash that never was."""
    if not (
        assessment.incidents
        and is_backup(location.path, settings)
        and _is_healthy(plan, assessment)
    ):
        return assessment
    # A running broker's checkpoints lag in its backup. But only a crash leaves something to repair.
    return Assessment(() if plan.verdict == "starts_clean" else assessment.incidents)


def refuse_configured_live_copy(location: Location, settings: Mapping[str, Any]) -> None:
    """Fail as the broker does, if its configuration names this live copy as the log directory."""
    if is_configured(location.path, settings):
        try:
            refuse_live_copy(settings["log_dir"])
        except LogDirectoryError as error:
            raise Failure(f"a broker refuses this configuration: {error}") from None


def _is_live_copy(location: Location) -> bool:
    return not location.is_copy and find_side(os.path.realpath(location.path)) is not None


def _is_healthy(plan: Plan, assessment: Assessment) -> bool:
    """Would a start be all that these files need?"""
    return (
        plan.verdict in {"starts_clean", "starts_with_repairs"}
        and not (find_backup_change(plan.findings) or find_signs_of_loss(plan.findings))
        and not (assessment.impact or assessment.incomplete_transactions)
        and all(item.kind == "crash" for item in assessment.incidents)
        and all(step.command in {None, START.command} for step in assessment.way_out)
    )


def _describe_backup(
    location: Location,
    plan: Plan,
    is_healthy: bool,
    settings: Mapping[str, Any],
    config: str | None,
) -> Offer:
    is_live_copy = _is_live_copy(location)
    member = parse_name(os.path.basename(location.name))
    log_dir = None if is_configured(location.path, settings) else settings.get("log_dir")
    sentences = ["This is a backup, so do not start a broker on it."]
    if is_live_copy:
        sentences = [
            "This is a live copy, so a broker refuses to start on it.",
            "The verdict says what a broker does after you have restored the copy.",
        ]
    # Until its first start, only the configuration tells a plain copy from the backup itself.
    if not (is_live_copy or member or log_dir or location.is_copy):
        sentences.append(
            "If you have copied it to the broker's log directory, pass --config, or ignore this."
        )
    if member and member.grade is not Grade.GOOD:
        sentences.append(
            f"The series has marked it as {member.grade}, so prefer a backup without a suffix."
        )
    if is_healthy and plan.release.is_judged_by_writer:  # `cursus replace` does not install it
        sentences.append(
            "To restore it, stop the broker, move everything out of its log directory, and copy "
            "these files there with `cp -a`. That discards what the broker has written since."
        )
    elif is_healthy:
        log_dir = os.path.abspath(log_dir) if log_dir else "LOG_DIR"
        sentences += _explain_restore(location, log_dir, config)
    else:
        sentences.append("Prefer an intact backup.")
    notice_type = _LiveCopyNotice if is_live_copy else Offer
    return notice_type(_IS_BACKUP, " ".join(sentences), command=None)


def _explain_restore(location: Location, log_dir: str, config: str | None) -> Iterator[str]:
    source = "UNPACKED" if location.is_copy else location.name
    command = replace_command(log_dir, source, "ARCHIVE", config, execute=False)
    yield "A restore discards everything that the broker has written since."
    yield "If the broker's directory still exists, first run the verdict there with --fill-from."
    unpack = "unpack the backup, " if location.is_copy else ""
    yield (
        f"To restore, {unpack}stop the broker, and choose a new path as ARCHIVE. "
        f"Read this command's preview, and then repeat it with --execute: `{command}`"
    )


# -- a directory that is missing -----------------------------------------------------------


def is_missing(log_dir: str) -> bool:
    """Does nothing have this path?"""
    try:
        os.lstat(log_dir)
    except FileNotFoundError:
        return bool(log_dir.strip())
    except OSError, ValueError:  # a path can lead into an archive
        pass
    return False


def explain_missing_directory(log_dir: str) -> str:
    """Return the error for a path that may be mistyped, although it is said to have backups."""
    return (
        f"{os.path.abspath(log_dir)}: {os.strerror(errno.ENOENT)}. If this is the broker's log "
        f"directory, do not start the broker yet. {_MOUNT} Otherwise create it for the "
        "broker's account, and run this command again, which then leads to a restore"
    )


def judge_missing_directory(log_dir: str, config: StartupConfig, as_of: int) -> Judgement:
    """Return the verdict on a configured directory that is gone, although it has backups."""
    log_dir = os.path.abspath(log_dir)
    # A broker would create the directory, and start as it does on any empty one.
    with (
        tempfile.TemporaryDirectory() as empty,
        open_and_check(Location(empty, name=log_dir), config, as_of) as (_, plan),
    ):
        judgement = Judgement.of(plan)
    text = f"Data is missing. {log_dir} does not exist, but the broker has backups. {_MOUNT}"
    create = PlannedStep("repair", "Create the log directory.", f"mkdir -p {quote(log_dir)}")
    steps = [
        cutover.STOP,
        create.with_notes("before", "Run this command as the broker's account."),
        way_out.RERUN_VERDICT.with_notes("after", "It then prints the steps of the restore."),
    ]
    rows = tuple(impact.make_row("possibly_missing", losses.UNKNOWN))
    assessment = Assessment((Incident("missing", text),), rows, to_rows(steps), NOT_EXAMINED)
    return replace(judgement, assessment=assessment, remedy="by_hand", behind_copy=True)
