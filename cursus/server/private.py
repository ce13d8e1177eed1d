"""A broker that serves only the process that started it, as ``inspect-db recover`` needs.

Its standard streams are a socket to that process, and each side sends lines of JSON::

    to the broker     {"settings": {"log_dir": ...}, "principal": ..., "token": ...}
    when it serves    {"ports": [client port, health port, metrics port]}
    when it cannot    {"problem": text}, also if it later fails to write

It reads no variable and no configuration file, and listens on free ports of 127.0.0.1. The token is
the only login, and also the first part of the path of each page, because metrics contain names.
The broker ends at once when the socket closes, so it does not outlive a parent that was killed.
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
from contextlib import suppress
from functools import partial
from threading import Thread
from typing import Final

from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from cursus.server import interpreter, listener, logs
from cursus.server.process import FatalError, Process
from cursus.server.security import EVERYTHING
from cursus.server.tls import Certificate
from cursus.settings.load import Loaded
from cursus.settings.table import Config, User
from cursus.storage import episode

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
    """Run the broker until SIGTERM. If it cannot serve, it tells the parent why."""
    parent = socket.socket(fileno=0)
    with parent.makefile("rb") as lines:
        if not (line := lines.readline()):
            return
    Thread(target=_end_with, args=(parent,), daemon=True).start()
    order = json.loads(line)
    config = Config(
        **order["settings"],
        host="127.0.0.1",
        broker_port=0,
        health_check_port=0,
        exporter_port=0,
        enable_sasl=True,
        sasl_users=(User(order["principal"], order["token"], frozenset({EVERYTHING})),),
    )
    logs.set_up("error")
    for log in (episode.log, listener.log):
        log.addHandler(_Problems(parent))
    guard = partial(_below, order["token"])
    try:
        process = Process(Loaded(config, {}), Certificate(config), guard=guard)
        interpreter.run(_run(process, parent), in_bulk=True)
    except FatalError as error:
        _say(parent, problem=str(error))
        sys.exit(1)
    os._exit(0)  # all files are closed, and the parent would wait while Python frees its objects


def _end_with(parent: socket.socket) -> None:
    with suppress(OSError):
        parent.recv(1)
    os._exit(1)


async def _run(process: Process, parent: socket.socket) -> None:
    async def tell() -> None:
        await process.settled.wait()
        if (found := process.readiness.diagnostics) is None:
            _say(parent, ports=process.ports)
        else:
            _say(parent, problem=f"{found.path}: {found.reason}" if found.path else found.reason)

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
