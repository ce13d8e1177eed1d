"""``inspect-db export``: write the tables of a database as Parquet."""

import click
from click.core import ParameterSource

from cursus.cli.help_layout import Command
from cursus.console.progress import stage
from cursus.console.terminal import format_quantity
from inspect_db.cli.options import (
    PATH,
    as_of_option,
    config_option,
    payloads_need_records,
    records_option,
)
from inspect_db.cli.output import print_message
from inspect_db.extras import require_module
from inspect_db.failure import Failure
lazy from cursus.replay.startup_config import StartupConfig
lazy from inspect_db import sources
lazy from inspect_db.fleet.exports import export
lazy from inspect_db.load import BuildOptions, RecordsMode

folder_option = click.option(
    "-o",
    "--output",
    "folder",
    required=True,
    metavar="DIR",
    type=PATH,
    help="Directory for the Parquet files.",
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


def list_set_flags(*names: str) -> tuple[str, ...]:
    """Return the flags, such as ``--as-of``, of those parameters that the user has set."""
    context = click.get_current_context()
    unset = {None, ParameterSource.DEFAULT}
    set_names = (name for name in names if context.get_parameter_source(name) not in unset)
    return tuple(f"--{name.replace('_', '-')}" for name in set_names)


@click.command("export", cls=Command)
@click.argument("source", type=PATH, is_eager=True)
@folder_option
@click.option(
    "--broker", metavar="NAME", help="Value of the column broker. Default: the path of SOURCE."
)
@records_option
@payload_option
@force_option
@as_of_option
@config_option
@payloads_need_records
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

    SOURCE is a database, or anything that `inspect-db build` accepts. DIR gets a subdirectory for
    each table, and can hold the exports of many brokers. Exporting a broker again replaces its
    earlier export, unless SOURCE is empty or has unreadable files. This command needs the package
    extra `fleet`.

    \b
    Example:
      inspect-db export /var/lib/cursus -o exports --broker node1

    The exit code is 1 if files of SOURCE are unreadable, or if the earlier export remains.
    """
    require_module("pyarrow")
    build_flags = list_set_flags("records", "payload_bytes", "config", "as_of")
    with sources.open_source(source) as opened_source, stage("exporting"):
        if build_flags and opened_source.kind == "database":
            raise click.UsageError(
                f"a database is exported as it was built, without {build_flags[0]}"
            )
        options = BuildOptions(as_of, records, payload_bytes, config=config)
        result = export(opened_source, folder, options, broker, force=force)
    rows = (
        f"{format_quantity(sum(result.rows.values()), 'row')} in "
        f"{format_quantity(len(result.rows), 'table')}"
    )
    startup_check = result.judgement
    print_message(f"Exported {rows} of the broker {result.broker} to {folder}.")
    if startup_check.verdict == "starts_clean" and startup_check.holds_nothing:
        print_message("The source is empty: it has no manifest and no topics.")
    else:
        print_message(f"Its verdict is {startup_check.verdict}.")
    if incomplete_tables := result.omissions:
        tables = format_quantity(len(incomplete_tables), "table")
        has_changes = any(item.code == "record_changed" for item in startup_check.findings)
        problem = "is corrupt or incomplete in" if has_changes else "is missing from"
        print_message(f"note: data {problem} {tables}; see the table exports")
    if unreadable_files := result.unreadable_reason:
        raise Failure(f"the export is incomplete: {unreadable_files}")
