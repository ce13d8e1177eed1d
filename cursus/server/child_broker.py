"""Entry points of a broker that runs as a private child process.

``inspect-db recover`` starts :func:`serve`, and ``cursus.testing`` starts :func:`serve_test`.
The child's stdin and stdout are a socket to the parent, and each side sends lines of JSON::

    from ``serve``       {"loaded": true}
    to ``serve``         an empty line that carries the descriptor of the recovery's lock, and then
                         {"settings": {"log_dir": ...}, "principal": ..., "token": ...}
    to ``serve_test``    {"settings": {...}, "log_dir": ..., "ports": [client, health, metrics]}
    to both              {"parent": process ID}, in the same line
    when it serves       {"ports": [client port, health port, metrics port]}
    when it cannot       {"problem": text}

It reads no environment variable and no configuration file, and listens on 127.0.0.1. The broker
ends at once when the socket closes, so it does not outlive a parent that was killed.
``child_launcher`` is the parent's side.
"""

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
from cursus.host.process_limit import PROCESS_LIMIT
from cursus.host.processes import end_with_parent
from cursus.server import gc_tuning, logs
from cursus.server.background import start_background_thread
from cursus.server.context.auth import WILDCARD
from cursus.server.monitoring.readiness import describe_refusal
from cursus.server.network import listener
from cursus.server.network.tls import Certificate
from cursus.server.process import CONFIGURATION_LINE, SOURCE_LINE, FatalError, Process
from cursus.settings.load import LoadedConfig, load_arguments
from cursus.settings.table import Config, ConfigError, User
from cursus.storage.disk import log_once

#: The end of a log line that promises a retry. It is removed, because this broker will be killed.
_RETRY_PROMISE: Final = re.compile("; (they resume when|the broker keeps trying).*")


class _ProblemForwarder(logging.Handler):
    """Passes the errors of the disk and of the ports to the parent."""

    def __init__(self, parent: socket.socket) -> None:
        super().__init__(logging.ERROR)
        self._parent = parent

    def emit(self, record: logging.LogRecord) -> None:
        _send_to_parent(self._parent, problem=_RETRY_PROMISE.sub("", record.getMessage()))


def _send_to_parent(parent: socket.socket, **message: object) -> None:
    # The first line end separates the message from anything that was printed before it.
    with suppress(OSError):
        parent.sendall(f"\n{json.dumps(message)}\n".encode())


def serve() -> None:
    """Run the broker of a recovery until SIGTERM, on free ports.

    The token is the only login. It also prefixes the path of each HTTP page, because metrics
    contain names. If the broker later fails to write, it reports that problem to the parent too.
    """
    parent = _open_parent_socket()
    _receive_lock(parent)
    request = _read_start_request(parent)
    config = Config(
        **request["settings"],
        broker_port=0,
        health_check_port=0,
        exporter_port=0,
        enable_sasl=True,
        sasl_users=(User(request["principal"], request["token"], frozenset({WILDCARD})),),
    )
    logs.set_up("error")
    for log in (log_once.log, listener.log):
        log.addHandler(_ProblemForwarder(parent))
    http_middleware = partial(_require_token_prefix, request["token"])
    with _exit_afterwards(parent):
        process = Process(
            LoadedConfig(config, sources={}), Certificate(config), http_middleware=http_middleware
        )
        gc_tuning.run(_run(process, parent, _describe_briefly), for_throughput=True)


def serve_test() -> None:
    """Run the broker of a test until SIGTERM. It behaves and logs as ``cursus serve`` does."""
    parent = _open_parent_socket()
    request = _read_start_request(parent)
    # If a test forks, the forked process keeps the socket open, so watch the parent's ID too.
    # Without ``grace``, the broker would end with the thread that started it.
    end_with_parent(request["parent"], grace=0.1)
    client_port, health_port, metrics_port = request["ports"]
    config = replace(
        load_arguments(request["settings"]),
        log_dir=request["log_dir"],
        broker_port=client_port,
        health_check_port=health_port,
        exporter_port=metrics_port,
    )
    logs.set_up(config.log_level, config.log_format)
    # The whole configuration would fill the screen of a failed test.
    hidden = (CONFIGURATION_LINE, SOURCE_LINE)
    logging.getLogger("cursus").addFilter(lambda line: line.msg not in hidden)
    with _exit_afterwards(parent):
        sources = dict.fromkeys(request["settings"], "cursus.testing")
        process = Process(LoadedConfig(config, sources), Certificate(config))
        gc_tuning.run(_run(process, parent, describe_refusal))


def _open_parent_socket() -> socket.socket:
    parent = socket.socket(fileno=0)
    parent.setblocking(True)  # the parent may have a default timeout for its sockets
    return parent


def _receive_lock(parent: socket.socket) -> None:
    """Wait for the descriptor of the recovery's lock, which stays open until this process ends."""
    _send_to_parent(parent, loaded=True)
    descriptors: list[int] = []
    with suppress(ConnectionError):
        _, descriptors, _, _ = socket.recv_fds(parent, 1, 1)
    if not descriptors:
        sys.exit("it has not received the lock of the recovery")


def _read_start_request(parent: socket.socket) -> Any:
    """Read the parent's start request. From then on, this process ends with the parent."""
    with parent.makefile("rb") as lines:
        if not (line := lines.readline()):
            sys.exit(0)
    try:
        start_background_thread(partial(_exit_when_closed, parent), "parent")
    except RuntimeError:
        _send_to_parent(parent, problem=PROCESS_LIMIT)
        sys.exit(1)
    return json.loads(line)


def _exit_when_closed(parent: socket.socket) -> None:
    with suppress(OSError):
        parent.recv(1)
    os._exit(1)


@contextmanager
def _exit_afterwards(parent: socket.socket) -> Iterator[None]:
    """End the process after the block. If the broker cannot run, tell the parent why."""
    try:
        yield
    except (FatalError, ConfigError) as error:
        logging.getLogger("cursus").critical("%s", error)
        _send_to_parent(parent, problem=str(error))
        sys.exit(1)
    os._exit(0)  # all files are closed, and the parent would wait while Python frees its objects


def _describe_briefly(diagnostics: Diagnostics) -> str:
    return f"{diagnostics.path}: {diagnostics.reason}" if diagnostics.path else diagnostics.reason


async def _run(
    process: Process, parent: socket.socket, describe_failure: Callable[[Diagnostics], str]
) -> None:
    """Run the broker, and send the parent its ports or the reason why it does not start."""

    async def report_startup() -> None:
        await process.startup_finished.wait()
        if (diagnostics := process.readiness.diagnostics) is None:
            _send_to_parent(parent, ports=process.ports or [])  # a test can switch the metrics off
        else:
            _send_to_parent(parent, problem=describe_failure(diagnostics))

    reporting = asyncio.create_task(report_startup())
    try:
        await process.run()
    finally:
        reporting.cancel()


def _require_token_prefix(token: str, pages: ASGIApp) -> ASGIApp:
    """Serve ``pages`` only below the path ``/TOKEN``."""

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        prefix, _, page = scope["path"].rpartition("/")
        if hmac.compare_digest(prefix.encode("utf-8", "replace"), f"/{token}".encode()):
            await pages({**scope, "path": f"/{page}"}, receive, send)
        else:
            await Response(status_code=404)(scope, receive, send)

    return guarded
