"""An asyncio producer with the API of the official client."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from types import TracebackType
from typing import Self

from cursus import client
from cursus.client import CursusError
from cursus.config import ProducerConfig, connection_options
from cursus.connecting import attempt_seconds, connected, may_close, require_owner
from cursus.errors import ProducerClosedError, also_official, official
from cursus.producer import Bookkeeping, producer_options, start_error
from cursus.types import Key, text_of


class AsyncProducer:
    """Sends text records to one topic."""

    def __init__(self, config: ProducerConfig) -> None:
        self._config = config
        self._books = Bookkeeping(config, None)
        self._books.most = max(config.buffer_size, 1)  # or a call would wait for ever
        self._options = producer_options(config)
        self._client: client.Client | None = None
        self._producer: client.Producer | None = None
        self._closed = False
        #: The calls that wait for room in each partition, oldest first.
        self._waiters: dict[int, deque[asyncio.Future[None]]] = defaultdict(deque)

    @property
    def unique_ack_count(self) -> int:
        """The number of acknowledged records."""
        return self._books.acknowledged

    async def start(self) -> None:
        """Connect to a broker. Raises an error if the connection fails or the topic is missing."""
        if self._producer is not None and not self._closed:
            require_owner(self._producer)
            return
        config = self._config
        seconds = attempt_seconds(config.max_retries, 100, config.max_backoff_ms)
        opened = await connected(config.brokers, connection_options(config), seconds)
        try:
            if config.auto_create_topics:
                found = await opened.create_topic(config.topic, config.partitions)
            else:
                found = await opened.topic(config.topic)
        except CursusError as error:
            await opened.close()
            raise start_error(error) from error
        if self._producer is not None and not self._closed:  # another call was faster
            await opened.close()
            require_owner(self._producer)
            return
        self._books.limit(found.partitions)
        self._client, self._closed = opened, False
        self._producer = client.Producer(opened, **self._options)
        self._producer.on_answer = self._answered

    async def send(self, payload: str, *, key: Key | None = "") -> int:
        """Add a record to the queue. Waits while its partition has ``buffer_size`` records.

        Returns its sequence number in the partition, starting at 1.
        """
        producer, books = self._producer, self._books
        if producer is None or self._closed:
            raise ProducerClosedError("the producer is not started, or it is closed")
        if type(key) is not str:
            key = text_of(key)
        partition = books.choose(key)
        waiters = self._waiters[partition]
        try:
            if waiters or books.waiting[partition] >= books.most:
                producer._owner.enter()  # otherwise put() refuses another event loop
                await self._wait_for_room(partition)
            sequence = books.enter(partition)
            try:
                await producer.put(self._config.topic, payload, key=key, partition=partition)
            except BaseException:
                books.withdraw(partition)
                raise
        except CursusError as error:
            raise also_official(error) from error
        finally:
            if waiters:
                self._wake(partition)
        return sequence

    async def _wait_for_room(self, partition: int) -> None:
        """Every queued record is answered or fails within its time, so this wait ends too."""
        waiters, waiter = self._waiters[partition], asyncio.get_running_loop().create_future()
        waiters.append(waiter)
        try:
            self._wake(partition)
            await waiter
        finally:
            if waiter in waiters:
                waiters.remove(waiter)

    def _wake(self, partition: int) -> None:
        """Let the oldest waiting call go on, or send the batch that it waits for."""
        waiters, loop = self._waiters[partition], asyncio.get_running_loop()
        if self._producer is None or self._producer._owner.loop is not loop:
            return
        while waiters and waiters[0].get_loop() is not loop:  # the producer has left that loop
            waiters.popleft()
        if not waiters or waiters[0].done():
            return
        if self._books.waiting[partition] < self._books.most:
            waiters[0].set_result(None)
        elif (lane := self._producer._lanes.get((self._config.topic, partition))) is not None:
            lane.complete()

    def _answered(self, topic: str, partition: int, count: int, error: CursusError | None) -> None:
        self._books.answered(topic, partition, count, error)
        if self._waiters[partition]:
            self._wake(partition)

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
        """Send all queued records and close the producer. Raises the first error.

        Waits for a close that has already begun.
        """
        producer, opened = self._producer, self._client
        if producer is None or opened is None or not may_close(producer):
            return
        self._closed = True
        try:
            await producer.close()
        except CursusError as error:
            raise official(error) from error
        finally:
            await opened.close()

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
