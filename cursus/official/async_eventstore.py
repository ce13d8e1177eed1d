"""An asyncio event store with the API of the official client (``cursus-client``).

It wraps :class:`cursus.client.EventStore`, and converts between text and bytes. The blocking
:mod:`cursus.official.eventstore` also uses the conversion functions in this module.

An *aggregate* is the sequence of events with one key.
"""

import asyncio
from typing import Self

from cursus.client import AggregateSnapshot, Client, EventStore, History
from cursus.formats.arguments import read_integer
from cursus.official.config import ConnectionConfig, connection_options
from cursus.official.connecting import CALL_SECONDS, connect, may_close, official_errors
from cursus.official.errors import ProtocolError
from cursus.official.types import (
    AppendResult,
    Event,
    Key,
    Snapshot,
    StreamData,
    StreamEvent,
    aggregate_key_of,
    text_of,
)


def first_version(from_version: int | None) -> int:
    """Return the version at which a read begins. The official client writes 0 for the first."""
    return max(read_integer("from_version", from_version or 0, minimum=0), 1)


def snapshot_of(found: AggregateSnapshot | None) -> Snapshot | None:
    """Convert a snapshot to text."""
    return None if found is None else Snapshot(found.version, found.value.decode())


def stream_data(history: History) -> StreamData:
    """Convert a history to text. Raises :class:`ProtocolError` if an event is not text."""
    events = []
    for event in history.events:
        try:
            payload, metadata = event.value.decode(), event.metadata.decode()
        except UnicodeDecodeError as error:
            text = f"the event at offset {event.offset} of partition {event.partition} is not text"
            raise ProtocolError(text, code="not_text") from error
        events.append(
            StreamEvent(
                event.aggregate_version,
                event.offset,
                payload,
                event.event_type,
                event.schema_version,
                metadata,
            )
        )
    return StreamData(snapshot_of(history.snapshot), events)


class AsyncEventStore:
    """Stores the events of aggregates. Each event of an aggregate has a version number.

    The store connects on first use. The broker does not store ``producer_id`` with an event.
    """

    def __init__(
        self,
        addr: str,
        topic: str,
        producer_id: str,
        *,
        compression_type: str = "none",
        tls_cert_path: str | None = None,
        tls_key_path: str | None = None,
        principal: str | None = None,
        auth_token: str | None = None,
    ) -> None:
        self._topic = topic
        self._brokers = [addr] if isinstance(addr, str) else addr
        self._options = connection_options(
            ConnectionConfig(compression_type, tls_cert_path, tls_key_path, principal, auth_token)
        )
        self._client: Client | None = None
        #: The lock for connecting and closing, with the event loop that it belongs to.
        self._loop_and_lock: tuple[asyncio.AbstractEventLoop | None, asyncio.Lock] = (
            None,
            asyncio.Lock(),
        )

    async def _connect_once(self) -> Client:
        while self._client is None:
            async with self._get_loop_lock():
                if self._client is None:
                    client = await connect(self._brokers, self._options, CALL_SECONDS)
                    if self._client is None:
                        self._client = client
                    else:  # another event loop was faster
                        await client.close()
        return self._client

    def _get_loop_lock(self) -> asyncio.Lock:
        """Return a lock for the running loop. A lock cannot wake the task of another loop."""
        lock_loop, lock = self._loop_and_lock
        if lock_loop is not (loop := asyncio.get_running_loop()):
            lock = asyncio.Lock()
            self._loop_and_lock = loop, lock
        return lock

    async def _connect_store(self) -> EventStore:
        return EventStore(await self._connect_once(), self._topic)

    async def create_topic(self, partitions: int) -> None:
        """Create the topic for the events. An existing one must have this many partitions."""
        with official_errors(refusal_is_connection_error=True):
            client = await self._connect_once()
            await client.create_topic(self._topic, partitions, event_sourcing=True)

    async def append(self, key: Key, expected_version: int, event: Event) -> AppendResult:
        """Append an event with the version ``expected_version`` to an aggregate.

        If this is not the next version, raises :class:`cursus.errors.ConnectionError` with
        ``version_conflict`` in its text.
        """
        with official_errors(refusal_is_connection_error=True):
            store = await self._connect_store()
            appended = await store.append(
                aggregate_key_of(key),
                text_of(event.payload),
                version=expected_version,
                event_type=event.type,
                schema_version=event.schema_version,
                metadata=text_of(event.metadata),
            )
            return AppendResult(appended.version, appended.offset, appended.partition)

    async def read_stream(self, key: Key, from_version: int = 0) -> StreamData:
        """Return the newest usable snapshot of an aggregate, and the events after it."""
        with official_errors(refusal_is_connection_error=True):
            store = await self._connect_store()
            return stream_data(await store.read(aggregate_key_of(key), first_version(from_version)))

    async def save_snapshot(self, key: Key, version: int, payload: str) -> None:
        """Save a snapshot of an aggregate."""
        with official_errors(refusal_is_connection_error=True):
            store = await self._connect_store()
            await store.save_snapshot(aggregate_key_of(key), text_of(payload), version=version)

    async def read_snapshot(self, key: Key) -> Snapshot | None:
        """Return the newest snapshot of an aggregate."""
        with official_errors(refusal_is_connection_error=True):
            store = await self._connect_store()
            return snapshot_of(await store.snapshot(aggregate_key_of(key)))

    async def stream_version(self, key: Key) -> int:
        """Return the version of the last event of an aggregate."""
        with official_errors(refusal_is_connection_error=True):
            store = await self._connect_store()
            return await store.version(aggregate_key_of(key))

    async def close(self) -> None:
        """Close the event store."""
        async with self._get_loop_lock():
            if (client := self._client) is not None and may_close(client):
                self._client = None
                await client.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exception: object) -> None:
        await self.close()
