"""An asyncio producer with the API of the official client."""

from __future__ import annotations

from types import TracebackType
from typing import Self

from cursus import client
from cursus.client import CursusError
from cursus.config import ProducerConfig, connection_options
from cursus.connecting import attempt_seconds, connected
from cursus.errors import ProducerClosedError, official
from cursus.producer import Bookkeeping, producer_options, start_error


class AsyncProducer:
    """Sends text records to one topic."""

    def __init__(self, config: ProducerConfig) -> None:
        self._config = config
        self._books = Bookkeeping(config, None)
        self._options = producer_options(config)
        self._client: client.Client | None = None
        self._producer: client.Producer | None = None

    @property
    def unique_ack_count(self) -> int:
        """The number of acknowledged records."""
        return self._books.acknowledged

    async def start(self) -> None:
        """Connect to a broker. Raises an error if the connection fails or the topic is missing."""
        config = self._config
        seconds = attempt_seconds(config.max_retries, 100, config.max_backoff_ms)
        self._client = await connected(config.brokers, connection_options(config), seconds)
        try:
            if config.auto_create_topics:
                found = await self._client.create_topic(config.topic, config.partitions)
            else:
                found = await self._client.topic(config.topic)
        except CursusError as error:
            await self._client.close()
            raise start_error(error) from error
        self._books.limit(found.partitions)
        self._producer = client.Producer(self._client, **self._options)
        self._producer.on_answer = self._books.answered

    async def send(self, payload: str, *, key: str = "") -> int:
        """Add a record to the queue.

        Returns its sequence number in the partition, starting at 1.
        """
        if self._producer is None:
            raise ProducerClosedError("the producer is not started, or it is closed")
        partition, sequence = self._books.take(key)
        await self._producer.put(self._config.topic, payload, key=key, partition=partition)
        return sequence

    async def flush(self) -> None:
        """Wait until every record has been acknowledged or has failed.

        Raises the first error, or ``TimeoutError``.
        """
        if self._producer is not None:
            try:
                await self._producer.flush(self._config.flush_timeout_ms / 1000)
            except CursusError as error:
                raise official(error) from error

    async def close(self) -> None:
        """Send all queued records and close the producer. Raises the first error."""
        producer, self._producer = self._producer, None
        if producer is None or self._client is None:
            return
        try:
            await producer.close()
        except CursusError as error:
            raise official(error) from error
        finally:
            await self._client.close()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()
