"""``inspect-db completion``: the Tab key completes commands, options, queries and paths."""

from typing import Final

import click
lazy from click.shell_completion import get_completion_class, shell_complete

from cursus.cli.help_layout import Command

#: Environment variable that the shell sets when it requests completions.
VARIABLE: Final = "_INSPECT_DB_COMPLETE"


@click.command("completion", cls=Command)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def command(shell: str) -> None:
    """Print the completion script for a shell.

    With the script, the Tab key completes commands, options, named queries and
    paths. Add the line for your shell to ~/.bashrc or ~/.zshrc. For fish, run the
    last command once.

    \b
    Examples:
      eval "$(inspect-db completion bash)"
      eval "$(inspect-db completion zsh)"
      inspect-db completion fish > ~/.config/fish/completions/inspect-db.fish
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    program = click.get_current_context().find_root().command
    click.echo(completion_class(program, {}, "inspect-db", VARIABLE).source())


def print_completions(program: click.Command, instruction: str) -> int:
    """Print the completions for a shell, and return the exit code."""
    return shell_complete(program, {}, "inspect-db", VARIABLE, instruction)
