"""Send the batches of one partition to the broker, in order and one at a time.

The producer has one :class:`PartitionSender` for each partition, and appends records to its newest
:class:`Batch`. The sender passes the result of each batch to the callers that await its records.
Other failed records are counted as *losses*, which ``flush()`` raises.

An idempotent producer (the default) numbers its records. If the response to a batch is missing, the
sender sends the batch again, and the broker does not store it twice. Without idempotence, the batch
fails with :class:`OutcomeUnknown`. After a failed batch, the sender begins a new epoch, so that the
broker refuses records of the old epoch that are still in transit.

If the broker does not know the topic, the partition or the sequence numbers, the topic may have
been deleted and created again. Its partition count is then *stale*, and the sender has it refreshed
before it reports the batch's result. The batch itself never moves to another partition, because
later records of its keys may be there already.

For example, task A has put records 0 to 2 into a batch, task B has put record 3, and the batch
fails. B awaits its record, so it gets the error directly. A's three records are added to a
``Loss``, which groups records with the same failure, and to A's ``CallerCounters``, so that A's own
flush raises them. If A awaits one of them after all, that record is subtracted again.

Source: docs/spec/wire-v2.md, section 8.2; docs/spec/broker.md, section 8.2.
"""

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec

from cursus.client.batches import Numbering, Outgoing, encode
from cursus.client.client import Client
from cursus.client.errors import CursusError, NotAccepted, NotFound, OutcomeUnknown, encoding_error
from cursus.client.loop_affinity import LoopAffinity, cancel_and_wait
from cursus.client.network import responses
from cursus.client.network.backoff import log
from cursus.client.network.requests import LazyConnection, format_field, pause_before_retry
from cursus.client.producer.delivery_failures import (
    CallerCounters,
    Loss,
    LossTracker,
    uncount_record,
)
from cursus.client.producer.failover import Failover, may_be_written
from cursus.console.terminal import format_quantity
from cursus.host.tasks import start_task
from cursus.wire.batch import BatchHead
from cursus.wire.errors import WireError
from cursus.wire.frame import Command, Payload
from cursus.wire.reasons import needs_new_epoch, parse_expected_sequence

#: A batch accepts records during this fraction of its timeout, so that its oldest record does not
#: wait much longer than the timeout.
_OPEN_FRACTION: Final = 0.25

#: No task is this one, so ``put()`` looks up its caller.
UNKNOWN_TASK = sentinel("UNKNOWN_TASK")


def cancelled_error(kind: type[CursusError]) -> CursusError:
    """Return the error for a record whose task was cancelled."""
    text = (
        "the task that sends the records was ended; await flush() before the event loop ends, "
        "in the same asyncio.run() as put()"
    )
    return kind(text, code="sender_ended")


class Receipt(NamedTuple):
    """The partition and offset of a sent record. With ``acks="0"``, ``offset`` is ``None``."""

    topic: str
    partition: int
    offset: int | None


class _CallerLoss(NamedTuple):
    """Where the consecutive records of one caller in a failed batch are counted as lost."""

    first_position: int
    loss: Loss
    counters: CallerCounters


