"""``inspect-db query``: run a named query or any SQL."""

import os
import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import click
from click.shell_completion import CompletionItem

from cursus.cli.help_layout import Command
from cursus.console.shell import quote
from cursus.console.terminal import format_quantity
from inspect_db.cli.options import (
    PATH,
    attach_option,
    check_history_applies,
    evidence_option,
    history_option,
    parse_parameters,
)
from inspect_db.cli.output import Format, format_options, print_message, write_query_result
from inspect_db.cli.queries import complete_query_name
from inspect_db.failure import Failure
lazy from inspect_db.cli.query_source import QuerySource
lazy from inspect_db.schema import schema_objects
lazy from inspect_db.sql.catalogue import get_query_or_table, named_queries
lazy from inspect_db.sql.session import AnyQuery, run_each_statement, run_query

_OPTIONS_WITH_VALUES: Final = {"-p", "--parameter", "--attach", "--evidence", "--sql"}


def _complete_parameter(_: click.Context, __: click.Parameter, prefix: str) -> list[CompletionItem]:
    """The parameters of the given query, for shell completion."""
    # If a line ends with an option that has no value yet, click does not parse the other words.
    words = os.environ.get("COMP_WORDS", "").split()
    return [
        CompletionItem(f"{item.name}=", help=item.help)
        for name, query in named_queries().items()
        for item in query.parameters
        if name in words and item.name.startswith(prefix)
    ]


def explain_stray_parameter(error: click.UsageError, words: Sequence[str]) -> str | None:
    """Return a hint if the user has written a parameter without ``-p``."""
    if isinstance(error, click.NoSuchOption):
        known = {item.name for query in named_queries().values() for item in query.parameters}
        known.update(*(schema_objects()[it].columns for it in words if it in schema_objects()))
        names = list(known & {error.option_name.lstrip("-").replace("-", "_")})
    else:
        names = [
            match[1]
            for before, word in pairwise(words)
            if before not in _OPTIONS_WITH_VALUES and (match := re.match(r"(\w+)=", word))
        ]
    return f"Pass each parameter with its own -p: `-p {names[0]}=VALUE`" if names else None


def _require_database_first(database: str, name: str | None) -> None:
    if os.path.exists(database):
        return
    names = {*named_queries(), *schema_objects()}
    if database in names and name not in names:
        path = quote(name) if name else "DATABASE"
        failure = Failure if name else click.UsageError
        raise failure(f"the database comes first: `inspect-db query {path} {database}`")


@click.command("query", cls=Command)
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
@history_option
@format_options
def command(
    database: str,
    name: str | None,
    sql: str | None,
    parameter_words: tuple[str, ...],
    attached: tuple[str, ...],
    evidence: str | None,
    form: Format,
    history: tuple[str, ...] = (),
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

    This command never changes the database. A terminal shows the main columns of a table first, and
    omits those that do not fit. Use `--wide` or a pipe to get all columns in their stored order.

    With `--sql`, a parameter such as 42 or 007 is compared with numbers as a number, and with names
    and keys as text. Write a time as 2026-09-15 or 2026-09-15T12:00:00Z. Several statements print
    one table each. With `--json` and `--csv`, their results must have the same columns.
    """
    if sql is None:
        _require_database_first(database, name)
    if (name is None) == (sql is None):
        raise click.UsageError("pass either the name of a query or --sql")
    check_history_applies(history, database)
    values = parse_parameters(parameter_words)
    query: AnyQuery = sql or ""
    if name is not None:
        query = get_query_or_table(name)
    with QuerySource(database, evidence, parse_parameters(attached), history) as source:
        connection = source.connect(query)
        if form in {"json", "csv"}:
            write_query_result(run_query(connection, query, values), form)
            return
        for number, result in enumerate(run_each_statement(connection, query, values)):
            if number and form != "jsonl":
                click.echo()
            count = write_query_result(result, form, name=name or "")
            if form == "table":
                print_message(format_quantity(count, "row"))
