"""The rule for the records in hand at a close (docs/client.md, "When a record is processed").

1. The task or thread that received the records holds them.
2. A holder that ends well passes them to the one that waited for it. If nobody did for certain,
   and they are its result, they pass to the one that first uses them.
3. A close commits them if their holder closes, or waits for nothing but the close, and no
   exception is in flight that was raised after they were received.

In every other case they are delivered again, unless the holder still asks for more or closes. One
warning says so, except after a close with an exception in flight.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future as Job
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from cursus.client import introspection
from cursus.client.consumer.earlier_exceptions import OlderExceptions
from cursus.client.consumer.first_use import Watch
from cursus.client.introspection import Ending, Flow, Thread, Wait

log = logging.getLogger("cursus.client")

_Result = TypeVar("_Result")
#: How long a thread may take to begin its wait for a job.
_PATIENCE_SECONDS: Final = 0.25
#: The part of that time for which a call that the program makes on its event loop is delayed.
_MOMENT_SECONDS: Final = 0.02
_LOOK_SECONDS: Final = 0.005
#: Ends a chain of tasks that wait for each other.
_LONGEST_CHAIN: Final = 32


def _has_ended(flow: Flow) -> bool:
    if isinstance(flow, Thread):  # before Python 3.13, an ended greenlet claims to be alive
        return flow not in threading.enumerate() or not introspection.is_alive(flow)
    return flow.done()


def _has_failed(flow: Flow) -> bool:
    return not isinstance(flow, Thread) and flow.done() and introspection.has_failed(flow)


def _is_idle(future: Ending, harmless: Callable[[Ending], bool] = introspection.is_ours) -> bool:
    """Is it certain that this neither works on a record nor has failed to?"""
    return not introspection.has_failed(future) if future.done() else harmless(future)


class Holder:
    """A flow that holds records, or will if another ends well. ``heir`` waits for it."""

    heir: Holder | None = None
    #: Was the heir still waiting when the flow ended?
    _awaited = True
    _wait: Wait | None = None
    _is_heir_seen = False
    #: What the heir may have looked at instead of the flow's result.
    _rivals: tuple[Ending, ...] = ()
    #: Without an heir: the tasks that may have begun to wait for the flow before it ended.
    _bystanders: tuple[Ending, ...] | None = None

    def __init__(self, flow: Flow) -> None:
        self.flow = flow
        self._thread = threading.current_thread() if isinstance(flow, Job) else None

    def watch(self, wait: Wait | None) -> None:
        """Note at the end of the flow what cannot be seen later."""
        if wait is None:
            if isinstance(self.flow, asyncio.Task):
                introspection.when_ended(self.flow, self._note_bystanders)
            return
        self._wait = wait
        self._awaited = not wait.busy and wait.loose is None
        if wait.loose is not None:
            self._rivals = wait.others if wait.first else ()
            introspection.when_ended(wait.loose[0], lambda _: self._note_wait(wait))

    def _note_bystanders(self, task: asyncio.Task[Any]) -> None:
        if not introspection.has_failed(task) and task.result() is None:
            self._bystanders = tuple(other for other in asyncio.all_tasks() if not _is_idle(other))

    def _note_wait(self, wait: Wait) -> None:
        self._awaited = wait.lasts
        if self._rivals:  # the heir gets those that are done when it wakes
            asyncio.get_running_loop().call_soon(self._drop_late_rivals)

    def _drop_late_rivals(self) -> None:
        self._rivals = tuple(rival for rival in self._rivals if rival.done())

    def exceptions_of_heirs(self) -> list[BaseException]:
        """Return the exceptions that are in flight where the flow is awaited.

        An heir waits until the flow ends, so one look is enough.
        """
        heir, wait = self.heir, self._wait
        if heir is None or self._is_heir_seen:
            return []
        self._is_heir_seen = True
        return (
            introspection.in_flight((wait and wait.thread) or heir.flow)
            + heir.exceptions_of_heirs()
        )

    def last(self) -> Holder:
        """Return who holds the records now."""
        flow = self.flow
        if self.heir is None or isinstance(flow, Thread):
            return self
        if not flow.done() or introspection.has_failed(flow):
            return self
        collected = self._awaited and not any(rival.done() for rival in self._rivals)
        collected &= not self.is_abandoned
        return self.heir.last() if collected or flow.result() is None else self

    @property
    def is_abandoned(self) -> bool:
        """Has an exception ended the heir's wait?"""
        return self._wait is not None and self._wait.is_broken

    def may_go_uncollected(self) -> bool:
        """If the records become a result, may the program leave it uncollected?"""
        if isinstance(self.flow, Thread):
            return False
        if self.heir is None or not self._awaited or (self._wait and self._wait.site):
            return True
        return self.heir.may_go_uncollected()

    def has_returned(self, result: object) -> bool:
        """Has the flow ended with this result, also as in ``return topic, record``?"""
        flow = self.flow
        if isinstance(flow, Thread) or not flow.done() or introspection.has_failed(flow):
            return False
        returned = flow.result()
        if result is not None and isinstance(returned, tuple):
            return any(item is result for item in returned)
        return returned is result

    def pass_to(self, heir: Holder) -> None:
        """Note that ``heir`` has collected the result."""
        self.heir, self._awaited, self._wait, self._rivals = heir, True, None, ()

    def is_passed_in(self, wait: Wait) -> bool:
        """Will the waiting flow see the records only after this wait?"""
        if self.heir is None or wait.site is None:
            return False
        here = self._wait is not None and self._wait.site is wait.site
        return here or self.heir.is_passed_in(wait)

    def leaves_only(self, askers: list[Flow]) -> bool:
        """Has it ended well without a result, and can only ``askers`` go on with its work?

        After a job that nobody awaited, that is the next job of its thread.
        """
        if isinstance(self.flow, Job) and self.heir is None:
            return self.has_returned(None) and self._thread is threading.current_thread()
        if self._bystanders is None or not isinstance(self.flow, asyncio.Task):
            return False
        tasks = (*self._bystanders, *asyncio.all_tasks(self.flow.get_loop()))
        return all(task in askers or _is_idle(task) for task in tasks)


