"""A broker that belongs to the process that started it: for ``inspect-db recover``, or a test.

Its stdin and stdout are a socket to that process, and each side sends lines of JSON::

    to ``serve``         {"settings": {"log_dir": ...}, "principal": ..., "token": ...}
    to ``serve_test``    {"settings": {...}, "log_dir": ..., "ports": [client, health, metrics]}
    to both              {"parent": process ID}, in the same line
    when it serves       {"ports": [client port, health port, metrics port]}
    when it cannot       {"problem": text}

It reads no variable and no configuration file, and listens on 127.0.0.1. The broker ends at once
when the socket closes, so it does not outlive a parent that was killed. ``private_child`` is the
other side.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import logging
import os
import re
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from cursus.broker.runtime import Diagnostics
from cursus.host.processes import end_with_parent
from cursus.host.threads import start_thread
from cursus.server import gc_tuning, logs
from cursus.server.child_launcher import PROCESS_LIMIT
from cursus.server.context.auth import EVERYTHING
from cursus.server.monitoring.readiness import describe_refusal
from cursus.server.network import listener
from cursus.server.network.tls import Certificate
from cursus.server.process import CONFIGURATION_LINE, FatalError, Process
from cursus.settings.load import Loaded, load_exactly
from cursus.settings.table import Config, ConfigError, User
from cursus.storage.disk import log_once

_HOST: Final = "127.0.0.1"
#: How a log line says that a usual broker waits for the end of a problem. This one is killed.
_OUTLOOK: Final = re.compile("; (they resume when|the broker keeps trying).*")


class _Problems(logging.Handler):
    """Passes the errors of the disk and of the ports to the parent."""

    def __init__(self, parent: socket.socket) -> None:
        super().__init__(logging.ERROR)
        self._parent = parent

    def emit(self, record: logging.LogRecord) -> None:
        _say(self._parent, problem=_OUTLOOK.sub("", record.getMessage()))


def _say(parent: socket.socket, **message: object) -> None:
    # The first line end separates the message from anything that was printed before it.
    with suppress(OSError):
        parent.sendall(f"\n{json.dumps(message)}\n".encode())


def serve() -> None:
    """Run the broker of a recovery until SIGTERM, on ports that it chooses.

    The token is the only login, and also the first part of the path of each page, because metrics
    contain names. The parent also hears of a problem if the broker later fails to write.
    """
    parent, order = _take_order()
    config = Config(
        **order["settings"],
        host=_HOST,
        broker_port=0,
        health_check_port=0,
        exporter_port=0,
        enable_sasl=True,
        sasl_users=(User(order["principal"], order["token"], frozenset({EVERYTHING})),),
    )
    logs.set_up("error")
    for log in (log_once.log, listener.log):
        log.addHandler(_Problems(parent))
    guard = partial(_below, order["token"])
    with _ending(parent):
        process = Process(Loaded(config, {}), Certificate(config), guard=guard)
        gc_tuning.run(_run(process, parent, _describe_briefly), in_bulk=True)


def serve_test() -> None:
    """Run the broker of a test until SIGTERM. It behaves and logs as ``cursus serve`` does."""
    parent, order = _take_order()
    # A test can fork, and its copy keeps the socket open. Without grace, the broker would end with
    # the thread that started it.
    end_with_parent(order["parent"], grace=0.1)
    clients, health, metrics = order["ports"]
    config = replace(
        load_exactly(order["settings"]),
        log_dir=order["log_dir"],
        host=_HOST,
        broker_port=clients,
        health_check_port=health,
        exporter_port=metrics,
    )
    logs.set_up(config.log_level, config.log_format)
    # The whole configuration would fill the screen of a failed test.
    logging.getLogger("cursus").addFilter(lambda line: line.msg != CONFIGURATION_LINE)
    with _ending(parent):
        process = Process(Loaded(config, {}), Certificate(config))
        gc_tuning.run(_run(process, parent, describe_refusal))


def _take_order() -> tuple[socket.socket, Any]:
    """Wait for the parent's order. From then on, this process ends with the parent."""
    parent = socket.socket(fileno=0)
    parent.setblocking(True)  # the parent may have a default timeout for its sockets
    with parent.makefile("rb") as lines:
        if not (line := lines.readline()):
            sys.exit(0)
    if not start_thread(partial(_end_with, parent)):
        _say(parent, problem=PROCESS_LIMIT)
        sys.exit(1)
    return parent, json.loads(line)


def _end_with(parent: socket.socket) -> None:
    with suppress(OSError):
        parent.recv(1)
    os._exit(1)


@contextmanager
def _ending(parent: socket.socket) -> Iterator[None]:
    """End the process after the block. If the broker cannot run, tell the parent why."""
    try:
        yield
    except (FatalError, ConfigError) as error:
        logging.getLogger("cursus").critical("%s", error)
        _say(parent, problem=str(error))
        sys.exit(1)
    os._exit(0)  # all files are closed, and the parent would wait while Python frees its objects


def _describe_briefly(found: Diagnostics) -> str:
    return f"{found.path}: {found.reason}" if found.path else found.reason


async def _run(
    process: Process, parent: socket.socket, describe: Callable[[Diagnostics], str]
) -> None:
    async def tell() -> None:
        await process.settled.wait()
        if (found := process.readiness.diagnostics) is None:
            _say(parent, ports=process.ports or [])  # a test can switch the metrics off
        else:
            _say(parent, problem=describe(found))

    telling = asyncio.create_task(tell())
    try:
        await process.run()
    finally:
        telling.cancel()


def _below(token: str, pages: ASGIApp) -> ASGIApp:
    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        given, _, page = scope["path"].rpartition("/")
        if hmac.compare_digest(given.encode("utf-8", "replace"), f"/{token}".encode()):
            await pages({**scope, "path": f"/{page}"}, receive, send)
        else:
            await Response(status_code=404)(scope, receive, send)

    return guarded
