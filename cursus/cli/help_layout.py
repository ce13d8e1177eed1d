"""The layout of ``--help``, and the hints for unknown commands, in ``cursus`` and ``inspect-db``.

:class:`Command` prints options under headings, and :class:`Group` prints the summaries of its
subcommands in full. The tasks of a recovery are spread over three programs, so this module also
knows which program has which command.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import click

#: The epilog of the top-level help of both programs.
RECOVERY_COMMANDS: Final = """\
\b
Which command do I need for a recovery?
  Find out what is wrong and what to do     inspect-db verdict
  Build a repaired log directory            inspect-db recover
  Install it, or restore a backup           cursus replace
  Extract readable records as JSON lines    inspect-db salvage
  Load those records into a broker          cursus restore
  Restore consumer offsets afterwards       cursus offset reset --from
  Check a backup                            cursus-storage backup validate
"""

#: The commands of each program. They are spelled out, because ``cursus`` must not import the
#: inspector. Commands that two programs have are omitted.
_COMMANDS_BY_PROGRAM: Final = {
    "cursus": "aggregate backup consume group offset perf ping produce replace restore topic txn",
    "inspect-db": "bootstrap-check bootstrap-plan build diff digest dump export findings fixture "
    "fleet inventory metadata queries query recover salvage shell verdict watch",
    "cursus-storage": "consumer-metadata manifest orphan",
}
#: What to tell a user who has typed a command that this program does not have.
_HINTS: Final = {
    **{
        name: f"It belongs to another program: run `{program} {name}`."
        for program, names in _COMMANDS_BY_PROGRAM.items()
        for name in names.split()
    },
    "check": "To check a log directory, run `inspect-db verdict`.",
    "repair": "To repair a log directory, run `inspect-db verdict` and then `inspect-db recover`.",
    "restore": "To restore a backup, run `cursus replace`. "
    "To load salvaged records into a broker, run `cursus restore`.",
    "validate": "To check a backup, run `cursus-storage backup validate`.",
}


def hint_for_unknown_command(name: str) -> str | None:
    """Return a sentence that says what to run instead of ``name``, or ``None``."""
    return _HINTS.get(name)


class _SectionOption(click.Option):
    def __init__(self, *arguments: Any, heading: str, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.heading = heading


def options_under(heading: str) -> Callable[..., Any]:
    """Return a variant of ``click.option`` whose options a :class:`Command` lists together."""
    return partial(click.option, cls=_SectionOption, heading=heading)


class Command(click.Command):
    """A command whose help lists the ordinary options first, and then those with a heading."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Print one section for each heading, in the order in which the options are declared."""
        sections: dict[str, list[tuple[str, str]]] = {"Options": []}
        for parameter in self.get_params(ctx):
            if isinstance(parameter, click.Option) and (row := parameter.get_help_record(ctx)):
                heading = parameter.heading if isinstance(parameter, _SectionOption) else "Options"
                sections.setdefault(heading, []).append(row)
        for heading, rows in sections.items():
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)


class Group(click.Group):
    """A group whose subcommands are of the class :class:`Command`."""

    command_class = Command

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Print the subcommands before the options, because readers look for them first."""
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Print the subcommands. A long summary is wrapped, where click would truncate it."""
        rows = [
            (name, command.get_short_help_str(limit=1000))
            for name, command in sorted(self.commands.items())
            if not command.hidden
        ]
        with formatter.section("Commands"):
            formatter.write_dl(rows)
