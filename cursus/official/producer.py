"""A blocking producer with the API of the official client (``cursus-client``).

It wraps :class:`cursus.client.sync.Producer`. Like the official client, it chooses partitions
itself and limits the number of queued records in each partition. ``async_producer``
shares that :class:`Bookkeeping`.
"""

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from types import TracebackType
from typing import Any, Literal, Self

from cursus.client import CursusError, sync
from cursus.client.arguments import read_acks
from cursus.client.placement import cursus_client_partitioner
from cursus.client.sync import ProducerOptions
from cursus.client.topics import create_if_missing
from cursus.formats.arguments import Seconds
from cursus.formats.enum_names import enum_text
from cursus.official.config import ProducerConfig, read_config
from cursus.official.connecting import (
    connect_arguments,
    connect_sync,
    total_backoff_seconds,
)
from cursus.official.errors import ProducerClosedError, to_official_error, to_send_error
from cursus.official.metrics import ClientMetrics
from cursus.official.types import Key, text_of


def _read_acks(config: ProducerConfig) -> Literal["0", "1", "all"]:
    return read_acks(ProducerConfig.acks if config.acks is None else enum_text(config.acks))


class Bookkeeping:
    """Assigns partitions and sequence numbers to records, and counts the unacknowledged ones.

    The blocking producer calls :meth:`take` for each record, which raises if the partition is full.
    The asyncio producer waits instead, so it takes two steps: :meth:`choose` before the wait, and
    :meth:`enter` after it. The count falls when the broker responds (:meth:`answered`), or if the
    record cannot be queued after all (:meth:`withdraw`).

    Several threads can use the same object. It has no lock, because that could deadlock: a signal
    handler may interrupt :meth:`take` and wait for the event loop, which calls :meth:`answered`.
    """

    def __init__(self, config: ProducerConfig, metrics: ClientMetrics | None) -> None:
        self.metrics = metrics or ClientMetrics()
        self.acknowledged = 0
        self._partitions = self._configured_partitions = config.partitions
        self._partition_of = cursus_client_partitioner(config.partitions)
        #: The limit of unacknowledged records in each partition.
        self.most = config.buffer_size
        self._counts_acks = _read_acks(config) != "0"
        self._round_robin = 0
        self._sequences: dict[int, Iterator[int]] = defaultdict(partial(itertools.count, 1))
        #: The number of unacknowledged records of each partition.
        self.waiting: dict[int, int] = defaultdict(int)

    def limit(self, partitions: int, is_new_topic: bool = False) -> None:
        """Use only partitions that the topic has. If it has merely grown, keys stay in place."""
        most = self._configured_partitions if is_new_topic else self._partitions
        self._partitions = min(most, partitions)

    def take(self, key: str) -> tuple[int, int]:
        """Return the partition and sequence number for the next record.

        Raises ``BufferError`` if the queue of the partition is full.
        """
        # This runs for every record, so choose() and enter() are inlined for speed.
        count = self._partitions
        partition = self._partition_of(key.encode(), count) if key else self._round_robin % count
        if self.waiting[partition] >= self.most:
            limit = self.most
            records = "1 record" if limit == 1 else f"{limit} records"
            raise BufferError(f"partition {partition} has {records} in its queue")
        if not key:
            self._round_robin += 1
        self.waiting[partition] += 1
        self.metrics.increment("cursus.producer.messages.sent")
        return partition, next(self._sequences[partition])

    def choose(self, key: str) -> int:
        """Return the partition for the next record."""
        count = self._partitions
        partition = self._partition_of(key.encode(), count) if key else self._round_robin % count
        if not key:
            self._round_robin += 1
        return partition

    def enter(self, partition: int) -> int:
        """Count a record that joins the queue of a partition, and return its sequence number."""
        self.waiting[partition] += 1
        return next(self._sequences[partition])

    def withdraw(self, partition: int) -> None:
        """Stop counting a record that was not queued, because its call has failed."""
        self.waiting[partition] -= 1

    def answered(self, _topic: str, partition: int, count: int, error: CursusError | None) -> None:
        """Count records that were acknowledged or have failed."""
        self.waiting[partition] -= count
        if error is None and self._counts_acks:
            self.acknowledged += count
        outcome = "acked" if error is None else "failed"
        self.metrics.increment(f"cursus.producer.messages.{outcome}", count)


