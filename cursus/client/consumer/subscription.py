"""What a consumer reads, for the parts of the consumer that need these names."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from cursus.client.client import Client
from cursus.client.network.requests import run_pipelined


@dataclass(slots=True)
class Subscription:
    """The client, topic and group of a consumer. ``is_closed`` is set when its close begins."""

    client: Client
    topic: str
    group: str | None
    until_end: bool
    is_closed: bool = False

    @property
    def topic_name(self) -> str:
        """The topic's name for messages. If ``topic`` is an enum member, the name sent for it."""
        return self.client.shared.get_sent_name("topic", self.topic)

    @property
    def group_name(self) -> str | None:
        """The group's name for messages."""
        return self.group and self.client.shared.get_sent_name("group", self.group)

    async def fetch_committed(self, partitions: Sequence[int]) -> dict[int, int]:
        """Return the group's committed offset of each partition, or 0 if it has none."""
        assert self.group is not None
        fetch = partial(self.client.committed, self.group, self.topic)
        return dict(zip(partitions, await run_pipelined(fetch, partitions), strict=True))
