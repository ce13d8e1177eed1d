"""A blocking consumer with the API of the official client (``cursus-client``).

It wraps :class:`cursus.client.sync.Consumer`, decodes records as text, and converts errors to the
exception classes of the official client. The wrapped consumer in turn runs an asyncio consumer
(``inner``) on the event loop of a background thread (``portal``).

A record is committed only after it is processed, that is, when the application's ``for`` loop asks
for the next one. A signal handler can call ``close()`` while the loop body is still working on a
record. The client then stays open for that last commit, and the loop closes it when it ends.
"""

from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Self

from cursus.client import Assignment, CursusError, sync
from cursus.client.contexts import Closer
from cursus.official.async_consumer import (
    CLOSING_ADVICE,
    consumer_options,
    message,
    offset_metadata,
)
from cursus.official.config import ConsumerConfig, read_config
from cursus.official.connecting import (
    connect_arguments,
    connect_sync,
    official_errors,
)
from cursus.official.metrics import ClientMetrics
from cursus.official.types import Message, TransactionalOffsetMetadata


class Consumer:
    """Reads text records from one topic as a member of a group.

    The consumer joins the group when a loop over it begins. The loop ends when :meth:`close` is
    called. A signal handler or another thread can also call :meth:`close`.
    """

    def __init__(self, config: ConsumerConfig, metrics: ClientMetrics | None = None) -> None:
        self._config = config = read_config(config, ConsumerConfig)
        self.metrics = metrics or ClientMetrics()
        self._options = consumer_options(config)
        self._options["on_rebalance"] = lambda _lost, _won: self.metrics.increment(
            "cursus.consumer.rebalance.count"
        )
        self._client: sync.Client | None = None
        self._consumer: sync.Consumer | None = None
        self._assignment: Assignment | None = None
        self._closed = False
        self._records_since_commit = self._active_loops = 0

    def _join_group(self) -> sync.Consumer:
        config = self._config
        self._client = connect_sync(*connect_arguments(config))
        self.metrics.watch(self._client.inner.counters)
        self._consumer = sync.Consumer(self._client, config.topic, **self._options)
        self._consumer.start()
        return self._consumer

    def __iter__(self) -> Iterator[Message]:
        if self._closed:
            return
        self._active_loops += 1
        try:
            consumer = self._consumer or self._join_group()
            if self._closed:  # while it was joining
                consumer.close()
            # As in the official client, a close after a break commits the current record.
            for record in consumer._iterate(is_loop=False):
                self._assignment = consumer.inner.assignment
                self._records_since_commit += 1
                config = self._config
                if config.immediate_commit or self._records_since_commit > config.commit_batch_size:
                    self._records_since_commit = 1  # the commit does not include this record
                    consumer.commit_soon()
                self.metrics.increment("cursus.consumer.messages.received")
                yield message(record, consumer.inner)
                self.metrics.increment("cursus.consumer.messages.processed")
        except CursusError:
            if not self._closed:
                with official_errors(refusal_is_connection_error=True):
                    raise
        finally:
            self._active_loops -= 1
            # close() may have left the client open for this loop, so the last loop closes it.
            if self._closed and not self._active_loops and self._consumer is not None:
                self._disconnect()

    def start(self, handler: Callable[[Message], object]) -> None:
        """Call ``handler`` with each record until the consumer is closed.

        If the handler raises an exception, its record is not committed.
        """
        for received in self:
            try:
                handler(received)
            except BaseException:
                assert self._consumer is not None
                self._consumer.abandon()
                raise

    def transactional_offset_metadata(self) -> TransactionalOffsetMetadata:
        """Return the group membership under which the last record was received.

        From this call on, the consumer commits no offsets itself. Otherwise it would commit the
        records of aborted transactions.
        """
        consumer = None if self._consumer is None else self._consumer.inner
        return offset_metadata(consumer, self._assignment)

    def close(self) -> None:
        """Commit the offsets, leave the group and end the iteration.

        The current record is not committed if an exception is in flight. After a call from a signal
        handler or another thread, it is committed when the loop asks for the next record.
        """
        self._closed = True
        if self._consumer is not None:
            with official_errors():
                try:
                    self._consumer.close()
                finally:
                    self._disconnect()

    def _disconnect(self) -> None:
        """Close the client, unless a loop still needs it to commit its current record."""
        assert self._consumer is not None
        assert self._client is not None
        is_client_needed = self._active_loops and self._consumer._core.cursor.has_unprocessed
        # The garbage collector may finalize ``__iter__`` in the client's background thread. A close
        # waits for that thread, so it cannot be called there.
        if not (is_client_needed or self._client.portal.is_current):
            self._consumer._core.closing_rule.end_with_warning(CLOSING_ADVICE)
            self._client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._consumer is not None:
            self._consumer._core.closing_rule.apply(Closer.of_block(error), is_final=False)
        self.close()
