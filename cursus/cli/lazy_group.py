"""A group of commands that imports the module of a command when the command runs.

Help and usage errors need no module, so they appear immediately.
"""

from __future__ import annotations

from collections import UserDict
from collections.abc import Callable, Mapping
from typing import Any

import click


class _Modules(UserDict[str, Any]):
    """Commands by name. ``load`` imports the module of a command."""

    def __init__(self, names: Mapping[str, str], load: Callable[[str], click.Command]) -> None:
        super().__init__(names)
        self._load = load

    def __getitem__(self, name: str) -> click.Command:
        if name not in self.data:
            raise KeyError(name)
        return self._load(name)


class Commands(click.Group):
    """A group of commands. ``tasks`` has the headings of the help, with a line for each command."""

    def __init__(
        self,
        *,
        tasks: Mapping[str, Mapping[str, str]],
        load: Callable[[str], click.Command],
        **more: Any,
    ) -> None:
        lines = {name: line for task in tasks.values() for name, line in task.items()}
        super().__init__(commands=_Modules(lines, load), **more)
        self._tasks = tasks

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Print the list of commands without importing their modules."""
        width = max(map(len, self.commands))
        for heading, lines in self._tasks.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), line) for name, line in lines.items()])
