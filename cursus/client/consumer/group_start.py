"""Choose and commit the first offsets of a group that a consumer has just created.

A group without a commit begins at offset 0. For ``start="latest"``, the broker stores the ends of
the partitions when it creates the group. Any other start, and that one on upstream Cursus, needs a
commit. But a member can commit only its own partitions, and another member that joins fences the
commit. So the creator keeps each first offset until the broker has accepted it.

Source: docs/client-reference.md.
"""

import asyncio
from collections.abc import Callable, Container, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Final

from cursus.client.consumer.commits import Committer
from cursus.client.consumer.options import OFFSET_ZERO, Options
from cursus.client.consumer.subscription import Subscription
from cursus.client.network.requests import run_pipelined
from cursus.client.network.responses import PartitionOffsets

#: For this long, the creator of a group applies its start also to partitions that it gains later.
_NEW_GROUP_SECONDS: Final = 10.0


class GroupStart:
    """The start of a new group. ``in_use`` is a live view of the member's partitions."""

    def __init__(
        self,
        subscription: Subscription,
        options: Options,
        committer: Committer,
        in_use: Container[int],
    ) -> None:
        #: The first offsets that the broker has not accepted yet, by partition.
        self.unstored: dict[int, int] = {}
        self._subscription = subscription
        self._options = options
        self._committer = committer
        self._in_use = in_use
        self._deadline = 0.0

    async def choose(self, partitions: Sequence[int]) -> dict[int, int]:
        """Choose the first offsets of all partitions, and return the committed ones of these.

        The requests share a round trip, because a member that joins before the commit fences it.
        """
        requests: list[Callable[[], Coroutine[Any, Any, Any]]] = [
            partial(self._subscription.fetch_committed, partitions),
            partial(self._subscription.client.offsets, self._subscription.topic),
        ]
        commits, logs = await run_pipelined(lambda request: request(), requests)
        self.unstored = {item.partition: self._choose_offset(item) for item in logs}
        self._deadline = asyncio.get_running_loop().time() + _NEW_GROUP_SECONDS
        return dict(commits)

    def _choose_offset(self, log_offsets: PartitionOffsets) -> int:
        start, reset = self._options.start, self._options.reset
        if start is not OFFSET_ZERO:
            return log_offsets.latest if start == "latest" else log_offsets.earliest
        # For the cursus-client classes, a new group begins at offset 0. If that offset is gone,
        # the reset policy applies. With "error", the first fetch raises the error.
        if log_offsets.earliest == 0 or reset == "error":
            return 0
        return log_offsets.latest if reset == "latest" else log_offsets.earliest

    async def commit(self, commits: Mapping[int, int]) -> dict[int, int]:
        """Commit and return the first offsets of those held partitions that have no commit.

        ``commits`` has the group's offset in each held partition. If another member has joined
        meanwhile, the next join tries again.
        """
        is_recent = asyncio.get_running_loop().time() < self._deadline
        self.unstored = {
            partition: offset
            for partition, offset in self.unstored.items()
            if not commits.get(partition) and (is_recent or partition in self._in_use)
        }
        owned = {key: offset for key, offset in self.unstored.items() if key in commits}
        if not any(owned.values()) or await self._committer.commit_after_join(owned):
            for partition in owned:  # after a recovery, these offsets could mean other records
                del self.unstored[partition]
        return owned
