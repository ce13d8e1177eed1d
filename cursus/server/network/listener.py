"""Bind a port and accept connections up to a limit, for the client port and the HTTP ports.

When the limit is reached, new clients wait in the queue of the kernel instead of being refused. If
the system cannot accept connections, for example because no file descriptors are left, the broker
is not ready and retries after a growing delay.

Source: docs/spec/wire-v2.md, section 2.2; docs/spec/broker.md, section 4.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from cursus.server.logs import LogThrottle
from cursus.wire.tls import TlsLayer

log = logging.getLogger(__name__)

_FIRST_RETRY_SECONDS: Final = 0.005
_MAX_RETRY_SECONDS: Final = 1.0
_HANDSHAKE_SECONDS: Final = 30.0
_BACKLOG: Final = 1024
_BOTH_FAMILIES: Final = "::"


def bind(port: int, host: str) -> socket.socket:
    """Create a socket that listens on ``host``. ``::`` is every interface, IPv4 too.

    Raises ``OSError``.
    """
    family, address = _resolve_address(port, host)
    dualstack = host == _BOTH_FAMILIES
    listener = socket.create_server(
        address, family=family, backlog=_BACKLOG, dualstack_ipv6=dualstack
    )
    listener.setblocking(False)
    return listener


def check_port(port: int, host: str) -> None:
    """Raise ``OSError`` if :func:`bind` would fail now. No client can connect meanwhile."""
    family, address = _resolve_address(port, host)
    with socket.socket(family) as probe:
        # These are the options that ``create_server`` sets.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, host != _BOTH_FAMILIES)
        probe.bind(address)


def _resolve_address(port: int, host: str) -> tuple[socket.AddressFamily, tuple[Any, ...]]:
    # A name such as localhost has several addresses. Prefer IPv4, which more clients can reach.
    addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    ipv4_addresses = [info for info in addresses if info[0] == socket.AF_INET]
    family, *_, address = (ipv4_addresses or addresses)[0]
    return family, address


class Listener:
    """The accept loop, for at most ``max_clients`` connections at a time.

    ``failure`` is the reason why no client can be accepted now, or ``None``. ``tls_context``
    returns the TLS context for the next client, or ``None``. ``label`` names the clients in log
    lines.
    """

    def __init__(
        self,
        listener: socket.socket,
        protocol_factory: Callable[[], asyncio.BaseProtocol],
        max_clients: int,
        tls_context: Callable[[], ssl.SSLContext | None],
        label: str = "clients",
    ) -> None:
        self.failure: str | None = None
        self._socket = listener
        self._protocol_factory = protocol_factory
        self._free_connections = asyncio.Semaphore(max_clients)
        self._max_clients = max_clients
        self._tls_context = tls_context
        self._loop = asyncio.get_running_loop()
        self._accept_task = self._loop.create_task(self._accept_all())
        self._handshakes: set[asyncio.Task[None]] = set()
        self._label = label
        self._throttle = LogThrottle(self._loop.time)

    def on_disconnect(self) -> None:
        """Allow another client to connect, because one has disconnected."""
        self._free_connections.release()

    async def _accept_all(self) -> None:
        retry_seconds = _FIRST_RETRY_SECONDS
        while True:
            if self._free_connections.locked() and self._throttle.should_log("full"):
                log.warning(
                    "all %d connections are in use; further %s wait", self._max_clients, self._label
                )
            await self._free_connections.acquire()
            try:
                client = await self._accept()
            except ConnectionAbortedError:
                self._free_connections.release()
                continue
            except OSError as error:
                self._free_connections.release()
                failure = f"cannot accept {self._label}: {error.strerror or error}"
                if self.failure is None:
                    log.error("%s", failure)
                self.failure = failure
                await asyncio.sleep(retry_seconds)
                retry_seconds = min(retry_seconds * 2, _MAX_RETRY_SECONDS)
                continue
            self._clear_failure()
            retry_seconds = _FIRST_RETRY_SECONDS
            task = self._loop.create_task(self._set_up_connection(client))
            self._handshakes.add(task)
            task.add_done_callback(self._handshakes.discard)

    async def _accept(self) -> socket.socket:
        """Wait for the next client.

        ``loop.sock_accept`` logs a traceback if it is cancelled just as a client arrives.
        """
        while True:
            with suppress(BlockingIOError):
                client, _ = self._socket.accept()
                client.setblocking(False)
                return client
            # Without a free descriptor, ``accept`` fails even if no client is waiting. So "would
            # block" proves that descriptors are free again. Report that now, because a load
            # balancer sends no client to a broker that is not ready.
            self._clear_failure()
            arrived = asyncio.Event()
            self._loop.add_reader(self._socket, arrived.set)
            try:
                await arrived.wait()
            finally:
                self._loop.remove_reader(self._socket)

    def _clear_failure(self) -> None:
        if self.failure is not None:
            log.info("%s are accepted again", self._label)
        self.failure = None

    async def _set_up_connection(self, client: socket.socket) -> None:
        protocol = self._protocol_factory()
        try:
            with suppress(OSError):
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            context = self._tls_context()
            if context is None:
                await self._loop.connect_accepted_socket(lambda: protocol, client)
            else:
                assert isinstance(protocol, asyncio.BufferedProtocol)
                layer = TlsLayer(protocol, context)
                await self._loop.connect_accepted_socket(lambda: layer, client)
                await layer.handshake(_HANDSHAKE_SECONDS)
        except (OSError, asyncio.CancelledError) as error:
            # The connection failed before the protocol object took it over, so this code must
            # release the client's slot.
            self._free_connections.release()
            client.close()
            if isinstance(error, asyncio.CancelledError):
                raise
            if self._throttle.should_log(type(error).__name__):
                log.info("the TLS handshake with a client failed: %s", error)

    async def close(self) -> None:
        """Stop accepting clients."""
        self._accept_task.cancel()
        await asyncio.gather(self._accept_task, return_exceptions=True)
        self._socket.close()
        for task in list(self._handshakes):
            task.cancel()
        await asyncio.gather(*self._handshakes, return_exceptions=True)
