"""``inspect-db fixture``: turn a log directory into a regression test."""

from __future__ import annotations

from pathlib import Path

import click

from cursus.formats.display import safe_text
from inspect_db.cli.options import PATH, as_of_option
from inspect_db.cli.output import say


@click.group("fixture")
def command() -> None:
    """Turn a log directory into a regression test.

    \b
    Example:
      inspect-db fixture new /var/lib/cursus lost-commits
    """


@command.command("new")
@click.argument("log_dir", type=PATH)
@click.argument("name")
@click.option(
    "--into",
    default="fixtures",
    show_default=True,
    metavar="DIR",
    type=PATH,
    help="Directory of the fixtures.",
)
@as_of_option
def new(log_dir: str, name: str, into: str, as_of: int) -> None:
    """Copy LOG_DIR into a new fixture NAME, and write a draft of case.json.

    The draft contains the current output of the inspector. Check every line of the draft and
    correct it, because the current output may be wrong.

    \b
    Example:
      inspect-db fixture new /var/lib/cursus lost-commits --into fixtures
    """
    from inspect_db import fixtures, judging

    with judging.examined(log_dir, as_of=as_of) as (evidence, plan):
        folder = fixtures.draft(name, Path(into), plan, evidence)
    click.echo(safe_text(str(folder)))
    say("drafted; now confirm every line of case.json")
