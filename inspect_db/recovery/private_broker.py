"""Start and stop the temporary broker into which a recovery restores its salvage.

The broker runs in a child process, with which we share a control socket. We send it the settings
and a random login, which is the only one that it accepts, so it is *private*. It listens on free
local ports, and replies with their numbers. Later it uses the socket to report problems.
``PrivateChild.feed`` parses this output into ``ports`` and ``problem``.

``staging`` is the temporary directory in which the recovery builds its outputs. A *salvage* is the
set of readable records, saved from the damaged log directory.
"""

import asyncio
import errno
import os
import secrets
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

from msgspec import structs

from cursus.client import Client
from cursus.client.network.address import Address, dial
from cursus.client.network.connection import BrokerConnection
from cursus.host.process_limit import PROCESS_LIMIT, describe_start_error
from cursus.server.child_launcher import (
    PrivateChild,
    encode_start_request,
)
from inspect_db.failure import Failure
from inspect_db.recovery.work_dir import StagingDirectory

#: What the private broker takes from the configuration: the limits and defaults of its storage.
INHERITED_SETTINGS: Final = (
    "log_segment_bytes",
    "log_index_size_bytes",
    "log_index_interval_bytes",
    "log_record_checksums",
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
#: Intervals and timeouts that are set to "never", so nothing expires and a slow disk is no error.
_DISABLED_TIMERS: Final = (
    "log_retention_check_interval_ms",
    "log_compaction_check_interval_ms",
    "producer_state_ttl_ms",
    "publish_reply_timeout_ms",
    "client_idle_timeout_ms",
    "client_request_timeout_ms",
    "shutdown_timeout_ms",
)
_REQUEST_SECONDS: Final = 600.0
#: The kernel accepts a local connection at once, however busy the broker is.
_DIAL_SECONDS, _MAX_DIALS = 3.0, 3


class PrivateBroker:
    """A broker on the new log directory. ``settings`` has all ``INHERITED_SETTINGS``.

    Call :meth:`close` at the end. ``failed`` is set if the broker ends although nobody asked it to,
    reports a problem, or cannot be reached. The caller polls this flag, because the client
    would keep retrying for minutes.
    """

    def __init__(self, staging: StagingDirectory, settings: Mapping[str, Any]) -> None:
        self._staging = staging
        self.log_dir = staging.log_dir
        self._settings = {
            **settings,
            **dict.fromkeys(_DISABLED_TIMERS, _NEVER_MS),
            "log_dir": staging.log_dir,
        }
        self.principal = f"recover-{secrets.token_hex(8)}"
        self._token = secrets.token_hex(32)
        self._child: PrivateChild | None = None
        #: The process that :meth:`prespawn` has started for the next :meth:`start`.
        self._next_child: PrivateChild | None = None
        #: ``None`` unless the broker serves, because another program may get its ports next.
        self._ports: list[int] | None = None
        self._problem: str | None = None
        #: The task that reads the broker's output.
        self._watch_task: asyncio.Task[None] | None = None
        self.failed = False

    def _spawn(self) -> PrivateChild:
        # The child's stderr goes to the socket, because a file would lose the error on a full disk.
        return PrivateChild("serve")

    @contextmanager
    def prespawn(self) -> Iterator[None]:
        """Spawn the next broker process early, so that it loads its code during the block.

        If it is not used, it ends with the block.
        """
        try:
            with suppress(OSError):  # the start tries again
                self._next_child = self._next_child or self._spawn()
            yield
        finally:
            if self._next_child is not None:
                child = self._next_child
                self._next_child = None
                child.close()

    async def start(self) -> None:
        """Return when the broker serves. Raises :class:`Failure`."""
        try:
            child = self._child = self._next_child or self._spawn()
        except OSError as error:
            self._problem = describe_start_error(error)
            raise self.make_failure("did not start") from None
        self._next_child = None
        child.control_socket.setblocking(False)
        start_request = encode_start_request(
            settings=self._settings, principal=self.principal, token=self._token
        )
        # The broker shares the staging lock, so that the next recovery waits until it has ended.
        # It gets the lock only after its imports, during which it cannot notice a kill of ours.
        while not child.is_loaded:
            if not await self._read_output():
                raise self.make_failure("did not start")
        with suppress(ConnectionError):
            socket.send_fds(child.control_socket, [b"\n"], [self._staging.lock])
            await asyncio.get_running_loop().sock_sendall(child.control_socket, start_request)
        while child.ports is None and await self._read_output():
            pass
        if child.ports is None or self._problem is not None:
            raise self.make_failure("did not start")
        self._ports = child.ports
        self._watch_task = asyncio.create_task(self._watch_output())

    async def _read_output(self) -> bool:
        """Read the broker's next output. Return False if it has ended or has a problem."""
        assert self._child is not None
        output = b""
        with suppress(ConnectionError):
            output = await asyncio.get_running_loop().sock_recv(self._child.control_socket, 1 << 16)
        is_running = self._child.feed(output)
        self._problem = self._problem or self._child.problem
        return is_running and self._problem is None

    async def _watch_output(self) -> None:
        """Watch the broker's output, and set ``failed`` if it stops serving unexpectedly."""
        while await self._read_output():
            pass
        # ``stop`` and ``kill`` clear the ports first, so an intended exit is no failure.
        self.failed = self.failed or self._ports is not None
        if self._problem is None:
            self._ports = None

    async def stop(self) -> None:
        """Shut the broker down in order. Raises :class:`Failure`."""
        assert self._child is not None
        assert self._watch_task is not None
        self._ports = None
        self._child.process.terminate()
        await self._watch_task
        if self._problem is not None or await asyncio.to_thread(self._child.process.wait) != 0:
            raise self.make_failure("did not shut down in order")
        await self.close()

    def kill(self) -> None:
        """End the broker at once, if it still runs."""
        self._ports = None
        if self._child is not None:
            self._child.kill()

    async def close(self) -> None:
        """Kill the broker, and close the socket to it."""
        self.kill()
        if self._watch_task is not None:
            self._watch_task.cancel()
            await asyncio.wait([self._watch_task])
        if self._child is not None:
            self._child.close()

    def make_failure(self, what: str | None = None) -> Failure:
        """An error with the broker's problem, or else with the last line that it has printed."""
        what = what or ("cannot continue" if self._problem else "has ended")
        last_line = self._child.last_stderr_line if self._child else ""
        cause = self._problem or last_line or "it may have run out of memory"
        if "can't start new thread" in cause:
            cause = PROCESS_LIMIT
        parent_dir = os.path.dirname(os.path.dirname(self._staging.log_dir))
        return Failure(
            f"the private broker {what}: {cause}. The recovery was working in {parent_dir}, and "
            "has changed nothing. Correct the cause, or choose another path with -o, and "
            "rerun it"
        )

    def create_client(self) -> Client:
        """A client that follows the broker to its new port after a restart."""
        failures = 0

        async def dial_current_port(
            address: Address, make_connection: Callable[[], BrokerConnection], seconds: float
        ) -> None:
            nonlocal failures
            if self._ports is None:
                raise ConnectionRefusedError
            client_port, *_ = self._ports
            local = structs.replace(address, host="127.0.0.1", port=client_port)
            try:
                async with asyncio.timeout(_DIAL_SECONDS):
                    await dial(local, make_connection, seconds)
            except OSError as error:
                failures += 1
                if failures >= _MAX_DIALS:
                    why = os.strerror(error.errno or errno.ETIMEDOUT)
                    self._problem = self._problem or (
                        f"it cannot be reached on 127.0.0.1 ({why}). The loopback interface must "
                        "be up, and no firewall may block it"
                    )
                    self.failed = True
                raise
            failures = 0

        return Client(
            "private-broker",
            principal=self.principal,
            token=self._token,
            timeout=_REQUEST_SECONDS,
            dial=dial_current_port,
        )

    def get_status_urls(self) -> tuple[str, str]:
        """The addresses of ``/ready`` and ``/metrics``. They contain the token."""
        if self._ports is None:
            raise self.make_failure()
        # The ports are those of the clients, the health check and the metrics.
        _, health, metrics = (f"http://127.0.0.1:{port}/{self._token}" for port in self._ports)
        return f"{health}/ready", f"{metrics}/metrics"

    def redact_token(self, text: str) -> str:
        """Remove the secret token from a message, so that it may be shown."""
        return text.replace(f"/{self._token}", "")
