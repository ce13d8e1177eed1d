"""Serve fixture databases with an in-process Datasette, for tests of the inspector's pages."""

import asyncio
import json
import sys
import weakref
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import httpx
from datasette.app import Datasette
from jinja2 import BytecodeCache

from inspect_db.datasette.databases import PLUGIN
from support import database_help

_unused: list[tuple[Datasette, asyncio.AbstractEventLoop]] = []

#: No page reaches this time limit, however busy the machine is. A test of the limit sets its own.
AMPLE_TIME_MS = 120_000
#: ``inspect-db serve`` with that limit, for which it has no option.
SERVE_WITH_TOKEN = [
    *(sys.executable, "-c"),
    f"import runpy, inspect_db.datasette.server as it; it.TIME_LIMIT_MS = {AMPLE_TIME_MS}; "
    "runpy.run_module('inspect_db', run_name='__main__')",
    "serve",
]
#: For tests of the pages themselves, which open many addresses with many clients.
SERVE = [*SERVE_WITH_TOKEN, "--no-token"]


class _CompiledTemplates(BytecodeCache):
    """Share Datasette's templates, because compiling them takes longer than most tests.

    They stay in memory, because some tests check which files a request opens.
    """

    def __init__(self) -> None:
        self._codes = {}

    def load_bytecode(self, bucket) -> None:
        bucket.code = self._codes.get((bucket.key, bucket.checksum))

    def dump_bytecode(self, bucket) -> None:
        self._codes[bucket.key, bucket.checksum] = bucket.code


_compiled_templates = _CompiledTemplates()


def _close_unused_sites() -> None:
    """Release their descriptors, or a worker would pass the 1,024 that select() accepts."""
    while _unused:
        datasette, loop = _unused.pop()
        if datasette.executor is not None:
            datasette.executor.shutdown()
        for database in datasette.databases.values():
            database.close()
        loop.close()


class Site:
    """A Datasette instance with a synchronous wrapper around its test client."""

    def __init__(
        self,
        paths: Mapping[str, Path],
        evidence: Mapping[str, Path] | None = None,
        files: Iterable[Path] = (),
        **options: Any,
    ) -> None:
        _close_unused_sites()
        self._loop = asyncio.new_event_loop()
        databases = {
            name: {"plugins": {PLUGIN: {"evidence": str(path)}}}
            for name, path in (evidence or {}).items()
        }
        self.datasette = Datasette(
            files=[str(path) for path in files],
            metadata={"databases": databases, **options.pop("metadata", {})},
            settings=dict.fromkeys(("sql_time_limit_ms", "facet_time_limit_ms"), AMPLE_TIME_MS)
            | options.pop("settings", {}),
            **options,
        )
        self.datasette.jinja_env.bytecode_cache = _compiled_templates
        from datasette.database import Database

        for name, path in paths.items():
            self.datasette.add_database(Database(self.datasette, path=str(path)), name=name)
        # A finalizer can run in a query's thread, so it leaves the closing to the next site.
        weakref.finalize(self, _unused.append, (self.datasette, self._loop))
        self.run(self.datasette.invoke_startup())

    def run(self, task: Any) -> Any:
        """Run a coroutine on the event loop of this instance."""
        return self._loop.run_until_complete(task)

    def get(self, path: str, **options: Any) -> httpx.Response:
        """Return the response to a GET request."""
        return self.run(self.datasette.client.get(path, **options))

    def page(self, path: str) -> str:
        """Return the text of a page, which must exist."""
        response = self.get(path)
        assert response.status_code == 200, (path, response.status_code, response.text[-2000:])
        return response.text

    def json(self, path: str) -> Any:
        """Return a decoded JSON document, which must exist."""
        return json.loads(self.page(path))

    def rows(self, database: str, sql: str) -> list[list[Any]]:
        """Run SQL through the HTTP API, and return its rows."""
        response = self.get(f"/{database}.json", params={"sql": sql})
        assert response.status_code == 200, response.text
        return json.loads(response.text)["rows"]

    def refusal(self, database: str, sql: str) -> str:
        """Return the error with which the HTTP API refuses this SQL."""
        response = self.get(f"/{database}.json", params={"sql": sql})
        assert response.status_code == 400, response.text
        return json.loads(response.text)["error"]


@cache
def site(*names: str) -> Site:
    """One instance over the databases of fixtures, with the evidence of each."""
    return Site(
        {name: database_help.database_of(name) for name in names},
        {name: database_help.log_dir(name) for name in names},
    )
