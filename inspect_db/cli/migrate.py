"""``inspect-db migrate``: write a database of an earlier release in the current schema."""

import click

from cursus.cli.help_layout import Command
from cursus.console.progress import stage
from inspect_db.cli.options import PATH
from inspect_db.cli.output import print_message
lazy from inspect_db.load.migrate import migrate
lazy from inspect_db.migrations import SCHEMA_VERSION


@click.command("migrate", cls=Command)
@click.argument("old", type=PATH)
@click.option(
    "-o", "--output", required=True, metavar="NEW", type=PATH, help="Path of the new database."
)
def command(old: str, output: str) -> None:
    """Write a database of an earlier release in the current schema.

    Every command reads such a database, but first migrates a temporary copy. Use this command to
    do that only once, or to read the database with `sqlite3`, or with Datasette without the
    plugin. If you still have the log directory, `inspect-db build` records more.

    OLD is not changed, and NEW must not exist. NEW keeps your own tables, views, indexes and
    columns. The command names each of your views that no longer works.

    \b
    Example:
      inspect-db migrate incident.db -o incident-migrated.db
    """
    with stage("migrating"):
        result = migrate(old, output)
    print_message(f"Migrated {old} from schema {result.old_version} to {SCHEMA_VERSION}: {output}")
    # Of several descriptions of one subject, the first is enough.
    if missing := dict.fromkeys(texts[0] for texts in result.unrecorded.values()):
        print_message("The old build did not record the following, so only a new build has it:")
        for description in missing:
            print_message(f"- {description}")
    for warning in result.warnings:
        print_message(f"warning: {warning}")
