"""A producer sends records in batches.

For each record, it reports either the offset or an error.

::

    put, send  ->  line  ->  batch in the lane of a partition  ->  PUBLISH  ->  receipt

The line (:mod:`cursus.client.producer.record_queue`) keeps the order of the records that cannot go
into a batch at once. The producer without asyncio puts its records into the same line from its own
threads.

While a lane (:mod:`cursus.client.producer.sender`) waits for an answer, new records go into its
next batch. All lanes share one connection, and the broker handles their batches in parallel.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache, lru_cache, partial
from operator import index
from types import CoroutineType, ModuleType, TracebackType
from typing import Any, Final, Literal, Self
from weakref import WeakSet

from cursus.client.batches import Extras
from cursus.client.client import Client, Shared
from cursus.client.errors import ClientClosed, CursusError, OutcomeUnknown, RecordsLost
from cursus.client.loop_affinity import Move, Owner, belongs_to_parent, cancel, pin_thread
from cursus.client.network.backoff import log
from cursus.client.network.requests import exact, topic_to_publish
from cursus.client.producer.callers import Putters
from cursus.client.producer.delivery_failures import Flush, Losses
from cursus.client.producer.overrides import call_override
from cursus.client.producer.record_queue import (
    LARGEST,
    OTHER_FIELDS,
    PLACE,
    Entry,
    Line,
    closed,
    entry_for,
    no_partition,
)
from cursus.client.producer.sender import NOBODY, Batch, Delivery, Lane, Receipt, Sending, stopped
from cursus.console.terminal import counted
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.record import MAX_TEXT
from cursus.system import SAME_PROCESS

#: After this many bytes, :meth:`Producer.put` lets other tasks run, so that lanes can send.
_TURN: Final = 1 << 17
#: Selects the partition for a key. The arguments are the key and the number of partitions.
Partitioner = Callable[[bytes, int], int]
#: Called with the topic, the partition, the number of records, and the error or ``None``.
OnAnswer = Callable[[str, int, int, CursusError | None], None]


@lru_cache(1 << 14)  # applications often use the same keys again
def by_hash(key: bytes, partitions: int) -> int:
    """Return the partition for a key. The broker uses the same rule."""
    return fnv1a64(key) % partitions


class Producer:
    """Sends records to topics. Use it with ``async with``, or call :meth:`close`.

    A batch waits at most ``linger`` seconds for more records. If the unacknowledged records
    take up more than ``buffer_bytes`` bytes, :meth:`put` and :meth:`send` wait. If no answer
    arrives within ``timeout`` seconds, the record has failed.
    """

    #: The process that has to warn about unsent records. A forked one has only a copy of them.
    _process: int | None = None

    def __init__(
        self,
        client: Client,
        *,
        acks: Literal["0", "1", "all"] = "all",
        idempotent: bool | None = None,
        linger: float = 0.0,
        batch_records: int = 10_000,
        batch_bytes: int = 1 << 20,
        buffer_bytes: int = 32 << 20,
        timeout: float | None = None,
        partitioner: Partitioner = by_hash,
    ) -> None:
        if idempotent and acks != "all":
            raise ValueError("an idempotent producer needs acks='all'")
        self.client = client
        #: Called when a batch was acknowledged or has failed.
        self.on_answer: OnAnswer | None = None
        self.acknowledged = 0
        self._losses = Losses(str(client.address))
        self._putters = Putters(_PUT)
        self._shared = Shared(client)
        self._owner = Owner(
            "producer",
            self._uses_loop,
            self._move_in,
            client=client._owner,
            forked=self._close_batches,
        )
        self._sending = Sending(
            client,
            self._shared,
            producer=_new_id(client),
            acks=acks,
            idempotent=acks == "all" if idempotent is None else idempotent,
            linger=linger,
            timeout=client.timeout if timeout is None else timeout,
            losses=self._losses,
            owner=self._owner,
            answered=self._answered,
        )
        self._batch_records = min(batch_records, 100_000)
        self._batch_bytes = min(batch_bytes, LARGEST)
        self._partitioner = partitioner
        self._room = buffer_bytes
        #: Bytes reserved since other tasks last had a chance to run.
        self._since_turn = 0
        self._lanes: dict[tuple[str, int], Lane] = {}
        #: The number of partitions of each topic, and the task that keeps the numbers current.
        self._counts: dict[str, int] = {}
        self._refreshing: asyncio.Task[None] | None = None
        #: For each topic, the current batch for records without a key.
        self._keyless: dict[str, Batch] = {}
        self._line = self._new_line()
        self._closing = asyncio.Lock()
        client.join(self)
        self._watch_exit()

    def _new_line(self) -> Line:
        return Line(self._place, self._look_up, self._counts, self._losses, self._sending.timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            # If the block has closed the producer, a subclass's close() has done its work.
            if self._line.closed or not await self._call_override(self.close, _CLOSE):
                await _CLOSE(self)
        except RecordsLost as lost:
            if error is None:
                raise
            _add_to(error, lost)

    # -- event loops and processes ---------------------------------------------------------

    def _uses_loop(self) -> bool:
        refreshes = self._refreshing is not None and not self._refreshing.done()
        return refreshes or bool(self._line.bytes)

    def _close_batches(self) -> None:
        """Keep the records of a forked child out of the batches of its parent."""
        for lane in self._lanes.values():
            if lane.batch is not None:
                lane.batch.close()

    def _move_in(self, move: Move) -> None:
        # The broker would take records with the ID and the numbers of others for repetitions.
        self._sending.producer = _new_id(self.client)
        if move.new_loop:
            error = belongs_to_parent("delivery") if move.new_process else stopped(OutcomeUnknown)
            was_closed, self._line = self._line.closed, self._new_line()
            if was_closed:
                self._line.close()
            self._keyless.clear()
            self._refreshing, self._closing = None, asyncio.Lock()
            self._losses.stop()
            while self._lanes:
                self._lanes.popitem()[1].give_up(error)
            if move.new_process:
                self._losses.forget()
        self._watch_exit()

    # -- sending ---------------------------------------------------------------------------

    async def send(
        self,
        topic: str,
        value: bytes | str,
        *,
        key: bytes | str = b"",
        partition: int | None = None,
        extras: Extras | None = None,
    ) -> Receipt:
        """Send a record and return its :class:`Receipt`. Raises a :class:`CursusError`."""
        delivery = await self.put(topic, value, key=key, partition=partition, extras=extras)
        if type(delivery) is not Delivery:  # from the put() of a subclass
            return await delivery
        batch = delivery._batch  # this saves a second check of the event loop
        return await batch.lane.receipt(batch, delivery._number - 1)

    async def put(
        self,
        topic: str,
        value: bytes | str,
        *,
        key: bytes | str = b"",
        partition: int | None = None,
        extras: Extras | None = None,
    ) -> Delivery:
        """Add a record to a batch.

        Waits only if the buffer is full. Does not wait for the broker's answer. A cancelled call
        sends nothing.

        If you do not await the delivery and the record is lost, :meth:`flush` raises an error.
        """
        # This method runs for every record, so it must be fast. _queue handles the rare cases.
        if type(value) is not bytes:  # the application may change a buffer after the call
            value = value.encode() if isinstance(value, str) else exact(value)
        size = len(value) + OTHER_FIELDS
        if key or partition is not None:
            if type(key) is not bytes:
                key = key.encode() if isinstance(key, str) else exact(key or b"")
            size += len(key)
            batch = self._newest(topic, key, partition)
        else:
            batch = self._keyless.get(topic)
        if (
            batch is not None
            and (left := batch.left - size) >= 0
            and not self._line.bytes
            and batch.coroutine.cr_running  # quicker than asking for the task and its loop
            and batch.thread._is_owned()
            and SAME_PROCESS
        ):
            batch.left = left
        elif (batch := self._at_once(batch, topic, key or b"", partition, size)) is None:
            return await self._queue(entry_for(topic, value, key, partition, extras, PLACE, None))
        values = batch.values
        values.append(value)
        if key or extras is not None:
            batch.add_rare(key or b"", extras)
        return Delivery(batch, len(values))

    def _at_once(
        self, batch: Batch | None, topic: str, key: bytes, partition: int | None, size: int
    ) -> Batch | None:
        """Reserve a place for a record that needs no line, which keeps :meth:`send` fast."""
        task = None
        if batch is not None and batch.open and batch.thread._is_owned() and SAME_PROCESS:
            task = asyncio.current_task(batch.lane.loop)
        if task is None:
            self._owner.enter()
            task = asyncio.current_task(self._owner.loop)
        line = self._line
        if line.bytes:
            return None
        if batch is None or batch.left < size:
            count = self._counts.get(topic)
            if line.closed or self._room <= 0 or self._since_turn >= _TURN:
                return None
            if not count or (partition or 0) >= count or size > LARGEST or len(key) > MAX_TEXT:
                return None
            if partition is None and key:
                partition = index(self._partitioner(key, count))
            batch = self._grant(topic, partition, size)
        batch.left -= size
        _note_task(batch, task, self._putters)
        return batch

    async def _queue(self, entry: Entry) -> Delivery:
        """Take a record through the line."""
        line = self._line
        if line.closed:
            raise closed()
        entry.caller = self._putters.find(asyncio.current_task())
        line.enter(entry)
        try:
            line.admit()
            if not entry.done:
                await line.wait(entry)
            elif self._since_turn >= _TURN:
                self._since_turn = 0
                await asyncio.sleep(0)
        except BaseException:
            line.withdraw(entry)
            if entry.batch is not None:
                entry.batch.withdrawn += (entry.number - 1,)
            raise
        finally:
            if entry.batch is not None:
                entry.batch.held -= 1
        if entry.batch is None:
            raise entry.error or closed()
        return Delivery(entry.batch, entry.number)

    def _place(self, entry: Entry) -> bool:
        """Add a record of the line to a batch. Returns False if the buffer has no room."""
        topic, key, partition, size = entry.topic, entry.key, entry.partition, entry.size
        if key or partition is not None:
            if partition is None:
                partition = index(self._partitioner(key, self._counts[topic]))
            lane = self._lanes.get((topic, partition))
            batch = None if lane is None else lane.batch
        else:
            batch = self._keyless.get(topic)
        if batch is None or batch.left < size:
            if self._room <= 0:
                return False
            batch = self._grant(topic, partition, size)
        if entry.caller is not batch.caller:
            batch.caller, batch.coroutine = entry.caller, NOBODY
            batch.callers.append((len(batch.values), entry.caller))
        if entry.era < batch.era:  # noqa: PLR1730 - min() is slower
            batch.era = entry.era
        batch.left -= size
        batch.values.append(entry.value)
        if key or entry.extras is not None:
            batch.add_rare(key, entry.extras)
        if entry.wants >= PLACE:
            entry.batch, entry.number = batch, len(batch.values)
            if entry.wants == PLACE:
                batch.held += 1
            else:
                entry.receipt = batch.lane.claim(batch, entry.number - 1)
        return True

    def _newest(self, topic: str, key: bytes, partition: int | None) -> Batch | None:
        """Return the newest batch for the given partition or key, or ``None``."""
        count = self._counts.get(topic)
        if count is None or len(key) > MAX_TEXT:
            return None
        if partition is None:
            partition = self._partitioner(key, count)
        lane = self._lanes.get((topic, partition))
        return None if lane is None else lane.batch

    def _grant(self, topic: str, partition: int | None, size: int) -> Batch:
        """Find or create a batch for a record, and reserve buffer space for the batch."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = asyncio.ensure_future(self._refresh())
        keyless = partition is None
        batch = self._keyless.get(topic) if keyless else None
        if batch is None or not self._takes(batch, size):
            lane = self._choose(topic, partition)
            batch = lane.batch
            if batch is None or not self._takes(batch, size):
                batch = lane.begin()
            if keyless:
                self._keyless[topic] = batch
        # Each record uses at least OTHER_FIELDS bytes, so this also limits the number of records.
        records = self._batch_records - len(batch.values)
        unused = self._batch_bytes - (batch.granted - batch.left)
        left = max(size, min(_TURN, self._room >> 4, records * OTHER_FIELDS, unused))
        more = left - batch.left
        self._room -= more
        self._since_turn += more
        batch.granted += more
        batch.left = left
        return batch

    async def _look_up(self, topic: str) -> None:
        names, timeout = self._sending.names, self._sending.timeout
        name = names.get(topic) or await topic_to_publish(self.client, topic, timeout)
        definition = await self.client.topic(name, timeout=timeout)
        names[topic] = name
        self._counts[topic] = definition.partitions

    async def _refresh(self) -> None:
        """Notice new partitions, so that all producers send a key to the same partition."""
        while True:
            await asyncio.sleep(self.client.refresh)
            for topic in list(self._counts):
                with suppress(CursusError):  # the next record of the topic reports the problem
                    await self._look_up(topic)

    def _takes(self, batch: Batch, size: int) -> bool:
        """Check whether a batch has room for one more record."""
        used = batch.granted - batch.left
        return (
            batch.open
            and len(batch.values) < self._batch_records
            and used + size <= self._batch_bytes
        )

    def _choose(self, topic: str, partition: int | None) -> Lane:
        """Return the lane for the given partition.

        Records without a key fill a batch for one partition, then a batch for the next partition.
        """
        count = self._counts[topic]
        if partition is None:
            last = self._keyless.get(topic)
            partition = 0 if last is None else (last.lane.partition + 1) % count
        if not 0 <= partition < count:
            raise no_partition(topic, partition, count)
        lane = self._lanes.get((topic, partition))
        if lane is None:
            lane = self._lanes[topic, partition] = Lane(self._sending, topic, partition)
        return lane

    # -- calls from lanes ------------------------------------------------------------------

    def _answered(self, batch: Batch) -> None:
        """Release the buffer space of a batch that was acknowledged or has failed."""
        self._room += batch.granted
        self._since_turn = 0
        if self._line.bytes:
            asyncio.get_running_loop().call_soon(self._line.admit)
        count = len(batch.values)
        if batch.error is None:
            self.acknowledged += count
        if count and self.on_answer is not None:
            self.on_answer(batch.lane.topic, batch.lane.partition, count, batch.error)

    # -- the end ---------------------------------------------------------------------------

    async def flush(self, timeout: float | None = None) -> None:
        """Wait until every earlier record has been acknowledged or has failed.

        Raises :class:`RecordsLost` if one of them is lost, or an earlier one of this task, or one
        that no call has reported. Records whose delivery was awaited do not count. After a
        ``TimeoutError``, the producer continues to send.
        """
        flush = Flush()
        await self._settle(flush, timeout)
        self._losses.note_caller(flush, asyncio.current_task)
        self._losses.report(flush)

    async def _settle(self, flush: Flush, timeout: float | None) -> None:
        self._owner.enter()
        self._losses.begin(flush)
        try:
            async with asyncio.timeout(timeout):
                self._line.admit()
                while (moved := self._line.next_move(flush.era)) is not None:
                    self._hurry(self._losses.era)  # later records may take up the room
                    await asyncio.wait([moved])
                for ended in [batch.next_end() for batch in self._hurry(flush.era)]:
                    await ended
        finally:
            self._losses.end(flush)

    def _hurry(self, era: int) -> list[Batch]:
        return [batch for lane in self._lanes.values() if (batch := lane.hurry(era)) is not None]

    async def close(self) -> None:
        """Send all remaining records and close. Raises :class:`RecordsLost`.

        Waits for a close that has already begun, and reports what a cancelled one has lost.
        """
        if not self._owner.enter_to_close():
            return
        await self._call_override(self.flush, _FLUSH)  # it may still put records
        await self._end(partial(_FLUSH, self))

    async def _call_override(self, method: Callable[[], Awaitable[object]], base: object) -> bool:
        """Call a method of a subclass, if there is one. If it fails, send the rest and close."""
        was_closed = self._line.closed
        try:
            return await call_override(method, base)
        except BaseException as error:
            if was_closed and isinstance(error, ClientClosed):
                return False  # the first close has sent the records that the method puts
            if self._owner.enter_to_close():
                try:  # after a cancellation, the program wants to wait no longer
                    await self._end(partial(_FLUSH, self) if isinstance(error, Exception) else None)
                except RecordsLost as lost:
                    _add_to(error, lost)
            raise

    async def _end(self, flush: Callable[[], Awaitable[object]] | None) -> None:
        self._line.close()
        async with self._closing:
            try:
                if flush is not None:
                    await flush()
            finally:
                await self._line.stop()
                await cancel([self._refreshing])
                for lane in self._lanes.values():
                    await lane.close()
                self._losses.stop()
                await self._shared.close()
                self.client.leave(self)

    def _report_at_end(self, flush: Flush, error: BaseException | None) -> None:
        """Raise the losses, or add them to the ``error`` that ends the ``with`` block."""
        losses = self._losses
        if error is None or losses.has_unplaced(flush):
            try:
                losses.report(flush)
            finally:
                losses.report(flush)  # there is no later call for what a `TypeError` has left
            return
        try:
            losses.report(flush)
        except RecordsLost as lost:
            _add_to(error, lost)

    def _watch_exit(self) -> None:
        self._process = os.getpid()
        _producers.add(self)
        _watch_worker()

    def _warn(self) -> None:
        """Log the records about which the program will never hear."""
        if self._process is None or self._process != os.getpid():
            return
        self._process = None
        unsent = self._losses.count + len(self._line.waiting())
        unsent += sum(lane.unanswered for lane in list(self._lanes.values()))
        if unsent:
            log.warning(
                "%s: a producer ends with %s that the broker has not acknowledged; "
                "call flush() or close() before the program ends",
                self.client.address,
                counted(unsent, "record"),
            )

    def __del__(self) -> None:
        self._warn()


