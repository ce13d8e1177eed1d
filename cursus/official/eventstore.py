"""A blocking event store with the API of the official client (``cursus-client``).

It wraps :class:`cursus.client.sync.EventStore`, and converts between text and bytes.
"""

from typing import Self

from cursus.client import sync
from cursus.official.async_eventstore import first_version, snapshot_of, stream_data
from cursus.official.config import ConnectionConfig, connection_options
from cursus.official.connecting import CALL_SECONDS, Connection, official_errors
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

__all__ = ["AppendResult", "Event", "EventStore", "Snapshot", "StreamData", "StreamEvent"]


class EventStore:
    """Stores the events of aggregates. Each event of an aggregate has a version number.

    The store connects on first use. The broker does not store ``producer_id`` with an event.
    """

    def __init__(
        self,
        addr: str | list[str],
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
        options = connection_options(
            ConnectionConfig(compression_type, tls_cert_path, tls_key_path, principal, auth_token)
        )
        brokers = [addr] if isinstance(addr, str) else addr
        self._connection = Connection(brokers, options, CALL_SECONDS)

    def _connect_store(self) -> sync.EventStore:
        return sync.EventStore(self._connection.ensure_connected(), self._topic)

    def create_topic(self, partitions: int) -> None:
        """Create the topic for the events. An existing one must have this many partitions."""
        with official_errors(refusal_is_connection_error=True):
            client = self._connection.ensure_connected()
            client.create_topic(self._topic, partitions, event_sourcing=True)

    def append(self, key: Key, expected_version: int, event: Event) -> AppendResult:
        """Append an event with the version ``expected_version`` to an aggregate.

        If this is not the next version, raises :class:`cursus.errors.ConnectionError` with
        ``version_conflict`` in its text.
        """
        with official_errors(refusal_is_connection_error=True):
            appended = self._connect_store().append(
                aggregate_key_of(key),
                text_of(event.payload),
                version=expected_version,
                event_type=event.type,
                schema_version=event.schema_version,
                metadata=text_of(event.metadata),
            )
            return AppendResult(appended.version, appended.offset, appended.partition)

    def read_stream(self, key: Key, from_version: int = 0) -> StreamData:
        """Return the newest usable snapshot of an aggregate, and the events after it."""
        with official_errors(refusal_is_connection_error=True):
            return stream_data(
                self._connect_store().read(aggregate_key_of(key), first_version(from_version))
            )

    def save_snapshot(self, key: Key, version: int, payload: str) -> None:
        """Save a snapshot of an aggregate."""
        with official_errors(refusal_is_connection_error=True):
            self._connect_store().save_snapshot(
                aggregate_key_of(key), text_of(payload), version=version
            )

    def read_snapshot(self, key: Key) -> Snapshot | None:
        """Return the newest snapshot of an aggregate."""
        with official_errors(refusal_is_connection_error=True):
            return snapshot_of(self._connect_store().snapshot(aggregate_key_of(key)))

    def stream_version(self, key: Key) -> int:
        """Return the version of the last event of an aggregate."""
        with official_errors(refusal_is_connection_error=True):
            return self._connect_store().version(aggregate_key_of(key))

    def close(self) -> None:
        """Close the event store."""
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()
