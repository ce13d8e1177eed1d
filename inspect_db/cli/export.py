"""``inspect-db export``: write the tables of a database as Parquet."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from cursus.console.progress import stage
from cursus.console.terminal import counted
from inspect_db.cli.options import PATH, as_of_option, config_option, records_option
from inspect_db.cli.output import say
from inspect_db.failure import Failure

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
force_option = click.option(
    "--force",
    is_flag=True,
    help="Replace an earlier export even if the source is empty or has unreadable files.",
)


def given_flags(*names: str) -> tuple[str, ...]:
    """The flags of those of these parameters that the user has set."""
    context = click.get_current_context()
    unset = {None, ParameterSource.DEFAULT}
    given = (name for name in names if context.get_parameter_source(name) not in unset)
    return tuple(f"--{name.replace('_', '-')}" for name in given)


@click.command("export")
@click.argument("source", type=PATH)
@folder_option
@click.option(
    "--broker", metavar="NAME", help="Value of the column broker. Default: the path of SOURCE."
)
@records_option
@payload_option
@force_option
@as_of_option
@config_option
def command(
    source: str,
    folder: str,
    broker: str | None,
    records: RecordsMode,
    payload_bytes: int,
    force: bool,
    config: StartupConfig,
    as_of: int,
) -> None:
    """Write the tables of SOURCE as Parquet files.

    SOURCE is a database, or anything that `inspect-db build` accepts. DIR gets a folder for each
    table, and can hold the exports of many brokers. A second export of a broker replaces its
    first, unless SOURCE is empty or has unreadable files. This command needs the extra `fleet`.

    The exit code is 1 if files of SOURCE are unreadable, or if the earlier export remains.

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
    given = given_flags("records", "payload_bytes", "config", "as_of")
    with sources.opened(source) as found, stage("exporting"):
        if given and found.kind == "database":
            raise click.UsageError(f"a database is exported as it was built, without {given[0]}")
        options = BuildOptions(as_of, records, payload_bytes, config=config)
        done = export(found, folder, options, broker, force=force)
    rows = f"{counted(sum(done.rows.values()), 'row')} in {counted(len(done.rows), 'table')}"
    state: str = done.judged.verdict
    if state == "starts_clean" and done.judged.holds_nothing:
        state = "empty (no manifest and no topics)"
    say(f"{folder}: {done.broker}, {state}, {rows}")
    if done.lacks:
        say(
            f"note: data is missing from {counted(len(done.lacks), 'table')}; see the table exports"
        )
    if done.unread:
        raise Failure(f"the export is incomplete: {done.unread}")
