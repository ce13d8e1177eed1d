"""Set up Datasette for ``inspect-db serve``: the database, the application and the socket.

The *evidence* is the log directory or archive from which the pages read payloads. Datasette is an
optional dependency, so the functions import it only when they need it.
"""

import errno
import importlib
import importlib.util
import logging
import os
import re
import socket
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final

lazy from datasette.utils.asgi import Response

from cursus.console.display import safe_text
from cursus.host.system import UNIX
from cursus.replay.partial import REPORTS
from inspect_db import sources
from inspect_db.bootstrap.steps import quote
from inspect_db.db.database import connect_as_stored, read_source_path, require_readable_version
from inspect_db.db.record_reader import open_directory
from inspect_db.extras import require_module
from inspect_db.failure import Failure
lazy from inspect_db.datasette import databases
lazy from inspect_db.datasette.databases import PLUGIN, list_ours, reopen_ours
lazy from inspect_db.datasette.urls import page_urls
lazy from inspect_db.load import BuildError, BuildOptions, build
lazy from inspect_db.sources.cases import choose_time_and_config
lazy from inspect_db.sources.extract import private_folder

#: Datasette's default is one second, which is too short for queries that read all records.
TIME_LIMIT_MS: Final = 5000
#: Maximum memory in bytes that SQLite may use for all queries together.
MAX_SQLITE_MEMORY: Final = 128 << 20
#: Environment variable with the path of the log directory from which records are read.
EVIDENCE: Final = "CURSUS_EVIDENCE"


def check(database: str, evidence: str | None) -> None:
    """Check that the database and the log directory can be opened. Raises :class:`Failure`."""
    require_readable_version(database)
    if evidence is not None:
        open_directory(sources.open_cached_source(evidence).require_files(), walk=False).close()


def has_records(paths: Sequence[str]) -> bool:
    """Is this a single source whose records can be read? Raises :class:`Failure`."""
    return len(paths) == 1 and sources.open_cached_source(paths[0]).has_files


@contextmanager
def open_or_build(
    paths: Sequence[str], evidence: str | None, history: Sequence[str] = ()
) -> Iterator[str]:
    """Yield the path of the database to serve. Raises :class:`Failure`.

    If ``paths`` is not a database, a temporary one is built with the backups in ``history``, and
    deleted when the block ends.
    """
    # The temporary database lasts until the end, but the source only until it has been built.
    with ExitStack() as until_end:
        with ExitStack() as until_built:
            if list(paths) == [evidence]:
                source = sources.open_cached_source(paths[0])  # unpack an archive only once
            else:
                source = until_built.enter_context(sources.open_source(paths))
            is_built = source.kind == "database"
            path = paths[0] if is_built else _build_temporary(source, history, until_end)
        yield path


def _build_temporary(source: sources.Source, history: Sequence[str], stack: ExitStack) -> str:
    # Datasette puts the name of the file into every URL.
    stem = os.path.basename(source.archive or source.name).lstrip(".").partition(".")[0]
    name = re.sub(r"[^A-Za-z0-9-]+", "-", stem)[:60].strip("-") or "evidence"
    path = os.path.join(stack.enter_context(private_folder()), f"{name}.db")
    as_of, config = choose_time_and_config(source.name)
    options = BuildOptions(as_of, config=config, history=tuple(history))
    try:
        for note in build(source, path, options).notes:
            logging.getLogger(__name__).warning("%s", safe_text(note))
    except BuildError as error:
        raise Failure(str(error).replace(path, "the temporary database in TMPDIR")) from None
    return path


def evidence_option(database: str) -> str | None:
    """The option that shows the payloads of a database, if its evidence is on this machine."""
    log_dir = read_source_path(database) if UNIX else None
    if log_dir is None or not (os.path.isdir(log_dir) or sources.find_enclosing_archive(log_dir)):
        return None
    with closing(connect_as_stored(database)) as connection:
        # A database that was built from the JSON output of `cursus-storage` has no files to read.
        of_reports = connection.execute(
            "select 1 from findings where code = ?", (REPORTS,)
        ).fetchall()
    return None if of_reports else f"--evidence {quote(log_dir)}"


def limit_memory() -> None:
    """Limit the memory that SQLite can use in this process."""
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(f"pragma hard_heap_limit = {MAX_SQLITE_MEMORY}")


def instance(
    database: str, evidence: str | None, base_url: str = "/", compare_with: str | None = None
) -> Any:
    """Create a Datasette application that serves a database. Raises :class:`Failure`.

    Datasette shows every visitor the path in ``database``, and the configuration of its plugins.
    The path in ``evidence`` is stored in an environment variable, so that Datasette shows only the
    name of the variable. The database ``compare_with`` is served too, but without the evidence.
    """
    require_module("datasette")
    application = importlib.import_module("datasette.app")
    config: dict[str, Any] = {}
    if evidence is not None:
        os.environ[EVIDENCE] = os.path.abspath(evidence)
        config["evidence"] = {"$env": EVIDENCE}
    files = [database]
    metadata: dict[str, Any] = {"plugins": {PLUGIN: config} if config else {}}
    if compare_with is not None:
        files.append(compare_with)
        # Datasette names a database after its file, and numbers equal names.
        name, other = (Path(file).stem for file in files)
        config["compare_with"] = f"{other}_2" if other == name else other
        metadata = {"databases": {name: {"plugins": {PLUGIN: config}}}}
    datasette = application.Datasette(
        files=files,
        metadata={"title": "Cursus storage", **metadata},
        settings={
            "base_url": base_url,
            "sql_time_limit_ms": TIME_LIMIT_MS,
            "facet_time_limit_ms": TIME_LIMIT_MS,
            "suggest_facets": False,
            "allow_download": False,
        },
    )
    # Migrate older databases now, so that a failure ends the command, and no page waits.
    reopen_ours(datasette)
    for _, item in list_ours(datasette):
        item.file.get_path()
    return datasette


def overview_path(datasette: Any) -> str:
    """Path of the first page of the database."""
    return next(page_urls(datasette, item).home for _, item in databases.list_ours(datasette))


def make_application(datasette: Any) -> Any:
    """The ASGI application of an :func:`instance`, whose first page leads to the overview.

    The plugin does not redirect, because the first page of another Datasette is not ours.
    """
    application, roots = datasette.app(), {"/", datasette.setting("base_url")}
    overview = overview_path(datasette)

    async def handle(scope: Any, receive: Any, send: Any) -> None:
        is_read = scope["type"] == "http" and scope["method"] in {"GET", "HEAD"}
        if is_read and scope["path"] in roots and not scope.get("query_string"):
            await Response.redirect(overview).asgi_send(send)
        else:
            await application(scope, receive, send)

    return handle


def listen(host: str, port: int) -> socket.socket:
    """Open a listening socket. Raises :class:`Failure`."""
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        listener = socket.socket(family, kind, protocol)
        if UNIX:  # on Windows, this option takes a port away from a running server
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(address)
        listener.listen(128)
    except OSError as error:
        reason = error.strerror or str(error)
        if error.errno in {errno.EADDRINUSE, errno.EACCES}:
            reason += ". Pass `--port 0` to use a free port"
        raise Failure(f"cannot listen on {host} port {port}: {reason}") from None
    return listener
