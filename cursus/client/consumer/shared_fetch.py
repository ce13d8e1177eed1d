"""Let the partitions of a consumer that have no connection of their own share one.

The fetcher gives a limited number of partitions a dedicated connection, and uses
:class:`SharedFetcher` for the rest. A connection carries one long poll at a time, so these
partitions cannot wait at the broker. Instead, one task polls the end offsets of all partitions, and
wakes those that have new records. A limited number of *slots* limits how many of them have a page
at once, and so the memory for fetched records. Partitions with few new records have slots of their
own, because a page of a backlog can keep its slot for minutes.
"""

import asyncio
from typing import Final, NamedTuple

from cursus.client.client import Client
from cursus.client.errors import CursusError
from cursus.client.loop_affinity import cancel_and_wait
from cursus.client.network import responses
from cursus.client.network.requests import LazyConnection, encode_command
from cursus.host.tasks import start_task
from cursus.wire.frame import Command

#: Maximum number of fetch responses that are in transit or waiting for the application.
_MAX_PAGES: Final = 16
#: The same for partitions that are behind by at most ``_SMALL_BACKLOG`` records.
_MAX_SMALL_PAGES: Final = 8
_SMALL_BACKLOG: Final = 100
#: The pause between two polls of the end offsets doubles while no record arrives. The shortest
#: pause grows with the number of partitions, as the cost of a poll does.
_MIN_PAUSE_SECONDS: Final = 0.01
_SECONDS_PER_PARTITION: Final = 0.00005
_MAX_PAUSE_SECONDS: Final = 0.25


class _Waiter(NamedTuple):
    partition: int
    offset: int


class SharedFetcher:
    """The shared connection, the slots for fetches, and the last polled end offsets."""

    def __init__(self, client: Client, topic: str) -> None:
        self.connection = LazyConnection(client)
        self._slots = asyncio.Semaphore(_MAX_PAGES)
        self._small_slots = asyncio.Semaphore(_MAX_SMALL_PAGES)
        self.end_offsets: dict[int, int] = {}
        self._client = client
        self._topic = topic
        self._waiters: dict[asyncio.Future[None], _Waiter] = {}
        self._task: asyncio.Task[None] | None = None

    def choose_slots(self, backlog: int) -> asyncio.Semaphore:
        """Return the slots for a partition that has this many records to fetch."""
        if backlog > _SMALL_BACKLOG:
            return self._slots
        can_borrow = self._small_slots.locked() and not self._slots.locked()
        return self._slots if can_borrow else self._small_slots

    async def wait_for_records(self, partition: int, offset: int, seconds: float) -> bool:
        """Wait until the partition should be fetched from ``offset``. False means a timeout."""
        wakeup: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[wakeup] = _Waiter(partition, offset)
        if self._task is None or self._task.done():
            self._task = start_task(self._poll_end_offsets())
        try:
            await asyncio.wait([wakeup], timeout=seconds)
        finally:
            self._waiters.pop(wakeup, None)
        return wakeup.done()

    async def _poll_end_offsets(self) -> None:
        """Poll the end offsets and wake the partitions, for as long as any of them waits."""
        pause = 0.0
        while self._waiters:
            previous_ends, self.end_offsets = self.end_offsets, await self._list_end_offsets()
            for wakeup, (partition, offset) in list(self._waiters.items()):
                end = self.end_offsets.get(partition)
                # Also wake it if the end is unknown or went back: its fetch then reports the error.
                if end is None or end > offset or end < previous_ends.get(partition, 0):
                    del self._waiters[wakeup]
                    wakeup.set_result(None)
            shortest = max(_MIN_PAUSE_SECONDS, len(self.end_offsets) * _SECONDS_PER_PARTITION)
            if self.end_offsets == previous_ends:
                pause = max(shortest, min(2 * pause, _MAX_PAUSE_SECONDS))
            else:
                pause = shortest
            await asyncio.sleep(pause)

    async def _list_end_offsets(self) -> dict[int, int]:
        """Return the end offset of each partition, or nothing if the request fails."""
        payload = encode_command(Command.LIST_OFFSETS, {"topic": self._topic})
        deadline = asyncio.get_running_loop().time() + self._client.timeout
        try:
            response = await self.connection.ask(Command.LIST_OFFSETS, payload, deadline)
            return {item.partition: item.latest for item in responses.parse_offsets(response)}
        except CursusError:
            return {}

    async def close(self) -> None:
        """End the task and close the connection."""
        await cancel_and_wait([self._task])
        await self.connection.close()
