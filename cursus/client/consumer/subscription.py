"""What a consumer reads, for the parts of the consumer that need these names."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from cursus.client.client import Client
from cursus.client.network.requests import run_pipelined


@dataclass(slots=True)
class Subscription:
    """The client, topic and group of a consumer. ``is_closed`` is set when its close begins.

    The names are the texts that the broker knows, even if the program has given bytes or a number.
    """

    client: Client
    topic: str
    group: str | None
    until_end: bool
    is_closed: bool = False

    async def fetch_committed(self, partitions: Sequence[int]) -> dict[int, int]:
        """Return the group's committed offset of each partition, or 0 if it has none."""
        assert self.group is not None
        fetch = partial(self.client.committed, self.group, self.topic)
        return dict(zip(partitions, await run_pipelined(fetch, partitions), strict=True))
