"""``cursus``: the broker, and a client for people and scripts.

Exit codes: 0 done, 1 rejected or failed, 2 wrong usage, 3 outcome unknown or something left out,
130 after Ctrl-C, 141 if the program that reads the output has exited. The module of a command is
imported when the command runs, so that help and completion are fast.
"""

import sys
from importlib import import_module
from typing import Any, Final

import click

from cursus import __version__
from cursus.cli.help_layout import RECOVERY_COMMANDS
from cursus.cli.hints import hint_for_wrong_option
from cursus.cli.lazy_group import Commands
from cursus.cli.output import ReaderGoneError, discard_stdout, print_wrapped
from cursus.host.system import require_unix

#: The commands and their help lines, by task. Each command has the same name as its module.
TASKS: Final = {
    "Start here": {
        "serve": "Run the broker.",
        "ping": "Check whether clients can connect to a broker.",
        "topic": "Create, change, list and delete topics.",
        "produce": "Send lines, files or JSON lines to a topic.",
        "consume": "Print the records of a topic.",
    },
    "Consumer groups": {
        "group": "List, describe and register consumer groups.",
        "offset": "Print the lag of groups, or change their offsets.",
    },
    "Backup and repair": {
        "backup": "Back up a log directory, even while its broker runs.",
        "repair": "Repair a damaged log directory, and keep its offsets.",
        "replace": "Restore a backup, or install a recovered log directory.",
        "keep-record": "Let the broker serve a corrupt record as it is.",
    },
    "Advanced": {
        "restore": "Load salvaged records into a new broker.",
        "txn": "Show and abort transactions.",
        "aggregate": "Append and read events and snapshots of aggregates.",
        "perf": "Measure the speed of a broker.",
        "completion": "Print the completion script for a shell.",
    },
}
_INTERRUPTED, _PIPE_CLOSED = 130, 141


def _load(name: str) -> click.Command:
    require_unix(f"`cursus {name}`", click.ClickException)
    name = name.replace("-", "_")
    command: click.Command = getattr(import_module(f"cursus.cli.{name}"), name)
    return command


class _Program(Commands):
    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except BrokenPipeError as error:  # click would exit with 1, as if the command had failed
            raise ReaderGoneError from error


@click.group(
    cls=_Program,
    tasks=TASKS,
    load=_load,
    epilog=RECOVERY_COMMANDS,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(__version__, prog_name="cursus")
def main() -> None:
    """Run a Cursus broker, or send commands to one.

    To examine the files of a broker, use `inspect-db`. To check a backup or archive an orphaned
    topic, use `cursus-storage`.
    """


def _format_error(error: click.ClickException) -> str:
    hint = hint_for_wrong_option(error)
    if hint is None:
        return error.format_message()
    # The hint replaces click's guess at a similar option.
    text = error.message if isinstance(error, click.NoSuchOption) else error.format_message()
    return f"{text.removesuffix('.')}. {hint}"


def run() -> int:
    """Run the program ``cursus``, and return its exit code."""
    try:
        status = main(standalone_mode=False)
        sys.stdout.flush()
        return status if isinstance(status, int) else 0
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()
        return error.exit_code
    except click.ClickException as error:
        print_wrapped(f"error: {_format_error(error)}", err=True)
        if isinstance(error, click.UsageError) and error.ctx is not None:
            click.echo(f"try: {error.ctx.command_path} --help", err=True)
        return error.exit_code
    except KeyboardInterrupt, click.Abort:
        return _INTERRUPTED
    except ReaderGoneError, BrokenPipeError:
        discard_stdout()
        return _PIPE_CLOSED
    except OSError as error:
        discard_stdout()
        print_wrapped(f"error: cannot write: {error.strerror or error}", err=True)
        return 1


if __name__ == "__main__":
    sys.exit(run())
