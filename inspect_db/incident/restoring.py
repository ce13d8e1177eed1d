"""Lead to a restore where a start would be wrong: on a backup, or on an empty directory.

The files of both permit a start, so the verdict and its exit code do not tell. The advice is a
*notice*: an optional step that is printed first. It is never a recovery step, because scripts run
those, and only a person can decide to discard what was written since a backup.

``settings`` are from the broker's configuration file ``config``. The modules that word commands are
imported late, because a broker's healthy directory does not need them.
"""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from cursus.console.display import safe_text
from cursus.console.shell import quote
from cursus.console.terminal import Command
from cursus.evidence.checksums import find_backup_change, is_unused_backup
from cursus.evidence.errors import LogDirectoryError
from cursus.evidence.fs.location import Location
from cursus.evidence.live_copy import find_copy_in_series, find_side, refuse_live_copy
from cursus.evidence.recovery_report import report_path
from cursus.formats.recovery.series_names import Grade, parse_name
from cursus.replay.losses import find_signs_of_loss
from cursus.replay.plan import Plan
from inspect_db.check.assessment import Assessment, Offer, Step
from inspect_db.check.judgement import Judgement
from inspect_db.check.steps import lay_out
from inspect_db.failure import Failure
from inspect_db.sources.series import list_series
lazy from inspect_db.bootstrap.cutover import START, format_input_options, replace_command

_IS_BACKUP: Final = "is_backup"
_SERIES_HAS_BACKUPS: Final = "series_has_backups"
#: The kinds of the notices.
KINDS: Final = frozenset({_IS_BACKUP, _SERIES_HAS_BACKUPS})
_MOUNT: Final = "If its volume is just not mounted, mount it."


class _LiveCopyNotice(Offer, frozen=True):
    """The notice on a live copy. The class tells it apart, so that the JSON gets no field."""


def add_notice(
    judgement: Judgement,
    location: Location,
    plan: Plan,
    settings: Mapping[str, Any],
    config: str | None,
    fill_from: Sequence[str],
) -> Judgement:
    """Return the verdict with the notice that applies, if any."""
    assessment, notice = judgement.assessment or Assessment(), None
    if is_backup(location, settings):
        notice = _describe_backup(location, _is_healthy(plan, assessment), settings, config)
        assessment = drop_start_of_backup(assessment, location, plan, settings)
    elif plan.holds_nothing and not (fill_from or location.is_copy):
        notice = _point_to_series(plan.log_dir, settings, config)
    if notice is None:
        return judgement
    return replace(judgement, assessment=assessment, offers=(notice, *judgement.offers))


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
        assessment.incidents and is_backup(location, settings) and _is_healthy(plan, assessment)
    ):
        return assessment
    # A running broker's checkpoints lag in its backup. But only a crash leaves something to repair.
    return Assessment(() if plan.verdict == "starts_clean" else assessment.incidents)


def is_backup(location: Location, settings: Mapping[str, Any]) -> bool:
    """Is this a backup, on which no broker is meant to start?

    A recovered directory has a checksum list too, and so has a backup that ``cp`` restored.
    """
    if not is_unused_backup(location.path) or os.path.lexists(report_path(location.path)):
        return False
    return _is_live_copy(location) or not _is_configured(location, settings)


def refuse_configured_live_copy(location: Location, settings: Mapping[str, Any]) -> None:
    """Fail as the broker does, if its configuration names this live copy as the log directory."""
    if _is_configured(location, settings):
        try:
            refuse_live_copy(settings["log_dir"])
        except LogDirectoryError as error:
            raise Failure(f"a broker refuses this configuration: {error}") from None


def _is_live_copy(location: Location) -> bool:
    return not location.is_copy and find_side(os.path.realpath(location.path)) is not None


def _is_configured(location: Location, settings: Mapping[str, Any]) -> bool:
    log_dir = settings.get("log_dir")
    return log_dir is not None and os.path.realpath(log_dir) == os.path.realpath(location.path)


def _is_healthy(plan: Plan, assessment: Assessment) -> bool:
    """Would a start be all that these files need?"""
    return (
        plan.verdict in {"starts_clean", "starts_with_repairs"}
        and not (find_backup_change(plan.findings) or find_signs_of_loss(plan.findings))
        and not (assessment.impact or assessment.incomplete_transactions)
        and all(item.kind == "crash" for item in assessment.incidents)
        and all(step.command in {None, START.command} for step in assessment.recovery_steps)
    )


def _describe_backup(
    location: Location, is_healthy: bool, settings: Mapping[str, Any], config: str | None
) -> Offer:
    is_live_copy = _is_live_copy(location)
    member = parse_name(os.path.basename(location.name))
    log_dir = None if _is_configured(location, settings) else settings.get("log_dir")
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
    if is_healthy:
        log_dir = os.path.abspath(log_dir) if log_dir else "LOG_DIR"
        sentences += _explain_restore(location, log_dir, config)
    else:
        sentences += (
            "Prefer an intact backup.",
            "If you have none, copy this one to the broker's empty log directory, and follow the "
            "verdict there, because recovery steps can change the files.",
        )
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


# -- a directory that is empty or missing --------------------------------------------------


def refuse_missing_directory(
    log_dir: str, settings: Mapping[str, Any], fill_from: Sequence[str]
) -> None:
    """Raise :class:`Failure` with the first step of a restore, if there is a backup for one."""
    try:
        os.lstat(log_dir)
    except FileNotFoundError as error:
        if log_dir.strip() and (fill_from or _point_to_series(log_dir, settings, None)):
            raise Failure(
                f"{os.path.abspath(log_dir)}: {error.strerror}. If this is the broker's log "
                f"directory, do not start the broker yet. {_MOUNT} Otherwise create it for the "
                "broker's account, and run this command again, which then leads to a restore"
            ) from None
    except OSError, ValueError:  # a path can lead into an archive
        pass


def _point_to_series(log_dir: str, settings: Mapping[str, Any], config: str | None) -> Offer | None:
    """Return the notice for an empty directory, unless the broker has never had a backup."""
    if not (series := settings.get("backup_series_dir")):
        return None
    series = os.path.abspath(series)
    heading = f"Do not start the broker yet, because {series}"
    try:
        backups = _choose_backups(series)
    except FileNotFoundError:
        return None
    except OSError as error:
        text = (
            f"{heading} cannot be read, and may have backups. "
            f"Solve that ({error.strerror}), and run this command again."
        )
        return Offer(_SERIES_HAS_BACKUPS, text, command=None)
    if not backups:
        return None
    text = (
        f"{heading} has backups. The log directory may have lost its data. {_MOUNT} "
        "Otherwise, unless you want an empty broker, get the steps for a restore:"
    )
    command = f"inspect-db verdict {quote(log_dir)}{format_input_options(backups, config)}"
    return Offer(_SERIES_HAS_BACKUPS, text, command)


def _choose_backups(series: str) -> list[str]:
    """Return the live copy and the best nightly backup, as far as they exist.

    A newer backup that is not good may be of the loss itself. Raises ``OSError``.
    """
    ranked = [
        (member.grade is Grade.GOOD, member.grade is not Grade.DAMAGED, member.time, path)
        for path, member in list_series(series)
        # What this account cannot enter may be a backup too.
        if is_unused_backup(path) or (os.path.isdir(path) and not os.access(path, os.X_OK))
    ]
    live_copy = find_copy_in_series(Path(series))
    return [str(it) for it in (live_copy, max(ranked)[-1] if ranked else None) if it]
