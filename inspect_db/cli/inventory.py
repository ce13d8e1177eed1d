"""``inspect-db inventory``: list the files of a log directory."""

import click

from cursus.cli.help_layout import Command
from cursus.console.terminal import format_quantity
from inspect_db.cli.options import evidence_argument
from inspect_db.cli.output import Format, format_options, print_message, write_rows
lazy from inspect_db.files.inventory import COLUMNS, list_files


@click.command("inventory", cls=Command)
@evidence_argument
@format_options
def command(log_dir: tuple[str, ...], form: Format) -> None:
    """List the files and directories in LOG_DIR and their kinds.

    LOG_DIR can also be an archive, a topic directory, a JSON inventory, or a database.

    The output of `--json` is not an inventory.json, and other commands cannot read it.
    `cursus-storage manifest inspect` prints that report.

    \b
    Example:
      inspect-db inventory /var/lib/cursus --json
    """
    columns = ("type", "kind", "size", "path") if form == "table" else COLUMNS
    rows = list_files(log_dir)
    count = write_rows(columns, ([row[name] for name in columns] for row in rows), form)
    if form == "table":
        print_message(format_quantity(count, "entry", "entries"))
