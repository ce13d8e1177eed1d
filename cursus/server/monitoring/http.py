"""HTTP servers that run inside the broker's process and do not handle its signals.

Each server has a few connections, so that it cannot use up the descriptors of the storage. A
connection without a request ends after 5 seconds, or almost at once if others are waiting.

Source: docs/spec/broker.md, sections 2.1, 3 and 4.
"""

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import uvicorn
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from cursus.server.network.listener import Listener
from cursus.storage.disk.descriptors import HTTP_CONNECTIONS

#: Time limit in seconds for finishing the requests in progress during a shutdown.
_SHUTDOWN_SECONDS = 5
#: Time limits in seconds for a request to arrive: usually, and while all connections are in use.
SILENT_SECONDS: Final = 5.0
_IDLE_SECONDS_WHEN_FULL: Final = 0.05
#: Time limit in seconds for a request and its response.
_RESPONSE_SECONDS: Final = 30.0


class _Server(uvicorn.Server):
    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Do nothing, because the broker handles signals."""
        yield


class _Connection(H11Protocol):
    """A uvicorn connection with a time limit for the first request, which uvicorn lacks."""

    def __init__(
        self, server: _Server, on_open: Callable[[], None], on_close: Callable[[], None]
    ) -> None:
        super().__init__(server.config, server.server_state, {})
        self._on_open = on_open
        self._on_close = on_close
        self._waiting_since = self.loop.time()
        self.app = self._respond

    async def _respond(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_if_connected(message: Message) -> None:
            # uvicorn learns of a failed write only in the next turn of the event loop. Until then
            # it writes on, and asyncio logs a warning for each piece of the response.
            if self.transport.is_closing():
                await asyncio.sleep(0)
            await send(message)

        await self.config.loaded_app(scope, receive, send_if_connected)

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._on_open()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._on_close()

    def on_response_complete(self) -> None:
        self._waiting_since = self.loop.time()
        super().on_response_complete()

    def check_timeouts(self, now: float, idle_seconds: float) -> None:
        """Close the connection if it exceeds a time limit."""
        # ``cycle`` is uvicorn's object for the current request and its response.
        responding = self.cycle is not None and not self.cycle.response_complete
        busy = responding or self.transport.get_write_buffer_size()
        if now - self._waiting_since >= (_RESPONSE_SECONDS if busy else idle_seconds):
            self.transport.abort()


class HttpServer:
    """An HTTP server on a socket that is already bound."""

    def __init__(self, app: ASGIApp, listener: socket.socket) -> None:
        config = uvicorn.Config(
            app,
            log_config=None,
            access_log=False,
            lifespan="off",
            ws="none",
            server_header=False,
            timeout_keep_alive=60,
            timeout_graceful_shutdown=_SHUTDOWN_SECONDS,
        )
        self._server = _Server(config)
        self._socket = listener
        self.port: int = listener.getsockname()[1]
        self._listener: Listener | None = None
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        """Start the server, and wait until it accepts requests."""
        # uvicorn gets no socket, because it would accept any number of connections.
        self._task = asyncio.create_task(self._server.serve(sockets=[]))
        while not self._server.started and not self._task.done():
            await asyncio.sleep(0.001)
        if self._task.done():
            await self._task
        self._listener = Listener(
            self._socket,
            lambda: _Connection(self._server, self._schedule_timeout_check, self._on_disconnect),
            max_clients=HTTP_CONNECTIONS,
            tls_context=lambda: None,
            label="HTTP clients",
        )

    def _on_disconnect(self) -> None:
        assert self._listener is not None
        self._listener.on_disconnect()

    def _schedule_timeout_check(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(
                _IDLE_SECONDS_WHEN_FULL, self._check_timeouts
            )

    def _check_timeouts(self) -> None:
        loop = asyncio.get_running_loop()
        connections = list(self._server.server_state.connections)
        seconds = (
            _IDLE_SECONDS_WHEN_FULL if len(connections) >= HTTP_CONNECTIONS else SILENT_SECONDS
        )
        for connection in connections:
            assert isinstance(connection, _Connection)
            connection.check_timeouts(loop.time(), seconds)
        self._timer = None
        if connections:
            self._schedule_timeout_check()

    async def stop(self) -> None:
        """Answer the requests in progress, then close the socket."""
        if self._listener is not None:
            await self._listener.close()
        self._server.should_exit = True
        if self._task is not None:
            await self._task
        if self._timer is not None:
            self._timer.cancel()
        self._socket.close()
