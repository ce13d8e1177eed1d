"""Track all client connections of a broker: their time limits, shared state and shutdown.

Source: docs/spec/wire-v2.md, section 2.2; docs/spec/broker.md, section 3.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final, Protocol

from cursus.server.context.admission import Admission
from cursus.server.context.services import Services
from cursus.server.context.session import Session
from cursus.server.logs import LogThrottle
from cursus.settings.table import Config
from cursus.wire.errors import WireError

log = logging.getLogger(__name__)

#: Seconds between two checks for connections that exceed a time limit.
TIMEOUT_CHECK_SECONDS: Final = 0.25
#: Fragments of error messages that show that a client uses another protocol, and an explanation for
#: each fragment. If an error message contains a fragment, the log line ends with its explanation.
_OTHER_PROTOCOLS: Final = {
    b"GET ": " (an HTTP request; /live and /ready have a port of their own)",
    b"POST": " (an HTTP request; /live and /ready have a port of their own)",
    b"\x16\x03": " (a TLS handshake, but use_tls is off)",
    # A frame of Wire v1 begins with its length.
    b"\x00": (
        " (probably an old client that speaks Wire v1, such as cursus-client 0.1.1;"
        " see docs/coming-from-cursus-client.md)"
    ),
}
#: Time limit in seconds for sending the last responses to clients during a shutdown.
SHUTDOWN_SECONDS: Final = 2.0


@dataclass(frozen=True, slots=True)
class Timeouts:
    """Time limits in seconds. If ``publish`` is 0, there is no limit for PUBLISH."""

    idle: float
    request: float
    publish: float

    @classmethod
    def from_config(cls, config: Config) -> Timeouts:
        """The configured time limits."""
        return cls(
            config.client_idle_timeout_ms / 1000,
            config.client_request_timeout_ms / 1000,
            config.publish_reply_timeout_ms / 1000,
        )


class Client(Protocol):
    """The methods that this module needs from a connection."""

    session: Session

    @property
    def is_busy(self) -> bool: ...

    def check_timeouts(self, now: float) -> None: ...

    def begin_shutdown(self) -> None: ...

    def abort(self) -> None: ...


def _host_of(peer: str) -> str:
    host, _, _port = peer.rpartition(":")
    return host


def _guess_other_protocol(error: WireError) -> str:
    """Return the hint for the log if the client seems to speak another protocol, or else ``""``."""
    for first_bytes, hint in _OTHER_PROTOCOLS.items():
        if error.magic.startswith(first_bytes):
            return hint
    return ""


class Clients:
    """The connections of a broker."""

    def __init__(self, services: Services) -> None:
        config = services.config
        self.services = services
        self.loop = services.loop
        self.counters = services.counters
        self.timeouts = Timeouts.from_config(config)
        #: The limits on the number and memory of large requests, across all connections.
        self.admission = Admission(config.max_inflight_requests, config.max_inflight_request_bytes)
        #: Called when a client has disconnected.
        self.notify_listener: Callable[[], None] = lambda: None
        self._connections: dict[Client, None] = {}
        self._throttle = LogThrottle(self.loop.time)
        # A second timer removes the group members that have stopped sending heartbeats.
        self._expiry_seconds = config.consumer_heartbeat_check_ms / 1000
        self._expiry_timer = self.loop.call_later(self._expiry_seconds, self._expire_members)
        self._timeout_timer = self.loop.call_later(TIMEOUT_CHECK_SECONDS, self._check_timeouts)
        self._all_closed: asyncio.Future[None] | None = None

    def __len__(self) -> int:
        return len(self._connections)

    def add(self, client: Client) -> None:
        """Add a client that has connected."""
        self.counters.connections += 1
        self._connections[client] = None

    def on_disconnect(self, client: Client) -> None:
        """Remove a client that has disconnected."""
        if client in self._connections:
            del self._connections[client]
            self.notify_listener()
        if not self._connections and self._all_closed is not None and not self._all_closed.done():
            self._all_closed.set_result(None)

    def _check_timeouts(self) -> None:
        now = self.loop.time()
        for client in list(self._connections):
            client.check_timeouts(now)
        self._timeout_timer = self.loop.call_later(TIMEOUT_CHECK_SECONDS, self._check_timeouts)

    def _expire_members(self) -> None:
        self.services.members.expire()
        self._expiry_timer = self.loop.call_later(self._expiry_seconds, self._expire_members)

    def report_violation(self, peer: str, error: WireError) -> None:
        """Count a client's protocol error.

        Log the error unless another one from the same host was logged recently.
        """
        self.counters.protocol_failures[error.reason] += 1
        if not self._throttle.should_log(("protocol", _host_of(peer))):
            return
        hint = _guess_other_protocol(error)
        log.warning("closed the connection of %s: %.300s%s", peer, error, hint)

    def report_slow_client(self, peer: str, direction: str) -> None:
        """Count a client that is disconnected, because others need the memory that it occupies.

        ``direction`` is ``request`` or ``answer``.
        """
        self.counters.slow_disconnects[direction] += 1
        if self._throttle.should_log((direction, _host_of(peer))):
            text = "closed the connection of %s: its %s is too slow, and others need the memory"
            log.warning(text, peer, "response" if direction == "answer" else direction)

    def disconnect(self, principals: Collection[str]) -> int:
        """Close the connections of these users. Return how many were closed."""
        affected = [
            client for client in self._connections if client.session.principal in principals
        ]
        for client in affected:
            client.abort()
        return len(affected)

    async def close(self) -> None:
        """Answer the requests in progress, notify all clients of the shutdown, then disconnect."""
        if self._connections:
            self._all_closed = self.loop.create_future()
            for stream in list(self.services.streams.values()):
                stream.stop("stopped")
            for client in list(self._connections):
                client.begin_shutdown()
            if self._connections:
                await asyncio.wait([self._all_closed], timeout=SHUTDOWN_SECONDS)
            for client in list(self._connections):
                client.abort()
            await asyncio.sleep(0)
        self._timeout_timer.cancel()
        self._expiry_timer.cancel()
