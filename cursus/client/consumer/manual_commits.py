"""Serve the application's own calls of ``commit()``."""

import logging
from collections.abc import Mapping
from functools import partial

from cursus.client import arguments
from cursus.client.batch_watch import BatchWatch
from cursus.client.consumer.assignment import GroupAssignment
from cursus.client.consumer.cursor import Cursor
from cursus.client.consumer.partitions import Partitions
from cursus.client.consumer.subscription import Subscription
from cursus.client.log_end import require_within_log
from cursus.client.transaction import find_open_transaction

log = logging.getLogger("cursus.client")


class ManualCommits:
    """Chooses and checks the offsets of ``commit()``, for one member of a group."""

    def __init__(
        self,
        subscription: Subscription,
        partitions: Partitions,
        cursor: Cursor,
        group: GroupAssignment,
        batch_watch: BatchWatch,
    ) -> None:
        self._subscription = subscription
        self._states = partitions.states
        self._cursor = cursor
        self._group = group
        self._batch_watch = batch_watch
        self._has_warned_of_transaction = False

    async def commit_received(self, timeout: float) -> None:
        """Commit what the application has received, up to the current record of a batch's loop."""
        self._group.committer.has_manual_commits = True
        self._batch_watch.note_commit()
        self._cursor.mark_reached(is_commit=True)
        await self._group.commit_received(partial(self._send, timeout))

    async def commit_offsets(self, offsets: Mapping[int, int], timeout: float) -> None:
        """Commit the offsets that the application has chosen."""
        client, topic = self._subscription.client, self._subscription.topic
        offsets = arguments.read_offsets(offsets, topic)
        self._group.committer.has_manual_commits = True
        states = [state for state in self._states.values() if state.partition in offsets]
        # The offset after a received record is within the log, which saves a request.
        skipping = {
            state.partition: offsets[state.partition]
            for state in states
            if offsets[state.partition] > state.skip_trailing_markers(state.position)
        }
        unknown = {key: offset for key, offset in offsets.items() if key not in self._states}
        await require_within_log(client, topic, skipping | unknown, timeout)
        await self._send(timeout, offsets)
        if skipping:
            self._batch_watch.note_skip()

    async def _send(self, timeout: float, offsets: Mapping[int, int]) -> None:
        if offsets:
            self._warn_of_open_transaction()
            await self._group.committer.commit_owned(offsets, timeout)

    def _warn_of_open_transaction(self) -> None:
        """Say once why this commit can lose records, if its caller has a transaction open."""
        transaction = None if self._has_warned_of_transaction else find_open_transaction()
        if transaction is None:
            return
        self._has_warned_of_transaction = True
        if transaction.consumer is None:
            advice = "Leave out commit(), and pass consumer= to transaction()"
        elif transaction.consumer.batch_watch is self._batch_watch:
            advice = "Leave out commit(), because the transaction commits them too"
        else:
            advice = (
                "A transaction takes one consumer, so give each consumer its own transactions, or "
                "call commit() after the transaction"
            )
        log.warning(
            "commit() of group %s is not part of the open transaction %s. If that transaction "
            "aborts, its results are lost, but these offsets stay committed. %s",
            *(self._subscription.group, transaction.name, advice),
        )
