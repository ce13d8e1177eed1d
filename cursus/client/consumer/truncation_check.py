"""Detect that a topic was truncated or recreated while a consumer was reading it.

The new log reuses the old offsets, so a consumer that simply continued would skip its first
records. A fetch response does not identify its log, and a recreated topic has the same definition
as the old one. But one connection always reads one log. So the fetcher runs these checks after the
first response on each connection, and the consumer runs them before it rejoins its group:

- The log does not end before the last record that was read from it.
- The lifecycle epoch of the topic, which counts its truncations, is the same.
- The last record that was read is the same, unless retention or compaction has removed it.

A *fingerprint* is the offset of a record and a hash of its contents.

Source: docs/spec/broker.md, section 8.4; docs/spec/README.md, decisions 71 and 85.
"""

from __future__ import annotations

import asyncio
from typing import Final

from cursus.client.batches import FetchedPage, Fingerprint
from cursus.client.client import Client
from cursus.client.consumer.partition_state import PartitionState
from cursus.client.errors import BrokerFailed, Conflict, NotFound
from cursus.client.network import responses
from cursus.wire.frame import Command

#: The error code for every request while the topic is being deleted or truncated.
LIFECYCLE_PENDING: Final = "topic_lifecycle_pending"
_RETRY_SECONDS: Final = 0.05


def log_replaced_error(client: Client, topic: str) -> NotFound:
    """Return the error for a log that is not the one that the consumer was reading."""
    topic = client.shared.get_sent_name("topic", topic)
    text = f"topic {topic} was deleted or truncated while it was read; start a new consumer"
    return NotFound(text, code="removed", host=str(client.address))


class TruncationCheck:
    """Checks that the logs of a topic were not replaced.

    ``group_name`` is used in its fetch requests. That group has no committed offsets.
    """

    def __init__(self, client: Client, topic: str, group_name: str) -> None:
        #: The lifecycle epoch of the topic when the consumer started.
        self.epoch: int | None = None
        self._client = client
        self._topic = topic
        self._group_name = group_name

    async def check(self, state: PartitionState) -> None:
        """Raise :class:`NotFound` if the partition's log is not the one that was read so far."""
        last = state.last_fingerprint
        if last is None:
            return
        await self.check_end(state)
        current = await self.read_fingerprint(state.partition, last.offset)
        if current is not None and current != last:
            raise log_replaced_error(self._client, self._topic)
        await self.check_topic()

    async def check_topic(self) -> None:
        """Check only that the topic exists and has not been truncated.

        Waits for a deletion or truncation that has begun, because it can still fail.
        """
        loop = asyncio.get_running_loop()
        epoch = None
        deadline = loop.time() + self._client.timeout
        while epoch is None:
            try:
                epoch = (await self._client.topic(self._topic)).lifecycle_epoch
            except NotFound as error:
                raise log_replaced_error(self._client, self._topic) from error
            except Conflict as error:
                if error.code != LIFECYCLE_PENDING or loop.time() > deadline:
                    raise
                await asyncio.sleep(_RETRY_SECONDS)
        if self.epoch not in {None, epoch}:
            raise log_replaced_error(self._client, self._topic)

    async def check_end(self, state: PartitionState) -> None:
        """Check only the end of the log, which reads no record."""
        last = state.last_fingerprint
        if last is not None:
            fields = {"topic": self._topic, "partition": state.partition}
            offsets = responses.parse_offsets(await self._client.ask(Command.LIST_OFFSETS, fields))
            if any(item.leo <= last.offset for item in offsets):  # leo: log end offset
                raise log_replaced_error(self._client, self._topic)

    async def read_fingerprint(self, partition: int, offset: int) -> Fingerprint | None:
        """Return the fingerprint of the record at an offset, or ``None`` if there is none."""
        page = await self.peek(partition, offset, count=1)
        last = None if page is None else page.last_fingerprint
        return last if last is not None and last.offset == offset else None

    async def peek(self, partition: int, offset: int, count: int) -> FetchedPage | None:
        """Return up to ``count`` records, also markers, or ``None`` if they cannot be read."""
        fields: dict[str, object] = {"topic": self._topic, "partition": partition, "offset": offset}
        fields |= {"group": self._group_name, "member": self._group_name, "generation": 0}
        fields |= {"isolation": "read_uncommitted", "batch": count}
        try:
            return FetchedPage(await self._client.ask(Command.CONSUME, fields), self._topic)
        except Conflict as error:
            if error.code != "OFFSET_OUT_OF_RANGE":
                raise
        except BrokerFailed as error:  # only a fetch that needs this record must fail
            if error.code != "command_failed":
                raise
        return None
