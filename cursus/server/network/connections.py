"""All connections of a broker, and the state that they share.

Source: docs/spec/wire-v2.md, section 2.2; docs/spec/broker.md, section 3.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final, Protocol

from cursus.server.context.admission import Admission
from cursus.server.context.services import Services
from cursus.server.context.session import Session
from cursus.server.logs import Rarely
from cursus.settings.table import Config
from cursus.wire.errors import WireError

log = logging.getLogger("cursus.server.clients")

#: Seconds between two checks for connections that exceed a time limit.
LOOK_SECONDS: Final = 0.25
#: Fragments of error messages that show that a client uses another protocol, and an explanation for
#: each fragment. If an error message contains a fragment, the log line ends with its explanation.
_OTHERS: Final = {
    "starts with 47 45 54 20": " (an HTTP request; /live and /ready have a port of their own)",
    "starts with 50 4f 53 54": " (an HTTP request; /live and /ready have a port of their own)",
    "starts with 16 03": " (a TLS handshake, but use_tls is off)",
    # A frame of Wire v1 begins with its length.
    "frame starts with 00": (
        " (probably an old client that speaks Wire v1, such as cursus-client 0.1.1;"
        " see docs/coming-from-cursus-client.md)"
    ),
}
#: Time limit in seconds for sending the last answers to clients during a shutdown.
FAREWELL_SECONDS: Final = 2.0


@dataclass(frozen=True, slots=True)
class Times:
    """Time limits in seconds. If ``publish`` is 0, there is no limit for PUBLISH."""

    idle: float
    request: float
    publish: float

    @classmethod
    def of(cls, config: Config) -> Times:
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
    def busy(self) -> bool: ...

    def look(self, now: float) -> None: ...

    def say_goodbye(self) -> None: ...

    def abort(self) -> None: ...


class Clients:
    """The connections of a broker."""

    def __init__(self, services: Services) -> None:
        config = services.config
        self.services = services
        self.loop = services.loop
        self.tally = services.tally
        self.times = Times.of(config)
        self.admission = Admission(config.max_inflight_requests, config.max_inflight_request_bytes)
        #: Called when a client has disconnected.
        self.on_left: Callable[[], None] = lambda: None
        self._all: dict[Client, None] = {}
        self._rarely = Rarely(self.loop.time)
        self._sweep = config.consumer_heartbeat_check_ms / 1000
        self._sweep_timer = self.loop.call_later(self._sweep, self._expire_members)
        self._timer = self.loop.call_later(LOOK_SECONDS, self._look)
        self._nobody: asyncio.Future[None] | None = None

    def __len__(self) -> int:
        return len(self._all)

    def joined(self, client: Client) -> None:
        """Add a client that has connected."""
        self.tally.connections += 1
        self._all[client] = None

    def left(self, client: Client) -> None:
        """Remove a client that has disconnected."""
        if client in self._all:
            del self._all[client]
            self.on_left()
        if not self._all and self._nobody is not None and not self._nobody.done():
            self._nobody.set_result(None)

    def _look(self) -> None:
        now = self.loop.time()
        for client in list(self._all):
            client.look(now)
        self._timer = self.loop.call_later(LOOK_SECONDS, self._look)

    def _expire_members(self) -> None:
        self.services.members.expire()
        self._sweep_timer = self.loop.call_later(self._sweep, self._expire_members)

    def violated(self, peer: str, error: WireError) -> None:
        """Count a client's protocol error.

        Log the error unless another one from the same host was logged recently.
        """
        self.tally.protocol_failures[error.reason] += 1
        if not self._rarely.is_due(("protocol", peer.rpartition(":")[0])):
            return
        other = next((what for start, what in _OTHERS.items() if start in error.message), "")
        log.warning("closed the connection of %s: %.300s%s", peer, error, other)

    def too_slow(self, peer: str, direction: str) -> None:
        """Count a client that is disconnected, because others need the memory that it occupies."""
        self.tally.too_slow[direction] += 1
        if self._rarely.is_due((direction, peer.rpartition(":")[0])):
            text = "closed the connection of %s: its %s is too slow, and others need the memory"
            log.warning(text, peer, direction)

    def disconnect(self, principals: Collection[str]) -> int:
        """Close the connections of these users. Return how many were closed."""
        found = [client for client in self._all if client.session.principal in principals]
        for client in found:
            client.abort()
        return len(found)

    async def close(self) -> None:
        """Answer the requests in progress, notify all clients of the shutdown, then disconnect."""
        if self._all:
            self._nobody = self.loop.create_future()
            for stream in list(self.services.streams.values()):
                stream.stop("stopped")
            for client in list(self._all):
                client.say_goodbye()
            if self._all:
                await asyncio.wait([self._nobody], timeout=FAREWELL_SECONDS)
            for client in list(self._all):
                client.abort()
            await asyncio.sleep(0)
        self._timer.cancel()
        self._sweep_timer.cancel()
