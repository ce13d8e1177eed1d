"""``inspect-db query``: run a named query or any SQL."""

from __future__ import annotations

import os

import click
from click.shell_completion import CompletionItem

from cursus.console.terminal import format_quantity
from inspect_db.cli.options import PATH, attach_option, evidence_option, parse_parameters
from inspect_db.cli.output import Format, format_options, print_message, write_query_result
from inspect_db.cli.queries import complete_query_name


def _complete_parameter(_: click.Context, __: click.Parameter, prefix: str) -> list[CompletionItem]:
    """The parameters of the given query, for shell completion."""
    from inspect_db.sql.catalogue import named_queries

    # If a line ends with an option that has no value yet, click does not parse the other words.
    words = os.environ.get("COMP_WORDS", "").split()
    return [
        CompletionItem(f"{item.name}=", help=item.help)
        for name, query in named_queries().items()
        for item in query.parameters
        if name in words and item.name.startswith(prefix)
    ]


@click.command("query")
@click.argument("database", type=PATH)
@click.argument("name", required=False, shell_complete=complete_query_name)
@click.option("--sql", metavar="SQL", help="Run this statement instead of a named query.")
@click.option(
    "-p",
    "--parameter",
    "parameter_words",
    multiple=True,
    metavar="NAME=VALUE",
    shell_complete=_complete_parameter,
    help="Parameter of the query or statement. Can be repeated.",
)
@attach_option
@evidence_option
@format_options
def command(
    database: str,
    name: str | None,
    sql: str | None,
    parameter_words: tuple[str, ...],
    attached: tuple[str, ...],
    evidence: str | None,
    form: Format,
) -> None:
    """Run a named query, or any SQL, on a database.

    `inspect-db queries` lists the named queries. NAME can also be a table or view, and -p then
    selects rows by the value of a column. Instead of DATABASE, you can pass a log directory or
    archive, from which the command builds a temporary database.

    \b
    Examples:
      inspect-db query broker.db unread -p group=billing
      inspect-db query /var/lib/cursus files -p topic=orders
      inspect-db query broker.db backup_offsets -p backup=monday.db
      inspect-db query broker.db --sql "select path, size from files"

    This command never changes the database. On a terminal, some columns of a wide table are
    omitted. Use `--wide` or a pipe to get all columns.

    With `--sql`, a parameter such as 42 or 007 is compared with numbers as a number, and with names
    and keys as text. Write a time as 2026-09-15 or 2026-09-15T12:00:00Z. Several statements print
    one table each. With `--json` and `--csv`, their results must have the same columns.
    """
    if (name is None) == (sql is None):
        raise click.UsageError("pass either the name of a query or --sql")
    values = parse_parameters(parameter_words)
    from inspect_db.cli.query_source import QuerySource
    from inspect_db.sql.catalogue import get_query_or_table
    from inspect_db.sql.session import AnyQuery, run_each_statement, run_query

    machine_readable = form in {"json", "jsonl", "csv"}
    query: AnyQuery = sql or ""
    if name is not None:
        query = get_query_or_table(name, deprecated_columns=machine_readable)
    with QuerySource(database, evidence, parse_parameters(attached)) as source:
        connection = source.connect(query)
        if form in {"json", "csv"}:
            write_query_result(run_query(connection, query, values), form)
            return
        for number, result in enumerate(run_each_statement(connection, query, values)):
            if number and not machine_readable:
                click.echo()
            count = write_query_result(result, form)
            if form == "table":
                print_message(format_quantity(count, "row"))