_PUT: Final = Producer.put.__code__
_CLOSE: Final = Producer.close
_FLUSH: Final = Producer.flush
_producers: Final[WeakSet[Producer]] = WeakSet()


def _new_id(client: Client) -> str:
    return f"{client.random.getrandbits(64):016x}"


def _note_task(batch: Batch, task: asyncio.Task[Any] | None, putters: Putters) -> None:
    """Note which task adds the next records to a batch."""
    # An eager task begins while the one that creates it is still running.
    if not batch.thread._is_owned() and batch.lane.loop.get_task_factory() is None:
        batch.thread = pin_thread()
    coroutine: object = None if task is None else task.get_coro()
    if coroutine is batch.coroutine:
        return
    batch.coroutine = coroutine if type(coroutine) is CoroutineType else NOBODY
    if (caller := putters.find(task)) is not batch.caller:
        batch.caller = caller
        batch.callers.append((len(batch.values), caller))


def _add_to(error: BaseException, lost: RecordsLost) -> None:
    error.add_note(str(lost))
    if not isinstance(error, Exception):  # nobody sees the note of an exit
        log.warning("%s", lost)


def _watch_worker() -> None:
    """A forked worker of ``multiprocessing`` ends without the inherited ``atexit`` functions."""
    util = sys.modules.get("multiprocessing.util")
    if util is not None:
        _ask_multiprocessing(util, os.getpid(), util.process.parent_process() is not None)


@cache
def _ask_multiprocessing(util: ModuleType, _process: int, is_worker: bool) -> None:
    if not is_worker:  # a worker imports the program before it knows that it is one
        util.register_after_fork(_producers, lambda _: _watch_worker())
    elif sys.modules["multiprocessing"].get_start_method(allow_none=True) != "spawn":
        util.Finalize(None, _at_exit, exitpriority=-sys.maxsize)  # after those of the program


@atexit.register  # on import, so that it runs after the functions of the program, which may flush
def _at_exit() -> None:
    for producer in list(_producers):
        producer._warn()