class Batch(Outgoing):
    """Records that are sent together.

    The producer reserves buffer space for a batch in steps. ``reserved_bytes`` is the total so far.
    ``free_bytes`` is the part that is still unused, or 0 after :meth:`close`.

    A cancelled ``put()`` must send nothing. So the batch is not sent while there are
    ``pending_puts``: calls whose record is in the batch but which have not returned. If one is
    cancelled, its position is added to ``withdrawn``, and its record is left out.

    ``caller_starts`` lists the position at which the records of each thread or task begin. The last
    of them is ``caller``. ``task`` lets the fast path of ``put()`` recognise that caller.
    """

    __slots__ = (
        "caller",
        "caller_starts",
        "closed_at",
        "created_at",
        "error",
        "first_offset",
        "flush_waiters",
        "free_bytes",
        "generation",
        "is_open",
        "losses_by_caller",
        "pending_puts",
        "producer",
        "reported",
        "reserved_bytes",
        "sender",
        "skip_linger",
        "task",
        "timer",
        "waiters",
        "withdrawn",
    )
    #: After an error: one item for each entry of ``caller_starts``.
    losses_by_caller: list[_CallerLoss]
    #: After an error: the positions that do not count as lost, because they were raised or
    #: withdrawn.
    reported: set[int]

    def __init__(
        self, sender: PartitionSender, created_at: float, producer: str, generation: int
    ) -> None:
        super().__init__()
        self.sender = sender
        #: When the batch began and ceased to accept records.
        self.created_at = self.closed_at = created_at
        self.producer = producer
        #: How many flushes had begun before the oldest record. Later flushes wait for the batch.
        self.generation = generation
        self.is_open = True
        self.skip_linger = False
        self.reserved_bytes = self.free_bytes = self.pending_puts = 0
        self.withdrawn: tuple[int, ...] = ()
        #: The position and the future of each record whose receipt is awaited.
        self.waiters: list[tuple[int, asyncio.Future[Receipt]]] = []
        self.first_offset: int | None = None
        self.error: CursusError | None = None
        self.caller: object = UNKNOWN_TASK
        self.caller_starts: list[tuple[int, object]] = []
        self.task: object = UNKNOWN_TASK
        self.timer: asyncio.TimerHandle | None = None
        #: The futures on which flushes wait for this batch.
        self.flush_waiters: tuple[asyncio.Future[None], ...] = ()

    def close(self) -> None:
        """Accept no more records."""
        if self.is_open:
            self.is_open = False
            self.free_bytes = 0
            self.closed_at = self.sender.loop.time()
            if self.timer is not None:
                self.timer.cancel()

    def add_flush_waiter(self) -> asyncio.Future[None]:
        """Return a future that ends when the batch has been acknowledged or has failed."""
        done: asyncio.Future[None] = self.sender.loop.create_future()
        self.flush_waiters = (*(flush for flush in self.flush_waiters if not flush.done()), done)
        return done

    def find_loss_index(self, position: int) -> int:
        """Return the index in ``losses_by_caller`` for a record."""
        return bisect_right(self.losses_by_caller, position, key=attrgetter("first_position")) - 1

    def mark_reported(self, position: int) -> None:
        """Note that the delivery of a record raises the error, so that no flush does."""
        if position not in self.reported:
            self.reported.add(position)
            _, loss, counters = self.losses_by_caller[self.find_loss_index(position)]
            uncount_record(loss, counters)


class Delivery(msgspec.Struct, frozen=True, gc=False):
    """A record that the producer has accepted. Await the delivery to get the :class:`Receipt`."""

    _batch: Batch
    #: Position in the batch, starting at 1.
    _number: int

    def __await__(self) -> Generator[Any, None, Receipt]:
        batch = self._batch
        if batch.values:  # a batch is emptied when it has its result
            batch.sender.affinity.check_call()
        return batch.sender.wait_for_receipt(batch, self._number - 1).__await__()

    @property
    def done(self) -> bool:
        """Return True if the broker has responded or the record has failed."""
        return not self._batch.values

    @property
    def accepted(self) -> bool:
        """Has the broker accepted the record?"""
        return self._batch.error is None and not self._batch.values


class SenderContext(msgspec.Struct):
    """Settings and objects that all senders of a producer share. Times are in seconds.

    A sender calls ``on_batch_done`` for each batch that was acknowledged or has failed.
    """

    client: Client
    connection: LazyConnection
    failover: Failover
    producer: str
    acks: str
    idempotent: bool
    linger: float
    timeout: float
    losses: LossTracker
    affinity: LoopAffinity
    on_batch_done: Callable[[Batch], None]
    refresh_stale_count: Callable[[str], Awaitable[None]]
    #: The topics whose partition count is stale.
    stale_topics: set[str] = set()


