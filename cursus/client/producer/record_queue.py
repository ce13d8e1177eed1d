"""The line of records that have no place in a batch yet.

A record waits here for the number of partitions of its topic, for room in the buffer, or for the
event loop if another thread has sent it. Records leave the line in the order in which they entered
it. Only those of a topic that is being looked up step aside, so that they delay no other topic.

:meth:`Line.enter` and the questions about the line are for any thread, and all other methods for
the event loop. There is no lock, because a signal handler that waits for the event loop could
interrupt its holder.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import takewhile
from typing import Final

import msgspec

from cursus.client.batches import Extras
from cursus.client.errors import ClientClosed, InvalidRequest, NotAccepted
from cursus.client.network.requests import exact
from cursus.client.producer.delivery_failures import Losses
from cursus.client.producer.sender import Batch, Receipt, stopped
from cursus.formats.record import MAX_RECORD_BYTES, MAX_TEXT

#: Approximate size of a record without its value and key, and maximum size of a whole record.
OTHER_FIELDS: Final = 64
LARGEST: Final = MAX_RECORD_BYTES - 4 * MAX_TEXT
#: After this many records, :meth:`Line.admit` lets the lanes run.
_STEP: Final = 8192

#: What the caller waits for. In the first two cases, a flush reports the error of its record.
NOTHING: Final = 0
ROOM: Final = 1
PLACE: Final = 2
RECEIPT: Final = 3


class Entry(msgspec.Struct, eq=False):
    """A record in the line."""

    topic: str
    value: bytes
    key: bytes
    partition: int | None
    extras: Extras | None
    size: int
    wants: int
    #: The thread or task that has sent it, and its era
    #: (:mod:`cursus.client.producer.delivery_failures`).
    caller: object = None
    era: int = 0
    #: Has the record failed, been withdrawn, or got the place for which its caller waits?
    done: bool = False
    error: Exception | None = None
    #: The place, if the caller wants it. The numbers of a batch start at 1.
    batch: Batch | None = None
    number: int = 0
    receipt: asyncio.Future[Receipt] | None = None
    waiter: asyncio.Future[None] | None = None
    #: When the wait for the look-up of the topic ends, on the event loop's clock.
    deadline: float = 0.0

    @property
    def is_answered(self) -> bool:
        """Has a record that wants a receipt got its receipt or its error?"""
        return self.error is not None or (self.receipt is not None and self.receipt.done())

    def result(self) -> Receipt:
        """Return the receipt of an answered record, or raise its error."""
        if self.receipt is None:
            raise self.error or closed()
        return self.receipt.result()


def entry_for(
    topic: str,
    value: bytes | str,
    key: bytes | str,
    partition: int | None,
    extras: Extras | None,
    wants: int,
    caller: object,
) -> Entry:
    """Copy a record, which the application may change after its call. Raises if it is invalid."""
    if type(value) is not bytes:
        value = value.encode() if isinstance(value, str) else exact(value)
    if type(key) is not bytes:
        key = key.encode() if isinstance(key, str) else exact(key or b"")
    size = len(value) + len(key) + OTHER_FIELDS
    if size > LARGEST or len(key) > MAX_TEXT:
        text = f"a record of {size} bytes with a key of {len(key)} bytes is too large"
        raise InvalidRequest(text, code="record_too_large")
    return Entry(topic, value, key, partition, extras, size, wants, caller)


def invalid(error: Exception, wants: int, caller: object) -> Entry:
    """Return an entry that takes the error of an invalid record to the next flush."""
    return Entry("", b"", b"", None, None, OTHER_FIELDS, wants, caller, error=error)


def closed() -> ClientClosed:
    """Return the error for a record of a closed producer."""
    return ClientClosed("the producer is closed", code="client_closed")


#: A close puts this into the line, and no record passes it.
_END: Final = Entry("", b"", b"", None, None, 0, NOTHING, done=True)


class _Aside(deque[Entry]):
    """The records that wait for the look-up of one topic, and its task."""

    task: asyncio.Task[None]


class Line:
    """Gives records to ``place`` in order, which returns False if the buffer has no room.

    ``look_up`` stores the number of partitions of a topic in ``counts``. A record waits at most
    ``timeout`` seconds for the look-up, and a caller as long for room.
    """

    def __init__(
        self,
        place: Callable[[Entry], bool],
        look_up: Callable[[str], Awaitable[None]],
        counts: dict[str, int],
        losses: Losses,
        timeout: float,
    ) -> None:
        #: The size of all waiting records.
        self.bytes = 0
        #: Has a thread asked the event loop to run :meth:`admit`?
        self.announced = False
        self.closed = False
        #: The running look-ups.
        self.tasks: set[asyncio.Task[None]] = set()
        self._entries: deque[Entry] = deque()
        self._aside: dict[str, _Aside] = {}
        self._moved: asyncio.Future[None] | None = None
        self._place = place
        self._look_up = look_up
        self._counts = counts
        self._losses = losses
        self._timeout = timeout

    # -- in any thread ---------------------------------------------------------------------

    def enter(self, entry: Entry) -> None:
        """Add a record to the end of the line."""
        entry.era = self._losses.era
        self.bytes += entry.size
        self._entries.append(entry)

    def holds(self, records: int) -> bool:
        """Are at least this many records in the line?"""
        return len(self._entries) + sum(map(len, list(self._aside.values()))) >= records

    def is_late(self, entry: Entry) -> bool:
        """Has the record entered after the close, so that it is never sent?"""
        entries = list(self._entries)
        return _END in entries and entry in entries[entries.index(_END) :]

    def waiting(self) -> list[Entry]:
        """Return the records that have entered in time and not left."""
        entries = list(self._entries)
        if _END in entries:
            del entries[entries.index(_END) :]
        for aside in list(self._aside.values()):
            entries += list(aside)
        return [entry for entry in entries if not entry.done]

    # -- leaving the line ------------------------------------------------------------------

    def next_move(self, era: int) -> asyncio.Future[None] | None:
        """If records up to an era are in the line, return what ends when some may have left."""
        if not (self._entries or self._aside):
            return None
        queues = [list(queue) for queue in (self._entries, *self._aside.values())]
        timely = (takewhile(lambda entry: entry is not _END, queue) for queue in queues)
        if all(entry.done or entry.era > era for queue in timely for entry in queue):
            return None
        if self._moved is None:
            self._moved = asyncio.get_running_loop().create_future()
        return self._moved

    def _note_move(self) -> None:
        moved, self._moved = self._moved, None
        if moved is not None:
            moved.set_result(None)

    def admit(self) -> None:
        """Give places to the records at the front."""
        self.announced = False
        self._note_move()
        entries, place, loop = self._entries, self._place, asyncio.get_running_loop()
        deadline = loop.time() + self._timeout
        # What is known about the topic of the previous record saves the checks for the next.
        topic: object = _END
        count, aside = 0, None
        for _ in range(_STEP):
            if not entries or (entry := entries[0]) is _END:
                if not self._aside:  # Ctrl-C in `enter` can leave the sum too high
                    self.bytes = 0
                return
            try:
                if entry.error is not None and not entry.done:
                    self._fail(entry, entry.error)
                if entry.done:
                    entries.popleft()
                    continue
                if entry.topic is not topic:
                    count, aside = self._counts.get(entry.topic, 0), self._aside.get(entry.topic)
                    topic = entry.topic
                if ((entry.partition or 0) >= count or not count) and aside is None:
                    aside = self._ask(entry.topic)
                if aside is not None:
                    entry.deadline = deadline
                    aside.append(entry)
                elif not place(entry):
                    return
                elif entry.wants:
                    self._leave(entry)
                else:
                    self.bytes -= entry.size
            except Exception as error:  # for example, from the application's partitioner
                self._fail(entry, error)
            entries.popleft()
        loop.call_soon(self.admit)

    def _leave(self, entry: Entry) -> None:
        entry.done = True
        self.bytes -= entry.size
        if entry.waiter is not None and not entry.waiter.done():
            entry.waiter.set_result(None)

    def _fail(self, entry: Entry, error: Exception) -> None:
        if not entry.done:
            entry.error = error
            self.withdraw(entry)
            if entry.wants < PLACE:
                self._count_lost(entry, error, unplaced=True)

    def _count_lost(self, entry: Entry, error: Exception, *, unplaced: bool) -> None:
        own = self._losses.own(entry.caller)
        entry.caller = None  # the traceback of the error would keep the caller alive
        self._losses.add(1, error, entry.era, own, unplaced=unplaced)

    def withdraw(self, entry: Entry) -> None:
        """Take a record out of the line, if it is still there."""
        if entry.done:
            return
        entry.value = b""
        self._leave(entry)
        self._note_move()
        if entry.deadline and (aside := self._aside.get(entry.topic)) is not None:
            while aside and aside[0].done:
                aside.popleft()
            if not aside:  # a flush must not wait for a look-up that no record needs
                del self._aside[entry.topic]
                aside.task.cancel()

    async def wait(self, entry: Entry) -> None:
        """Wait until a record has left the line."""
        loop = asyncio.get_running_loop()
        while not entry.done:
            waiter = entry.waiter = loop.create_future()
            timer = loop.call_later(self._timeout, self._expire, entry)
            try:
                await waiter
            finally:
                timer.cancel()

    async def follow(self, entry: Entry) -> None:
        """Wait for a record of another thread, until it has left the line and has what it wants."""
        self.admit()
        await self.wait(entry)
        if entry.receipt is not None and not entry.receipt.done():
            await asyncio.wait([entry.receipt])

    def abandon(self, entry: Entry) -> None:
        """Withdraw the record of an interrupted thread, or else leave its report to a flush."""
        if entry.batch is not None and entry.receipt is not None:
            entry.batch.lane.unclaim(entry.batch, entry.number - 1, entry.receipt)
        elif entry.error is not None and entry.wants == RECEIPT:
            self._count_lost(entry, entry.error, unplaced=False)
        self.withdraw(entry)

    def _expire(self, entry: Entry) -> None:
        if entry.waiter is None or entry.waiter.done():
            return
        if entry.deadline and entry.topic in self._aside:
            entry.waiter.set_result(None)  # the look-up has its own limit and a more precise error
        else:
            text = f"no room for another record within {self._timeout:g} s"
            self._fail(entry, NotAccepted(text, code="buffer_full"))
            self.admit()

    # -- looking up a topic ----------------------------------------------------------------

    def _ask(self, topic: str) -> _Aside:
        aside = self._aside[topic] = _Aside()
        aside.task = asyncio.create_task(self._find(topic, aside))
        aside.task.add_done_callback(partial(self._found, topic, aside))
        self.tasks.add(aside.task)
        return aside

    async def _find(self, topic: str, aside: _Aside) -> None:
        """Look up a topic until that succeeds or no record waits for it.

        An answer refuses only records that were there before the question, because the topic or
        the partition may have been created since.
        """
        failure: Exception | None = None
        while aside:
            asking = list(aside)
            expiring = failure and asyncio.ensure_future(self._expire_aside(asking, failure))
            try:
                await self._look_up(topic)
            except Exception as error:
                failure = error
            else:
                count = self._counts[topic]
                for entry in asking:
                    if entry.partition and entry.partition >= count:
                        self._fail(entry, no_partition(topic, entry.partition, count))
                return
            finally:
                if expiring:
                    expiring.cancel()
                    await asyncio.wait([expiring])
            for entry in asking:
                self._fail(entry, failure)

    async def _expire_aside(self, entries: list[Entry], error: Exception) -> None:
        """Give up each record at its deadline, with the error of the previous look-up."""
        loop = asyncio.get_running_loop()
        for entry in entries:
            if (seconds := entry.deadline - loop.time()) > 0:
                await asyncio.sleep(seconds)
            self._fail(entry, error)

    def _found(self, topic: str, aside: _Aside, task: asyncio.Task[None]) -> None:
        """Return the records of a topic to the front of the line."""
        self.tasks.discard(task)
        if self._aside.get(topic) is not aside:
            return
        del self._aside[topic]
        if task.cancelled():
            for entry in aside:
                self._fail(entry, stopped(NotAccepted))
        self._entries.extendleft(reversed(aside))
        self.admit()

    # -- the end ---------------------------------------------------------------------------

    def close(self) -> None:
        """Let no more records in, and refuse those whose ``put()`` has not accepted them."""
        if not self.closed:
            self.closed = True
            self._entries.append(_END)
        for entry in self.waiting():
            if entry.wants == PLACE:
                self._fail(entry, closed())

    async def stop(self) -> None:
        """Give up the remaining records and end the look-ups."""
        for entry in self.waiting():
            self._fail(entry, stopped(NotAccepted))
        if self.tasks:
            await asyncio.wait(self.tasks)


def no_partition(topic: str, partition: int, count: int) -> InvalidRequest:
    """Return the error for a partition that a topic with ``count`` partitions does not have."""
    text = f"{topic} has no partition {partition}; it has {count}"
    return InvalidRequest(text, code="partition_not_found")
