"""A broker that serves only the process that started it, as ``inspect-db recover`` needs.

Its standard input is a socket to that process, and each side sends one line of JSON::

    to the broker     {"settings": {"log_dir": ...}, "principal": ..., "token": ...}
    when it serves    [client port, health port, metrics port]

It reads no variable and no configuration file, and listens on free ports of 127.0.0.1. The token is
the only login, and also the first part of the path of each page, because metrics contain names.
The broker ends at once when the socket closes, so it does not outlive a parent that was killed.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import os
import socket
import sys
from contextlib import suppress
from functools import partial
from threading import Thread

from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from cursus.server import interpreter, logs
from cursus.server.process import FatalError, Process
from cursus.server.security import EVERYTHING
from cursus.server.tls import Certificate
from cursus.settings.load import Loaded
from cursus.settings.table import Config, User


def serve() -> None:
    """Run the broker until SIGTERM. If it cannot serve, it logs the reason and exits with 1."""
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
    guard = partial(_below, order["token"])
    try:
        interpreter.run(_run(Process(Loaded(config, {}), Certificate(config), guard=guard), parent))
    except FatalError as error:
        sys.exit(str(error))


def _end_with(parent: socket.socket) -> None:
    with suppress(OSError):
        parent.recv(1)
    os._exit(1)


async def _run(process: Process, parent: socket.socket) -> None:
    async def tell() -> None:
        await process.settled.wait()
        parent.sendall(json.dumps(process.ports).encode() + b"\n")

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
