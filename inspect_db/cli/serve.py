"""``inspect-db serve``: show a database in the browser.

The command runs Datasette with our plugin (:mod:`inspect_db.datasette.server`) under uvicorn. The
database has no payloads, so the pages read them from the log directory that ``--evidence`` names.
:mod:`inspect_db.datasette.access` decides who may read them.
"""

import os
import secrets
import sys
from contextlib import suppress
from typing import Final

import click
lazy import uvicorn

from cursus.cli.help_layout import Command
from inspect_db.cli.options import (
    PATH,
    check_history_applies,
    check_history_has_one_source,
    history_option,
)
from inspect_db.cli.output import print_message
from inspect_db.extras import require_module
lazy from inspect_db.datasette import server
lazy from inspect_db.datasette.access import Access, allowed_name

#: The values of ``--host`` that stand for all addresses, and the loopback address among them.
_ALL_ADDRESSES: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}


@click.command("serve", cls=Command)
@click.argument("database", type=PATH, nargs=-1, required=True, metavar="DATABASE")
@click.option(
    "--evidence",
    metavar="LOG_DIR",
    type=PATH,
    help="Read payloads from this log directory or archive.",
)
@click.option(
    "--compare-with",
    metavar="DATABASE",
    type=PATH,
    help="Also serve this database of a backup, and show what a restore would change.",
)
@history_option
@click.option("--host", default="127.0.0.1", show_default=True, help="Address to listen on.")
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=8001,
    show_default=True,
    help="Port to listen on. 0 selects a free port.",
)
@click.option(
    "--base-url",
    default="/",
    show_default=True,
    metavar="PATH",
    help="Path at which a proxy serves the pages.",
)
@click.option(
    "--allow-host",
    "allowed_names",
    multiple=True,
    metavar="NAME",
    help="Accept this host name besides loopback names. Can be repeated.",
)
@click.option("--no-token", is_flag=True, help="Ask for no token, behind a proxy with a login.")
def command(
    database: tuple[str, ...],
    evidence: str | None,
    host: str,
    port: int,
    base_url: str,
    allowed_names: tuple[str, ...] = (),
    compare_with: str | None = None,
    history: tuple[str, ...] = (),
    no_token: bool = False,
) -> None:
    """Show a database in a browser, with Datasette.

    This command prints the URL on stderr and runs until Ctrl-C. To see the payloads of records,
    pass the log directory with `--evidence`.

    \b
    Examples:
      inspect-db serve broker.db --evidence /var/lib/cursus
      inspect-db serve broker.db --compare-with monday.db
      inspect-db serve /var/lib/cursus

    Instead of DATABASE, you can pass anything that `inspect-db build` accepts, from which the
    command builds a temporary database. The pages then show payloads without `--evidence`, unless
    you pass `--no-token`.

    The URL has a token, without which nobody can read the pages. A browser keeps it in a cookie,
    and a script sends it in the header `Authorization: Bearer TOKEN`.
    """
    if not (base_url.startswith("/") and base_url.endswith("/")):
        raise click.UsageError("--base-url must begin and end with /")
    check_history_has_one_source(history, database)
    check_history_applies(history, database[0])
    require_module("datasette")
    names = [allowed_name(name) for name in allowed_names]
    url_host = next(iter(names), _ALL_ADDRESSES[host]) if host in _ALL_ADDRESSES else host
    token = None if no_token else secrets.token_hex(24)
    access = Access(frozenset([*names, allowed_name(url_host, "--host")]), token, base_url)
    if compare_with is not None:
        server.check(compare_with, evidence=None)
        compare_with = os.path.abspath(compare_with)
    # Without a token, every account can read the pages, so payloads need the user's own word.
    if evidence is None and not no_token and server.has_records(database):
        evidence = database[0]
    with server.open_or_build(database, evidence, history) as path:
        server.check(path, evidence)
        evidence = os.path.abspath(evidence) if evidence is not None else None
        _serve(path, ", ".join(database), evidence, (host, port), url_host, access, compare_with)


def _serve(
    database: str,
    display_name: str,
    evidence: str | None,
    address: tuple[str, int],
    url_host: str,
    access: Access,
    compare_with: str | None,
) -> None:
    """Run the server until Ctrl-C."""
    directory, name = os.path.split(os.path.abspath(database))
    os.chdir(directory)  # Datasette then shows only the name of the file, not its path
    if compare_with is not None:
        compare_with = compare_with.removeprefix(directory + os.sep)
    server.limit_memory()
    sys.setswitchinterval(0.0005)  # switch threads often, so that pages do not wait long
    datasette = server.instance(name, evidence, access.base_url, compare_with)
    application = access.guard(server.make_application(datasette))
    with server.listen(*address) as listener:
        url_host = f"[{url_host}]" if ":" in url_host else url_host
        url = f"http://{url_host}:{listener.getsockname()[1]}{server.overview_path(datasette)}"
        url += f"?token={access.token}" if access.token else ""
        print_message(f"serving {display_name} at {url} (Ctrl-C ends it)")
        if evidence is None and (option := server.evidence_option(name)):
            print_message("To see payloads, start it again with this option:")
            click.echo(f"  {option}", err=True)  # not wrapped, so that it can be copied
        config = uvicorn.Config(
            application, log_level="warning", lifespan="on", server_header=False
        )
        with suppress(KeyboardInterrupt):  # uvicorn raises the signal again after the shutdown
            uvicorn.Server(config).run(sockets=[listener])
