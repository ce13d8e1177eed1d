"""``cursus replace``: archive a log directory, and install a recovered directory or a backup."""

import os
import sys
import time
from collections.abc import Iterable, Sequence
from typing import Final, NoReturn

import click

from cursus.backup import replace_plan, retention_forecast
from cursus.backup.replace import Replacement, replacement
from cursus.backup.trees import ReplaceError
from cursus.cli.help_layout import Command
from cursus.cli.option_rules import excludes
from cursus.cli.output import discard_stdout, print_error, print_message, print_sentences
from cursus.console.name_lists import join_first
from cursus.console.progress_bar import show_on_terminal
from cursus.evidence.copies import list_copies
from cursus.evidence.fs.bad_blocks import BadBlockError
from cursus.evidence.fs.identity import is_inside
from cursus.replay.startup_config import STARTUP_KEYS
from cursus.settings.load import load_to_predict
from cursus.settings.table import RETENTION_KEYS, Config, ConfigError

_FAILED: Final = 1
_NEEDS_CONSENT: Final = 3


@click.command(cls=Command)
@click.option("--log-dir", required=True, metavar="DIR", help="The broker's log directory.")
@click.option(
    "--with",
    "source",
    metavar="SOURCE",
    help="The backup, live copy, series or recovered directory to copy into DIR. Without it, DIR "
    "is left empty.",
)
@click.option(
    "--archive", required=True, metavar="ARCHIVE", help="The new directory for the old files."
)
@click.option(
    "--config",
    metavar="FILE",
    help="The broker's configuration file. The plan uses its retention and its limits.",
)
@click.option("--archive-only", is_flag=True, help="Make the archive, and change nothing in DIR.")
@click.option(
    "--delete-later-release",
    is_flag=True,
    help="Continue even if a later upstream release wrote DIR. The archive keeps its files.",
)
@click.option(
    "--execute", is_flag=True, help="Make the changes. By default, only the plan is printed."
)
@click.option(
    "--accept-loss",
    is_flag=True,
    help="Continue even if retention would at once delete records that a group has not read.",
)
@excludes("--archive-only", "--with", advice="--archive-only changes nothing in DIR")
def replace(
    log_dir: str,
    source: str | None,
    archive: str,
    config: str | None,
    archive_only: bool,
    delete_later_release: bool,
    execute: bool,
    accept_loss: bool,
) -> None:
    """Restore a backup, or install a directory that `inspect-db recover` built.

    Stop the broker first. The command moves the current files of DIR to ARCHIVE, and then copies
    SOURCE into DIR. No file is deleted before it is in ARCHIVE, and SOURCE stays as it is. Run the
    command as the broker's account or as root.

    A series stands for its newest copy, which can be its live copy. The command refuses a series
    whose last backup is not good.

    \b
    Example:
      cursus replace --log-dir /var/lib/cursus \\
          --with /var/backups/cursus/monday \\
          --archive /var/backups/cursus/damaged --execute

    If the command is interrupted, run it again to finish. No broker will start on a mixture of old
    and new files.

    The exit code is 3 if the command needs --accept-loss. It has then changed nothing.
    """
    show_on_terminal()
    started_job = None
    config_file = config and os.path.abspath(config)
    try:
        with replacement(
            log_dir,
            source and _choose_source(source),
            archive,
            archive_only=archive_only,
            delete_later_release=delete_later_release,
            config=None if config is None else _load_config(config),
            config_file=config_file,
        ) as job:
            done_by_earlier_run = job.stage == "done"
            plan = [] if done_by_earlier_run else _describe_plan(job, executing=execute)
            if not accept_loss and (unread := job.find_unread(time.time_ns())):
                _stop_before_loss(job, unread, delete_later_release=delete_later_release)
            if execute:
                _print_plan(plan)
                started_job = job
                job.execute()
    except ReplaceError as error:
        print_message(f"error: {error}")
        _print_how_to_continue(started_job, error.__cause__)
        sys.exit(_FAILED)
    except KeyboardInterrupt:
        _print_how_to_continue(started_job)
        raise
    if execute or done_by_earlier_run:
        print_sentences(replace_plan.describe_result(job, repeated=done_by_earlier_run))
    else:
        print_sentences([*plan, *replace_plan.describe_directory_fix(job)])
        print_sentences(["Nothing was changed. To do this, add --execute."])
    # These warnings are about the owners and modes of the archived and the installed files.
    paths = job.paths
    for warning in (
        *job.archive_attributes.warnings(paths.archive),
        *job.new_attributes.warnings(paths.log_dir),
    ):
        print_message(f"warning: {warning}")


