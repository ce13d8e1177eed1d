"""Run a whole broker process inside the test process, and send it HTTP requests."""

import asyncio
import json
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from cursus.server.network.tls import Certificate
from cursus.server.process import Process
from cursus.settings.load import load
from server.running import free_port


@dataclass(frozen=True)
class HttpResponse:
    """One HTTP answer."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        """The body as JSON."""
        return json.loads(self.body)


def fetch(port: int, path: str, method: str = "GET", **headers: str) -> HttpResponse:
    """Ask over HTTP, and wait for the answer."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return HttpResponse(
            response.status, {k.lower(): v for k, v in response.getheaders()}, response.read()
        )


async def get(port: int, path: str, method: str = "GET") -> HttpResponse:
    """Ask a broker that runs on this event loop."""
    return await asyncio.to_thread(fetch, port, path, method)


def is_open(port: int) -> bool:
    """Does somebody listen on a port?"""
    try:
        socket.create_connection(("127.0.0.1", port), 1).close()
    except ConnectionRefusedError:
        return False
    return True


Inspection = Callable[[Process], Awaitable[None]]


def run_process(
    log_dir: Path, inspect: Inspection, file: str | None = None, **settings: Any
) -> Process:
    """Run a broker until it has said whether it starts; ``inspect`` at it, then send SIGTERM.

    Raises what ended the process with a status other than 0.
    """
    ports = {name: free_port() for name in ("broker_port", "health_check_port", "exporter_port")}
    options = {key: str(value) for key, value in {**ports, **settings}.items()}
    options |= {"log_dir": str(log_dir)}
    options.setdefault("storage_min_free_bytes", "0")
    options.setdefault("storage_min_free_percent", "0")
    loaded = load(options, file=file)
    process = Process(loaded, Certificate(loaded.config))

    async def main() -> None:
        running = asyncio.ensure_future(process.run())
        try:
            while not process.startup_finished.is_set() and not running.done():
                await asyncio.sleep(0.01)
            if not running.done():
                await inspect(process)
        finally:
            if not running.done():
                os.kill(os.getpid(), signal.SIGTERM)
            await running

    asyncio.run(main())
    return process
