"""Pass the errors that a retry can solve from the fetch tasks to the application, and back.

An outage or a damaged record does not end a consumer. The task of the partition leaves the error in
its state, and waits::

    fetch task    fails, stores the error ...................... pauses, and fetches again
    application                             a read raises it,   reads again

So a partition is fetched again only when the application retries, and a loop without a pause of its
own is no busy loop. The other partitions continue meanwhile.

Source: docs/client-reference.md.
"""

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from cursus.client.consumer.partition_state import PartitionState
from cursus.client.errors import BrokerFailed, ConnectionFailed, CursusError, Unavailable

_OUTAGES: Final = (ConnectionFailed, Unavailable)
#: All other errors of a fetch end the consumer.
RETRYABLE: Final = (*_OUTAGES, BrokerFailed)
#: The time from a raised error to the next fetch of its partition.
_PAUSE_SECONDS: Final = 1.0
#: The time between two such fetches, if many partitions are damaged.
_SPACING_SECONDS: Final = 0.1


class ReadErrors:
    """Decides when a read raises the error of a partition, and when that is fetched again.

    ``states`` is a live view of the consumer's partitions. ``on_change`` wakes the waiting reads.
    """

    def __init__(self, states: Collection[PartitionState], on_change: Callable[[], object]) -> None:
        self._states = states
        self._on_change = on_change
        #: The partition whose error the last read has raised.
        self._raised: PartitionState | None = None
        self._pause_end = 0.0

    async def report(self, state: PartitionState, error: CursusError) -> None:
        """Store the error of a fetch, and return when the partition should be fetched again."""
        loop = asyncio.get_running_loop()
        if state.has_pages:  # these records come first, and the cause may be gone by then
            await state.wait_for_capacity(1)
            return
        # An outage stops every partition, but the application needs only one error.
        if not (isinstance(error, _OUTAGES) and loop.time() < self._pause_end):
            self._on_change()
            await state.hold_error(error)
        await asyncio.sleep(self._pause_end - loop.time())

    def is_due(self, state: PartitionState) -> bool:
        """May a read raise the error of this partition, if it is the partition's turn?

        Many programs end at an error. So that each of their runs makes progress, the error of a
        damaged partition waits for those that are owed records.
        """
        return isinstance(state.error, _OUTAGES) or not any(
            other.is_owed_records for other in self._states
        )

    def take(self, state: PartitionState) -> CursusError:
        """Return the error that the current read must raise."""
        assert state.error is not None
        now = asyncio.get_running_loop().time()
        self._raised = state
        self._pause_end = max(now + _PAUSE_SECONDS, self._pause_end + _SPACING_SECONDS)
        self._on_change()  # a read that is waiting in another task counts as a retry
        return state.error

    def retry(self) -> None:
        """Let the partitions of the last raised error continue, because the application reads."""
        raised, self._raised = self._raised, None
        if raised is not None:
            raised.clear_error()
            for state in self._states:
                if isinstance(state.error, _OUTAGES):
                    state.clear_error()