def _choose_source(path: str) -> str:
    """Return the one copy that a path stands for, and name it. Raises ``ReplaceError``."""
    try:
        copies = [it for it in list_copies(path) if not it.is_set_aside]
    except OSError as error:
        raise ReplaceError(f"{error.filename or path}: {error.strerror}") from None
    if not copies:
        raise ReplaceError(f"the series {path} has no backup")
    newest = copies[0]
    if any(it.series is None or it.series != newest.series for it in copies[1:]):
        names = join_first([it.path for it in copies], limit=10)
        raise ReplaceError(f"nothing shows which of these copies to restore, so name one: {names}")
    nightly = [it for it in copies if it.series and it.member]
    if nightly and not nightly[0].is_good:
        # The live copy may have followed the damage, and an earlier backup lacks the later records.
        good = [it.path for it in nightly if it.is_good][:1]
        choices = join_first([*(it.path for it in copies if it.is_live), *good, nightly[0].path])
        raise ReplaceError(
            f"the last backup of the series {path} is not good, so its newest copy may be damaged. "
            f"Follow the steps of `inspect-db verdict`, or name the copy to restore: {choices}"
        )
    if newest.path != os.path.abspath(path):
        print_message(f"note: using {newest.path}, the newest copy in {path}")
    return newest.path


def _load_config(file: str) -> Config:
    try:
        loaded = load_to_predict(file, uses=(*STARTUP_KEYS, *RETENTION_KEYS))
    except ConfigError as error:
        print_error(*error.args)
        sys.exit(_FAILED)
    for warning in loaded.warnings:
        print_message(f"warning: {warning}")
    return loaded.config


def _describe_plan(job: Replacement, *, executing: bool) -> list[str]:
    return [
        *replace_plan.describe_access_risks(job),
        *replace_plan.describe_steps(job, executing=executing),
        *replace_plan.describe_consequences(job, time.time_ns(), executing=executing),
    ]


def _stop_before_loss(
    job: Replacement, unread: Sequence[retention_forecast.Unread], *, delete_later_release: bool
) -> NoReturn:
    command = job.paths.format_command(job.paths.log_dir, job.config_file)
    command += " --delete-later-release" if delete_later_release else ""
    _print_plan(
        [
            *_describe_plan(job, executing=False),
            *retention_forecast.describe_unread(unread),
            f"Nothing was changed. To accept the loss, run: {command} --accept-loss",
        ]
    )
    sys.exit(_NEEDS_CONSENT)


def _print_plan(plan: Iterable[str]) -> None:
    """Print the plan before it is executed.

    An error of stdout is converted here, because it would otherwise be blamed on the log directory.
    """
    try:
        print_sentences(plan)
    except OSError as error:
        discard_stdout()
        raise ReplaceError(f"cannot print the plan: {error.strerror}") from None


def _print_how_to_continue(
    started_job: Replacement | None, cause: BaseException | None = None
) -> None:
    """After an error or Ctrl-C, say what has changed and how to continue."""
    if started_job is None:
        print_message("Nothing was changed.")
    elif started_job.unfinished:
        print_message(
            "No data is lost, but no broker starts until this command has finished the job:"
        )
        paths = started_job.paths
        click.echo(f"  {paths.format_command(paths.log_dir, started_job.config_file)}", err=True)
    elif isinstance(cause, BadBlockError) and is_inside(cause.filename, started_job.paths.log_dir):
        print_message(
            "No data is lost, but the old files cannot be copied. Keep their disk as the archive, "
            f"mount a new, empty one at {started_job.paths.log_dir}, and run the command again."
        )
    else:
        print_message("No data is lost. Run the command again to finish the job.")
