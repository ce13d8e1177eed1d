"""Decide which partitions a consumer without a group reads, and at which offsets it begins.

Source: docs/client-reference.md.
"""

from collections.abc import Mapping

from cursus.client.consumer.options import Options
from cursus.client.consumer.partitions import Partitions
from cursus.client.consumer.subscription import Subscription
from cursus.client.errors import InvalidRequest, NotFound
from cursus.client.network.responses import PartitionOffsets


class OwnAssignment:
    """The partitions that the application has chosen, or all."""

    def __init__(
        self, subscription: Subscription, options: Options, partitions: Partitions
    ) -> None:
        self._subscription = subscription
        self._options = options
        self._partitions = partitions

    async def start(self) -> None:
        """Start fetching. Refuse a partition that does not exist, and a start beyond its end."""
        client, topic = self._subscription.client, self._subscription.topic
        logs = {item.partition: item for item in await client.offsets(topic)}
        chosen = tuple(logs) if self._options.partitions is None else self._options.partitions
        with_start = self._options.start if isinstance(self._options.start, Mapping) else ()
        for partition in (*chosen, *with_start):
            if partition not in logs:
                text = f"{topic} has no partition {partition!r}"
                raise NotFound(text, code="partition_not_found", host=str(client.address))
        offsets = {partition: self._choose_start(logs[partition]) for partition in chosen}
        for partition, offset in offsets.items():
            self._partitions.begin(logs[partition], offset)

    def _choose_start(self, log_offsets: PartitionOffsets) -> int:
        start = self._options.start
        if isinstance(start, Mapping):
            start = start.get(log_offsets.partition, "earliest")
        if not isinstance(start, int):
            return log_offsets.latest if start == "latest" else log_offsets.earliest
        if start > log_offsets.leo:
            raise InvalidRequest(
                f"{self._subscription.topic} partition {log_offsets.partition}: offset {start} is "
                f"beyond the end {log_offsets.latest}, so the consumer would skip new records. "
                'Start at an offset up to the end, or at "latest". If the topic was truncated or '
                'created again since you stored the offset, start at "earliest"',
                code="invalid_offset",
                host=str(self._subscription.client.address),
            )
        return start

    async def handle_partition_count(self, count: int) -> None:
        """Read the new partitions of the topic from their beginning."""
        states = self._partitions.states
        if count > len(states) and not self._subscription.until_end:
            for item in await self._subscription.client.offsets(self._subscription.topic):
                if item.partition not in states:
                    self._partitions.begin(item, item.earliest)
