"""Notice that a recovery has left the group of a running consumer without its offsets.

The broker answers 0 both for a lost commit and for a partition that the group has never read. A
member knows the commits of its own partitions, and can restore them. In a partition that it gains,
it would read everything again, and its commits would keep the operator from restoring the right
ones. So it does not begin such a partition if it can tell that there was a recovery.

Source: docs/client-reference.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from cursus.client.consumer.commits import Committer
from cursus.client.consumer.membership import Membership
from cursus.client.consumer.partition_state import PartitionState
from cursus.client.consumer.subscription import Subscription
from cursus.client.consumer.truncation_check import TruncationCheck
from cursus.client.network.requests import run_pipelined
from cursus.client.network.responses import PartitionOffsets

#: How long a member waits after a recovery for the others to restore their commits.
_LATE_MEMBER_SECONDS: Final = 15.0


class LostCommits:
    """What one member knows about the commits that its group must have.

    ``states`` is a live view of its partitions.
    """

    def __init__(
        self,
        subscription: Subscription,
        states: Mapping[int, PartitionState],
        check: TruncationCheck,
        membership: Membership,
        committer: Committer,
    ) -> None:
        self._fetch_committed = subscription.fetch_committed
        self._states = states
        self._check = check
        self._membership = membership
        self._committer = committer
        #: The partitions that have had a commit while this member owned them.
        self._committed: set[int] = set()
        self._has_seen_loss = False
        #: Were there restored records when this member first had no commit to go by?
        self._was_restored: bool | None = None
        #: Until when other members may return for the partitions whose commits are lost.
        self._late_member_deadline: float | None = None

    async def check_before_join(self) -> None:
        """Raise an error if the topic was truncated or recreated.

        Otherwise the join would create a new group, which would get the offsets of the deleted log.
        """
        uncommitted = [it for it in self._states.values() if it.scanned_offset > it.committed]
        await run_pipelined(self._check.check, uncommitted)

    def remember(self) -> None:
        """Note which partitions have a commit. Call this before the commits are fetched."""
        self._committed.update(it.partition for it in self._states.values() if it.stored_commit)

    async def remember_logs(self, logs: Sequence[PartitionOffsets]) -> None:
        """Let a member without any commit, such as a spare one, notice a later recovery."""
        if self._was_restored is None:
            self._was_restored = bool(await self._find_restored(logs))

    async def restore(self, commits: dict[int, int]) -> None:
        """Commit again what the group has forgotten in a recovery, and add it to ``commits``.

        Raises :class:`NotFound` unless the records have kept their offsets. The operator cannot
        restore the offsets of a group that has members.
        """
        lost = set(self._find_lost(commits))
        states = [it for it in self._states.values() if it.committed and it.partition in lost]
        if any(state.identity.last_fingerprint is None for state in states):
            raise self._check.make_error()
        if states:
            await run_pipelined(self._check.check, states)
            restored = {state.partition: state.committed for state in states}
            await self._committer.commit_after_join(restored)
            commits |= restored

    async def wait_for_late_members(self, uncommitted: Sequence[PartitionOffsets]) -> list[int]:
        """Return the gained partitions whose commits are lost, when the group has changed again.

        Their last owners restore the commits if they come back. Otherwise raise :class:`NotFound`.
        """
        if not (unsafe := await self._find_unsafe(uncommitted)):
            self._late_member_deadline = None
            return []
        if self._late_member_deadline is None:
            self._late_member_deadline = asyncio.get_running_loop().time() + _LATE_MEMBER_SECONDS
        if not await self._membership.wait_for_rebalance(self._late_member_deadline):
            raise self._check.make_error()
        return unsafe

    def _find_lost(self, commits: Mapping[int, int]) -> list[int]:
        """Return the partitions among ``commits`` that have had a commit, and now have none."""
        lost = [key for key, offset in commits.items() if not offset and key in self._committed]
        self._has_seen_loss |= bool(lost)
        return lost

    async def _find_unsafe(self, gained: Sequence[PartitionOffsets]) -> list[int]:
        """Return those of the gained partitions without a commit that may have lost it."""
        if not any(item.latest for item in gained):
            return []
        self._find_lost(await self._fetch_committed(sorted(self._committed)))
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
