"""Decide whether closing a consumer commits the records that it delivered last.

Records are *unprocessed* from their delivery until the application asks for more or commits. If it
closes the consumer instead, it may have finished them (``break`` after the work) or not (an
exception, or a close from another thread). Committing unfinished records would lose them. So the
consumer's cursor reports each new reader and each close to a :class:`CommitTracker`.

A *context* is an asyncio task, a job in a thread pool, or a thread. The tracker applies these rules
(docs/client-reference.md, "When a record is processed"):

1. The context that received the records is their *owner*.
2. If the owner finishes without an error, the context that waits for it (its *waiter*) becomes the
   owner. If no waiter is known for certain, and the records are the old owner's return value, the
   context that first uses this value becomes the owner.
3. A close commits the records if their owner calls it, or waits for nothing but the close, and no
   exception that was raised after their delivery is being handled.

In every other case the group receives the records again, unless their owner later asks for more or
closes the consumer itself. One warning says so, except after a close during an exception.

For example, this close commits the record, although another task has read it::

    async def main():
        record = await asyncio.create_task(consumer.get())
        handle(record)
        await consumer.close()

The inner task is the first owner (rule 1). It ends while ``main`` awaits it, so ``main`` becomes
the owner (rule 2), and ``main`` then closes (rule 3). If a third task had closed the consumer,
``main`` might not have handled the record yet, so the record would not be committed.

The tracker therefore works at two moments. At a read, :meth:`CommitTracker.set_reader` records the
chain of waiters, which is visible only while they wait. At the close, :meth:`CommitTracker.decide`
follows that chain to the present owner, and compares it with the closing context and its waiters.
``introspection.find_waiter()`` supplies each link of a chain, as a ``Wait`` whose ``context`` is
the waiter. It finds no waiter in two common cases, and the tracker has a fallback for each:

- *The search.* A thread reads with ``run_coroutine_threadsafe(consumer.get(), loop).result()``,
  and the read runs before the thread has reached ``result()``. The thread's future is then an
  *unawaited job*. The tracker polls for a short time, until the thread is waiting for it.
- *The watch.* With ``as_completed()``, no task waits directly for the reader. The tracker then
  puts a ``FirstUseWatch`` on the records, which calls back when code first accesses them, as in
  ``record.value``. The context that runs this code (the *result user*) becomes the owner.
"""

import asyncio
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future as Job
from enum import Enum, auto
from functools import partial
from typing import Any, Final, NamedTuple

from cursus.client import introspection
from cursus.client.consumer.earlier_exceptions import EarlierExceptions
from cursus.client.consumer.first_use import FirstUseWatch
from cursus.client.introspection import AnyFuture, ExecutionContext, Thread, Wait

log = logging.getLogger("cursus.client")

#: How long a thread may take between submitting a job and waiting for its result.
_SEARCH_SECONDS: Final = 0.25
#: The longest delay that this may add to a call on the application's event loop.
_MAX_LOOP_DELAY_SECONDS: Final = 0.02
_POLL_SECONDS: Final = 0.005
#: Limits the search along a chain of tasks that wait for each other.
_MAX_CHAIN_LENGTH: Final = 32


class CloseOutcome(Enum):
    """What a close means for the unprocessed records."""

    PROCESSED = auto()
    NOT_PROCESSED = auto()
    #: Their owner may still finish them with a later call.
    UNDECIDED = auto()


def _has_ended(context: ExecutionContext) -> bool:
    if isinstance(context, Thread):
        return not introspection.is_alive(context)
    return context.done()


def _has_failed(context: ExecutionContext) -> bool:
    return not isinstance(context, Thread) and context.done() and introspection.has_failed(context)


def _is_idle(
    future: AnyFuture, is_harmless: Callable[[AnyFuture], bool] = introspection.is_library_task
) -> bool:
    """Is it certain that ``future`` is not processing a record, and has not failed?

    A running future counts as idle only if ``is_harmless`` accepts it. By default, that is a task
    of this library, such as a heartbeat, which runs no application code.
    """
    return not introspection.has_failed(future) if future.done() else is_harmless(future)


