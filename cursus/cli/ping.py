"""``cursus ping``: check whether a broker responds, and if not, print the reason."""

import time
lazy import asyncio

import click

from cursus.cli import help_layout
from cursus.cli.output import json_option, print_message, print_result
from cursus.cli.target import EXIT_REFUSED, Target, format_error_with_hint, target_options
lazy from cursus.client import CursusError
lazy from cursus.wire.command import CommandPayload
lazy from cursus.wire.frame import Command


@click.command(cls=help_layout.Command)
@target_options
@json_option
def ping(target: Target, as_json: bool) -> None:
    """Connect to a broker and log in. Print how long this took, or the error.

    \b
    Example:
      cursus ping --broker localhost:9000

    The exit code is 1 if the connection or the login fails.
    """

    async def measure_round_trip() -> float:
        client = target.create_client()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + target.timeout
        started = time.perf_counter()
        try:
            connection = await client.connect(deadline)
            await connection.ask(Command.HELP, CommandPayload(), deadline)
            return time.perf_counter() - started
        finally:
            await client.close()

    try:
        seconds = asyncio.run(measure_round_trip())
    except CursusError as error:
        print_message(format_error_with_hint(error))
        if as_json:
            print_result({"broker": target.broker, "ok": False, "code": error.code}, as_json=True)
        raise click.exceptions.Exit(EXIT_REFUSED) from None
    milliseconds = round(seconds * 1000, 1)
    if as_json:
        print_result(
            {"broker": target.broker, "ok": True, "milliseconds": milliseconds}, as_json=True
        )
    else:
        click.echo(f"{target.broker} responded in {milliseconds} ms")
