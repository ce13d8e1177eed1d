"""``inspect-db query``: run a named query or any SQL."""

from __future__ import annotations

import os
import sys

import click
from click.shell_completion import CompletionItem

from cursus.formats.terminal import counted
from inspect_db.cli.options import PATH, attach_option, evidence_option, parameters
from inspect_db.cli.output import Format, format_options, say, write_rows


def _names(_: click.Context, __: click.Parameter, typed: str) -> list[CompletionItem]:
    """The names of queries, for shell completion."""
    from inspect_db.sql.catalogue import named_queries

    return [
        CompletionItem(query.name, help=query.question)
        for query in named_queries().values()
        if query.name.startswith(typed)
    ]


def _parameters(_: click.Context, __: click.Parameter, typed: str) -> list[CompletionItem]:
    """The parameters of the given query, for shell completion."""
    from inspect_db.sql.catalogue import named_queries

    # If a line ends with an option that has no value yet, click does not parse the other words.
    words = os.environ.get("COMP_WORDS", "").split()
    return [
        CompletionItem(f"{item.name}=", help=item.help)
        for name, query in named_queries().items()
        for item in query.parameters
        if name in words and item.name.startswith(typed)
    ]


@click.command("query")
@click.argument("database", type=PATH)
@click.argument("name", required=False, shell_complete=_names)
@click.option("--sql", metavar="SQL", help="Run this statement instead of a named query.")
@click.option(
    "-p",
    "--parameter",
    "given",
    multiple=True,
    metavar="NAME=VALUE",
    shell_complete=_parameters,
    help="Parameter of the query or statement. Can be repeated.",
)
@attach_option
@evidence_option
@format_options
def command(
    database: str,
    name: str | None,
    sql: str | None,
    given: tuple[str, ...],
    attached: tuple[str, ...],
    evidence: str | None,
    form: Format,
) -> None:
    """Run a named query, or any SQL, on a database.

    `inspect-db queries` lists the named queries. This command never changes the
    database. On a terminal, the last columns of a wide table are omitted. Use
    `--wide` or a pipe to get all columns.

    With `--sql`, a parameter such as 42 or 007 is compared with numbers as a number,
    and with names and keys as text. A time for a named query is written as for
    `--as-of`: 2026-09-15 or 2026-09-15T12:00:00Z.

    \b
    Examples:
      inspect-db query DATABASE unread -p group=billing
      inspect-db query DATABASE backup_offsets -p backup=OLDER_DATABASE
      inspect-db query DATABASE --sql "select path, size from files"
    """
    if (name is None) == (sql is None):
        raise click.UsageError("give either the name of a query or --sql")
    values = parameters(given)
    from inspect_db.schema.coverage import coverage_of
    from inspect_db.sql import notes
    from inspect_db.sql.catalogue import get
    from inspect_db.sql.parameters import execute_typed
    from inspect_db.sql.session import questioned, require_known, run

    with questioned(database, evidence, parameters(attached)) as connection:
        if name is not None:
            query = get(name, deprecated_columns=form in {"json", "jsonl", "csv"})
            columns, rows = run(connection, query, values)
        else:
            require_known(connection, sql or "")
            columns, rows = execute_typed(connection, sql or "", values)
        count = write_rows(columns, rows, form)
        sys.stdout.flush()  # print the notes and the count after the table, even in a pipe
        if name is not None and (note := notes.note(connection, query, values)):
            say(f"note: {note}")
        if coverage := coverage_of(connection):
            say(f"note: {coverage.note}")
    if form == "table":
        say(counted(count, "row"))
