"""Let transactions commit the offsets of a consumer, or take its records back."""

from cursus.client.batch_watch import BatchWatch
from cursus.client.consumer.assignment import GroupAssignment
from cursus.client.consumer.cursor import Cursor
from cursus.client.consumer.partitions import Partitions
from cursus.client.consumer.subscription import Subscription
from cursus.client.errors import TransactionAborted
from cursus.client.loop_affinity import LoopAffinity
from cursus.client.transaction import Progress


class TransactionLink:
    """What a transaction with ``consumer=`` needs of that consumer.

    The transactions keep ``unanswered_commits``, which has the offsets of those whose commit has no
    known outcome.
    """

    def __init__(
        self,
        subscription: Subscription,
        partitions: Partitions,
        cursor: Cursor,
        group: GroupAssignment,
        affinity: LoopAffinity,
        batch_watch: BatchWatch,
        unanswered_commits: list[Progress],
    ) -> None:
        self.batch_watch = batch_watch
        self.unanswered_commits = unanswered_commits
        self._subscription = subscription
        self._partitions = partitions
        self._cursor = cursor
        self._committer = group.committer
        self._membership = group.membership
        self._affinity = affinity
        #: Where the consumer was when the transaction began, or got its last result.
        self._position_at_work: tuple[int, int] | None = None
        # A change of the group fences every transaction, so a handover would only delay others.
        self._membership.handover_seconds = None
        if self._membership.hands_over:
            self.rejoin()

    def note_work(self) -> None:
        """Note that the transaction begins, or gets a result."""
        self._position_at_work = self._find_position()

    def _find_position(self) -> tuple[int, int] | None:
        state = self._cursor.unprocessed_partition
        return None if state is None else (state.partition, state.position)

    async def prepare(self, name: str, deadline: float) -> None:
        """Take back a record that may be unfinished, and wait for the process's producers.

        A loop over the consumer may have been left inside the transaction. If no result has
        followed its last record, that record can come again without any harm.
        """
        self._affinity.check_call()
        position = self._find_position()
        if self._cursor.is_in_loop and position not in (None, self._position_at_work):
            self.batch_watch.note_left_record(name, position, self._cursor.is_at_first_record)
            await self._partitions.redeliver()
        await self._committer.confirm_manual(deadline)

    async def progress(self) -> Progress:
        """Return the offsets after the records that the application has received.

        Raises :class:`TransactionAborted` if another transaction may contain the same records. The
        broker accepts the offsets only in the generation that was current before this check. So no
        other member can commit them between the check and the commit.
        """
        self._affinity.check_call()
        subscription, assignment = self._subscription, self._membership.assignment
        client, group, topic = subscription.client, subscription.group, subscription.topic
        assert group is not None
        states = []
        offsets = {}
        for state in self._partitions.states.values():
            next_offset = state.skip_trailing_markers(state.position)
            if next_offset > state.committed:
                states.append(state)
                offsets[state.partition] = next_offset
        may_be_duplicated = self._partitions.has_revoked_records
        for state in states:
            committed = await client.committed(group, topic, state.partition)
            may_be_duplicated |= committed != state.committed
            state.committed = committed or state.committed  # see LostCommits.restore()
        if may_be_duplicated:
            text = (
                f"group {group} has moved on since the records of {topic} were read; "
                "drop them, and read from the consumer again"
            )
            raise TransactionAborted(text, code="group_changed", host=str(client.address))
        return Progress(topic, group, assignment.member, assignment.generation, offsets)

    def advance(self, progress: Progress) -> None:
        """Note that a transaction has committed these offsets."""
        for partition, offset in progress.offsets.items():
            if (state := self._partitions.states.get(partition)) is not None:
                state.committed = max(state.committed, offset)
                state.settle(offset)

    async def rewind(self) -> None:
        """Deliver the uncommitted records again, because their transaction did not commit."""
        if self._subscription.is_closed or self._affinity.is_loop_closed:
            return
        self._affinity.check_call()
        self.batch_watch.note_abort()
        await self._partitions.rewind()

    def rejoin(self) -> None:
        """Get the current assignment in the background, because the broker refused the old one."""
        self._affinity.call_soon(self._membership.rejoin)