def producer_options(config: ProducerConfig) -> ProducerOptions:
    """Convert these settings to arguments for :class:`cursus.client.Producer`.

    Raises ``ValueError`` for an invalid setting.
    """
    acks = _read_acks(config)
    if config.idempotent and acks != "all":
        raise ValueError("an idempotent producer needs acks=Acks.ALL")
    retry_seconds = total_backoff_seconds(config.max_retries, config.max_backoff_ms)
    return ProducerOptions(
        acks=acks,
        idempotent=config.idempotent,
        linger=Seconds(config.linger_ms / 1000),
        batch_records=config.batch_size,
        timeout=Seconds(config.write_timeout_ms / 1000 + retry_seconds),
    )


def start_error(error: CursusError) -> CursusError:
    """Return the exception for a producer that cannot start."""
    if error.code == "topic_not_found":  # cursus-client 0.1.1 would have created the topic
        error.message += "; create the topic, or set auto_create_topics=True in ProducerConfig"
    return to_official_error(error)


class _QueueingProducer(sync.Producer):
    """A producer that keeps queueing records when its byte buffer is full.

    With large records, ``send()`` must reach ``buffer_size`` and raise, instead of waiting.
    """

    #: How many records may be queued beyond the full buffer, before ``put()`` waits.
    _backlog = 20_000


class Producer:
    """Sends text records to one topic.

    The constructor connects to a broker. It raises an error if a setting is invalid or no broker
    responds.
    """

    def __init__(self, config: ProducerConfig, metrics: ClientMetrics | None = None) -> None:
        self._config = config = read_config(config, ProducerConfig)
        self._bookkeeping = Bookkeeping(config, metrics)
        options = producer_options(config)
        self._client = connect_sync(*connect_arguments(config))
        try:
            if config.auto_create_topics:
                definition = self._client.portal.call(
                    create_if_missing(self._client.inner, config.topic, config.partitions)
                )
            else:
                definition = self._client.topic(config.topic)
            self._bookkeeping.limit(definition.partitions)
            self._producer = _QueueingProducer(self._client, **options)
            self._producer.inner.on_answer = self._bookkeeping.answered
            self._producer.inner._on_partition_count = self._bookkeeping.limit
            self._bookkeeping.metrics.watch(self._client.inner.counters)
        except CursusError as error:
            self._client.close()
            raise start_error(error) from error
        self._closed = False

    @property
    def metrics(self) -> ClientMetrics:
        """The metrics of this producer."""
        return self._bookkeeping.metrics

    @property
    def unique_ack_count(self) -> int:
        """The number of acknowledged records."""
        return self._bookkeeping.acknowledged

    def send(self, payload: str, *, key: Key | None = "") -> int:
        """Add a record to the queue. Returns its sequence number in the partition, starting at 1.

        Raises ``BufferError`` if the queue is full, and :class:`ProducerClosedError` if the
        producer is closed.
        """
        if self._closed:
            raise ProducerClosedError("the producer is closed")
        if type(key) is not str:
            key = text_of(key)
        partition, sequence = self._bookkeeping.take(key)
        try:
            self._producer.put(self._config.topic, payload, key=key, partition=partition)
        except CursusError as error:
            self._bookkeeping.withdraw(partition)
            raise to_send_error(error) from error
        except Exception:
            self._bookkeeping.withdraw(partition)
            raise
        return sequence

    def flush(self) -> None:
        """Wait until every record has been acknowledged or has failed.

        Raises the first error, or ``TimeoutError``.
        """
        self._call_with_official_errors(
            lambda: self._producer.flush(self._config.flush_timeout_ms / 1000)
        )

    def close(self) -> None:
        """Send all queued records and close the producer. Raises the first error.

        Waits for a close that has already begun.
        """
        self._closed = True
        try:
            self._call_with_official_errors(self._producer.close)
        finally:
            self._client.close()

    @staticmethod
    def _call_with_official_errors(work: Callable[[], Any]) -> None:
        try:
            work()
        except CursusError as error:
            raise to_official_error(error) from error

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()
