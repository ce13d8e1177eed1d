"""``inspect-db export``: write the tables of a database as Parquet."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from cursus.formats.terminal import counted
from inspect_db.cli.options import PATH, as_of_option, config_option, records_option
from inspect_db.cli.output import say

if TYPE_CHECKING:
    from cursus.replay.startup_config import StartupConfig
    from inspect_db.load import RecordsMode

folder_option = click.option(
    "-o", "--output", "folder", required=True, metavar="DIR", type=PATH, help="Folder of exports."
)
payload_option = click.option(
    "--payload-bytes",
    type=click.IntRange(0, 1 << 20),
    default=0,
    show_default=True,
    metavar="N",
    help="Export the first N bytes of each payload.",
)


@click.command("export")
@click.argument("source", type=PATH)
@folder_option
@click.option(
    "--broker", metavar="NAME", help="Value of the column broker. Default: the path of SOURCE."
)
@records_option
@payload_option
@as_of_option
@config_option
def command(
    source: str,
    folder: str,
    broker: str | None,
    records: RecordsMode,
    payload_bytes: int,
    config: StartupConfig,
    as_of: int,
) -> None:
    """Write the tables of SOURCE as Parquet files.

    SOURCE is a database, or anything that `inspect-db build` accepts. DIR gets a folder for each
    table, and can hold the exports of many brokers. A second export of a broker replaces its
    first. This command needs the extra `fleet`.

    \b
    Example:
      inspect-db export /var/lib/cursus -o exports --broker node1
    """
    from inspect_db import fleet, sources
    from inspect_db.fleet.exports import export
    from inspect_db.load import BuildOptions

    if broker == "":
        raise click.UsageError("--broker needs a name")
    fleet.require("pyarrow")
    context = click.get_current_context()
    with sources.opened(source) as found:
        for name in ("records", "payload_bytes", "config", "as_of"):
            given = context.get_parameter_source(name) is not ParameterSource.DEFAULT
            if given and found.kind == "database":
                flag = name.replace("_", "-")
                raise click.UsageError(f"a database is exported as it was built, without --{flag}")
        options = BuildOptions(as_of, records, payload_bytes, config=config)
        done = export(found, folder, options, broker)
    rows = f"{counted(sum(done.rows.values()), 'row')} in {counted(len(done.rows), 'table')}"
    say(f"{folder}: {done.broker}, {done.judged.verdict}, {rows}")
    if done.lacks:
        say(
            f"note: data is missing from {counted(len(done.lacks), 'table')}; see the table exports"
        )
