"""``inspect-db metadata``: print the descriptions and queries for Datasette.

Datasette needs them only if our plugin is not installed.
"""

import click

from cursus.cli.help_layout import Command
from inspect_db.cli.options import PATH
from inspect_db.cli.output import write_json
lazy from inspect_db.datasette import metadata


@click.command("metadata", cls=Command)
@click.argument("database", type=PATH)
def command(database: str) -> None:
    """Print a metadata.json file for Datasette.

    The file contains the named queries, and descriptions of the tables and columns. Use the
    file if Datasette runs without this package. `inspect-db serve` does not need the file.

    \b
    Example:
      inspect-db metadata broker.db > metadata.json
      datasette broker.db --metadata metadata.json
    """
    write_json(metadata.build_metadata_file(database))
