"""``cursus completion``: print a completion script, and find topic and group names for it."""

from __future__ import annotations

import os
import socket
from typing import Any, Final

import click
from click.shell_completion import get_completion_class

#: Maximum time in seconds to wait for a list of names.
_SECONDS: Final = 0.1


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the completion script for a shell.

    \b
        eval "$(cursus completion bash)"
    """
    main = click.get_current_context().find_root().command
    found = get_completion_class(shell)
    assert found is not None
    click.echo(found(main, {}, "cursus", "_CURSUS_COMPLETE").source())


def topic_names(_context: Any, _parameter: Any, start: str) -> list[str]:
    """Return the topics with this prefix.

    The list is empty if the broker does not answer quickly.
    """
    return _names("topics", start)


def group_names(_context: Any, _parameter: Any, start: str) -> list[str]:
    """Return the groups with this prefix.

    The list is empty if the broker does not answer quickly.
    """
    return _names("groups", start)


def _names(method: str, start: str) -> list[str]:
    """Ask the broker for names, but only if its port is open.

    This check is much faster than loading the client.
    """
    try:
        host, _, port = (os.environ.get("CURSUS_BROKER") or "localhost:9000").rpartition(":")
        socket.create_connection((host, int(port)), _SECONDS).close()
        import asyncio
        import logging

        from cursus.cli.target import resolve

        logging.disable()

        async def ask() -> list[str]:
            async with resolve({}, None, _SECONDS, os.environ).client() as client:
                return [name for name in await getattr(client, method)() if name.startswith(start)]

        return asyncio.run(ask())
    except Exception:
        return []
