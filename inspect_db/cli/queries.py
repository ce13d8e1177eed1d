"""``inspect-db queries``: list the named queries by subject, or describe one.

A named query is SQL that comes with the program (:mod:`inspect_db.sql.catalogue`). The interactive
SQL prompt uses the same functions for ``.queries``.
"""

import sys

import click
from click.shell_completion import CompletionItem

from cursus.cli.help_layout import Command
from cursus.console.terminal import terminal_width
from inspect_db.cli.output import print_lines, print_message, write_json
lazy from inspect_db.sql.catalogue import (
    NamedQuery,
    Parameter,
    get,
    group_by_occasion,
    named_queries,
)
lazy from inspect_db.sql.plain_statements import form_sql


def complete_query_name(_: click.Context, __: click.Parameter, prefix: str) -> list[CompletionItem]:
    """The names of queries, for shell completion."""
    return [
        CompletionItem(query.name, help=query.question)
        for query in named_queries().values()
        if query.name.startswith(prefix)
    ]


@click.command("queries", cls=Command)
@click.argument("name", required=False, shell_complete=complete_query_name)
@click.option("--json", "as_json", is_flag=True, help="Print a JSON array of objects.")
def command(name: str | None, as_json: bool) -> None:
    """List the named queries, or describe one with its parameters.

    \b
    Examples:
      inspect-db queries
      inspect-db queries unread
    """
    queries = list(named_queries().values()) if name is None else [get(name)]
    if as_json:
        write_json([query.json() | {"sql": form_sql(query)} for query in queries])
    elif name is None:
        list_queries()
        sys.stdout.flush()
        print_message("`inspect-db queries NAME` describes a query and its parameters.")
    else:
        describe_query(queries[0])


def list_queries() -> None:
    """Print a line for each query: its question, or its title if the terminal is too narrow."""
    name_width = max(map(len, named_queries()))
    needed_width = name_width + 4 + max(len(query.question) for query in named_queries().values())
    width = terminal_width(sys.stdout)
    questions_fit = not width or width >= needed_width
    for heading, queries in group_by_occasion().items():
        click.echo(heading)
        for query in queries:
            summary = query.question if questions_fit else query.title
            click.echo(f"  {query.name:{name_width}}  {summary}")


def describe_query(query: NamedQuery) -> None:
    """Print the question, explanation and parameters of a query."""
    requirements = {
        "records": "It needs a database that was built with --records all.",
        "payloads": "It needs --evidence, or a database that was built with --payload-bytes.",
    }
    needs = [requirements[need] for need in query.needs]
    explanation = [line for line in (query.how_to_read, *needs) if line]
    parameters = [_format_parameter(item) for item in query.parameters]
    print_lines([f"{query.name}: {query.question}"])
    for paragraph in (explanation, parameters):
        if paragraph:
            print_lines(["", *paragraph])


def _format_parameter(item: Parameter) -> str:
    default = "" if item.default is None else f" (default {item.default})"
    return f"  -p {item.name}=…  {item.help}{' (required)' if item.required else default}"
