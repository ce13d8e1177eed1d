"""``inspect-db watch``: keep a database up to date."""

import os
import time
from datetime import UTC, datetime

import click

from cursus.cli.help_layout import Command
from inspect_db.cli.build import force_option
from inspect_db.cli.options import (
    PATH,
    config_option,
    history_option,
    output_option,
    records_option,
)
from inspect_db.cli.output import print_message
lazy from cursus.replay.startup_config import StartupConfig
lazy from inspect_db.load import BuildOptions, RecordsMode
lazy from inspect_db.load.watch import watch


@click.command("watch", cls=Command)
@click.argument("log_dir", type=PATH, is_eager=True)
@output_option
@click.option(
    "--interval",
    type=click.FloatRange(min=0.05),
    default=2.0,
    show_default=True,
    metavar="SECONDS",
    help="Seconds between two checks.",
)
@records_option
@config_option
@history_option
@force_option
def command(
    log_dir: str,
    output: str,
    interval: float,
    records: RecordsMode,
    config: StartupConfig,
    force: bool,
    history: tuple[str, ...] = (),
) -> None:
    """Keep a database up to date while a broker runs.

    When the log directory changes, this command updates the database, like `build --update`. Each
    time the verdict, the findings, the records or the files change, it prints a line with the time.

    \b
    Example:
      inspect-db watch /var/lib/cursus -o broker.db --interval 10

    The command runs until Ctrl-C or SIGTERM, and then exits with 0.
    """

    def print_change(text: str) -> None:
        timestamp = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        click.echo(f"{timestamp}  {text}")

    # Each update sets the time.
    options = BuildOptions(as_of=0, records=records, config=config, force=force, history=history)
    try:
        watch(log_dir, output, options, print_change, lambda: time.sleep(interval))
    except KeyboardInterrupt, SystemExit:
        print_message(f"{os.path.basename(output)} stays as it is")
