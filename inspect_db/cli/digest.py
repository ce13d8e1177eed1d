"""``inspect-db digest``: compare the content of databases."""

import click

from cursus.cli.help_layout import Command
from cursus.console.progress import stage
from inspect_db.cli.options import PATH
from inspect_db.cli.output import write_rows
lazy from inspect_db.db import digest
lazy from inspect_db.db.database import read_connection


@click.command("digest", cls=Command)
@click.argument("database", type=PATH)
@click.option(
    "--tables", is_flag=True, help="Print the number of rows and the digest of each table."
)
def command(database: str, tables: bool) -> None:
    """Print a digest of the content of a database.

    Two databases of the same log directory have the same digest if they were built with the same
    options.

    \b
    Example:
      inspect-db digest broker.db
    """
    with read_connection(database) as connection:
        with stage("reading"):
            result = list(digest.table_digests(connection)) if tables else digest.digest(connection)
        if isinstance(result, str):
            click.echo(result)
        else:
            write_rows(["table", "rows", "digest"], result, "table", full_table_option="a pipe")
