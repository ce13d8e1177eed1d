"""``cursus backup``: copy a log directory from one point in time."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

import click

from cursus.backup.copy_files import BackupError, Progress
from cursus.backup.staging import back_up
from cursus.cli.output import print_message
from cursus.cli.signals import exit_code
from cursus.console.display import safe_text
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity

_EXIT_FAILED: Final = 1
_EXIT_FILES_LEFT_OUT: Final = 3


@click.command()
@click.option("--log-dir", required=True, metavar="DIR", help="The log directory to back up.")
@click.option(
    "-o",
    "--output",
    required=True,
    metavar="NEW_DIR",
    help="The directory for the backup. It must not exist yet.",
)
def backup(log_dir: str, output: str) -> None:
    """Back up a log directory, whether its broker is running or not.

    The backup is consistent: it has every record that was acknowledged before the command began. It
    also has a list of checksums. Run the command on the broker's machine, as the broker's account
    or as root.

    \b
    Examples:
      cursus backup --log-dir /var/lib/cursus -o /var/backups/cursus/monday
      cursus-storage backup validate --log-dir /var/backups/cursus/monday

    To restore the backup, use `cursus replace`.

    The exit code is 1 if no backup was made, and 3 if a link or a special file was left out.
    """
    existed = os.path.lexists(output)
    try:
        with _exit_on_signals(), _progress_bar() as progress:
            result = back_up(log_dir, output, progress)
    except BackupError as error:
        print_message(f"error: no backup was made: {error}")
        sys.exit(_EXIT_FAILED)
    except (KeyboardInterrupt, SystemExit):
        with suppress(OSError):  # after SIGHUP, the terminal is gone
            if not existed and os.path.lexists(output):
                hint = _validation_hint(os.path.abspath(output))
                print_message(f"interrupted after the backup was made. {hint}")
            else:
                print_message(
                    "interrupted: no backup was made, and no data was changed. Run it again"
                )
        raise
    for path in result.left_out:
        print_message(f"warning: {path} was left out, because it is a link or a special file")
    for warning in result.warnings:
        print_message(f"warning: {warning}")
    broker = "a running" if result.running else "a stopped"
    click.echo(
        safe_text(
            f"Copied {format_quantity(result.files, 'file')} of {broker} broker to {result.path}"
        )
    )
    click.echo(safe_text(_validation_hint(result.path)))
    if result.left_out:
        sys.exit(_EXIT_FILES_LEFT_OUT)


def _validation_hint(path: str) -> str:
    return f"Check the backup with: cursus-storage backup validate --log-dir {quote(path)}"


@contextmanager
def _exit_on_signals() -> Iterator[None]:
    """Let SIGTERM and SIGHUP remove the unfinished backup, like Ctrl-C."""

    def exit_on_signal(number: int, _frame: object) -> None:
        sys.exit(exit_code(signal.Signals(number)))

    with ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                # The inner call installs the handler and returns the old one, which is restored.
                stack.callback(signal.signal, number, signal.signal(number, exit_on_signal))
        yield


@contextmanager
def _progress_bar() -> Iterator[Progress]:
    if not sys.stderr.isatty() or os.environ.get("TERM") == "dumb":
        yield lambda _done, _size: None
        return
    from rich import progress as rich
    from rich.console import Console

    # The default columns show a percentage. A number of bytes would be misleading, because
    # indexes are sparse files.
    with rich.Progress(console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task("Copying", total=None)
        yield lambda done, size: bar.update(task, completed=done, total=size)
