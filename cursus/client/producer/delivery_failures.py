"""Track the records that a producer has failed to deliver, and raise them from ``flush()``.

The producer's queue and senders add each failure to its :class:`LossTracker`. A failed record is a
*loss* unless its own ``send()`` or awaited delivery has raised the error. Several tasks and threads
(*contexts*) may share a producer, and each must learn about its own losses. So a flush raises:

1. the losses among the records for which it has waited,
2. earlier losses of its own context, unless a flush has already raised them there,
3. losses that no flush has raised.

The event loop adds losses, and the thread that flushes removes them. So a flush that a signal
interrupts leaves them to the next one. That needs no lock, because a :class:`Loss` no longer
changes once a flush has ended.

A context's *account* counts its own records in each loss. A flush *notifies* a context if
its error certainly propagates there.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Hashable
from operator import attrgetter
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary, WeakSet

from cursus.client.errors import CursusError, OutcomeUnknown, RecordsLost, records_lost_class
from cursus.client.network.backoff import log
from cursus.client.producer.callers import contexts_of, contexts_of_flush
from cursus.console.terminal import counted

#: A warning waits this long for a flush or a delivery to raise the loss.
_FIRST_WARNING_SECONDS: Final = 0.1
_BETWEEN_WARNINGS: Final = 10.0
#: The approximate limit of entries in the account of a context that never flushes.
_MAX_ACCOUNT_SIZE: Final = 64
_loss_numbers: Final = itertools.count()


class Loss:
    """Records that have failed in the same way, while the same flushes were waiting for them.

    ``unbatched`` means that they failed after their ``put()`` returned, but before they were added
    to a batch. ``warned`` is how many of them have been logged.

    ``records`` is their number, and ``number`` orders the losses by age. ``is_complete`` means that
    no more records are added, because a flush has begun or ended since.
    """

    __slots__ = ("__weakref__", "error", "is_complete", "number", "records", "unbatched", "warned")

    def __init__(self, error: Exception, unbatched: bool) -> None:
        self.number = next(_loss_numbers)
        self.error = error
        self.unbatched = unbatched
        self.records = self.warned = 0
        self.is_complete = False


#: How many records of each loss come from one thread or task.
Account: TypeAlias = dict[Loss, int]
#: The accounts of one caller. A ``put()`` in ``wait_for()``, for example, belongs to two tasks.
Accounts: TypeAlias = list[Account]


class Flush:
    """The state of one ``flush()`` call.

    Records are stamped with the current *flush generation*, a counter that each flush increments. A
    flush waits for the records up to its ``generation``. Its error reaches the ``notified``
    contexts. The ``maybe_notified`` contexts await it among other things, and may never see the
    error.
    """

    def __init__(self) -> None:
        self.notified: list[object] = []
        self.maybe_notified: list[object] = []
        self.generation = 0
        self.losses: list[Loss] = []


class LossTracker:
    """The losses of one producer. A ``caller`` argument is a task or a ``callers.Caller``."""

    def __init__(self, host: str) -> None:
        self.generation = 0
        self._host = host
        self._flushes: list[Flush] = []
        #: The losses to which more records can be added, by kind of failure.
        self._open_losses: dict[Hashable, Loss] = {}
        #: The losses that no flush has raised, as an ordered set.
        self._unreported: dict[Loss, bool] = {}
        self._accounts: WeakKeyDictionary[object, Account] = WeakKeyDictionary()
        #: The other accounts that have the records of a context, such as that of a task's thread.
        self._linked_accounts: WeakKeyDictionary[object, Accounts] = WeakKeyDictionary()
        #: For each context, the losses raised by a flush of which it was only maybe notified.
        self._raised_for: WeakKeyDictionary[object, WeakSet[Loss]] = WeakKeyDictionary()
        self._warning: asyncio.TimerHandle | None = None
        self._next_warning = 0.0

    @property
    def count(self) -> int:
        """The number of lost records that no call has reported. Safe to read from any thread."""
        return sum(loss.records for loss in list(self._unreported))

    # -- in the event loop -----------------------------------------------------------------

    def accounts_of(self, caller: object) -> Accounts:
        """Return the accounts of a caller."""
        contexts = contexts_of(caller)
        accounts = [self._accounts.setdefault(context, {}) for context in contexts]
        if len(accounts) > 1:
            self._linked_accounts[contexts[0]] = accounts[1:]
        return accounts

    def add(
        self,
        records: int,
        error: Exception,
        generation: int,
        accounts: Accounts,
        *,
        unbatched: bool = False,
    ) -> Loss:
        """Count records of one caller that have failed."""
        flushes = [flush for flush in self._flushes if flush.generation >= generation]
        # Failures are merged if they have the same error and the same flushes wait for them.
        kind = type(error), getattr(error, "code", ""), unbatched, len(flushes)
        loss = self._open_losses.get(kind)
        if loss is None:
            loss = self._open_losses[kind] = Loss(error, unbatched)
            self._unreported[loss] = True
            for flush in flushes:
                flush.losses.append(loss)
        loss.records += records
        for account in accounts:
            account[loss] = account.get(loss, 0) + records
            if len(account) > _MAX_ACCOUNT_SIZE:
                self._merge_reported(account)
        self._schedule_warning()
        return loss

    def _schedule_warning(self) -> None:
        if self._warning is None:
            loop = asyncio.get_running_loop()
            warn_time = max(loop.time() + _FIRST_WARNING_SECONDS, self._next_warning)
            self._warning = loop.call_at(warn_time, self._warn)

    def _merge_reported(self, account: Account) -> None:
        """Shrink an account by merging similar losses that a flush has already reported."""
        merged: dict[tuple[type, bool], Loss] = {}
        for loss in list(account):
            if loss not in self._unreported:
                first = merged.setdefault((type(loss.error), loss.unbatched), loss)
                if first is not loss:
                    account[first] = account.get(first, 0) + account.pop(loss, 0)

    def begin(self, flush: Flush) -> None:
        """Note that a flush waits for all records so far."""
        flush.generation = self.generation
        self.generation += 1
        self._flushes.append(flush)
        self._complete_open_losses()

    def end(self, flush: Flush) -> None:
        """Note that a flush has stopped waiting."""
        self._flushes.remove(flush)
        self._complete_open_losses()

    def _complete_open_losses(self) -> None:
        while self._open_losses:
            self._open_losses.popitem()[1].is_complete = True

    def _warn(self) -> None:
        """Log new losses, because an application that never flushes would not learn of them."""
        self._warning = None
        losses = list(self._unreported)
        new_losses = [loss for loss in losses if loss.records > loss.warned]
        if not new_losses:
            return
        if self._flushes:  # a running flush will raise them, unless it is cancelled
            self._schedule_warning()
            return
        self._next_warning = asyncio.get_running_loop().time() + _BETWEEN_WARNINGS
        records = sum(loss.records - loss.warned for loss in new_losses)
        for loss in new_losses:
            loss.warned = loss.records
        log.warning(
            "%s: a producer has lost %s, and %d in all that no flush() has reported; cause: %s",
            self._host,
            counted(records, "record"),
            sum(loss.records for loss in losses),
            getattr(new_losses[-1].error, "message", new_losses[-1].error),
        )

    def stop(self) -> None:
        """Note that the producer's work in this event loop is over."""
        if self._warning is not None:
            self._warning.cancel()
        self._warning, self._next_warning = None, 0.0
        self._complete_open_losses()

    def forget(self) -> None:
        """Discard the losses in a forked child, because the parent process reports them."""
        self.stop()
        self._unreported.clear()
        self._accounts.clear()

    # -- in the thread that flushes --------------------------------------------------------

    def note_caller(self, flush: Flush, find: Callable[[], object]) -> None:
        """Note which contexts get the error of a finished flush. Calls ``find`` only if needed."""
        if self._accounts:
            flush.notified, flush.maybe_notified = contexts_of_flush(find())

    def _losses_to_raise(self, flush: Flush) -> dict[Loss, int]:
        """Return the losses that a flush has to raise, with their numbers of records."""
        counts: dict[Loss, int] = {}
        for context in (*flush.notified, *flush.maybe_notified):
            raised = () if context in flush.notified else self._raised_for.get(context, ())
            for loss, records in self._accounts.get(context, {}).copy().items():
                if loss not in raised:  # a record can be in several of these accounts
                    counts[loss] = max(counts.get(loss, 0), records)
        counts |= {loss: loss.records for loss in (*flush.losses, *list(self._unreported))}
        in_order = sorted(counts, key=attrgetter("number"))
        return {loss: counts[loss] for loss in in_order if loss.is_complete}

    def _mark_reported(self, flush: Flush, counts: dict[Loss, int]) -> int:
        """Mark losses as reported. Return how many of their records another flush has reported."""
        flush.losses = [loss for loss in flush.losses if loss not in counts]
        for context in flush.notified:
            for account in (
                self._accounts.get(context, {}),
                *self._linked_accounts.get(context, ()),
            ):
                for loss in counts:
                    account.pop(loss, None)
        for context in flush.maybe_notified:
            self._raised_for.setdefault(context, WeakSet()).update(counts)
        return sum(counts[loss] for loss in counts if not self._unreported.pop(loss, False))

    def has_unbatched(self, flush: Flush) -> bool:
        """Would the flush raise a record that failed before it was added to a batch?"""
        return any(loss.unbatched for loss in self._losses_to_raise(flush))

    def report(self, flush: Flush) -> None:
        """Raise an error for the losses of a flush that has ended, if there are any.

        A mistake of the program, such as a ``TypeError``, is raised as it is, and the next report
        has the other losses.
        """
        if not (counts := self._losses_to_raise(flush)):
            return
        unbatched_error = next((loss.error for loss in counts if loss.unbatched), None)
        if unbatched_error is not None and not isinstance(unbatched_error, CursusError):
            counts = {
                loss: counts[loss] for loss in counts if not isinstance(loss.error, CursusError)
            }
            if not self._mark_reported(flush, counts):
                records = counted(sum(counts.values()), "invalid record")
                unbatched_error.add_note(f"The producer has dropped {records}.")
            raise unbatched_error
        repeated, total = self._mark_reported(flush, counts), sum(counts.values())
        if total <= 0:
            return
        cause = unbatched_error or next(loss.error for loss in counts if counts[loss] > 0)
        unknown = sum(counts[loss] for loss in counts if isinstance(loss.error, OutcomeUnknown))
        kind = RecordsLost if unbatched_error is None else records_lost_class(type(unbatched_error))
        error = kind(
            f"{total} records were lost: {total - unknown} were not accepted, the outcome of "
            f"{unknown} is unknown; first cause: {cause}",
            code=getattr(cause, "code", ""),
            fields=None if unbatched_error is None else unbatched_error.fields,
            host=self._host,
        )
        error.refused, error.unknown, error.repeated = total - unknown, unknown, repeated
        raise error from cause


def uncount_record(loss: Loss, accounts: Accounts) -> None:
    """Stop counting a record, because its delivery has raised the error."""
    loss.records -= 1
    loss.warned = min(loss.warned, loss.records)
    for account in accounts:
        if account.get(loss):
            account[loss] -= 1
