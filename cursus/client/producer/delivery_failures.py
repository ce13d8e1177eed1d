"""The lost records of a producer, and which flush raises them.

A flush raises the losses

1. of the records for which it has waited,
2. of earlier records of its own thread or task (``callers``), unless it has
   raised them there before,
3. that no call has raised.

A record whose own call or delivery has raised its error is no loss.

The event loop adds losses, and the thread that flushes takes them. So a flush that a signal
interrupts leaves them to the next one. That needs no lock, because a loss no longer grows once a
flush has ended.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Hashable
from operator import attrgetter
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary, WeakSet

from cursus.client.errors import CursusError, OutcomeUnknown, RecordsLost, lost_and
from cursus.client.network.backoff import log
from cursus.client.producer.callers import flows_of, flushing_flows
from cursus.console.terminal import counted

#: A warning waits this long for a flush or a delivery to raise the loss.
_FIRST_WARNING_SECONDS: Final = 0.1
_BETWEEN_WARNINGS: Final = 10.0
#: A caller that never flushes has at most about this many losses.
_MOST_OWN: Final = 64
_numbers: Final = itertools.count()


class Loss:
    """Records that have failed in the same way, while the same flushes were waiting for them.

    They are ``unplaced`` if they failed after their ``put()`` returned, and were never in a batch.
    """

    __slots__ = ("__weakref__", "error", "is_complete", "number", "records", "unplaced", "warned")

    def __init__(self, error: Exception, unplaced: bool) -> None:
        self.number = next(_numbers)
        self.error = error
        self.unplaced = unplaced
        self.records = self.warned = 0
        self.is_complete = False


#: How many records of each loss come from one thread or task.
Account: TypeAlias = dict[Loss, int]
#: The accounts of one caller.
Own: TypeAlias = list[Account]


class Flush:
    """One flush.

    Each flush begins a new era, and waits for the records of the eras up to its own. Its error
    reaches the flows that are ``told``, and may not reach those that it has ``helped``.
    """

    def __init__(self) -> None:
        self.told: list[object] = []
        self.helped: list[object] = []
        self.era = 0
        self.losses: list[Loss] = []


class Losses:
    """The losses of one producer. A *caller* is a task or a ``Caller``."""

    def __init__(self, host: str) -> None:
        self.era = 0
        self._host = host
        self._flushes: list[Flush] = []
        self._growing: dict[Hashable, Loss] = {}
        self._unreported: dict[Loss, bool] = {}
        self._own: WeakKeyDictionary[object, Account] = WeakKeyDictionary()
        #: The other accounts that have the records of a flow, such as that of a task's thread.
        self._also_in: WeakKeyDictionary[object, Own] = WeakKeyDictionary()
        #: The losses of each flow that one of its helpers has raised.
        self._raised_for: WeakKeyDictionary[object, WeakSet[Loss]] = WeakKeyDictionary()
        self._warning: asyncio.TimerHandle | None = None
        self._next_warning = 0.0

    @property
    def count(self) -> int:
        """The number of lost records that no call has reported. Any thread may ask."""
        return sum(loss.records for loss in list(self._unreported))

    # -- in the event loop -----------------------------------------------------------------

    def own(self, caller: object) -> Own:
        """Return the accounts of a caller."""
        flows = flows_of(caller)
        own = [self._own.setdefault(flow, {}) for flow in flows]
        if len(own) > 1:
            self._also_in[flows[0]] = own[1:]
        return own

    def add(
        self, records: int, error: Exception, era: int, own: Own, *, unplaced: bool = False
    ) -> Loss:
        """Count records of one caller that have failed."""
        flushes = [flush for flush in self._flushes if flush.era >= era]
        kind = type(error), getattr(error, "code", ""), unplaced, len(flushes)
        loss = self._growing.get(kind)
        if loss is None:
            loss = self._growing[kind] = Loss(error, unplaced)
            self._unreported[loss] = True
            for flush in flushes:
                flush.losses.append(loss)
        loss.records += records
        for account in own:
            account[loss] = account.get(loss, 0) + records
            if len(account) > _MOST_OWN:
                self._fold(account)
        self._plan_warning()
        return loss

    def _plan_warning(self) -> None:
        if self._warning is None:
            loop = asyncio.get_running_loop()
            due = max(loop.time() + _FIRST_WARNING_SECONDS, self._next_warning)
            self._warning = loop.call_at(due, self._warn)

    def _fold(self, own: Account) -> None:
        """Sum up the losses that other callers have reported."""
        firsts: dict[tuple[type, bool], Loss] = {}
        for loss in list(own):
            if loss not in self._unreported:
                first = firsts.setdefault((type(loss.error), loss.unplaced), loss)
                if first is not loss:
                    own[first] = own.get(first, 0) + own.pop(loss, 0)

    def begin(self, flush: Flush) -> None:
        """Note that a flush waits for all records so far."""
        flush.era = self.era
        self.era += 1
        self._flushes.append(flush)
        self._complete()

    def end(self, flush: Flush) -> None:
        """Note that a flush has stopped waiting."""
        self._flushes.remove(flush)
        self._complete()

    def _complete(self) -> None:
        while self._growing:
            self._growing.popitem()[1].is_complete = True

    def _warn(self) -> None:
        """A program that never flushes would hear of no loss."""
        self._warning = None
        losses = list(self._unreported)
        news = [loss for loss in losses if loss.records > loss.warned]
        if not news:
            return
        if self._flushes:  # it will raise them, unless it is given up
            self._plan_warning()
            return
        self._next_warning = asyncio.get_running_loop().time() + _BETWEEN_WARNINGS
        records = sum(loss.records - loss.warned for loss in news)
        for loss in news:
            loss.warned = loss.records
        log.warning(
            "%s: a producer has lost %s, and %d in all that no flush() has reported; cause: %s",
            self._host,
            counted(records, "record"),
            sum(loss.records for loss in losses),
            getattr(news[-1].error, "message", news[-1].error),
        )

    def stop(self) -> None:
        """Note that the producer's work in this event loop is over."""
        if self._warning is not None:
            self._warning.cancel()
        self._warning, self._next_warning = None, 0.0
        self._complete()

    def forget(self) -> None:
        """Leave the losses to the parent process."""
        self.stop()
        self._unreported.clear()
        self._own.clear()

    # -- in the thread that flushes --------------------------------------------------------

    def note_caller(self, flush: Flush, find: Callable[[], object]) -> None:
        """Note who has called a flush that has ended. ``find`` is called only if that matters."""
        if self._own:
            flush.told, flush.helped = flushing_flows(find())

    def _found(self, flush: Flush) -> dict[Loss, int]:
        """Return the losses that a flush has to raise, with their numbers of records."""
        found: dict[Loss, int] = {}
        for flow in (*flush.told, *flush.helped):
            raised = () if flow in flush.told else self._raised_for.get(flow, ())
            for loss, records in self._own.get(flow, {}).copy().items():
                if loss not in raised:  # a record can be in several of these accounts
                    found[loss] = max(found.get(loss, 0), records)
        found |= {loss: loss.records for loss in (*flush.losses, *list(self._unreported))}
        in_order = sorted(found, key=attrgetter("number"))
        return {loss: found[loss] for loss in in_order if loss.is_complete}

    def _take(self, flush: Flush, found: dict[Loss, int]) -> int:
        """Note that a flush raises these losses. Return how many records another has raised."""
        flush.losses = [loss for loss in flush.losses if loss not in found]
        for flow in flush.told:
            for account in (self._own.get(flow, {}), *self._also_in.get(flow, ())):
                for loss in found:
                    account.pop(loss, None)
        for flow in flush.helped:
            self._raised_for.setdefault(flow, WeakSet()).update(found)
        return sum(found[loss] for loss in found if not self._unreported.pop(loss, False))

    def has_unplaced(self, flush: Flush) -> bool:
        """Would the flush raise a record that has failed before it got a place in a batch?"""
        return any(loss.unplaced for loss in self._found(flush))

    def report(self, flush: Flush) -> None:
        """Raise an error for the losses of a flush that has ended, if there are any.

        A mistake of the program, such as a ``TypeError``, is raised as it is, and the next report
        has the other losses.
        """
        if not (found := self._found(flush)):
            return
        unplaced = next((loss.error for loss in found if loss.unplaced), None)
        if unplaced is not None and not isinstance(unplaced, CursusError):
            found = {loss: found[loss] for loss in found if not isinstance(loss.error, CursusError)}
            if not self._take(flush, found):
                records = counted(sum(found.values()), "invalid record")
                unplaced.add_note(f"The producer has dropped {records}.")
            raise unplaced
        repeated, total = self._take(flush, found), sum(found.values())
        if total <= 0:
            return
        cause = unplaced or next(loss.error for loss in found if found[loss] > 0)
        unknown = sum(found[loss] for loss in found if isinstance(loss.error, OutcomeUnknown))
        kind = RecordsLost if unplaced is None else lost_and(type(unplaced))
        error = kind(
            f"{total} records were lost: {total - unknown} were not accepted, the outcome of "
            f"{unknown} is unknown; first cause: {cause}",
            code=getattr(cause, "code", ""),
            fields=None if unplaced is None else unplaced.fields,
            host=self._host,
        )
        error.refused, error.unknown, error.repeated = total - unknown, unknown, repeated
        raise error from cause


def take_back(loss: Loss, own: Own) -> None:
    """Stop counting a record, because its delivery has raised the error."""
    loss.records -= 1
    loss.warned = min(loss.warned, loss.records)
    for account in own:
        if account.get(loss):
            account[loss] -= 1