def _list_eager_creators(task: AnyFuture) -> list[AnyFuture]:
    """Return the tasks inside whose ``create_task()`` calls this task is running."""
    creator = introspection.find_eager_creator(task)
    return [] if creator is None else [creator, *_list_eager_creators(creator)]


class RecordOwner:
    """A context that owns unprocessed records, or waits for one that does.

    If the context finishes without an error, ``waiter`` becomes the owner. So these objects form a
    chain from the reader to the outermost context that waits for it.

    The waiter takes over only if it really receives (*collects*) the result. A plain ``await``
    does, but the ``Wait`` object that describes the wait can show a reason for doubt::

        detachable       the waiter can stop waiting early, as with shield() or asyncio.wait()
        siblings         it awaits other futures too, and one of them may wake it first
        combinator       the gather(), wait() or task group of these futures, which may raise
        in_group_body    it is still running the body of its TaskGroup block
        bridge           the future that carries the result between threads, which can be cancelled

    For example, ``main`` awaits ``asyncio.wait([read, stop], return_when=FIRST_COMPLETED)``. If
    only ``read`` is done when ``main`` resumes, ``main`` becomes the owner. If the sibling ``stop``
    is done too, ``main`` may exit without looking at the record, so ``read`` remains the owner.
    """

    waiter: RecordOwner | None = None
    #: Was the waiter still waiting when the context ended?
    _was_awaited = True
    _wait: Wait | None = None
    _has_checked_waiter = False
    #: Futures that may have woken the waiter first, so that it ignores this context's result.
    _siblings: tuple[AnyFuture, ...] = ()
    #: If no waiter is known: the active tasks when this one ended. Any may have waited for it.
    _other_tasks: tuple[AnyFuture, ...] | None = None

    def __init__(self, context: ExecutionContext) -> None:
        self.context = context
        self._thread = threading.current_thread() if isinstance(context, Job) else None

    def track_wait(self, wait: Wait | None) -> None:
        """Remember ``wait``, and arrange to record the state of the waiter when the context ends.

        That state cannot be reconstructed at the time of the close.
        """
        if wait is None:
            if isinstance(self.context, asyncio.Task):
                note = partial(self._note_other_tasks, _list_eager_creators(self.context))
                introspection.call_when_done(self.context, note)
            return
        self._wait = wait
        # A plain wait lasts until the context ends. A detachable one counts only if _note_wait()
        # finds the waiter still waiting at that time.
        self._was_awaited = not wait.in_group_body and wait.detachable is None
        if wait.detachable is not None:
            self._siblings = wait.siblings if wait.resumes_on_first else ()
            introspection.call_when_done(wait.detachable.future, lambda _: self._note_wait(wait))

    def _note_other_tasks(self, creators: list[AnyFuture], task: asyncio.Task[Any]) -> None:
        """If the task has returned ``None``, list the active tasks for ``is_continued_only_by``.

        The ``creators`` of an eager task may have taken its records and failed by now.
        """
        if not introspection.has_failed(task) and task.result() is None:
            tasks = (*creators, *asyncio.all_tasks())
            self._other_tasks = tuple(other for other in tasks if not _is_idle(other))

    def _note_wait(self, wait: Wait) -> None:
        """Record, as the context ends, whether its waiter is still waiting."""
        self._was_awaited = wait.is_still_waiting
        if self._siblings:  # the waiter sees the siblings that are done when it resumes
            asyncio.get_running_loop().call_soon(self._drop_pending_siblings)

    def _drop_pending_siblings(self) -> None:
        """Forget the siblings that are still running, because they have not woken the waiter."""
        self._siblings = tuple(sibling for sibling in self._siblings if sibling.done())

    def collect_waiter_exceptions(self) -> list[BaseException]:
        """Return the exceptions that the chain of waiters is already handling at the read.

        The caller notes them, so that a close does not mistake them for a failure to process the
        records. Later calls return an empty list: a waiter stays suspended until this context ends,
        so there is nothing new to note.
        """
        waiter, wait = self.waiter, self._wait
        if waiter is None or self._has_checked_waiter:
            return []
        self._has_checked_waiter = True
        # A waiter that is a job keeps its exceptions in the thread that runs it.
        context = wait.thread if wait and wait.thread else waiter.context
        return introspection.find_active_exceptions(context) + waiter.collect_waiter_exceptions()

    def find_current_owner(self) -> RecordOwner:
        """Return the present owner, by following the chain past contexts that have succeeded."""
        context = self.context
        if self.waiter is None or isinstance(context, Thread):
            return self
        if not context.done() or introspection.has_failed(context):
            return self
        woken_by_sibling = any(sibling.done() for sibling in self._siblings)
        was_collected = self._was_awaited and not woken_by_sibling and not self.is_abandoned
        # A result of None has no records in it, so the waiter need not have collected it.
        if was_collected or context.result() is None:
            return self.waiter.find_current_owner()
        return self

    @property
    def is_abandoned(self) -> bool:
        """Has an exception made the waiter stop waiting?"""
        return self._wait is not None and self._wait.has_raised

    def may_go_uncollected(self) -> bool:
        """If this context returns the records, might no waiter retrieve that result?"""
        if isinstance(self.context, Thread):
            return False
        if self.waiter is None or not self._was_awaited or (self._wait and self._wait.combinator):
            return True
        return self.waiter.may_go_uncollected()

    def has_returned(self, result: object) -> bool:
        """Has the context ended with this result, also as in ``return topic, record``?"""
        context = self.context
        if isinstance(context, Thread) or not context.done() or introspection.has_failed(context):
            return False
        returned = context.result()
        if result is not None and isinstance(returned, tuple):
            return any(item is result for item in returned)
        return returned is result

    def pass_to(self, waiter: RecordOwner) -> None:
        """Note that ``waiter`` has collected the result."""
        self.waiter = waiter
        self._was_awaited = True
        self._wait = None
        self._siblings = ()

    def is_handed_over_by(self, wait: Wait) -> bool:
        """Will ``wait``, a wait for the close, also hand the records to its waiter?

        It will if the read and the close are in the same ``gather()`` or task group. In
        ``gather(consumer.get(), consumer.close())``, the waiter receives the record only after the
        close, so it cannot have processed the record.
        """
        if self.waiter is None or wait.combinator is None:
            return False
        same_combinator = self._wait is not None and self._wait.combinator is wait.combinator
        return same_combinator or self.waiter.is_handed_over_by(wait)

    def is_continued_only_by(self, close_waiters: list[ExecutionContext]) -> bool:
        """May a close count as this owner's, although the owner has ended without a known waiter?

        For example, a background task reads and handles records, and returns ``None``. Later,
        ``main`` closes the consumer. The task's result holds no record, so the records are finished
        unless it has passed them to another task. The close therefore counts if all tasks are idle,
        apart from ``close_waiters``: the closing context and the contexts that wait for it.

        If the owner was a job that returned ``None``, the close must run in the same pool thread.
        """
        if isinstance(self.context, Job) and self.waiter is None:
            return self.has_returned(None) and self._thread is threading.current_thread()
        if self._other_tasks is None or not isinstance(self.context, asyncio.Task):
            return False
        tasks = (*self._other_tasks, *asyncio.all_tasks(self.context.get_loop()))
        return all(task in close_waiters or _is_idle(task) for task in tasks)


