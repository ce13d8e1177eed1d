"""The top-level command group of ``cursus`` and ``inspect-db``.

It imports the module of a command only when that command runs. The top-level help and usage errors
need no such module, so they appear immediately.
"""

from collections import UserDict
from collections.abc import Callable, Mapping
from typing import Any

import click

from cursus.cli.help_layout import Group


class _LazyCommands(UserDict[str, Any]):
    """Commands by name. ``load`` imports the module of a command."""

    def __init__(self, names: Mapping[str, str], load: Callable[[str], click.Command]) -> None:
        super().__init__(names)
        self._load = load

    def __getitem__(self, name: str) -> click.Command:
        if name not in self.data:
            raise KeyError(name)
        return self._load(name)


class Commands(Group):
    """The commands of a program. ``tasks`` maps each heading of the help to command summaries."""

    def __init__(
        self,
        *,
        tasks: Mapping[str, Mapping[str, str]],
        load: Callable[[str], click.Command],
        **settings: Any,
    ) -> None:
        summaries = {name: summary for task in tasks.values() for name, summary in task.items()}
        super().__init__(commands=_LazyCommands(summaries, load), **settings)
        self._tasks = tasks

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Print the list of commands without importing their modules."""
        width = max(map(len, self.commands))
        for heading, lines in self._tasks.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), line) for name, line in lines.items()])