class PartitionSender:
    """Sends the records of one partition. Its task runs only while there are records to send."""

    def __init__(self, context: SenderContext, topic: str, partition: int) -> None:
        self.topic = topic
        #: The name for requests and receipts. ``topic`` can be bytes or an enum member.
        self._name = format_field(topic)
        self.partition = partition
        self.affinity = context.affinity
        #: The newest batch, which may still accept records.
        self.batch: Batch | None = None
        self._sender_context = context
        self._batches: deque[Batch] = deque()
        self._task: asyncio.Task[None] | None = None
        self._linger_done: asyncio.Future[None] | None = None
        self._producer = context.producer
        self._epoch = 0
        self._next_sequence = 1
        self.loop = asyncio.get_running_loop()

    @property
    def busy(self) -> bool:
        """Are there records that still have to be sent or acknowledged?"""
        return self._task is not None

    @property
    def unacknowledged(self) -> int:
        """The number of records that are not acknowledged yet. Safe to read from any thread."""
        return sum(len(batch.values) for batch in list(self._batches))

    def start_batch(self) -> Batch:
        """Add a new batch to the end of the queue."""
        self.close_batch()
        context = self._sender_context
        now = self.loop.time()
        batch = self.batch = Batch(self, now, context.producer, context.losses.generation)
        # This batch is not sent at once, so limit the time for which it accepts records.
        if self._batches or context.linger:
            batch.timer = self.loop.call_at(now + context.timeout * _OPEN_FRACTION, batch.close)
        self._batches.append(batch)
        if self._task is None:
            self._task = start_task(self._send_batches(), self.loop)
            self._task.add_done_callback(self._on_task_done)
        return batch

    def close_batch(self) -> None:
        """Close the newest batch, so that it accepts no more records."""
        if self.batch is not None:
            self.batch.close()
            self.batch.skip_linger = True
        self._end_linger()

    async def wait_for_receipt(self, batch: Batch, position: int) -> Receipt:
        """Wait for the response to one record."""
        if batch.error is not None:
            self.affinity.call_soon(partial(batch.mark_reported, position))
            raise batch.error
        if not batch.values:  # _finish() has emptied it
            return self._make_receipt(batch, position)
        waiter = self.add_waiter(batch, position)
        try:
            return await waiter
        except asyncio.CancelledError:
            self.cancel_waiter(batch, position, waiter)
            raise

    def add_waiter(self, batch: Batch, position: int) -> asyncio.Future[Receipt]:
        """Return a future for the response to one record. Its error is not counted as a loss."""
        waiter: asyncio.Future[Receipt] = self.loop.create_future()
        batch.waiters.append((position, waiter))
        return waiter

    def cancel_waiter(self, batch: Batch, position: int, waiter: asyncio.Future[Receipt]) -> None:
        """Leave it to a flush to report the record, because its caller has stopped waiting."""
        waiter.cancel()
        # The error arrived, but the caller never saw it. So the record counts as lost after all.
        if not waiter.cancelled() and isinstance(error := waiter.exception(), CursusError):
            batch.reported.discard(position)
            index = batch.find_loss_index(position)
            caller_loss = batch.losses_by_caller[index]
            loss = self._sender_context.losses.add(1, error, batch.generation, caller_loss.counters)
            batch.losses_by_caller[index] = caller_loss._replace(loss=loss)

    def _make_receipt(self, batch: Batch, position: int) -> Receipt:
        """Calculate a record's offset. Withdrawn records were not sent, so they have none."""
        if batch.withdrawn:
            position -= sum(other < position for other in batch.withdrawn)
        offset = None if batch.first_offset is None else batch.first_offset + position
        return Receipt(self._name, self.partition, offset)

    # -- sending ---------------------------------------------------------------------------

    async def _send_batches(self) -> None:
        while self._batches:
            batch = self._batches[0]
            if self._sender_context.linger and not batch.skip_linger:
                await self._linger(batch)
            # If no put() of this batch has returned yet, let the callers run and add more records.
            if batch.pending_puts == len(batch.values):
                await asyncio.sleep(0)
            batch.close()
            while batch.pending_puts:
                await asyncio.sleep(0)
            if batch.withdrawn:
                batch.remove(batch.withdrawn)
            # The producer takes a new ID after a fork, and the numbering then starts again.
            if batch.producer != self._producer:
                self._producer = batch.producer
                self._epoch = 0
                self._next_sequence = 1
            try:
                if batch.values:
                    await self._deliver_and_note_result(batch)
            finally:
                if batch.error is not None:
                    # The broker may have stored the batch. It would then take the next batch with
                    # the same numbers for a repetition, and acknowledge it without storing it.
                    self._start_new_epoch()
                was_awaited = bool(batch.waiters)
                self._finish(self._batches.popleft())
            if was_awaited and not self._batches and not batch.skip_linger:
                # Let the callers that awaited this batch run before this task ends. If they send
                # again, reusing the task is cheaper than starting a new one.
                await asyncio.sleep(0)
        self._task = None

    async def _linger(self, batch: Batch) -> None:
        """Wait until the batch is full, ``linger`` has passed, or the producer flushes."""
        self._linger_done = self.loop.create_future()
        timer = self.loop.call_at(batch.created_at + self._sender_context.linger, self._end_linger)
        try:
            await self._linger_done
        finally:
            timer.cancel()
            self._linger_done = None

    def _end_linger(self) -> None:
        if self._linger_done is not None and not self._linger_done.done():
            self._linger_done.set_result(None)

    def find_last_batch(self, generation: int) -> Batch | None:
        """Return the last batch with records up to a flush generation."""
        for batch in reversed(self._batches):
            if batch.generation <= generation:
                return batch
        return None

    def expedite(self, generation: int) -> None:
        """End the linger time of the batches up to a flush generation. Only the newest lingers."""
        if self.batch is not None and self.batch is self.find_last_batch(generation):
            self.batch.skip_linger = True
            self._end_linger()

    async def _deliver_and_note_result(self, batch: Batch) -> None:
        failure = None
        try:
            batch.first_offset = await self._deliver(batch)
        except CursusError as error:
            failure = error
        except BaseException as error:
            batch.error = cancelled_error(OutcomeUnknown)
            batch.error.__cause__ = error
            raise
        try:
            if self.topic in self._sender_context.stale_topics:
                await self._sender_context.refresh_stale_count(self.topic)
        finally:  # not earlier, because a delivery takes a batch with an error for finished
            batch.error = failure

    async def _deliver(self, batch: Batch) -> int | None:
        """Send a batch, and retry until its deadline. Return its first offset.

        A transient refusal is retried, and any other refusal is raised. If the broker does not
        accept the epoch or the sequence numbers, the batch is renumbered in a new epoch.

        After an attempt that may have stored the batch, only an idempotent producer retries. If it
        never succeeds, it raises ``unknown_outcome``, because a later refusal does not prove that
        the records are absent from the log.
        """
        context, client = self._sender_context, self._sender_context.client
        count = len(batch.values)
        deadline = batch.closed_at + context.timeout  # the newest record gets the whole timeout
        unknown_outcome: CursusError | None = None
        failure: CursusError
        payload = self._encode(batch)
        while True:
            try:
                if context.idempotent:
                    response = await context.failover.publish(self._name, payload, deadline)
                else:
                    connection = await context.connection.get_connection(deadline)
                    response = await connection.ask(
                        Command.PUBLISH, payload, deadline, expects_response=context.acks != "0"
                    )
                client.backoff.record_success()
                self._next_sequence += count
                return responses.parse_last_offset(response) - count + 1 if response else None
            except OutcomeUnknown as error:
                if not context.idempotent:
                    raise
                unknown_outcome = failure = error
            except CursusError as error:
                are_numbers_refused = needs_new_epoch(error.message)
                if are_numbers_refused or isinstance(error, NotFound):
                    context.stale_topics.add(self.topic)
                # If an earlier attempt may have been stored, a new epoch could duplicate it.
                # But a broker that lacks the records before this batch cannot have the batch.
                has_lost_records = self._warn_of_lost_records(error)
                is_absent = has_lost_records or not unknown_outcome
                may_renumber = is_absent and self._next_sequence > 1
                if may_renumber and are_numbers_refused:
                    self._start_new_epoch()
                    payload = self._encode(batch)
                    continue
                is_transient = error.passing
                if not is_transient:
                    if unknown_outcome is None:
                        raise
                    raise unknown_outcome from error
                failure = error
                if may_be_written(error):
                    unknown_outcome = OutcomeUnknown(
                        error.message, code=error.code, host=error.host
                    )
                    unknown_outcome.__cause__ = error
                    if not context.idempotent:
                        raise unknown_outcome from error
            client.counters["cursus.producer.retries"] += 1
            if not await pause_before_retry(client.backoff.next_delay_after(failure), deadline):
                raise unknown_outcome or failure

    def _warn_of_lost_records(self, refusal: CursusError) -> bool:
        """Warn and return true if the broker expects a sequence number that it had acknowledged."""
        expected = parse_expected_sequence(refusal.message)
        if expected is not None and expected < self._next_sequence:
            # The numbers do not show a loss before the last record that the broker still has.
            log.warning(
                "%s partition %d: the broker has lost records that it had acknowledged to this "
                "producer, for example because of a repair or a restore. It lacks the last %s, "
                "and perhaps earlier ones. The producer does not send lost records again, so your "
                "application must",
                self._name,
                self.partition,
                format_quantity(self._next_sequence - expected, "record"),
            )
            return True
        return False

    def _start_new_epoch(self) -> None:
        self._epoch += 1
        self._next_sequence = 1

    def _encode(self, batch: Batch) -> Payload:
        context = self._sender_context
        head = BatchHead(self._name.encode(), self.partition, context.acks, context.idempotent)
        try:
            return encode(batch, head, Numbering(batch.producer, self._epoch, self._next_sequence))
        except WireError as error:
            raise encoding_error(error) from error

    def _finish(self, batch: Batch) -> None:
        """Pass the result of a batch to all its deliveries."""
        for position, waiter in batch.waiters:
            if waiter.done():
                continue
            if batch.error is None:
                waiter.set_result(self._make_receipt(batch, position))
            else:
                waiter.set_exception(batch.error)
        if batch.error is not None:
            reported = {position for position, waiter in batch.waiters if not waiter.cancelled()}
            self._count_lost(batch, batch.error, reported)
        for flush in batch.flush_waiters:
            if not flush.done():
                flush.set_result(None)
        try:
            # This calls the application's ``on_answer``, which may raise any exception.
            self._sender_context.on_batch_done(batch)
        finally:  # a delivery is complete when its batch has no values left
            batch.values = []
            batch.keys = []
            batch.waiters = []
            batch.caller_starts = []
            batch.caller = UNKNOWN_TASK
            batch.task = UNKNOWN_TASK

    def _count_lost(self, batch: Batch, error: CursusError, reported: set[int]) -> None:
        """Count the records of each caller as lost, unless they are ``reported`` or withdrawn."""
        losses = self._sender_context.losses
        batch.losses_by_caller = []
        batch.reported = reported.union(batch.withdrawn)
        ends = [start for start, _ in batch.caller_starts[1:]]
        ends.append(len(batch.values) + len(batch.withdrawn))
        for (start, caller), end in zip(batch.caller_starts, ends, strict=False):
            records = end - start - len(batch.reported.intersection(range(start, end)))
            counters = losses.get_counters(caller)
            loss = losses.add(records, error, batch.generation, counters)
            batch.losses_by_caller.append(_CallerLoss(start, loss, counters))

    # -- the end ---------------------------------------------------------------------------

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """If the task was cancelled or has failed, report an error for the remaining batches."""
        if task is not self._task:
            return
        error = cancelled_error(NotAccepted)
        error.__cause__ = None if task.cancelled() else task.exception()
        try:
            self._fail_all(error)
        finally:  # for a commit in another thread, stay busy until the losses are counted
            self._task = None

    def _fail_all(self, error: CursusError) -> None:
        while self._batches:
            batch = self._batches.popleft()
            batch.close()
            batch.remove(batch.withdrawn)
            batch.error = error
            self._finish(batch)

    def abandon(self, error: CursusError) -> None:
        """Fail the remaining batches, because the event loop of this sender will not run again."""
        for batch in self._batches:
            batch.waiters = []
            batch.flush_waiters = ()
        self._fail_all(error)

    async def close(self) -> None:
        """Cancel the task if it is running."""
        await cancel_and_wait([self._task])
