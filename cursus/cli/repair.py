"""``cursus repair``: put the original records of damaged logs back from copies."""

import os
import sys
from collections.abc import Sequence
from typing import Any, Final, NoReturn

import click

from cursus.backup.editing import EditError
from cursus.backup.repair import report
from cursus.backup.repair.run import NEEDS_ARCHIVE, Request, run_repair
from cursus.backup.staging import describe_os_error
from cursus.backup.trees import ReplaceError
from cursus.cli.help_layout import Command
from cursus.cli.output import print_error, print_message, print_sentences
from cursus.console.progress_bar import show_on_terminal
from cursus.evidence.directory import LogDirectoryError
from cursus.replay.startup_config import STARTUP_KEYS
from cursus.settings.load import load_to_predict
from cursus.settings.table import ConfigError
from cursus.storage.disk.locks import StorageLockedError

_FAILED, _GAPS_REMAIN = 1, 3
_AFTER_INTERRUPTION: Final = (
    "Each log is either as it was or whole. Run the command again before you start the broker."
)


@click.command(cls=Command)
@click.option("--log-dir", metavar="DIR", help="The broker's log directory.")
@click.option(
    "--from",
    "sources",
    multiple=True,
    metavar="COPY",
    help="A backup, a series of backups or a live copy. Can be repeated.",
)
@click.option(
    "--archive", metavar="ARCHIVE", help="The directory for the damaged logs. --execute needs it."
)
@click.option(
    "--config",
    metavar="FILE",
    help="The broker's configuration file. Its log_dir and backup_series_dir are the defaults of "
    "--log-dir and --from.",
)
@click.option(
    "--execute", is_flag=True, help="Make the changes. By default, only the plan is printed."
)
@click.option(
    "--accept-loss",
    is_flag=True,
    help="Give up the lost records before the start of each log, which ends their alarm. It "
    "refuses if a recovery can take them from one of the copies.",
)
def repair(
    log_dir: str | None,
    sources: Sequence[str],
    archive: str | None,
    config: str | None,
    execute: bool,
    accept_loss: bool,
) -> None:
    """Put the originals of damaged records back from a copy, and keep all offsets.

    The command replaces a corrupt or lost record only if the copy matches the checksum that DIR has
    for that offset. It changes nothing unless it can repair all damage, apart from gaps in the
    offsets. Without --execute, the broker can keep running. With --execute, stop the broker first,
    and run the command as the broker's account or as root.

    \b
    Examples:
      cursus repair --config /etc/cursus/cursus.yaml
      cursus repair --log-dir /var/lib/cursus --from /var/backups/cursus \\
          --archive /var/backups/cursus/damaged --execute

    If the command is interrupted, run it again to finish.

    \b
    Exit codes:
      0  The directory is repaired, can be repaired, or needs no repair.
      3  The same, but gaps remain. The output names them.
      1  No repair is possible, or the command has failed.
    """
    request = _build_request(log_dir, sources, archive, config, execute, accept_loss)
    show_on_terminal()
    try:
        result = run_repair(request)
    except StorageLockedError:
        _fail(f"a broker or another command is using {request.log_dir}. Stop it first")
    except (EditError, ReplaceError, LogDirectoryError) as error:
        _fail(str(error))
    except OSError as error:
        is_midway = execute and os.path.isdir(request.log_dir)
        text = describe_os_error(error, request.log_dir)
        _fail(f"{text}. {_AFTER_INTERRUPTION}" if is_midway else text)
    except KeyboardInterrupt:
        if execute:
            print_message(_AFTER_INTERRUPTION)
        raise
    for problem in result.unreadable_copies:
        print_message(f"warning: a copy was not searched: {problem}")
    if result.repair.damage or result.repair.originals.unmatched:
        print_sentences(report.format_refusal(request, result))
        sys.exit(_FAILED)
    print_sentences(report.format_result(request, result))
    if result.gaps:
        sys.exit(_GAPS_REMAIN)


def _fail(text: str, *items: str) -> NoReturn:
    print_error(text, *items)
    sys.exit(_FAILED)


def _build_request(
    log_dir: str | None,
    sources: Sequence[str],
    archive: str | None,
    config: str | None,
    execute: bool,
    accept_loss: bool,
) -> Request:
    """Take the paths that the user has left out from the configuration file."""
    if execute and archive is None and not accept_loss:
        raise click.UsageError(NEEDS_ARCHIVE)
    settings: dict[str, Any] = {}
    uses_series = accept_loss or not sources  # nobody may give up unawares what the series has
    if config is not None:
        uses = [*STARTUP_KEYS, "storage_min_free_bytes", "storage_min_free_percent"]
        if log_dir is None:
            uses.append("log_dir")
        if uses_series:
            uses.append("backup_series_dir")
        try:
            loaded = load_to_predict(config, uses=uses)
        except ConfigError as error:
            _fail(*error.args)
        for warning in loaded.warnings:
            print_message(f"warning: {warning}")
        settings, config = dict(loaded.explicit), os.path.abspath(config)
    log_dir = settings.get("log_dir") if log_dir is None else log_dir
    if uses_series and (series := settings.get("backup_series_dir")):
        sources = list(dict.fromkeys([*sources, series]))
    if log_dir is None:
        raise click.UsageError("pass --log-dir, or a --config that sets log_dir")
    if not (sources or accept_loss):
        raise click.UsageError("pass --from, or a --config that sets backup_series_dir")
    return Request(log_dir, sources, archive, execute, config, settings, accept_loss)
