"""Notice that the commits of a running consumer's group have gone back.

A restored backup takes back commits together with the results of their records. A member must then
end, because it would go on without those results. A recovery with new offsets can leave a group
without any, but keeps the results. So a member restores the commits of its own partitions, if it
has proved that there was such a recovery, and if it knows its last commit for certain.

The broker answers 0 both for a lost commit and for a partition that the group has never read. In a
partition that a member gains, it would read everything again, and its commits would keep the
operator from restoring the right ones. So it does not begin such a partition if it can tell that
there was a recovery.

Source: docs/client-reference.md.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from cursus.client.consumer.commits import Committer
from cursus.client.consumer.membership import Membership
from cursus.client.consumer.partition_state import PartitionState
from cursus.client.consumer.subscription import Subscription
from cursus.client.consumer.truncation_check import TruncationCheck
from cursus.client.errors import CursusError, NotFound
from cursus.client.network.requests import Attempts, run_pipelined
from cursus.client.network.responses import PartitionOffsets
from cursus.client.transaction import Progress

#: The least offset that the group must have in each partition of a member.
KnownCommits = Mapping[PartitionState, int]
#: How long a member waits after a recovery for the others to restore their commits.
_LATE_MEMBER_SECONDS: Final = 15.0


class LostCommits:
    """What one member knows about the commits that its group must have.

    ``states`` is a live view of its partitions, and ``unanswered_commits`` one of the offsets of
    its transactions whose outcome is unknown.
    """

    def __init__(
        self,
        subscription: Subscription,
        states: Mapping[int, PartitionState],
        check: TruncationCheck,
        membership: Membership,
        committer: Committer,
        unanswered_commits: Iterable[Progress],
    ) -> None:
        self._subscription = subscription
        self._unanswered_commits = unanswered_commits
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
        """Raise an error if the topic was replaced, or if commits went back for good.

        Otherwise the join could create a new group, or let this member commit what it must not.
        """
        uncommitted = [it for it in self._states.values() if it.scanned_offset > it.committed]
        await run_pipelined(self._check.check, uncommitted)
        known = self.remember()
        expected = [it.partition for it in known if known[it] or self._is_in_doubt(it)]
        commits = dict.fromkeys(expected, 0)
        with suppress(NotFound):  # the group is gone
            commits = await self._subscription.fetch_committed(expected)
        await self._find_restorable(known, commits)

    def remember(self) -> KnownCommits:
        """Return the commits that the group must have. Call this before they are fetched."""
        known = {state: state.stored_commit for state in self._states.values()}
        self._committed.update(state.partition for state, commit in known.items() if commit)
        return known

    async def remember_logs(self, logs: Sequence[PartitionOffsets]) -> None:
        """Let a member without any commit, such as a spare one, notice a later recovery."""
        # Unlike a rejoin, the first join is not repeated as a whole if the broker restarts.
        attempts = Attempts(self._subscription.client, timeout=None)
        while self._was_restored is None:
            try:
                self._was_restored = bool(await self._find_restored(logs))
            except CursusError as error:
                if not await attempts.wait_to_retry(error):
                    raise

    async def restore(self, known: KnownCommits, commits: Mapping[int, int]) -> dict[int, int]:
        """Commit again what the group has forgotten in a recovery, and return those offsets.

        The operator cannot restore the offsets of a group that has members.
        """
        self._note_losses(commits)
        if restored := await self._find_restorable(known, commits):
            await self._committer.commit_after_join(restored)
        return restored

    async def _find_restorable(
        self, known: KnownCommits, commits: Mapping[int, int]
    ) -> dict[int, int]:
        """Return the known commits that are lost. Raise :class:`NotFound` unless that is safe."""
        states = [state for state in known if state.partition in commits]
        behind = [state for state in states if commits[state.partition] < known[state]]
        doubtful = [it for it in states if not commits[it.partition] and self._is_in_doubt(it)]
        await run_pipelined(self._check.check, list(dict.fromkeys(behind + doubtful)))
        group = self._subscription.group
        if any(state.identity.commit_at_recovery == state.committed for state in doubtful):
            raise self._check.make_error(
                f"a recovery has removed the offsets of group {group}, and this consumer does not "
                "know whether its last transaction has committed"
            )
        for state in behind:
            if commits[state.partition] or state.identity.commit_at_recovery != known[state]:
                raise self._check.make_error(
                    f"the offset of group {group} in partition {state.partition} has gone back "
                    f"from {known[state]} to {commits[state.partition]}, as after the restore of a "
                    "backup, so the results of those records may be lost"
                )
        return {state.partition: known[state] for state in behind}

    def _is_in_doubt(self, state: PartitionState) -> bool:
        """May a transaction have committed more of this partition than the consumer knows?"""
        return any(
            progress.offsets.get(state.partition, 0) > state.committed
            for progress in self._unanswered_commits
        )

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

    def _note_losses(self, commits: Mapping[int, int]) -> None:
        """Note whether a partition among ``commits`` has had a commit, and now has none."""
        self._has_seen_loss |= any(not commits[key] for key in self._committed & commits.keys())

    async def _find_unsafe(self, gained: Sequence[PartitionOffsets]) -> list[int]:
        """Return those of the gained partitions without a commit that may have lost it."""
        if not any(item.latest for item in gained):
            return []
        self._note_losses(await self._subscription.fetch_committed(sorted(self._committed)))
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
