"""``inspect-db serve``: show a database in the browser.

The command runs Datasette with our plugin (:mod:`inspect_db.datasette.server`) under uvicorn. The
database has no payloads, so the pages read them from the log directory that ``--evidence`` names.

If the user serves a log directory itself, its payloads are shown without ``--evidence``, but only
to direct requests from this machine.
"""

import os
import sys
from contextlib import suppress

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
lazy from inspect_db.datasette import allowed_hosts, server
lazy from inspect_db.datasette.allowed_hosts import HostRules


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
    help="Accept only this host name and loopback names. Can be repeated.",
)
def command(
    database: tuple[str, ...],
    evidence: str | None,
    host: str,
    port: int,
    base_url: str,
    allowed_names: tuple[str, ...] = (),
    compare_with: str | None = None,
    history: tuple[str, ...] = (),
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
    command builds a temporary database. The pages then show payloads without `--evidence`, but only
    for direct requests to a loopback name such as localhost. With a proxy, `--base-url` or another
    `--host`, you still need `--evidence`.

    The pages have no login, so anyone who can connect to the port can read the database and the
    records. Listen only on this machine, or use a proxy that requires a password. Use
    `--allow-host`, so that a foreign web page cannot read the pages through your browser.
    """
    if not (base_url.startswith("/") and base_url.endswith("/")):
        raise click.UsageError("--base-url must begin and end with /")
    check_history_has_one_source(history, database)
    check_history_applies(history, database[0])
    require_module("datasette")
    host_rules = allowed_hosts.HostRules(
        frozenset(map(allowed_hosts.allowed_name, allowed_names)), print_message
    )
    if compare_with is not None:
        server.check(compare_with, evidence=None)
        compare_with = os.path.abspath(compare_with)
    # Payloads reach other machines only if the user has asked for that.
    is_local = host in {"127.0.0.1", "::1", "localhost"} and base_url == "/"
    local_payloads_only = evidence is None and is_local and server.has_records(database)
    if local_payloads_only:
        evidence = database[0]
    with server.open_or_build(database, evidence, history) as path:
        server.check(path, evidence)
        if local_payloads_only:
            print_message(
                "The pages show payloads. To hide them, create a database with "
                "`inspect-db build`, and serve that instead."
            )
        evidence = os.path.abspath(evidence) if evidence is not None else None
        _serve(
            path,
            ", ".join(database),
            evidence,
            host,
            port,
            base_url,
            host_rules,
            local_payloads_only,
            compare_with,
        )


def _serve(
    database: str,
    display_name: str,
    evidence: str | None,
    host: str,
    port: int,
    base_url: str,
    host_rules: HostRules,
    local_payloads_only: bool,
    compare_with: str | None,
) -> None:
    """Run the server until Ctrl-C."""
    directory, name = os.path.split(os.path.abspath(database))
    os.chdir(directory)  # Datasette then shows only the name of the file, not its path
    if compare_with is not None:
        compare_with = compare_with.removeprefix(directory + os.sep)
    server.limit_memory()
    sys.setswitchinterval(0.0005)  # switch threads often, so that pages do not wait long
    datasette = server.instance(name, evidence, base_url, compare_with)
    # Remote requests go to a second instance. It does not know the log directory, so none of its
    # pages can reveal a payload.
    remote_application = None
    if local_payloads_only:
        remote_application = server.make_application(
            server.instance(name, evidence=None, base_url=base_url, compare_with=compare_with)
        )
    application = host_rules.guard(server.make_application(datasette), remote_application)
    with server.listen(host, port) as listener:
        url_host = f"[{host}]" if ":" in host else host
        url = f"http://{url_host}:{listener.getsockname()[1]}{server.overview_path(datasette)}"
        print_message(f"serving {display_name} at {url} (Ctrl-C ends it)")
        if evidence is None and (option := server.evidence_option(name)):
            print_message("To see payloads, start it again with this option:")
            click.echo(f"  {option}", err=True)  # not wrapped, so that it can be copied
        config = uvicorn.Config(
            application, log_level="warning", lifespan="on", server_header=False
        )
        with suppress(KeyboardInterrupt):  # uvicorn raises the signal again after the shutdown
            uvicorn.Server(config).run(sockets=[listener])
