"""An asyncio producer with the API of the official client (``cursus-client``).

It wraps :class:`cursus.client.Producer`, and converts errors to the official exception classes.
Like the official client, it chooses partitions itself, and allows at most ``buffer_size``
unacknowledged records in each. ``Bookkeeping`` has that limit as ``most``, and the current counts
as ``waiting``.

If a partition is full, ``send()`` joins a queue of waiting calls. The next response of the broker
lowers the count and wakes the oldest call. That call adds its record and wakes the next one, so
the records keep the order of the calls.

The wrapped producer belongs to one event loop at a time, which its ``_affinity`` tracks. It can
move to another loop, for example between two calls of ``asyncio.run()``.
"""

import asyncio
from collections import defaultdict, deque
from types import TracebackType
from typing import Self

from cursus import client
from cursus.client import CursusError
from cursus.client.topics import create_if_missing
from cursus.official.config import ProducerConfig, read_config
from cursus.official.connecting import (
    connect,
    connect_arguments,
    may_close,
    require_same_loop,
)
from cursus.official.errors import ProducerClosedError, to_official_error, to_send_error
from cursus.official.producer import Bookkeeping, producer_options, start_error
from cursus.official.types import Key, text_of


class AsyncProducer:
    """Sends text records to one topic."""

    def __init__(self, config: ProducerConfig) -> None:
        self._config = config = read_config(config, ProducerConfig)
        self._bookkeeping = Bookkeeping(config, metrics=None)
        self._options = producer_options(config)
        self._client: client.Client | None = None
        self._producer: client.Producer | None = None
        self._closed = False
        #: The calls that wait for space in each partition, oldest first.
        self._waiters: dict[int, deque[asyncio.Future[None]]] = defaultdict(deque)

    @property
    def unique_ack_count(self) -> int:
        """The number of acknowledged records."""
        return self._bookkeeping.acknowledged

    async def start(self) -> None:
        """Connect to a broker. Raises an error if the connection fails or the topic is missing."""
        if self._producer is not None and not self._closed:
            require_same_loop(self._producer)
            return
        config = self._config
        new_client = await connect(*connect_arguments(config))
        try:
            if config.auto_create_topics:
                definition = await create_if_missing(new_client, config.topic, config.partitions)
            else:
                definition = await new_client.topic(config.topic)
        except CursusError as error:
            await new_client.close()
            raise start_error(error) from error
        if self._producer is not None and not self._closed:  # another call was faster
            await new_client.close()
            require_same_loop(self._producer)
            return
        self._bookkeeping.limit(definition.partitions)
        self._client = new_client
        self._closed = False
        self._producer = client.Producer(new_client, **self._options)
        self._producer.on_answer = self._on_batch_done
        self._producer._on_partition_count = self._bookkeeping.limit

    async def send(self, payload: str, *, key: Key | None = "") -> int:
        """Add a record to the queue. Waits while its partition has ``buffer_size`` records.

        Returns its sequence number in the partition, starting at 1.
        """
        producer, bookkeeping = self._producer, self._bookkeeping
        if producer is None or self._closed:
            raise ProducerClosedError("the producer is not started, or it is closed")
        if type(key) is not str:
            key = text_of(key)
        partition = bookkeeping.choose(key)
        waiters = self._waiters[partition]
        try:
            if waiters or bookkeeping.waiting[partition] >= bookkeeping.most:
                # Reject a call from another event loop now. put() would do so only after the wait.
                producer._affinity.check_call()
                await self._wait_for_space(partition)
            # Count the record now, and undo that if put() fails.
            sequence = bookkeeping.enter(partition)
            try:
                await producer.put(self._config.topic, payload, key=key, partition=partition)
            except BaseException:
                bookkeeping.withdraw(partition)
                raise
        except CursusError as error:
            raise to_send_error(error) from error
        finally:
            if waiters:
                self._wake_next_waiter(partition)
        return sequence

    async def _wait_for_space(self, partition: int) -> None:
        """Wait until this call is the oldest one, and the partition's queue has space.

        This needs no timeout: each queued record has a time limit, and frees its place at the
        latest when it fails.
        """
        waiters = self._waiters[partition]
        waiter = asyncio.get_running_loop().create_future()
        waiters.append(waiter)
        try:
            self._wake_next_waiter(partition)
            await waiter
        finally:
            if waiter in waiters:
                waiters.remove(waiter)

    def _wake_next_waiter(self, partition: int) -> None:
        """Wake the oldest waiting call if the partition has space.

        If it is full, send its unfinished batch now. No more records can join that batch, so
        waiting for ``linger_ms`` would only delay the response that frees space.
        """
        waiters = self._waiters[partition]
        loop = asyncio.get_running_loop()
        if self._producer is None or self._producer._affinity.loop is not loop:
            return
        while waiters and waiters[0].get_loop() is not loop:  # the producer has left that loop
            waiters.popleft()
        if not waiters or waiters[0].done():
            return
        if self._bookkeeping.waiting[partition] < self._bookkeeping.most:
            waiters[0].set_result(None)
            return
        sender = self._producer._partition_senders.get((self._config.topic, partition))
        if sender is not None:
            sender.close_batch()

    def _on_batch_done(
        self, topic: str, partition: int, count: int, error: CursusError | None
    ) -> None:
        self._bookkeeping.answered(topic, partition, count, error)
        if self._waiters[partition]:
            self._wake_next_waiter(partition)

    async def flush(self) -> None:
        """Wait until every record has been acknowledged or has failed.

        Raises the first error, or ``TimeoutError``.
        """
        if self._producer is not None:
            try:
                await self._producer.flush(self._config.flush_timeout_ms / 1000)
            except CursusError as error:
                raise to_official_error(error) from error

    async def close(self) -> None:
        """Send all queued records and close the producer. Raises the first error.

        Waits for a close that has already begun.
        """
        producer, inner_client = self._producer, self._client
        if producer is None or inner_client is None or not may_close(producer):
            return
        self._closed = True
        try:
            await producer.close()
        except CursusError as error:
            raise to_official_error(error) from error
        finally:
            await inner_client.close()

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
