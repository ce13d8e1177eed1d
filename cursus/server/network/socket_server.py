"""Connect an open storage engine to the client port.

The broker process creates a :class:`SocketServer` after its startup check. This module also derives
the storage's settings from the configuration, and registers the configured (static) groups.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import SystemRandom
from typing import Final, Self

from cursus.broker.settings import ENGINE_KEYS, Settings
from cursus.broker.storage import Storage
from cursus.catalogue.findings import FormatError
from cursus.console.display import safe_text
from cursus.console.terminal import format_quantity
from cursus.server.context.services import Services
from cursus.server.network import listener
from cursus.server.network.connection import Connection
from cursus.server.network.connections import Clients
from cursus.settings.table import SETTINGS, Config, StaticGroup
from cursus.storage.disk import descriptors
from cursus.storage.disk.executor import ThreadExecutor
from cursus.storage.errors import StoreError

log = logging.getLogger(__name__)

#: Number of threads that decode large batches and encode large responses. This work would otherwise
#: block the event loop. More threads would only compete for the processor.
_CODEC_THREADS: Final = 1


class StaticGroupError(Exception):
    """A configured group does not match the existing topics."""


class SocketServer:
    """The network side of an open storage engine.

    :meth:`open` binds the port, and :meth:`accept` starts to accept clients.
    """

    def __init__(
        self, services: Services, bound_socket: socket.socket, codec_threads: ThreadExecutor
    ) -> None:
        self.services = services
        self.clients = Clients(services)
        self._socket = bound_socket
        self.port: int = bound_socket.getsockname()[1]
        self._codec_threads = codec_threads
        self._listener: listener.Listener | None = None

    @classmethod
    async def open(cls, config: Config, storage: Storage, loop: asyncio.AbstractEventLoop) -> Self:
        """Grow and register groups as necessary, and bind the port. Raises ``OSError``."""
        codec_threads = ThreadExecutor(loop, _CODEC_THREADS)
        try:
            services = Services(config, storage, loop, codec_threads, SystemRandom())
            _warn_if_retention_still_applies(config, storage)
            services.group_warnings.check_all_offsets()
            await storage.lifecycle.grow_groups(storage.groups.states)
            await register_static_groups(services)
            return cls(services, listener.bind(config.broker_port, config.host), codec_threads)
        except BaseException:
            codec_threads.close()
            raise

    def accept(self, tls_context: Callable[[], ssl.SSLContext | None] = lambda: None) -> None:
        """Start to accept clients. ``tls_context`` returns the TLS context for the next client."""
        self._listener = listener.Listener(
            self._socket,
            partial(Connection, self.clients),
            self.services.config.max_client_connections,
            tls_context,
        )
        self.clients.notify_listener = self._listener.on_disconnect

    @property
    def accept_failure(self) -> str | None:
        """The reason why no client can be accepted now, or ``None``."""
        return self._listener.failure if self._listener is not None else None

    async def close(self) -> None:
        """Close the port, and notify all clients of the shutdown."""
        if self._listener is not None:
            await self._listener.close()
        else:
            self._socket.close()
        await self.clients.close()

    def stop_threads(self) -> None:
        """Stop the threads. Call this method after closing the storage."""
        self._codec_threads.close()


def build_storage_settings(config: Config) -> Settings:
    """The settings that the storage needs."""
    values = {key: getattr(config, key) for key in ENGINE_KEYS if key in SETTINGS}
    settings = Settings.from_settings(values)
    defaults = {"replication_factor": config.default_replication_factor, **settings.topic_defaults}
    # The file descriptors are divided between client connections and open partition logs.
    max_open_logs = descriptors.shares(descriptors.limit(), config.max_client_connections).logs
    return replace(settings, topic_defaults=defaults, open_logs=max_open_logs)


def fit_to_descriptor_limit(config: Config) -> Config:
    """Lower the number of connections, with a warning, if the process has too few descriptors."""
    limit = descriptors.limit()
    configured = config.max_client_connections
    clients = descriptors.shares(limit, configured).clients
    if clients == configured:
        return config
    log.warning(
        "the limit of %d open files permits only %d client connections; for "
        "max_client_connections=%d, raise it to at least %d (LimitNOFILE or ulimit -n)",
        limit,
        clients,
        configured,
        descriptors.needed_for(configured),
    )
    # Streams must leave connections for heartbeats and commits.
    streams = min(config.max_stream_connections, max(clients - 16, 1))
    return replace(config, max_client_connections=clients, max_stream_connections=streams)


def _warn_if_retention_still_applies(config: Config, storage: Storage) -> None:
    """Warn if the configuration says not to delete, but existing topics have their own policy."""
    names = sorted(
        name
        for name, topic in storage.topics.definitions.items()
        if "delete" in topic.policy.cleanup_policy and not topic.event_sourcing
    )
    if names and "delete" not in config.log_cleanup_policy:
        log.warning(
            "log_cleanup_policy applies only to new topics; retention still applies to %s: %s",
            format_quantity(len(names), "topic"),
            safe_text(", ".join(names), 200),
        )


async def register_static_groups(services: Services) -> None:
    """Register the configured groups. Skip a group that does not match its topic, with a warning.

    Only a running broker can create the missing topic, so such a group must not prevent startup.
    Source: docs/spec/README.md, decision 90.
    """
    for group in services.config.static_consumer_groups:
        for topic in group.topics:
            try:
                await _register_static_group(services.storage, group, topic)
            except StaticGroupError as error:
                text = f"the static group {group.name} is skipped for topic {topic}: {error}"
                log.warning("%s", safe_text(text))


async def _register_static_group(storage: Storage, group: StaticGroup, topic: str) -> None:
    definition = storage.topics.definitions.get(topic)
    if definition is None:
        raise StaticGroupError(f"there is no topic {topic}")
    count = definition.partitions
    if (configured := group.partitions.get(topic, count)) != count:
        raise StaticGroupError(
            f"its partition count is {count}, the configuration says {configured}"
        )
    try:
        await storage.lifecycle.register_group(group.name, topic)
    except (StoreError, FormatError) as error:
        raise StaticGroupError(error.message) from error
