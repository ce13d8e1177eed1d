"""``cursus replace``: archive a log directory, and put a recovery or a backup in its place."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable
from typing import Final

import click

from cursus.backup import replace_plan
from cursus.backup.replace import Replacement, replacement
from cursus.backup.trees import ReplaceError
from cursus.cli.output import say, silence
from cursus.console.display import safe_line
from cursus.console.progress_line import show_on_terminal
from cursus.settings.load import load_to_predict
from cursus.settings.table import Config, ConfigError

_FAILED: Final = 1


@click.command()
@click.option("--log-dir", required=True, metavar="DIR", help="The broker's log directory.")
@click.option(
    "--with",
    "source",
    metavar="SOURCE",
    help="The recovery or backup to copy into DIR. Without it, DIR is left empty.",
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
    "--delete-later-release", is_flag=True, help="Continue even if a later release wrote DIR."
)
@click.option("--execute", is_flag=True, help="Do it. Without this option, only print the plan.")
def replace(
    log_dir: str,
    source: str | None,
    archive: str,
    config: str | None,
    archive_only: bool,
    delete_later_release: bool,
    execute: bool,
) -> None:
    """Archive a log directory, and put a recovery or a backup in its place.

    Stop the broker first. The command deletes nothing that is not in ARCHIVE, and does not change
    SOURCE. If it is interrupted, no broker starts on a mixture, and the same command finishes the
    job. Run it as the broker's account or as root. Example:

    \b
        cursus replace --log-dir /var/lib/cursus --with /var/backups/cursus/monday \\
            --archive /var/backups/cursus/damaged --execute
    """
    if archive_only and source is not None:
        raise click.UsageError("--archive-only changes nothing in DIR, so it takes no --with")
    show_on_terminal()
    begun = None
    config_file = config and os.path.abspath(config)
    try:
        with replacement(
            log_dir,
            source,
            archive,
            archive_only=archive_only,
            delete_later_release=delete_later_release,
            config=None if config is None else _configuration(config),
            config_file=config_file,
        ) as found:
            repeated = found.stage == "done"
            plan = [] if repeated else _plan(found, executing=execute)
            if execute:
                _announce(plan)
                begun = found
                found.execute()
    except ReplaceError as error:
        say(f"error: {error}")
        _say_state(begun)
        sys.exit(_FAILED)
    except KeyboardInterrupt:
        _say_state(begun)
        raise
    if execute or repeated:
        _show(replace_plan.result(found, repeated=repeated))
    else:
        _show([*plan, *replace_plan.directory_correction(found)])
        _show(["Nothing was changed. To do this, add --execute."])
    paths = found.paths
    for warning in (*found.archived.warnings(paths.archive), *found.placed.warnings(paths.log_dir)):
        say(f"warning: {warning}")


def _configuration(file: str) -> Config:
    try:
        loaded = load_to_predict(file)
    except ConfigError as error:
        raise ReplaceError(str(error)) from None
    for warning in loaded.warnings:
        say(f"warning: {warning}")
    return loaded.config


def _plan(found: Replacement, *, executing: bool) -> list[str]:
    return [
        *replace_plan.access_warnings(found),
        *replace_plan.steps(found, executing=executing),
        *replace_plan.consequences(found, time.time_ns(), executing=executing),
    ]


def _announce(plan: Iterable[str]) -> None:
    """The replacement would take an error of stdout for one of the log directory."""
    try:
        _show(plan)
    except OSError as error:
        silence()
        raise ReplaceError(f"cannot print the plan: {error.strerror}") from None


def _show(lines: Iterable[str]) -> None:
    for line in lines:
        click.echo(safe_line(line))


def _say_state(begun: Replacement | None) -> None:
    if begun is None:
        say("Nothing was changed.")
    elif begun.unfinished:
        say("No data is lost, but no broker starts until this command has finished the job:")
        click.echo(f"  {begun.paths.command(begun.paths.log_dir, begun.config_file)}", err=True)
    else:
        say("No data is lost. Repeat the command to finish the job.")
