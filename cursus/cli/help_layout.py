"""The layout of ``--help`` in ``cursus`` and ``inspect-db``.

:class:`Command` prints options under headings, and :class:`Group` prints the summaries of its
subcommands in full.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import click

from cursus.cli.hints import hint_for_unknown_command, list_command_words
from cursus.cli.option_rules import check_options

#: The epilog of the top-level help of both programs.
RECOVERY_COMMANDS: Final = """\
\b
Which command do I need for a recovery?
  Find out what is wrong and what to do     inspect-db verdict
  Repair a log directory, with its offsets  cursus repair
  Only build a new one, or convert storage  inspect-db recover
  Install it, or restore a backup           cursus replace
  Extract readable records as JSON lines    inspect-db salvage
  Load those records into a broker          cursus restore
  Restore consumer offsets afterwards       cursus offset reset --from
  Check a backup                            cursus-storage backup validate
"""


class _SectionOption(click.Option):
    def __init__(self, *arguments: Any, heading: str, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.heading = heading


def options_under(heading: str) -> Callable[..., Any]:
    """Return a variant of ``click.option`` whose options a :class:`Command` lists together."""
    return partial(click.option, cls=_SectionOption, heading=heading)


class Command(click.Command):
    """The class of every command. Its help lists the options with a heading last."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the command line, if it keeps the rules of :mod:`cursus.cli.option_rules`."""
        if not ctx.resilient_parsing:  # completion must not fail
            check_options(ctx, args)
        return super().parse_args(ctx, args)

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

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command. The error for an unknown one says what to run instead, if we know."""
        name = args[0]
        is_unknown = name not in self.commands and not ctx.resilient_parsing
        typed = " ".join([*list_command_words(ctx), name])
        if is_unknown and (hint := hint_for_unknown_command(typed, args[1:])):
            ctx.fail(f"No such command {name!r}. {hint}")
        return super().resolve_command(ctx, args)