def _askers(closer: Flow, unawaited: list[Job[Any]]) -> Iterator[Wait]:
    """Yield the flows that wait for nothing but this close, beginning with the nearest."""
    for _ in range(_LONGEST_CHAIN):
        wait = introspection.waiter(closer, unawaited)
        if wait is None or wait.busy:
            return
        if not all(_is_idle(other, introspection.is_our_close) for other in wait.others):
            return
        if wait.thread is not None and introspection.is_interrupted(wait.thread):
            return
        yield wait
        closer = wait.flow


class _Search(NamedTuple):
    """A task on an event loop runs for ``job``, for which a thread may yet begin to wait."""

    holder: Holder
    job: Job[Any]
    began: float
    depth: int


class Custody:
    """Applies the rule for a consumer. ``in_hand`` tells whether there are records to decide on.

    ``name`` is for the warning. It is ``None`` if the consumer does not commit when it closes.
    """

    def __init__(self, name: str | None, in_hand: Callable[[], bool]) -> None:
        self.name = name
        self.holder: Holder | None = None
        self._in_hand = in_hand
        #: Used up by searches in vain, or a program that never waits would be slow at each read.
        self._patience = _PATIENCE_SECONDS
        self._search: _Search | None = None
        #: The holder of the last search. A reader that was early finds it here when it comes back.
        self._sought: Holder | None = None
        #: Has the reader come before the thread that may wait for it? See :meth:`await_heir`.
        self.is_early = False
        self.older = OlderExceptions()
        self._warned = False
        #: Of the records in hand, if they may become a result that nobody collects.
        self.watch: Watch[Any] | None = None
        #: Who has collected and used the result of the holder, and that of the one before.
        self._user: Holder | None = None
        self._expected: Holder | None = None

    def follow(self, flow: Flow, depth: int = 0) -> Holder:
        """Return a holder for a running flow. Who waits for it cannot be seen after its end."""
        known = self.holder
        while known is not None and known.flow is not flow:
            known = known.heir
        if self._sought is not None and self._sought.flow is flow:
            known = self._sought
        if known is not None:
            return known
        holder = Holder(flow)
        if self.name is None or depth == _LONGEST_CHAIN:
            return holder
        if (task := introspection.awaiting_task(flow)) is not None:
            holder.heir = self.follow(task, depth + 1)
            return holder
        unawaited: list[Job[Any]] = []
        wait = introspection.waiter(flow, unawaited)
        if wait is None and unawaited and self._patience > 0:
            if (loop := introspection.running_loop()) is not None:
                self._give_up_search()
                search = self._search = _Search(holder, unawaited[0], time.monotonic(), depth)
                self._sought, self.is_early = holder, True
                introspection.when_asked(search.job, partial(self._asked, search))
                loop.call_soon(self._search_on, search)
            elif introspection.block_until_awaited(unawaited[0], self._patience):
                wait = introspection.waiter(flow, [])
            else:
                self._patience = 0
        self._bequeath(holder, wait, depth)
        return holder

    def _bequeath(self, holder: Holder, wait: Wait | None, depth: int) -> None:
        if wait is not None:
            holder.heir = self.follow(wait.flow, depth + 1)
        holder.watch(wait)

    def _asked(self, search: _Search) -> None:
        """A job that the search does not hold up can end before its thread begins to wait."""
        if search.holder.heir is None and time.monotonic() - search.began < _PATIENCE_SECONDS:
            wait = Wait(introspection.current(), threading.current_thread())
            wait.bridge = search.job
            self._bequeath(search.holder, wait, search.depth)

    def _search_on(self, search: _Search) -> None:
        """Look for the waiting thread between the other callbacks of the loop."""
        if search is self._search and not self._has_found(search):
            if time.monotonic() - search.began < self._patience and not search.job.done():
                asyncio.get_running_loop().call_later(_LOOK_SECONDS, self._search_on, search)
            else:
                self._give_up_search()

    def _give_up_search(self) -> None:
        search, self._search = self._search, None
        if search is not None:
            self._patience -= time.monotonic() - search.began

    def _has_found(self, search: _Search) -> bool:
        holder = search.holder
        if holder.heir is None and (wait := introspection.waiter(holder.flow, [])) is not None:
            self._bequeath(holder, wait, search.depth)
        if holder.heir is not None and search is self._search:
            self._search = None
        return holder.heir is not None

    async def await_heir(self) -> None:
        """Give the search a moment, because the reader's job may end with this read.

        A longer delay could exceed a time limit that the program has put around the read.
        """
        self.is_early = False
        if (search := self._search) is not None:
            await introspection.until_awaited(search.job, min(self._patience, _MOMENT_SECONDS))
            self._has_found(search)

    def hand_to(self, reader: Flow | Holder) -> bool:
        """Make a new reader the holder, unless :meth:`await_heir` must come first."""
        if isinstance(reader, Holder):
            holder = reader
        elif self._user is not None and introspection.is_relay(reader):
            # The program uses its results, which tells more than a search and takes less time.
            holder = Holder(reader)
        else:
            self.is_early = False
            holder = self.follow(reader)
            if self.is_early:
                return False
        self.holder, self._expected, self._user = holder, self._user, None
        if holder.heir is not None:
            if errors := holder.exceptions_of_heirs():
                self.older.note_heirs(errors)
        elif self._expected is not None and (
            errors := introspection.in_flight(self._expected.flow)
        ):
            self.older.note_heirs(errors)
        return True

    def watched(self, result: _Result) -> _Result:
        """Return what a new holder receives. If necessary, it reports its first use."""
        if self.name is None or self.holder is None or not self.holder.may_go_uncollected():
            return result
        watch: Watch[_Result] = Watch(result, self._used)
        self.watch = watch
        return watch.value

    def instead_of(self, taken: object, result: _Result) -> _Result:
        """Return what a wrapping class has made of the records, and watch it in their place."""
        return self.watched(result) if self.watch and self.watch.value is taken else result

    def _used(self, result: object) -> None:
        assert self.holder is not None
        holder, flow = self.holder.last(), introspection.current()
        if holder.has_returned(result):
            known = self._expected
            self._user = known if known is not None and known.flow is flow else self.follow(flow)
            holder.pass_to(self._user)
        elif holder.flow is flow and holder is not self.holder:
            self._user = holder

    def _waits_for(self, closer: Flow) -> tuple[list[Wait], list[Job[Any]]]:
        """Return the waits that lead from a close towards the holder, and where they break off."""
        assert self.holder is not None
        flow = self.holder.last().flow
        waits: list[Wait] = []
        unawaited: list[Job[Any]] = []
        if flow is closer or self.name is None or _has_failed(flow):
            return [], []
        for wait in _askers(closer, unawaited):
            if self.holder.is_passed_in(wait):
                return waits, []
            waits.append(wait)
            if wait.flow is flow:
                return waits, []
        return waits, unawaited

    async def await_askers(self, closer: Flow) -> None:
        """Give a thread time to begin its wait for a close on an event loop."""
        for _ in range(_LONGEST_CHAIN):
            jobs = self._waits_for(closer)[1]
            if not (jobs and await introspection.until_awaited(jobs[-1], _PATIENCE_SECONDS)):
                return

    def decide(self, closer: Flow | None, *, failed: bool, blocks: bool = True) -> bool | None:
        """Are the records processed? Return ``None`` if a later call may still finish them.

        ``closer`` is ``None`` in a signal handler. ``failed`` means that an exception has ended its
        work. A close that does not block has called :meth:`await_askers`.
        """
        assert self.holder is not None
        waits: list[Wait] = []
        if closer is not None:
            waits, jobs = self._waits_for(closer)
            seconds = _PATIENCE_SECONDS if introspection.running_loop() is None else _MOMENT_SECONDS
            for _ in range(_LONGEST_CHAIN if blocks else 0):
                if not (jobs and introspection.block_until_awaited(jobs[-1], seconds)):
                    break
                waits, jobs = self._waits_for(closer)
        holder = self.holder.last()
        flow = holder.flow
        if _has_failed(flow):
            self.warn("the task that held them ended with an exception or was cancelled")
            return False
        if closer is not None and (flow is closer or self.name is not None):
            askers = [closer, *(wait.flow for wait in waits)]
            if flow in askers or holder.leaves_only(askers):
                if failed and self.older.includes(sys.exception()):
                    self.warn("an earlier exception was raised again")
                elif not failed and any(
                    self.older.is_new(error) for wait in waits for error in wait.exceptions
                ):
                    self.warn("the task or thread that asked for the close has an exception")
                    return False
                return not failed
        self._await_end(flow)
        return None

    def _await_end(self, flow: Flow) -> None:
        """A holder that is at work usually comes back, so the warning waits for its end."""
        if _has_ended(flow):
            self.warn("the client cannot tell whether they were processed")
        elif not isinstance(flow, Thread):
            introspection.when_ended(flow, self._holder_ended)

    def _holder_ended(self, _flow: object) -> None:
        assert self.holder is not None
        flow = self.holder.last().flow
        if isinstance(flow, Thread):
            self.warn()
        else:
            self._await_end(flow)

    def pass_over(self) -> None:
        """Another reader asks for more, which finishes the records even if their holder failed."""
        if self.name is None or self.holder is None:
            return
        holder = self.holder.last()
        if _has_failed(holder.flow) or (holder.is_abandoned and _has_ended(holder.flow)):
            log.warning(
                "%s: the task that held the last records, or the wait for it, failed or was "
                "cancelled. They count as processed because the program reads on. Start a new "
                "consumer to get them again",
                self.name,
            )

    def warn(self, reason: str = "the close did not come from their reader") -> None:
        """Say once that the records in hand are not committed."""
        if self.name is not None and self._in_hand() and not self._warned:
            self._warned = True
            log.warning(
                "%s: the close did not commit the last received records, because %s. The group "
                "gets them again; call commit() after processing to avoid this",
                self.name,
                reason,
            )
