"""An asyncio consumer with the API of the official client (``cursus-client``).

It wraps :class:`cursus.client.Consumer` and decodes records as text. The blocking
:mod:`cursus.official.consumer` also uses the conversion functions in this module.

The wrapped consumer commits only processed records, and a record counts as processed when the
application asks for the next one. So a close must decide about the last record:

* If the task that has the record closes the consumer, the record is committed, unless the task
  has raised an exception.
* If another task closes it, the reader may still be working on the record. The client then stays
  usable, and the record is committed when the reader asks for the next one.

The wrapped consumer makes that decision. These classes have no ``commit()``, so they read with
``get()``, whose record a close commits even after a ``break``. For the same reason, they only warn
where that consumer would raise ``no_progress``.
"""

from collections.abc import Coroutine
from inspect import markcoroutinefunction
from types import TracebackType
from typing import Any, Final, Literal, Self, cast

from cursus import client
from cursus.client import Assignment, CursusError, Record
from cursus.client.consumer.options import OFFSET_ZERO, Start
from cursus.client.contexts import Closer
from cursus.client.sync import ConsumerOptions
from cursus.formats.arguments import Seconds, read_word
from cursus.formats.enum_names import enum_text
from cursus.official.config import ConsumerConfig, read_config, require_group
from cursus.official.connecting import (
    connect,
    connect_arguments,
    require_same_loop,
)
from cursus.official.errors import ConnectionError, ProtocolError, to_official_error
from cursus.official.types import Message, TransactionalOffsetMetadata, message_of

CLOSING_ADVICE: Final = (
    "To commit them, call close() in the task or thread that reads, and not inside gather()"
)


def consumer_options(config: ConsumerConfig) -> ConsumerOptions:
    """Convert these settings to arguments for :class:`cursus.client.Consumer`.

    Raises ``ValueError`` for an invalid setting.
    """
    reset = enum_text(config.auto_offset_reset) or "earliest"
    reset = read_word("auto_offset_reset", reset, ("earliest", "latest", "error"))
    isolation = enum_text(config.isolation_level) or "read_uncommitted"
    isolation = read_word("isolation_level", isolation, ("read_committed", "read_uncommitted"))
    interval = config.auto_commit_interval_s  # its name has the unit, so 5000 is not milliseconds
    options = ConsumerOptions(
        group=require_group(config),
        start=cast(Start, OFFSET_ZERO),
        committed_only=isolation == "read_committed",
        commit=None if interval is None else Seconds(interval),
        heartbeat=Seconds(config.heartbeat_interval_ms / 1000),
    )
    options["reset"] = cast(Literal["earliest", "latest", "error"], reset)
    return options


def message(record: Record, consumer: client.Consumer | None = None) -> Message:
    """Decode the bytes of a record as text.

    Raises :class:`ProtocolError` if this is not possible. A close of ``consumer`` then does not
    commit the record.
    """
    try:
        return message_of(record)
    except UnicodeDecodeError as error:
        if consumer is not None:
            consumer.abandon()
        text = f"the record at offset {record.offset} of partition {record.partition} is not text"
        raise ProtocolError(text, code="not_text") from error


def offset_metadata(
    consumer: client.Consumer | None, assignment: Assignment | None
) -> TransactionalOffsetMetadata:
    """Return the group membership with which a transaction can commit the consumer's offsets.

    The transaction takes over the commits, so the automatic commits of ``consumer`` are stopped.

    ``assignment`` is the membership under which the last record was received. It is preferred to
    the current one, so that the broker refuses the offsets after a rebalance: another member may
    have processed the same records by then.
    """
    if consumer is None or consumer.group is None:
        raise ConnectionError("the consumer has not joined its group", code="not_started")
    consumer.stop_committing()
    membership = assignment or consumer.assignment
    return TransactionalOffsetMetadata(
        consumer.topic, consumer.group, membership.member, membership.generation
    )


class AsyncConsumer:
    """Reads text records from one topic as a member of a group."""

    def __init__(self, config: ConsumerConfig) -> None:
        self._config = config = read_config(config, ConsumerConfig)
        self._options = consumer_options(config)
        self._client: client.Client | None = None
        self._consumer: client.Consumer | None = None
        self._records_since_commit = 0
        #: The group assignment when the last record was received.
        self._assignment: Assignment | None = None

    async def start(self) -> None:
        """Connect and join the group."""
        config = self._config
        previous_client = self._client
        if previous_client is not None:
            require_same_loop(previous_client)
        new_client = await connect(*connect_arguments(config))
        # A concurrent start() has finished first.
        if self._client is not None and self._client is not previous_client:
            await new_client.close()
            require_same_loop(self._client)
            return
        self._client = new_client
        self._consumer = client.Consumer(self._client, config.topic, **self._options)
        try:
            await self._consumer.start()
        except CursusError as error:
            await self._client.close()
            raise to_official_error(error, refusal_is_connection_error=True) from error

    @markcoroutinefunction
    def close(self) -> Coroutine[Any, Any, None]:
        """Commit the offsets, leave the group and close the connections.

        The current record is not committed if an exception is in flight. If another task
        closes the consumer, the record is committed when the reading loop asks for the next one.
        """
        return self._close(Closer.of_call())

    async def _close(self, closer: Closer) -> None:
        if (consumer := self._consumer) is None:
            return
        try:
            await consumer._close(closer, None)
        except CursusError as error:
            raise to_official_error(error) from error
        finally:
            holders = consumer._core.cursor.holders
            if holders is not None and (closer.context in holders or not holders.list_running()):
                consumer._core.closing_rule.end_with_warning(CLOSING_ADVICE)
            await self._disconnect()

    async def _disconnect(self) -> None:
        """Close the client, unless the reader may still need it to commit its last record."""
        assert self._consumer is not None
        assert self._client is not None
        if self._consumer._core.cursor.has_unprocessed:
            # A closed client refuses requests. If we close only its socket, it reconnects when the
            # reader commits, and leaves nothing open if the reader never does.
            request_connection = self._client.shared
            await request_connection.close()
        else:
            await self._client.close()

    def transactional_offset_metadata(self) -> TransactionalOffsetMetadata:
        """Return the group membership under which the last record was received.

        From this call on, the consumer commits no offsets itself. Otherwise it would commit the
        records of aborted transactions.
        """
        return offset_metadata(self._consumer, self._assignment)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message:
        consumer = self._consumer
        if consumer is None:
            raise StopAsyncIteration
        try:
            record = await consumer.get()
            self._assignment = consumer.assignment
            self._records_since_commit += 1
            if (
                self._config.immediate_commit
                or self._records_since_commit > self._config.commit_batch_size
            ):
                self._records_since_commit = 1  # this record is not processed, so not committed yet
                consumer.commit_soon()
        except CursusError as error:
            if error.code == "consumer_ended":
                await self._disconnect()
                raise StopAsyncIteration from None
            raise to_official_error(error, refusal_is_connection_error=True) from error
        return message(record, consumer)

    async def anext(self) -> Message:
        """Return the next record."""
        return await self.__anext__()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._consumer is not None and self._consumer._core.affinity.check_close():
            self._consumer._core.closing_rule.apply(Closer.of_block(error), is_final=False)
        await self.close()
