"""``cursus repair``: repair a damaged log directory, and keep its offsets."""

import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NoReturn

import click

from cursus.backup.editing import EditError
from cursus.backup.repair.request import Request
from cursus.backup.repair.run import Outcome, run_repair
from cursus.backup.staging import describe_os_error
from cursus.backup.trees import ReplaceError
from cursus.cli import broker_directory
from cursus.cli.help_layout import Command
from cursus.cli.output import print_error, print_message, print_wrapped
from cursus.console import terminal
from cursus.console.progress_bar import show_on_terminal
from cursus.evidence.directory import LogDirectoryError
from cursus.evidence.repair_messages import InspectorError
from cursus.replay.startup_config import STARTUP_KEYS
from cursus.settings.table import DEFAULTS, RETENTION_KEYS
from cursus.storage.disk.locks import StorageLockedError

_AFTER_INTERRUPTION: Final = (
    "No data is lost. Run the same command again before you start the broker."
)
_USED_KEYS: Final = (
    *STARTUP_KEYS,
    *RETENTION_KEYS,
    "storage_min_free_bytes",
    "storage_min_free_percent",
)


@click.command(cls=Command)
@click.option(
    "--config",
    metavar="FILE",
    help="The broker's configuration file, which names the log directory and the backups. "
    "Default: $CONFIG_PATH.",
)
@click.option("--log-dir", metavar="DIR", help="The broker's log directory.")
@click.option(
    "--from",
    "sources",
    multiple=True,
    metavar="COPY",
    help="Also use this backup, archive, series or live copy. Can be repeated.",
)
@click.option(
    "--no-backups",
    is_flag=True,
    help="Do not use the series and the live copy that the configuration names.",
)
@click.option(
    "--same-topic",
    "same_topics",
    metavar="TOPIC",
    multiple=True,
    help="Use the copies for TOPIC even if the files cannot rule out that it was deleted and "
    "created again. If it was, deleted records come back. Can be repeated.",
)
@click.option(
    "--archive",
    metavar="ARCHIVE",
    help="The directory for the damaged files. By default, the command chooses and prints one.",
)
@click.option(
    "--execute", is_flag=True, help="Make the changes. By default, only the plan is printed."
)
@click.option("--accept-loss", is_flag=True, help="Continue even if something would be lost.")
def repair(
    config: str | None,
    log_dir: str | None,
    sources: Sequence[str],
    no_backups: bool,
    same_topics: Sequence[str],
    archive: str | None,
    execute: bool,
    accept_loss: bool,
) -> None:
    """Repair a damaged log directory, and keep all offsets.

    The command puts damaged records back from the backups and the live copy. If that does not cure
    everything, it rebuilds the directory: each offset then names the same record as before, or
    nothing. The damaged files go to an archive. If anything would be lost, the command lists it,
    and changes nothing without --accept-loss.

    Without --execute, the broker can keep running. With --execute, stop the broker first, and run
    the command as the broker's account or as root. If it is interrupted, run it again to finish.

    \b
    Examples:
      cursus repair --config /etc/cursus/cursus.yaml
      cursus repair --config /etc/cursus/cursus.yaml --execute
      cursus repair --log-dir /var/lib/cursus --from /mnt/monday --execute

    \b
    Exit codes:
      0  The directory is repaired, can be repaired, or needs no repair.
      3  Something would be lost, so nothing was changed.
      1  No repair is possible, or the command has failed.
    """
    config, settings, log_dir, series = _find_broker(config, log_dir, no_backups=no_backups)
    request = Request(
        log_dir, sources, archive, execute, config, settings, accept_loss, series, no_backups,
        same_topics,
    )  # fmt: skip
    show_on_terminal()
    try:
        outcome = run_repair(request, _print_line)
    except StorageLockedError:
        _fail(f"a broker or another command is using {log_dir}. Stop it first")
    except (EditError, ReplaceError, InspectorError, LogDirectoryError) as error:
        is_midway = execute and isinstance(error.__cause__, OSError)
        _fail(f"{error}. {_AFTER_INTERRUPTION}" if is_midway else str(error))
    except OSError as error:
        is_midway = execute and os.path.isdir(log_dir)
        text = describe_os_error(error, log_dir)
        _fail(f"{text}. {_AFTER_INTERRUPTION}" if is_midway else text)
    except KeyboardInterrupt:
        if execute:
            print_message(_AFTER_INTERRUPTION)
        raise
    if outcome is not Outcome.GOOD:
        sys.exit(outcome.value)


def _print_line(line: str) -> None:
    with suppress(OSError):  # a repair must come to its end even if its terminal has gone
        if isinstance(line, terminal.Command):
            click.echo(line)
        else:
            print_wrapped(line)


def _fail(text: str) -> NoReturn:
    print_error(text)
    sys.exit(Outcome.IMPOSSIBLE.value)


def _find_broker(
    config: str | None, log_dir: str | None, *, no_backups: bool
) -> tuple[str | None, Mapping[str, Any], str, str | None]:
    """Return the configuration file, its settings, the log directory and the series."""
    file = config if config is not None else os.environ.get("CONFIG_PATH") or None
    uses = [*_USED_KEYS, *([] if log_dir else ["log_dir"])]
    uses += [] if no_backups else ["backup_series_dir"]
    settings = broker_directory.load_settings(file and os.path.expanduser(file), uses)
    named = broker_directory.list_log_dirs(settings) or [DEFAULTS.log_dir]
    series = broker_directory.read_variable("backup_series_dir") or settings.get(
        "backup_series_dir"
    )
    if log_dir is None:
        log_dir = broker_directory.choose_log_dir(settings)
    elif not any(broker_directory.is_same_directory(log_dir, it) for it in named):
        if config is None:  # the variables are of another broker
            return None, {}, log_dir, None
        if series and not no_backups:
            print_message(f"note: {series} is not used, because log_dir is another directory")
        series = None
    file = file and os.path.abspath(os.path.expanduser(file))
    return file, settings, log_dir, os.path.realpath(series) if series and not no_backups else None
