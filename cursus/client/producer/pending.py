"""Wait for the records that a producer has accepted, but not yet stored or lost.

A flush waits in the producer's own event loop. A commit (:mod:`cursus.client.unstored`) and the
exit (:mod:`cursus.client.producer.at_exit`) can be in any thread, so they use a :class:`Watch`.
"""

import asyncio
import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from cursus.client.contexts import running_loop
from cursus.client.errors import Unavailable
from cursus.client.loop_affinity import LoopAffinity
from cursus.client.loop_thread import Portal
from cursus.client.producer.delivery_failures import LossTracker
from cursus.client.producer.record_queue import RecordQueue
from cursus.client.producer.sender import PartitionSender, SenderContext

#: An event loop can stop or close without notice, so a wait for another thread also polls.
POLL_SECONDS: Final = 0.1


class PendingRecords:
    """The records in one producer's queue and batches. ``senders`` is a live view."""

    def __init__(
        self,
        context: SenderContext,
        queue: RecordQueue,
        senders: Mapping[tuple[str, int], PartitionSender],
    ) -> None:
        self.address = context.client.address
        self.timeout = context.timeout
        self.losses: LossTracker = context.losses
        self.queue = queue
        #: The process that is responsible for the records. A forked one has only a copy of them.
        self.owner_pid = os.getpid()
        #: Set by the blocking producer, whose ``put()`` does not bind it to its loop.
        self.portal: Portal | None = None
        self._affinity: LoopAffinity = context.affinity
        self._senders = senders

    # -- in any thread ---------------------------------------------------------------------

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop that sends the records, or ``None`` before the first record."""
        return self._affinity.loop if self.portal is None else self.portal.loop

    @property
    def is_inherited(self) -> bool:
        """Do the records belong to the process from which this one was forked?"""
        return self.owner_pid != os.getpid()

    @property
    def is_idle(self) -> bool:
        """Is it certain, without the help of the loop, that every record has its result?"""
        if self.portal is not None:  # several threads change ``queued_bytes``, so it is not exact
            return False
        # A record moves from the queue to a sender, so this order cannot miss it.
        return not (self.queue.queued_bytes or any(it.busy for it in list(self._senders.values())))

    def count(self) -> int:
        """Return the number of records. It is exact only while the loop does not run."""
        queued = len(self.queue.list_pending_entries())
        return queued + sum(sender.unacknowledged for sender in list(self._senders.values()))

    # -- in the producer's loop ------------------------------------------------------------

    async def flush(self, generation: int) -> None:
        """Send the records up to a flush generation now, and wait for their results."""
        self.queue.drain()
        while (progress := self.queue.get_progress_future(generation)) is not None:
            self._expedite_all()
            await asyncio.wait([progress])
        for waiter in self._watch_last_batches(generation, expedite=True):
            await waiter

    def call_when_done(self, callback: Callable[[], object], *, expedite: bool) -> None:
        """Call ``callback`` when all earlier records are stored or lost.

        This uses no task, because the end of a loop would cancel it before the losses are counted.
        """
        generation = self.losses.next_generation()

        def check(_: object = None) -> None:
            if (progress := self.queue.get_progress_future(generation)) is not None:
                if expedite:
                    self._expedite_all()
                progress.add_done_callback(check)
            elif waiters := self._watch_last_batches(generation, expedite=expedite):
                asyncio.gather(*waiters).add_done_callback(lambda _: callback())
            else:
                callback()

        self.queue.drain()
        check()

    def _expedite_all(self) -> None:
        """Send even the batches of later records, which may hold the space that earlier need."""
        for sender in self._senders.values():
            sender.expedite(self.losses.generation)

    def _watch_last_batches(self, generation: int, *, expedite: bool) -> list[asyncio.Future[None]]:
        """Return a future for each partition's last batch with records up to a generation."""
        waiters = []
        for sender in self._senders.values():
            if (batch := sender.find_last_batch(generation)) is not None:
                if expedite:
                    sender.expedite(generation)
                waiters.append(batch.add_flush_waiter())
        return waiters


class Watch:
    """One wait, from any thread, for the records that a producer has accepted until now.

    The producer's loop calls ``on_done`` when they are stored or lost. Because that loop may never
    run again, the caller also has to :meth:`poll`. With ``expedite``, batches stop lingering.
    """

    def __init__(
        self, records: PendingRecords, on_done: Callable[[], object], *, expedite: bool
    ) -> None:
        assert records.loop is not None
        self.records = records
        self.loop = records.loop
        self.is_done = False
        self._on_done = on_done
        self._expedite = expedite
        #: Since when the loop has not run a callback of this watch.
        self._silent_since: float | None = None
        if self.loop is running_loop():
            self._begin()
        else:
            self._call_in_loop(self._begin)

    def _begin(self) -> None:
        self._note_response()
        self.records.call_when_done(self._finish, expedite=self._expedite)

    def _finish(self) -> None:
        self.is_done = True
        self._on_done()

    def _note_response(self) -> None:
        self._silent_since = None

    def _call_in_loop(self, callback: Callable[[], None]) -> None:
        self._silent_since = time.monotonic()
        with suppress(RuntimeError):  # the loop is closed, which the next poll notices
            self.loop.call_soon_threadsafe(callback)

    def poll(self) -> bool:
        """Return whether the wait is over, because it is done or the loop is closed.

        Raises :class:`Unavailable` if the loop has not run for the producer's whole timeout. While
        it runs, each record has a time limit, so the wait ends.
        """
        if self.is_done or self.loop.is_closed():
            return True
        silent_since, timeout = self._silent_since, self.records.timeout
        if silent_since is None:
            self._call_in_loop(self._note_response)
        elif time.monotonic() - silent_since > timeout:
            text = (
                f"a producer of this process has unsent records, and its event loop has not run "
                f"for {timeout:g} s; await its flush() before you block or stop that loop"
            )
            raise Unavailable(text, code="results_pending", host=str(self.records.address))
        return False
