"""``inspect-db bootstrap-check``: check a broker that was rebuilt by hand.

These are steps 7 and 8 of the plan that ``bootstrap-plan`` prints. The command compares the topics
and groups with ``expected.json``, commits an offset, and checks that the offset survives a restart.
The checks are in :mod:`inspect_db.recovery.checks`.
"""

# Importing asyncio would delay the help, so only the functions that need it do it.
import json
from functools import partial
lazy import asyncio

import click

from cursus.cli.help_layout import Command
from cursus.cli.target import Target, format_error_with_hint, target_options
from cursus.host.private_files import write_private
from inspect_db.cli.options import PATH
from inspect_db.cli.output import print_message, write_json, write_rows
from inspect_db.failure import Failure
from inspect_db.recovery.checks import (
    Checks,
    check_definitions,
    check_ready,
    check_recovery,
    commit_and_restart,
)
lazy from cursus.client import Client, CursusError
lazy from cursus.client.network.address import parse_address
lazy from cursus.formats.recovery.expectations import Expectations, decode
lazy from cursus.host.user_files import read_limited


async def wait_for_restart(client: Client, restart_seconds: float) -> str | None:
    """Ask the operator to restart the broker, and wait for it.

    Return ``None`` if the broker restarted in time, and otherwise an error message.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + restart_seconds
    connection = await client.connect(deadline)
    print_message(
        f"restart the broker within {restart_seconds:g} s, for example: systemctl restart cursus"
    )
    done, _ = await asyncio.wait([connection.closed], timeout=restart_seconds)
    if not done:
        connection.abort()
        return f"the broker was not restarted within {restart_seconds:g} s"
    await client.topics(timeout=max(deadline - loop.time(), 1.0))
    return None


def _run_checks(
    target: Target, health: str, metrics: str, expected: Expectations, restart_seconds: float
) -> Checks:
    """Run all checks. The HTTP requests are outside the event loop, so Ctrl-C ends them at once."""
    checks = Checks()
    check_ready(checks, health)
    check_recovery(checks, metrics)
    if asyncio.run(_check_with_client(checks, target, expected, restart_seconds)):
        check_ready(checks, health)
    return checks


async def _check_with_client(
    checks: Checks, target: Target, expected: Expectations, restart_seconds: float
) -> bool:
    """Return whether the checks came as far as the restart."""
    async with target.create_client() as client:
        await check_definitions(checks, client, expected)
        if checks.failed:
            return False
        restart = partial(wait_for_restart, client, restart_seconds)
        await commit_and_restart(checks, client, restart, [t.topic for t in expected.topics])
        return True


@click.command("bootstrap-check", cls=Command)
@target_options
@click.option("--health", metavar="URL", help="URL of /ready. Default: port 9080 of the broker.")
@click.option("--metrics", metavar="URL", help="URL of /metrics. Default: port 9100 of the broker.")
@click.option(
    "--expect",
    required=True,
    metavar="FILE",
    type=PATH,
    help="Read the expected topics and groups from this file, which `bootstrap-plan` wrote.",
)
@click.option(
    "--report", metavar="FILE", type=PATH, help="Also write the results as JSON to this file."
)
@click.option(
    "--wait",
    type=click.FloatRange(0),
    metavar="SECONDS",
    default=600.0,
    show_default=True,
    help="Seconds to wait for the restart.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON.")
def command(
    target: Target,
    health: str | None,
    metrics: str | None,
    expect: str,
    report: str | None,
    wait: float,
    as_json: bool,
) -> int:
    """Check a new broker before and after a restart.

    Run this command after the steps of `inspect-db bootstrap-plan`. It compares the topics and
    groups of the broker with those in the file. Then it makes a test commit, asks you to restart
    the broker, and checks that the committed offset has survived. These are the last two steps of
    a clean bootstrap: see docs/clean-bootstrap.md.

    \b
    Example:
      inspect-db bootstrap-check --broker localhost:9000 --expect expected.json

    The exit code is 0 if all checks succeeded, 1 if a check failed, and 3 if a check was not
    possible.
    """
    try:
        expected = decode(read_limited(expect))
    except OSError as error:
        raise Failure(f"{expect}: {error.strerror}") from None
    except ValueError as error:
        raise Failure(f"{expect}: {error}") from None
    try:
        host = parse_address(target.broker)[0]
    except ValueError as error:
        raise Failure(str(error)) from error
    url_host = f"[{host}]" if ":" in host else host
    try:
        checks = _run_checks(
            target,
            health or f"http://{url_host}:9080/ready",
            metrics or f"http://{url_host}:9100/metrics",
            expected,
            wait,
        )
    except CursusError as error:
        raise Failure(format_error_with_hint(error)) from error
    # ``results`` has one row for each check that was run.
    results = [
        {"check": name, "result": result, "detail": detail}
        for name, result, detail in checks.results
    ]
    if report is not None:
        write_private(report, json.dumps(results, indent=2).encode() + b"\n")
    if as_json:
        write_json(results)
    else:
        write_rows(["check", "result", "detail"], checks.results, "wide")
    return checks.exit_code
