"""A producer sends records in batches.

For each record, it reports either the offset or an error.

::

    put, send  ->  lane of a partition  ->  batch  ->  PUBLISH  ->  receipt

While a lane (:mod:`cursus.client.lane`) waits for an answer, new records go into its next batch.
All lanes share one connection, and the broker handles their batches in parallel.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from types import TracebackType
from typing import Final, Literal, Self

from cursus.client.batches import Extras
from cursus.client.calls import exact
from cursus.client.client import Client, Shared
from cursus.client.errors import (
    ClientClosed,
    CursusError,
    InvalidRequest,
    NotAccepted,
    OutcomeUnknown,
    RecordsLost,
)
from cursus.client.lane import Batch, Delivery, Lane, Receipt, Sending
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.record import MAX_RECORD_BYTES, MAX_TEXT

#: Approximate size of a record without its value and key, and maximum size of a whole record.
_OTHER_FIELDS: Final = 64
_LARGEST: Final = MAX_RECORD_BYTES - 4 * MAX_TEXT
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
        self._shared = Shared(client)
        self._sending = Sending(
            client,
            self._shared,
            producer=f"{client.random.getrandbits(64):016x}",  # a new ID after each restart
            acks=acks,
            idempotent=acks == "all" if idempotent is None else idempotent,
            linger=linger,
            timeout=client.timeout if timeout is None else timeout,
            answered=self._answered,
        )
        self._batch_records = min(batch_records, 100_000)
        self._batch_bytes = min(batch_bytes, _LARGEST)
        self._partitioner = partitioner
        self._room = buffer_bytes
        #: Bytes reserved since other tasks last had a chance to run.
        self._since_turn = 0
        self._wanting_room: deque[asyncio.Future[None]] = deque()
        self._lanes: dict[tuple[str, int], Lane] = {}
        #: The number of partitions of each topic, and the task that keeps the numbers current.
        self._counts: dict[str, int] = {}
        self._refreshing: asyncio.Task[None] | None = None
        #: For each topic, the current batch for records without a key.
        self._keyless: dict[str, Batch] = {}
        self._lost = RecordsLost("")
        self._closed = False
        self._closing = asyncio.Lock()
        client.join(self)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is None:
            await self.close()
            return
        try:
            await self.close()
        except RecordsLost as lost:
            error.add_note(str(lost))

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
        return await (await self.put(topic, value, key=key, partition=partition, extras=extras))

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

        Waits only if the buffer is full. Does not wait for the broker's answer.

        If you do not await the delivery and the record is lost, :meth:`flush` raises an error.
        """
        # This method runs for every record, so it must be fast. _grant handles the rare cases.
        if type(value) is not bytes:  # the application may change a buffer after the call
            value = value.encode() if isinstance(value, str) else exact(value)
        size = len(value) + _OTHER_FIELDS
        if key or partition is not None:
            if type(key) is not bytes:
                key = key.encode() if isinstance(key, str) else exact(key or b"")
            size += len(key)
            batch = self._newest(topic, key, partition)
        else:
            batch = self._keyless.get(topic)
        if batch is None or batch.left < size:
            batch = await self._grant(topic, key or b"", partition, size)
        batch.left -= size
        values = batch.values
        values.append(value)
        if key or extras is not None:
            batch.add_rare(key or b"", extras)
        return Delivery(batch, len(values))

    def _newest(self, topic: str, key: bytes, partition: int | None) -> Batch | None:
        """Return the newest batch for the given partition or key, or ``None``."""
        count = self._counts.get(topic)
        if count is None or len(key) > MAX_TEXT:
            return None
        if partition is None:
            partition = self._partitioner(key, count)
        lane = self._lanes.get((topic, partition))
        return None if lane is None else lane.batch

    async def _grant(self, topic: str, key: bytes, partition: int | None, size: int) -> Batch:
        """Find or create a batch for a record, and reserve buffer space for the batch."""
        if size > _LARGEST or len(key) > MAX_TEXT:
            text = f"a record of {size} bytes with a key of {len(key)} bytes is too large"
            raise InvalidRequest(text, code="record_too_large")
        if topic not in self._counts or (partition or 0) >= self._counts[topic]:
            await self._look_up(topic)
        if self._since_turn >= _TURN:
            self._since_turn = 0
            await asyncio.sleep(0)
        if self._room <= 0:
            await self._wait_for_room()
        if self._closed:
            raise ClientClosed("the producer is closed", code="client_closed")
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = asyncio.ensure_future(self._refresh())
        keyless = partition is None and not key
        batch = self._keyless.get(topic) if keyless else None
        if batch is None or not self._takes(batch, size):
            lane = self._choose(topic, key, partition)
            batch = lane.batch
            if batch is None or not self._takes(batch, size):
                batch = lane.begin()
            if keyless:
                self._keyless[topic] = batch
        # Each record uses at least _OTHER_FIELDS bytes, so this also limits the number of records.
        records = self._batch_records - len(batch.values)
        unused = self._batch_bytes - (batch.granted - batch.left)
        left = max(size, min(_TURN, self._room >> 4, records * _OTHER_FIELDS, unused))
        more = left - batch.left
        self._room -= more
        self._since_turn += more
        batch.granted += more
        batch.left = left
        return batch

    async def _look_up(self, topic: str) -> None:
        definition = await self.client.topic(topic, timeout=self._sending.timeout)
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

    def _choose(self, topic: str, key: bytes, partition: int | None) -> Lane:
        """Return the lane for the given partition or key.

        Records without a key fill a batch for one partition, then a batch for the next partition.
        """
        count = self._counts[topic]
        if partition is None and key:
            partition = self._partitioner(key, count)
        elif partition is None:
            last = self._keyless.get(topic)
            partition = 0 if last is None else (last.lane.partition + 1) % count
        if not 0 <= partition < count:
            text = f"{topic} has no partition {partition}; it has {count}"
            raise InvalidRequest(text, code="partition_not_found")
        lane = self._lanes.get((topic, partition))
        if lane is None:
            lane = self._lanes[topic, partition] = Lane(self._sending, topic, partition)
        return lane

    async def _wait_for_room(self) -> None:
        loop = asyncio.get_running_loop()
        seconds = self._sending.timeout
        deadline = loop.time() + seconds
        while self._room <= 0 and not self._closed:
            waiter = loop.create_future()
            self._wanting_room.append(waiter)
            try:
                async with asyncio.timeout_at(deadline):
                    await waiter
            except TimeoutError as error:
                text = f"no room for another record within {seconds:g} s"
                raise NotAccepted(text, code="buffer_full") from error

    # -- calls from lanes ------------------------------------------------------------------

    def _answered(self, batch: Batch) -> None:
        """Release the buffer space of a batch that was acknowledged or has failed."""
        self._room += batch.granted
        self._since_turn = 0
        while self._wanting_room and self._room > 0:
            waiter = self._wanting_room.popleft()
            if not waiter.done():
                waiter.set_result(None)
        count = len(batch.values)
        if self.on_answer is not None:
            self.on_answer(batch.lane.topic, batch.lane.partition, count, batch.error)
        if batch.error is None:
            self.acknowledged += count
            return
        unseen = count - sum(not waiter.cancelled() for _, waiter in batch.waiters)
        if isinstance(batch.error, OutcomeUnknown):
            self._lost.unknown += unseen
        else:
            self._lost.refused += unseen
        if self._lost.__cause__ is None:
            self._lost.__cause__ = batch.error

    # -- the end ---------------------------------------------------------------------------

    async def flush(self, timeout: float | None = None) -> None:
        """Wait until every record has been acknowledged or has failed.

        Raises :class:`RecordsLost` if records were lost since the last call. Records whose delivery
        was awaited do not count. After a ``TimeoutError``, the producer continues to send.
        """
        async with asyncio.timeout(timeout):
            while tasks := [lane.hurry() for lane in self._lanes.values() if lane.busy]:
                await asyncio.wait(tasks)
        lost, self._lost = self._lost, RecordsLost("")
        total = lost.refused + lost.unknown
        if total:
            cause = lost.__cause__
            error = RecordsLost(
                f"{total} records were lost: {lost.refused} were not accepted, the outcome of "
                f"{lost.unknown} is unknown; first cause: {cause}",
                code=getattr(cause, "code", ""),
                host=str(self.client.address),
            )
            error.refused, error.unknown = lost.refused, lost.unknown
            raise error from cause

    async def close(self) -> None:
        """Send all remaining records and close. Raises :class:`RecordsLost`.

        Waits for a close that has already begun, and reports what a cancelled one has lost.
        """
        self._closed = True
        async with self._closing:
            try:
                await self.flush()
            finally:
                if self._refreshing is not None:
                    self._refreshing.cancel()
                    await asyncio.wait([self._refreshing])
                for lane in self._lanes.values():
                    await lane.close()
                await self._shared.close()
                self.client.leave(self)
