"""Notice that a recovery has left the group of a running consumer without its offsets.

The broker answers 0 both for a lost commit and for a partition that the group has never read. A
member knows the commits of its own partitions, and can restore them. In a partition that it gains,
it would read everything again, and its commits would keep the operator from restoring the right
ones. So it does not begin such a partition if it can tell that there was a recovery.

Source: docs/client-reference.md.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

from cursus.client.consumer.partition_state import PartitionState
from cursus.client.consumer.truncation_check import TruncationCheck
from cursus.client.network.requests import run_pipelined
from cursus.client.network.responses import PartitionOffsets


class LostCommits:
    """What one member knows about the commits that its group must have."""

    def __init__(
        self,
        check: TruncationCheck,
        fetch_committed: Callable[[Sequence[int]], Awaitable[Mapping[int, int]]],
    ) -> None:
        self._check = check
        self._fetch_committed = fetch_committed
        #: The partitions that have had a commit while this member owned them.
        self._committed: set[int] = set()
        self._has_seen_loss = False
        #: Were there restored records when this member first had no commit to go by?
        self._was_restored: bool | None = None

    def remember(self, states: Iterable[PartitionState]) -> None:
        """Note which partitions have a commit. Call this before the commits are fetched."""
        self._committed.update(state.partition for state in states if state.stored_commit)

    async def remember_logs(self, logs: Sequence[PartitionOffsets]) -> None:
        """Let a member without any commit, such as a spare one, notice a later recovery."""
        if self._was_restored is None:
            self._was_restored = bool(await self._find_restored(logs))

    def find_lost(self, commits: Mapping[int, int]) -> list[int]:
        """Return the partitions among ``commits`` that have had a commit, and now have none."""
        lost = [key for key, offset in commits.items() if not offset and key in self._committed]
        self._has_seen_loss |= bool(lost)
        return lost

    async def find_unsafe(self, gained: Sequence[PartitionOffsets]) -> list[int]:
        """Return those of the gained partitions without a commit that may have lost it."""
        if not any(item.latest for item in gained):
            return []
        self.find_lost(await self._fetch_committed(sorted(self._committed)))
        if self._has_seen_loss or self._check.has_seen_recovery or self._was_restored is False:
            return await self._find_restored(gained)
        return []

    async def _find_restored(self, logs: Sequence[PartitionOffsets]) -> list[int]:
        """Return the partitions that begin with a record that a recovery has written."""
        logs = [item for item in logs if item.earliest < item.latest]
        answers = await run_pipelined(
            lambda item: self._check.is_restored(item.partition, item.earliest), logs
        )
        return [item.partition for item, answer in zip(logs, answers, strict=True) if answer]
