"""``inspect-db diff``: compare two log directories, such as a live one and its backup."""

import click

from cursus.cli.help_layout import Command
from cursus.console.progress import stage
from inspect_db.cli.options import PATH, as_of_option
from inspect_db.cli.output import print_lines, write_json
lazy from inspect_db.diff import compare
lazy from inspect_db.diff.result import EXIT_CODES


@click.command("diff", cls=Command)
@click.argument("a", type=PATH)
@click.argument("b", type=PATH)
@click.option("--json", "as_json", is_flag=True, help="Print all differences as JSON.")
@click.option("--all", "everything", is_flag=True, help="Print all lines, and in full length.")
@as_of_option
def command(a: str, b: str, as_json: bool, everything: bool, as_of: int) -> int:
    """Compare two log directories or backups.

    The output shows what would change if B replaced A. It covers topics, records, groups, committed
    offsets, transactions, findings and files. File times, owners, modes, lock files, .crc files,
    the history of operations and the checksum list of a backup are ignored.

    A and B can each be a log directory, an archive, a topic directory, JSON reports, or a database.

    \b
    Example:
      inspect-db diff /var/lib/cursus /backups/monday.tar.gz

    The exit code is 0 if A and B are equal, and 3 if they differ. It is 6 if no difference was
    found, but not everything could be compared.
    """
    with stage("comparing"):
        comparison = compare(a, b, as_of)
    if as_json:
        write_json(comparison.as_json())
    else:
        print_lines(comparison.page(everything=everything))
    return EXIT_CODES[comparison.result]