def _find_close_waiters(closer: ExecutionContext, unawaited_jobs: list[Job[Any]]) -> Iterator[Wait]:
    """Yield the waits of the contexts that wait for nothing but this close, nearest first.

    The chain ends before a waiter that may still be working on a record: one that is in the body of
    its task group, that also awaits something other than a close, or whose thread was interrupted
    by a signal handler. If it ends at an unawaited job, that job is appended to ``unawaited_jobs``.
    """
    for _ in range(_MAX_CHAIN_LENGTH):
        wait = introspection.find_waiter(closer, unawaited_jobs)
        if wait is None or wait.in_group_body:
            return
        if not all(_is_idle(other, introspection.is_library_close_task) for other in wait.siblings):
            return
        if wait.thread is not None and introspection.is_interrupted(wait.thread):
            return
        yield wait
        closer = wait.context


class _WaiterSearch(NamedTuple):
    """A pending search for the thread that waits for ``job``.

    That thread will become the waiter of ``owner``. ``depth`` is the position of ``owner`` in its
    chain of waiters.
    """

    owner: RecordOwner
    job: Job[Any]
    started_at: float
    depth: int


class CommitTracker:
    """Tracks the owner of one consumer's unprocessed records, and applies the rules above.

    ``has_unprocessed`` returns whether there are such records. ``name`` identifies the consumer in
    warnings. ``commits_on_close`` is false for a consumer that never commits automatically.
    """

    def __init__(
        self, name: str, has_unprocessed: Callable[[], bool], *, commits_on_close: bool
    ) -> None:
        self.name = name
        self.commits_on_close = commits_on_close
        #: A handover needs to know the owner too, also without automatic commits.
        self.hands_over = False
        #: The last reader, which begins the chain. Its ``find_current_owner()`` applies rule 2.
        self.owner: RecordOwner | None = None
        self._has_unprocessed = has_unprocessed
        #: Remaining seconds for finding a waiting thread. Failed searches reduce it, so they
        #: cannot slow down every read.
        self._search_seconds_left = _SEARCH_SECONDS
        self._search: _WaiterSearch | None = None
        #: The owner from the last search, which is reused when the same reader retries its read.
        self._searched_owner: RecordOwner | None = None
        #: Must the reader call :meth:`wait_for_search` first, because a search has just begun?
        self.is_search_pending = False
        #: The exceptions that were already being handled at the read, which rule 3 ignores.
        self.earlier_exceptions = EarlierExceptions()
        self._warned = False
        #: Reports the first use of the records, if they may become a result that nobody retrieves.
        self.watch: FirstUseWatch[Any] | None = None
        #: The contexts that used the result of the current reader and of the previous reader.
        self._result_user: RecordOwner | None = None
        self._previous_result_user: RecordOwner | None = None

    # -- at a read: record the reader and its waiters --------------------------------------

    def _get_or_create_owner(self, context: ExecutionContext, depth: int = 0) -> RecordOwner:
        """Return the :class:`RecordOwner` for a running context, with its chain of waiters.

        The waiters must be found now, because they cannot be seen after the context has ended. A
        thread may not be waiting yet for the job that it has submitted. In an event loop, the
        search for it continues in the background; elsewhere, this call blocks briefly.
        """
        # Reuse the context's object if it is in the last reader's chain, or was just searched for.
        existing_owner = self.owner
        while existing_owner is not None and existing_owner.context is not context:
            existing_owner = existing_owner.waiter
        if self._searched_owner is not None and self._searched_owner.context is context:
            existing_owner = self._searched_owner
        if existing_owner is not None:
            return existing_owner
        owner = RecordOwner(context)
        if not (self.commits_on_close or self.hands_over) or depth == _MAX_CHAIN_LENGTH:
            return owner
        # The usual case: one task awaits the context directly, and is sure to get its result.
        if (task := introspection.find_sole_waiting_task(context)) is not None:
            owner.waiter = self._get_or_create_owner(task, depth + 1)
            return owner
        unawaited_jobs: list[Job[Any]] = []  # filled by find_waiter()
        wait = introspection.find_waiter(context, unawaited_jobs)
        if wait is None and unawaited_jobs and self._search_seconds_left > 0:
            if (loop := introspection.running_loop()) is not None:
                self._start_search(loop, owner, unawaited_jobs[0], depth)
            elif introspection.block_until_awaited(unawaited_jobs[0], self._search_seconds_left):
                wait = introspection.find_waiter(context, [])
            else:
                self._search_seconds_left = 0
        self._set_waiter(owner, wait, depth)
        return owner

    def _start_search(
        self, loop: asyncio.AbstractEventLoop, owner: RecordOwner, job: Job[Any], depth: int
    ) -> None:
        """Look for the thread that waits for ``job`` in the background."""
        self._give_up_search()
        search = self._search = _WaiterSearch(owner, job, time.monotonic(), depth)
        self._searched_owner = owner
        self.is_search_pending = True
        introspection.call_on_result_request(job, partial(self._on_result_requested, search))
        loop.call_soon(self._poll_search, search)

    def _set_waiter(self, owner: RecordOwner, wait: Wait | None, depth: int) -> None:
        if wait is not None:
            owner.waiter = self._get_or_create_owner(wait.context, depth + 1)
        owner.track_wait(wait)

    def _on_result_requested(self, search: _WaiterSearch) -> None:
        """Make the thread that is calling ``job.result()`` the waiter.

        A quick job can end before its thread begins to wait, and then polling would not find the
        thread.
        """
        if search.owner.waiter is None and time.monotonic() - search.started_at < _SEARCH_SECONDS:
            wait = Wait(introspection.current_context(), threading.current_thread())
            wait.bridge = search.job
            self._set_waiter(search.owner, wait, search.depth)

    def _poll_search(self, search: _WaiterSearch) -> None:
        """Poll for the waiting thread, without blocking the event loop."""
        if search is self._search and not self._try_finish_search(search):
            has_time_left = time.monotonic() - search.started_at < self._search_seconds_left
            if has_time_left and not search.job.done():
                asyncio.get_running_loop().call_later(_POLL_SECONDS, self._poll_search, search)
            else:
                self._give_up_search()

    def _give_up_search(self) -> None:
        """End the pending search, and deduct its duration from the time left for searches."""
        search, self._search = self._search, None
        if search is not None:
            self._search_seconds_left -= time.monotonic() - search.started_at

    def _try_finish_search(self, search: _WaiterSearch) -> bool:
        """Look for the waiter once. If it is known, end the search and return True."""
        owner = search.owner
        if (
            owner.waiter is None
            and (wait := introspection.find_waiter(owner.context, [])) is not None
        ):
            self._set_waiter(owner, wait, search.depth)
        if owner.waiter is not None and search is self._search:
            self._search = None
        return owner.waiter is not None

    async def wait_for_search(self) -> None:
        """Wait briefly for the pending search, because the reader's job may end with this read.

        A longer delay could exceed a timeout that the application has put around the read.
        """
        self.is_search_pending = False
        if (search := self._search) is not None:
            await introspection.wait_until_awaited(
                search.job, min(self._search_seconds_left, _MAX_LOOP_DELAY_SECONDS)
            )
            self._try_finish_search(search)

    def set_reader(self, reader: ExecutionContext) -> bool:
        """Make a new reader the owner, and note the exceptions that its waiters are handling.

        Returns False if a search for a waiting thread has just begun. The reader must then take no
        record, await :meth:`wait_for_search`, and try again.
        """
        if self._result_user is not None and introspection.is_read_task(reader):
            # The program makes a task for each read, and the watch has found the user of the last
            # result. Leave the waiter unknown, so that this result is watched too. That is faster
            # and more exact than looking for the waiter.
            owner = RecordOwner(reader)
        else:
            self.is_search_pending = False
            owner = self._get_or_create_owner(reader)
            if self.is_search_pending:
                return False
        self.owner, self._previous_result_user, self._result_user = owner, self._result_user, None
        # Note the exceptions of whoever will take over the records. Without a known waiter, that is
        # probably the context that used the previous result.
        if owner.waiter is not None:
            if errors := owner.collect_waiter_exceptions():
                self.earlier_exceptions.note_waiters(errors)
        elif self._previous_result_user is not None and (
            errors := introspection.find_active_exceptions(self._previous_result_user.context)
        ):
            self.earlier_exceptions.note_waiters(errors)
        return True

    def watch_first_use[Result](self, result: Result) -> Result:
        """Return the records for a new owner, watching for their first use if rule 2 needs it."""
        if not self.commits_on_close or self.owner is None or not self.owner.may_go_uncollected():
            return result
        watch: FirstUseWatch[Result] = FirstUseWatch(result, self._on_first_use)
        self.watch = watch
        return watch.value

    def transfer_watch[Result](self, original: object, result: Result) -> Result:
        """Watch ``result`` instead of ``original``, if that is being watched. Return ``result``.

        A wrapper of the consumer calls this when it gives the application another object than the
        one it has read, such as the only record of a list.
        """
        return (
            self.watch_first_use(result) if self.watch and self.watch.value is original else result
        )

    def _on_first_use(self, result: object) -> None:
        """Pass ownership to the running context, which is the first to use a watched result."""
        assert self.owner is not None
        owner = self.owner.find_current_owner()
        context = introspection.current_context()
        # Either the records are still in the result of an ended task or job, and their user takes
        # over. Or the user already owns them as a waiter, and is only noted for the next read.
        if owner.has_returned(result):
            previous_user = self._previous_result_user
            self._result_user = (
                previous_user
                if previous_user is not None and previous_user.context is context
                else self._get_or_create_owner(context)
            )
            owner.pass_to(self._result_user)
        elif owner.context is context and owner is not self.owner:
            self._result_user = owner

    def is_owner_waiting_for(self, context: ExecutionContext) -> bool:
        """Is the owner of the last records ``context``, or waiting for it, or has it ended?

        The records then cannot be finished while ``context`` waits.
        """
        if self.owner is None:
            return False
        owner = self.owner.find_current_owner().context
        for _ in range(_MAX_CHAIN_LENGTH):
            if owner is context:
                return True
            if (wait := introspection.find_waiter(context, [])) is None or wait.in_group_body:
                break
            context = wait.context
        return _has_ended(owner)

    # -- at the close: compare the closing context with the owner --------------------------

    def _trace_close(self, closer: ExecutionContext) -> tuple[list[Wait], list[Job[Any]]]:
        """Follow the waiters of ``closer`` to the owner, and return ``(waits, unawaited_jobs)``.

        If the owner runs ``await shield(consumer.close())``, ``closer`` is a temporary task, and
        ``waits`` has one item: the owner's wait for that task. If ``unawaited_jobs`` is not empty,
        a thread may be about to extend the chain, so the caller waits briefly and traces again.
        """
        assert self.owner is not None
        context = self.owner.find_current_owner().context
        waits: list[Wait] = []
        unawaited_jobs: list[Job[Any]] = []
        if context is closer or not self.commits_on_close or _has_failed(context):
            return [], []
        for wait in _find_close_waiters(closer, unawaited_jobs):
            if self.owner.is_handed_over_by(wait):
                return waits, []
            waits.append(wait)
            if wait.context is context:
                return waits, []
        return waits, unawaited_jobs

    async def wait_for_close_waiters(self, closer: ExecutionContext) -> None:
        """Give a thread that has submitted this close to the event loop time to wait for it."""
        for _ in range(_MAX_CHAIN_LENGTH):
            _, jobs = self._trace_close(closer)
            if not (jobs and await introspection.wait_until_awaited(jobs[-1], _SEARCH_SECONDS)):
                return

    def decide(
        self, closer: ExecutionContext | None, *, failed: bool, may_block: bool = True
    ) -> CloseOutcome:
        """Decide whether the records count as processed at this close (rule 3).

        ``closer`` is the context that closes, or ``None`` in a signal handler. ``failed`` means
        that an exception has ended its work. With ``may_block=False``, the caller must have awaited
        :meth:`wait_for_close_waiters`.
        """
        assert self.owner is not None
        waits = [] if closer is None else self._collect_close_waits(closer, may_block=may_block)
        owner = self.owner.find_current_owner()
        context = owner.context
        if _has_failed(context):
            self.warn("the task that held them ended with an exception or was cancelled")
            return CloseOutcome.NOT_PROCESSED
        if closer is not None and (context is closer or self.commits_on_close):
            close_waiters = [closer, *(wait.context for wait in waits)]
            if context in close_waiters or owner.is_continued_only_by(close_waiters):
                return self._decide_close_by_owner(waits, failed=failed)
        self._warn_when_ended(context)
        return CloseOutcome.UNDECIDED

    def _collect_close_waits(self, closer: ExecutionContext, *, may_block: bool) -> list[Wait]:
        """Return the waits for a close. With ``may_block``, give threads time to begin theirs."""
        waits, jobs = self._trace_close(closer)
        if not may_block:
            return waits
        is_in_loop = introspection.running_loop() is not None
        seconds = _MAX_LOOP_DELAY_SECONDS if is_in_loop else _SEARCH_SECONDS
        for _ in range(_MAX_CHAIN_LENGTH):
            if not (jobs and introspection.block_until_awaited(jobs[-1], seconds)):
                break
            waits, jobs = self._trace_close(closer)
        return waits

    def _decide_close_by_owner(self, waits: list[Wait], *, failed: bool) -> CloseOutcome:
        """Decide a close that the owner has asked for. Only an exception prevents the commit."""
        if failed:
            if self.earlier_exceptions.includes(sys.exception()):
                self.warn("an earlier exception was raised again")
            return CloseOutcome.NOT_PROCESSED
        for wait in waits:
            if any(map(self.earlier_exceptions.is_new, wait.exceptions)):
                self.warn("the task or thread that asked for the close has an exception")
                return CloseOutcome.NOT_PROCESSED
        return CloseOutcome.PROCESSED

    def _warn_when_ended(self, context: ExecutionContext) -> None:
        """Warn about uncommitted records once ``context`` has ended.

        An owner that is still running usually reads or closes again, which makes the warning
        needless.
        """
        if _has_ended(context):
            self.warn("the client cannot tell whether they were processed")
        elif not isinstance(context, Thread):
            introspection.call_when_done(context, self._on_owner_ended)

    def _on_owner_ended(self, _context: object) -> None:
        assert self.owner is not None
        context = self.owner.find_current_owner().context
        if isinstance(context, Thread):
            self.warn()
        else:
            self._warn_when_ended(context)

    def warn_if_owner_failed(self) -> None:
        """Warn if the owner has failed, because another reader now asks for more records.

        That request marks the records of the failed owner as processed.
        """
        if not self.commits_on_close or self.owner is None:
            return
        owner = self.owner.find_current_owner()
        if _has_failed(owner.context) or (owner.is_abandoned and _has_ended(owner.context)):
            log.warning(
                "%s: the task that held the last records, or the wait for it, failed or was "
                "cancelled. They count as processed because the program reads on. Start a new "
                "consumer to get them again",
                self.name,
            )

    def warn(self, reason: str = "the close did not come from their reader") -> None:
        """Warn once that the unprocessed records were not committed."""
        if self.commits_on_close and self._has_unprocessed() and not self._warned:
            self._warned = True
            log.warning(
                "%s: the close did not commit the last received records, because %s. The group "
                "gets them again; call commit() after processing to avoid this",
                self.name,
                reason,
            )
