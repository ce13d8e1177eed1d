"""Notice that a topic was truncated or created again while a consumer was reading it.

The new log uses the old offsets again, so a consumer that just continued would skip its first
records. An answer does not say from which log it comes, and a new topic has the same definition as
the old one. But one connection always reads one log (:mod:`cursus.client.consumer.fetcher`). So the
consumer checks the log after the first answer on each connection, and before it joins its group
again:

- The log does not end before the last record that was read from it.
- The lifecycle epoch of the topic, which counts its truncations, is the same.
- The last record that was read is the same, unless retention or compaction has removed it.

Source: docs/spec/broker.md, section 8.4; docs/spec/README.md, decisions 71 and 85.
"""

from __future__ import annotations

import asyncio
from typing import Final

from cursus.client.batches import Fetched, Mark
from cursus.client.client import Client
from cursus.client.consumer.partition_state import Reading
from cursus.client.errors import Conflict, NotFound
from cursus.client.network import responses
from cursus.wire.frame import Command

#: The answer to every request while the topic is being deleted or truncated.
PENDING: Final = "topic_lifecycle_pending"
_PENDING_SECONDS: Final = 0.05


def replaced(client: Client, topic: str) -> NotFound:
    """Return the error for a log that is not the one that the consumer was reading."""
    topic = client.shared.name("topic", topic)
    text = f"topic {topic} was deleted or truncated while it was read; start a new consumer"
    return NotFound(text, code="removed", host=str(client.address))


class Continuity:
    """Checks the logs of a topic. ``reader`` is the name of a group without offsets."""

    def __init__(self, client: Client, topic: str, reader: str) -> None:
        #: The lifecycle epoch of the topic when the consumer started.
        self.epoch: int | None = None
        self._client = client
        self._topic = topic
        self._reader = reader

    async def check(self, reading: Reading) -> None:
        """Raise :class:`NotFound` if the log is not the one from which ``reading`` has read."""
        last = reading.last
        if last is None:
            return
        await self.check_end(reading)
        now = await self.mark(reading.partition, last.offset)
        if now is not None and now != last:
            raise replaced(self._client, self._topic)
        await self.check_topic()

    async def check_topic(self) -> None:
        """Check only that the topic exists and has not been truncated.

        Waits for a deletion or truncation that has begun, because it can still fail.
        """
        loop, epoch = asyncio.get_running_loop(), None
        deadline = loop.time() + self._client.timeout
        while epoch is None:
            try:
                epoch = (await self._client.topic(self._topic)).lifecycle_epoch
            except NotFound as error:
                raise replaced(self._client, self._topic) from error
            except Conflict as error:
                if error.code != PENDING or loop.time() > deadline:
                    raise
                await asyncio.sleep(_PENDING_SECONDS)
        if self.epoch not in {None, epoch}:
            raise replaced(self._client, self._topic)

    async def check_end(self, reading: Reading) -> None:
        """Check only the end of the log, which reads no record."""
        last = reading.last
        if last is not None:
            given = {"topic": self._topic, "partition": reading.partition}
            found = responses.offsets(await self._client.ask(Command.LIST_OFFSETS, given))
            if any(item.leo <= last.offset for item in found):
                raise replaced(self._client, self._topic)

    async def mark(self, partition: int, offset: int) -> Mark | None:
        """Return the mark of the record at an offset, or ``None`` if there is no such record."""
        found = await self.peek(partition, offset, 1)
        last = None if found is None else found.last
        return last if last is not None and last.offset == offset else None

    async def peek(self, partition: int, offset: int, count: int) -> Fetched | None:
        """Return up to ``count`` records, also markers, or ``None`` if the offset is gone."""
        given: dict[str, object] = {"topic": self._topic, "partition": partition, "offset": offset}
        given |= {"group": self._reader, "member": self._reader, "generation": 0}
        given |= {"isolation": "read_uncommitted", "batch": count}
        try:
            return Fetched(await self._client.ask(Command.CONSUME, given), self._topic)
        except Conflict as error:
            if error.code != "OFFSET_OUT_OF_RANGE":
                raise
            return None
