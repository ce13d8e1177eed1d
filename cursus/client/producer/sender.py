"""A lane sends the batches of one partition in order, one at a time.

An idempotent producer (the default) numbers its records. If the answer to a batch is missing, the
producer sends the batch again, and the broker does not store the batch twice. If an answer is
missing, a producer that is not idempotent raises :class:`OutcomeUnknown`. After a failed batch, a
lane begins a new epoch, so that the broker refuses records of the old epoch that are still in
transit.

Source: docs/spec/wire-v2.md, section 8.2; docs/spec/broker.md, section 8.2.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from cursus.client.batches import Numbering, Outgoing, encode
from cursus.client.client import Client, Shared
from cursus.client.errors import CursusError, NotAccepted, OutcomeUnknown, unsendable
from cursus.client.loop_affinity import NO_THREAD, Owner, cancel
from cursus.client.network import responses
from cursus.client.producer.delivery_failures import Loss, Losses, Own, take_back
from cursus.wire.batch import BatchHead
from cursus.wire.errors import WireError
from cursus.wire.frame import Command, Payload
from cursus.wire.reasons import wants_new_epoch

#: A batch takes records during this share of its time-out, so the youngest has the rest.
_OPEN_SHARE: Final = 0.25


class Running(Protocol):
    """The coroutine of a task."""

    @property
    def cr_running(self) -> bool:
        """Is the task running?"""


class Nobody:
    """Stands for a task that has to be looked up for each record."""

    cr_running: Final = False


NOBODY: Final = Nobody()


def stopped(kind: type[CursusError]) -> CursusError:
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


class Batch(Outgoing):
    """Records that are sent together.

    The producer reserves buffer space for a batch in steps. ``granted`` is the number of bytes
    reserved so far. ``left`` is the number of reserved bytes that are still unused, or 0 after
    :meth:`close`.

    A cancelled ``put()`` sends nothing. So the batch waits for the ``held`` calls that have a place
    in it and have not returned, and leaves out the positions that they have ``withdrawn``.

    ``callers`` has the position at which the records of each thread or task begin. The last one is
    ``caller``. If that is a task, it has the ``coroutine`` and runs in ``thread``.
    """

    __slots__ = (
        *("born", "caller", "callers", "coroutine", "era", "error", "first", "flushes", "granted"),
        *("held", "hurried", "lane", "left", "lost", "open", "producer", "shut", "thread", "timer"),
        *("told", "waiters", "withdrawn"),
    )
    #: After an error: where the records of each caller are counted, and those that are not.
    lost: list[tuple[int, Loss, Own]]
    told: set[int]

    def __init__(self, lane: Lane, born: float, producer: str, era: int) -> None:
        super().__init__()
        self.lane = lane
        #: When the batch began and ceased to accept records.
        self.born = self.shut = born
        self.producer = producer
        #: The era of the oldest record (:class:`cursus.client.producer.delivery_failures.Flush`).
        self.era = era
        self.open = True
        self.hurried = False
        self.granted = self.left = self.held = 0
        self.thread = NO_THREAD
        self.withdrawn: tuple[int, ...] = ()
        self.waiters: list[tuple[int, asyncio.Future[Receipt]]] = []
        self.first: int | None = None
        self.error: CursusError | None = None
        self.caller: object = NOBODY
        self.callers: list[tuple[int, object]] = []
        self.coroutine: Running = NOBODY
        self.timer: asyncio.TimerHandle | None = None
        #: What flushes wait for.
        self.flushes: tuple[asyncio.Future[None], ...] = ()

    def close(self) -> None:
        """Accept no more records."""
        if self.open:
            self.open, self.left, self.shut = False, 0, self.lane.loop.time()
            if self.timer is not None:
                self.timer.cancel()

    def next_end(self) -> asyncio.Future[None]:
        """Return a future that ends when the batch has been acknowledged or has failed."""
        ended: asyncio.Future[None] = self.lane.loop.create_future()
        self.flushes = (*(flush for flush in self.flushes if not flush.done()), ended)
        return ended

    def find_loss(self, at: int) -> int:
        """Return the index in ``lost`` for a record."""
        return bisect_right(self.lost, at, key=itemgetter(0)) - 1

    def tell(self, at: int) -> None:
        """Note that the delivery of a record raises the error, so that no flush does."""
        if at not in self.told:
            self.told.add(at)
            take_back(*self.lost[self.find_loss(at)][1:])


class Delivery(msgspec.Struct, frozen=True, gc=False):
    """A record that the producer has accepted. Await the delivery to get the :class:`Receipt`."""

    _batch: Batch
    #: Position in the batch, starting at 1.
    _number: int

    def __await__(self) -> Generator[Any, None, Receipt]:
        batch = self._batch
        if batch.values:
            batch.lane.owner.enter()
        return batch.lane.receipt(batch, self._number - 1).__await__()

    @property
    def done(self) -> bool:
        """Return True if the broker has answered or the record has failed."""
        return not self._batch.values

    @property
    def accepted(self) -> bool:
        """Has the broker accepted the record?"""
        return self._batch.error is None and not self._batch.values


class Sending(msgspec.Struct):
    """Settings that all lanes of a producer share. Times are in seconds.

    A lane calls ``answered`` for each batch that was acknowledged or has failed.
    """

    client: Client
    shared: Shared
    producer: str
    acks: str
    idempotent: bool
    linger: float
    timeout: float
    losses: Losses
    owner: Owner
    answered: Callable[[Batch], None]
    #: The name at the broker of each topic, which differs for some enum members.
    names: dict[str, str] = {}


class Lane:
    """Sends the records of one partition. Its task runs only while there are records to send."""

    def __init__(self, sending: Sending, topic: str, partition: int) -> None:
        self.topic = topic
        name = sending.names.get(topic, topic)
        #: The name at the broker. An enum member stays one if that is its value.
        self._name = topic if name == topic else name
        self.partition = partition
        self.owner = sending.owner
        #: The newest batch, which may still accept records.
        self.batch: Batch | None = None
        self._sending = sending
        self._waiting: deque[Batch] = deque()
        self._task: asyncio.Task[None] | None = None
        self._ripe: asyncio.Future[None] | None = None
        self._producer, self._epoch, self._next = sending.producer, 0, 1
        self.loop = asyncio.get_running_loop()

    @property
    def busy(self) -> bool:
        """Are there records that still have to be sent or acknowledged?"""
        return self._task is not None

    @property
    def unanswered(self) -> int:
        """The number of these records. Any thread may ask."""
        return sum(len(batch.values) for batch in list(self._waiting))

    def begin(self) -> Batch:
        """Add a new batch to the end of the queue."""
        self.complete()
        sending, now = self._sending, self.loop.time()
        batch = self.batch = Batch(self, now, sending.producer, sending.losses.era)
        if self._waiting or sending.linger:
            batch.timer = self.loop.call_at(now + sending.timeout * _OPEN_SHARE, batch.close)
        self._waiting.append(batch)
        if self._task is None:
            self._task = self.loop.create_task(self._run())
            self._task.add_done_callback(self._ended)
        return batch

    def complete(self) -> None:
        """Close the newest batch, so that it accepts no more records."""
        if self.batch is not None:
            self.batch.close()
            self.batch.hurried = True
        self._wake()

    async def receipt(self, batch: Batch, at: int) -> Receipt:
        """Wait for the answer to one record."""
        if batch.error is not None:
            self.owner.call_soon(partial(batch.tell, at))
            raise batch.error
        if not batch.values:
            return self._receipt(batch, at)
        waiter = self.claim(batch, at)
        try:
            return await waiter
        except asyncio.CancelledError:
            self.unclaim(batch, at, waiter)
            raise

    def claim(self, batch: Batch, at: int) -> asyncio.Future[Receipt]:
        """Return a future for the answer to one record. Its error is not counted as a loss."""
        waiter: asyncio.Future[Receipt] = self.loop.create_future()
        batch.waiters.append((at, waiter))
        return waiter

    def unclaim(self, batch: Batch, at: int, waiter: asyncio.Future[Receipt]) -> None:
        """Leave it to a flush to report the record, because its caller has stopped waiting."""
        waiter.cancel()
        if not waiter.cancelled() and isinstance(error := waiter.exception(), CursusError):
            batch.told.discard(at)
            start, _, own = batch.lost[index := batch.find_loss(at)]
            batch.lost[index] = start, self._sending.losses.add(1, error, batch.era, own), own

    def _receipt(self, batch: Batch, at: int) -> Receipt:
        if batch.withdrawn:
            at -= sum(other < at for other in batch.withdrawn)
        offset = None if batch.first is None else batch.first + at
        return Receipt(self._name, self.partition, offset)

    # -- sending ---------------------------------------------------------------------------

    async def _run(self) -> None:
        while self._waiting:
            batch = self._waiting[0]
            if self._sending.linger and not batch.hurried:
                await self._gather(batch)
            if batch.held == len(batch.values):  # the callers wake up, and may add more records
                await asyncio.sleep(0)
            batch.close()
            while batch.held:
                await asyncio.sleep(0)
            if batch.withdrawn:
                batch.remove(batch.withdrawn)
            if batch.producer != self._producer:
                self._producer, self._epoch, self._next = batch.producer, 0, 1
            try:
                if batch.values:
                    batch.first = await self._deliver(batch)
            except CursusError as error:
                batch.error = error
            except BaseException as error:
                batch.error = stopped(OutcomeUnknown)
                batch.error.__cause__ = error
                raise
            finally:
                if batch.error is not None:
                    # The broker may have stored the batch. It would then take the next batch with
                    # the same numbers for a repetition, and acknowledge it without storing it.
                    self._epoch, self._next = self._epoch + 1, 1
                awaited = bool(batch.waiters)
                self._finish(self._waiting.popleft())
            if awaited and not self._waiting and not batch.hurried:
                # The callers run first. If they send again, this task is cheaper than a new one.
                await asyncio.sleep(0)
        self._task = None

    async def _gather(self, batch: Batch) -> None:
        """Wait until the batch is full, ``linger`` has passed, or the producer flushes."""
        self._ripe = self.loop.create_future()
        timer = self.loop.call_at(batch.born + self._sending.linger, self._wake)
        try:
            await self._ripe
        finally:
            timer.cancel()
            self._ripe = None

    def _wake(self) -> None:
        if self._ripe is not None and not self._ripe.done():
            self._ripe.set_result(None)

    def hurry(self, era: int) -> Batch | None:
        """Send the records up to an era immediately. Returns the batch of the last, if any."""
        for batch in reversed(self._waiting):
            if batch.era <= era:
                if batch is self.batch:
                    batch.hurried = True
                    self._wake()
                return batch
        return None

    async def _deliver(self, batch: Batch) -> int | None:
        """Send a batch, and resend it if necessary. Returns its first offset."""
        sending, client = self._sending, self._sending.client
        count = len(batch.values)
        # A blocked event loop can keep a batch open for longer than its share.
        deadline = max(batch.born, batch.shut - sending.timeout * _OPEN_SHARE) + sending.timeout
        earliest_end = batch.shut + sending.timeout / 2
        doubt: CursusError | None = None
        failure: CursusError
        payload = self._encode(batch)
        while True:
            try:
                link = await sending.shared.link(deadline)
                answer = await link.ask(Command.PUBLISH, payload, deadline, sending.acks != "0")
                client.backoff.served()
                self._next += count
                return responses.last_offset(answer) - count + 1 if answer else None
            except OutcomeUnknown as error:
                if not sending.idempotent:
                    raise
                doubt = failure = error
            except CursusError as error:
                if not doubt and self._next > 1 and wants_new_epoch(error.message):
                    self._epoch, self._next = self._epoch + 1, 1
                    payload = self._encode(batch)
                    continue
                if not error.passing:
                    if doubt is None:
                        raise
                    raise doubt from error
                failure = error
                if _may_be_written(error):
                    doubt = OutcomeUnknown(error.message, code=error.code, host=error.host)
                    doubt.__cause__ = error
                    if not sending.idempotent:
                        raise doubt from error
            client.counters["cursus.producer.retries"] += 1
            pause = client.backoff.wait(failure)
            if (now := self.loop.time()) + pause >= deadline:
                if now >= earliest_end:
                    raise doubt or failure
                pause = earliest_end - now + 0.001  # a timer may be a little early
            await asyncio.sleep(pause)

    def _encode(self, batch: Batch) -> Payload:
        sending = self._sending
        head = BatchHead(self._name.encode(), self.partition, sending.acks, sending.idempotent)
        try:
            return encode(batch, head, Numbering(batch.producer, self._epoch, self._next))
        except WireError as error:
            raise unsendable(error) from error

    def _finish(self, batch: Batch) -> None:
        """Pass the result of a batch to all its deliveries."""
        for at, waiter in batch.waiters:
            if waiter.done():
                continue
            if batch.error is None:
                waiter.set_result(self._receipt(batch, at))
            else:
                waiter.set_exception(batch.error)
        if batch.error is not None:
            told = {at for at, waiter in batch.waiters if not waiter.cancelled()}
            self._count_lost(batch, batch.error, told)
        for flush in batch.flushes:
            if not flush.done():
                flush.set_result(None)
        try:
            self._sending.answered(batch)  # calls `on_answer`, which may raise any exception
        finally:  # a delivery is complete when its batch has no values left
            batch.values, batch.keys, batch.waiters = [], [], []
            batch.callers, batch.caller, batch.coroutine = [], NOBODY, NOBODY

    def _count_lost(self, batch: Batch, error: CursusError, told: set[int]) -> None:
        """Count the records of each caller, except those that are ``told`` or were withdrawn."""
        losses = self._sending.losses
        batch.lost, batch.told = [], told.union(batch.withdrawn)
        ends = [start for start, _ in batch.callers[1:]]
        ends.append(len(batch.values) + len(batch.withdrawn))
        for (start, caller), end in zip(batch.callers, ends, strict=False):
            records = end - start - len(batch.told.intersection(range(start, end)))
            own = losses.own(caller)
            batch.lost.append((start, losses.add(records, error, batch.era, own), own))

    # -- the end ---------------------------------------------------------------------------

    def _ended(self, task: asyncio.Task[None]) -> None:
        """If the task was cancelled or has failed, report an error for the remaining batches."""
        if task is not self._task:
            return
        self._task = None
        error = stopped(NotAccepted)
        error.__cause__ = None if task.cancelled() else task.exception()
        self._fail_all(error)

    def _fail_all(self, error: CursusError) -> None:
        while self._waiting:
            batch = self._waiting.popleft()
            batch.close()
            batch.remove(batch.withdrawn)
            batch.error = error
            self._finish(batch)

    def give_up(self, error: CursusError) -> None:
        """Fail the remaining batches, because the event loop of this lane will not run again."""
        for batch in self._waiting:
            batch.waiters, batch.flushes = [], ()
        self._fail_all(error)

    async def close(self) -> None:
        """Cancel the task if it is running."""
        await cancel([self._task])


def _may_be_written(error: CursusError) -> bool:
    """Check whether the records may be in the log although the broker reported an error."""
    return error.code == "broker_error" and error.fields.get("outcome") != "not_accepted"
