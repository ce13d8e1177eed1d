"""``cursus completion``: print a completion script, and find topic and group names for it."""

import os
import socket
from typing import Any, Final
lazy import asyncio
lazy import logging

import click
from click.shell_completion import get_completion_class

from cursus.cli.help_layout import Command
lazy from cursus.cli.target import resolve_target

#: Maximum time in seconds to wait for a list of names.
_TIMEOUT_SECONDS: Final = 0.1


@click.command(cls=Command)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the completion script for a shell.

    \b
    Example:
      eval "$(cursus completion bash)"
    """
    main = click.get_current_context().find_root().command
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    click.echo(completion_class(main, {}, "cursus", "_CURSUS_COMPLETE").source())


def complete_topic_names(_context: Any, _parameter: Any, prefix: str) -> list[str]:
    """Return the topics with this prefix.

    The list is empty if the broker does not respond quickly.
    """
    return _fetch_names("topics", prefix)


def complete_group_names(_context: Any, _parameter: Any, prefix: str) -> list[str]:
    """Return the groups with this prefix.

    The list is empty if the broker does not respond quickly.
    """
    return _fetch_names("groups", prefix)


def _fetch_names(client_method: str, prefix: str) -> list[str]:
    """Ask the broker for names, but only if its port is open.

    This check is much faster than loading the client.
    """
    try:
        host, _, port = (os.environ.get("CURSUS_BROKER") or "localhost:9000").rpartition(":")
        socket.create_connection((host, int(port)), _TIMEOUT_SECONDS).close()
        logging.disable()
        target = resolve_target(
            options={}, profile=None, timeout=_TIMEOUT_SECONDS, environment=os.environ
        )

        async def fetch() -> list[str]:
            async with target.create_client() as client:
                return [
                    name
                    for name in await getattr(client, client_method)()
                    if name.startswith(prefix)
                ]

        return asyncio.run(fetch())
    except Exception:
        return []
