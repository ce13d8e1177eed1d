"""One connection for all partitions of a consumer that have none of their own.

A connection carries one long poll at a time, so these partitions cannot wait at the broker. One
task asks for the ends of all logs instead, and wakes the partitions that have new records. They
then take turns, which also limits the memory for fetched records.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from cursus.client.client import Client
from cursus.client.errors import CursusError
from cursus.client.loop_affinity import cancel
from cursus.client.network import responses
from cursus.client.network.requests import Shared, sendable
from cursus.wire.frame import Command

#: Maximum number of pages that are in transit or waiting for the application.
_PAGES: Final = 16
#: The pause between two looks at the ends doubles while no record arrives. The shortest pause
#: grows with the number of partitions, as the cost of a look does.
_SHORTEST_SECONDS: Final = 0.01
_SECONDS_PER_PARTITION: Final = 0.00005
_LONGEST_SECONDS: Final = 0.25


class _Waiter(NamedTuple):
    partition: int
    offset: int


class Turns:
    """The connection, the room for pages, and the ends of the logs at the last look."""

    def __init__(self, client: Client, topic: str) -> None:
        self.shared = Shared(client)
        self.room = asyncio.Semaphore(_PAGES)
        self.ends: dict[int, int] = {}
        self._client = client
        self._topic = topic
        self._waiters: dict[asyncio.Future[None], _Waiter] = {}
        self._task: asyncio.Task[None] | None = None

    async def news(self, partition: int, offset: int, seconds: float) -> bool:
        """Wait for a look that gives a reason to fetch from ``offset``, at most ``seconds``."""
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[woken] = _Waiter(partition, offset)
        if self._task is None or self._task.done():
            self._task = asyncio.ensure_future(self._watch())
        try:
            await asyncio.wait([woken], timeout=seconds)
        finally:
            self._waiters.pop(woken, None)
        return woken.done()

    async def _watch(self) -> None:
        pause = 0.0
        while self._waiters:
            before, self.ends = self.ends, await self._look()
            for woken, (partition, offset) in list(self._waiters.items()):
                end = self.ends.get(partition)
                # The fetch reports a lost broker, and a log that is gone or has become shorter.
                if end is None or end > offset or end < before.get(partition, 0):
                    del self._waiters[woken]
                    woken.set_result(None)
            shortest = max(_SHORTEST_SECONDS, len(self.ends) * _SECONDS_PER_PARTITION)
            pause = max(shortest, min(2 * pause, _LONGEST_SECONDS) if self.ends == before else 0)
            await asyncio.sleep(pause)

    async def _look(self) -> dict[int, int]:
        payload = sendable(Command.LIST_OFFSETS, {"topic": self._topic})
        deadline = asyncio.get_running_loop().time() + self._client.timeout
        try:
            answer = await self.shared.ask(Command.LIST_OFFSETS, payload, deadline)
            return {item.partition: item.latest for item in responses.offsets(answer)}
        except CursusError:
            return {}

    async def close(self) -> None:
        """End the task and close the connection."""
        await cancel([self._task])
        await self.shared.close()
