"""``inspect-db queries``: list the named queries."""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING

import click

from inspect_db.cli.output import show, write_json

if TYPE_CHECKING:
    from inspect_db.sql.catalogue import NamedQuery, Parameter


@click.command("queries")
@click.option("--json", "as_json", is_flag=True, help="Print a JSON array of objects.")
def command(as_json: bool) -> None:
    """List the named queries and the question that each one answers.

    \b
    Example:
      inspect-db queries
    """
    from inspect_db.sql.catalogue import named_queries

    found = named_queries().values()
    if as_json:
        # ``scans`` is what release 8a1d6e4 had in place of ``needs``.
        write_json([query.json() | {"scans": bool(query.needs)} for query in found])
        return
    for occasion, queries in groupby(found, key=lambda query: query.occasion):
        click.echo(f"{occasion[0].upper()}{occasion[1:]}\n")
        for query in queries:
            _describe(query)


def _describe(query: NamedQuery) -> None:
    """Print the name, question, explanation and parameters of a query."""
    parameters = map(_parameter, query.parameters)
    show([f"  {query.name}"])
    show(f"    {text}" for text in (query.question, query.how_to_read, *parameters))
    click.echo()


def _parameter(item: Parameter) -> str:
    return f"-p {item.name}=…  {item.help}{' (required)' if item.required else ''}"
