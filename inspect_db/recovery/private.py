"""Start and stop the private broker, which is ``cursus.server.private`` in a child process."""

from __future__ import annotations

import asyncio
import json
import secrets
import socket
import subprocess
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from msgspec import structs

from cursus.client import Client
from cursus.client.address import Address, dial
from cursus.client.link import Link
from inspect_db import children
from inspect_db.failure import Failure
from inspect_db.recovery.workshop import Workshop

#: What the private broker takes from the configuration: the limits and defaults of its storage.
TAKEN: Final = (
    "log_segment_bytes",
    "log_index_size_bytes",
    "log_index_interval_bytes",
    "log_cleanup_policy",
    "log_retention_hours",
    "log_retention_bytes",
    "storage_min_free_bytes",
    "storage_min_free_percent",
    "default_replication_factor",
    "max_topics",
    "max_partitions_per_topic",
    "max_partitions",
    "max_inflight_request_bytes",
    "max_inflight_response_bytes",
)
_NEVER_MS: Final = 1 << 40
#: Nothing is removed, and a slow disk is no error.
_PATIENT: Final = (
    "log_retention_check_interval_ms",
    "log_compaction_check_interval_ms",
    "producer_state_ttl_ms",
    "publish_reply_timeout_ms",
    "client_idle_timeout_ms",
    "client_request_timeout_ms",
    "shutdown_timeout_ms",
)
_REQUEST_SECONDS: Final = 600.0


class PrivateBroker:
    """A broker on the workshop's log directory. ``settings`` has a value for each of ``TAKEN``.

    Call :meth:`kill` at the end. ``died`` is set if the broker ends although nobody asked it to.
    """

    def __init__(self, workshop: Workshop, settings: Mapping[str, Any]) -> None:
        self._workshop = workshop
        self._settings = {
            **settings,
            **dict.fromkeys(_PATIENT, _NEVER_MS),
            "log_dir": workshop.log_dir,
            # The test commit needs one more topic, with two partitions.
            "max_topics": settings["max_topics"] + 1,
            "max_partitions": settings["max_partitions"] + 2,
            "max_partitions_per_topic": max(settings["max_partitions_per_topic"], 2),
        }
        self.principal = f"recover-{secrets.token_hex(8)}"
        self._token = secrets.token_hex(32)
        self._child: subprocess.Popen[bytes] | None = None
        self._line: socket.socket | None = None
        self._ports: list[int] | None = None
        self.died = asyncio.Event()

    async def start(self) -> None:
        """Return when the broker serves. Raises :class:`Failure`."""
        loop = asyncio.get_running_loop()
        self._line, theirs = socket.socketpair()
        with theirs, open(self._workshop.broker_log, "wb") as log:
            self._child = subprocess.Popen(
                children.command("cursus.server.private", "serve"),
                stdin=theirs.fileno(),
                stdout=log,
                stderr=log,
                pass_fds=[self._workshop.lock],  # the next run waits until this broker has ended
                start_new_session=True,  # Ctrl-C reaches only the command
            )
        self._line.setblocking(False)
        order = {"settings": self._settings, "principal": self.principal, "token": self._token}
        answer = b""
        with suppress(ConnectionError):
            await loop.sock_sendall(self._line, json.dumps(order).encode() + b"\n")
            while not answer.endswith(b"\n") and (more := await loop.sock_recv(self._line, 256)):
                answer += more
        self._ports = json.loads(answer) if answer.endswith(b"\n") else None
        if self._ports is None:
            raise self.failure("did not start")
        loop.add_reader(self._line, self._on_end)

    def _on_end(self) -> None:
        self._forget()
        self.died.set()

    def _forget(self) -> None:
        """Another program may get the ports next, so the client must not use them any more."""
        if self._ports is not None and self._line is not None:
            asyncio.get_running_loop().remove_reader(self._line)
        self._ports = None

    async def stop(self) -> None:
        """Shut the broker down in order. Raises :class:`Failure`."""
        assert self._child is not None
        self._forget()
        self._child.terminate()
        if await asyncio.to_thread(self._child.wait):
            raise self.failure("did not shut down in order")
        self.kill()

    def kill(self) -> None:
        """End the broker at once, if it still runs."""
        self._forget()
        if self._child is not None:
            self._child.kill()
            self._child.wait()
        if self._line is not None:
            self._line.close()

    def failure(self, what: str) -> Failure:
        """An error with the last line of the broker's log."""
        with open(self._workshop.broker_log, errors="replace") as log:
            last = log.read().strip().rpartition("\n")[2]
        return Failure(f"the private broker {what}: {last or 'it may have run out of memory'}")

    def client(self) -> Client:
        """A client that follows the broker to its new port after a restart."""

        async def at_port(address: Address, link: Callable[[], Link], seconds: float) -> None:
            if self._ports is None:
                raise ConnectionRefusedError
            await dial(
                structs.replace(address, host="127.0.0.1", port=self._ports[0]), link, seconds
            )

        return Client(
            "private-broker",
            principal=self.principal,
            token=self._token,
            timeout=_REQUEST_SECONDS,
            dial=at_port,
        )

    def pages(self) -> tuple[str, str]:
        """The addresses of ``/ready`` and ``/metrics``. They contain the token."""
        if self._ports is None:
            raise self.failure("has ended")
        _, health, metrics = (f"http://127.0.0.1:{port}/{self._token}" for port in self._ports)
        return f"{health}/ready", f"{metrics}/metrics"

    def without_token(self, text: str) -> str:
        """A message that may be shown."""
        return text.replace(f"/{self._token}", "")
