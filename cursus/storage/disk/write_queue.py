"""Group commit for one log: run its file jobs one at a time, and let writes share an fsync.

The partition logs and the transaction journal each have a :class:`LogQueue`. A *job* is a function
that works on files, and that an executor runs outside the event loop.

:meth:`LogQueue.add` collects data without a system call. A write job writes everything that was
collected before it starts, so that all waiting requests share one write and one fsync.

``add`` returns the new *end* of the log, which is an offset for a partition, and a count of items
for the journal. The caller passes it to :meth:`LogQueue.when_durable` to wait for the fsync::

    add(a) -> 1                the write of [a] starts
    add(b) -> 2, add(c) -> 3   both join the next write, because a job is running
    [a] is on disk             durable = 1; the write of [b, c] starts
    [b, c] is on disk          durable = 3

Other jobs (roll, truncate, replace a compacted segment, apply retention, write a checkpoint, close)
are entries of the same queue. Each runs after everything that was added before it, and no other job
uses the files at the same time.

If a write fails, every waiting request gets the error. The waiting jobs do not run, because they
may depend on the lost data. The log then accepts no more work until it is closed and opened again.
The journal is different: it continues after a failure.

A write that cannot open its files, for example for lack of descriptors, has damaged nothing. It
cannot be dropped either, because later requests were validated on the assumption that its records
exist. So it remains in the queue and is tried again after a pause. Until it succeeds, the log is
*stalled*: the requests of this write wait, and all other work is refused.

Suppose that clients A and B each wait for a response before they send again. B's request arrives
during A's fsync, and A's next request during B's, so they would never share one. After a slow
write, the next write therefore *lingers*: it waits until the clients of the last write have sent
again, but for at most half the duration of that write.

Source: docs/spec/segments.md, sections 6 and 8.
"""

import asyncio
from bisect import insort
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final, Protocol

from cursus.storage.disk.executor import DoneCallback, Executor, Job, resolve_future
from cursus.storage.disk.loop_affinity import is_on_loop, require_engine_loop
from cursus.storage.errors import OpenFailedError, WriteRefusedError, is_fatal

#: Called with ``None`` when the data is on disk, or with the error.
DurableCallback = Callable[[BaseException | None], None]

#: Returns the end of a waiting (end, callback).
_end_of: Final = itemgetter(0)

#: If a write takes less time than this, in seconds, the next write does not wait for clients.
_FAST_WRITE_SECONDS: Final = 0.0008
#: The longest time that a write waits for clients, in seconds.
_MAX_LINGER_SECONDS: Final = 0.003
#: Seconds between two attempts of a stalled write.
_RETRY_SECONDS: Final = 0.25


class MakeError(Protocol):
    """Returns the error for the callers of a log that has failed with ``cause``, or is closed.

    ``nothing_written`` is True if the request was refused, and False if its data may be on disk.
    """

    def __call__(self, cause: BaseException | None, nothing_written: bool) -> Exception: ...


class _Entry:
    """A queued job that is not a write. ``future`` gets its result.

    If ``fatal`` is true and the job fails, the log accepts no more writes. If ``closes`` is true,
    the job also runs after a failure. ``truncates_to`` is the new end of the log if the job
    truncates it.
    """

    __slots__ = ("closes", "fatal", "future", "job", "truncates_to")

    def __init__(
        self,
        job: Job,
        future: asyncio.Future[Any],
        *,
        fatal: bool = False,
        closes: bool = False,
        truncates_to: int | None = None,
    ) -> None:
        self.job = job
        self.future = future
        self.fatal = fatal
        self.closes = closes
        self.truncates_to = truncates_to


class _Write[Item]:
    """Data that is written in one job, up to ``end``."""

    __slots__ = ("end", "items")

    def __init__(self, end: int) -> None:
        self.items: list[Item] = []
        self.end = end


class LogQueue[Item]:
    """The queue of one log, on the event loop.

    ``next`` is the end of the added data, and everything below ``durable`` is on disk. ``failure``
    is the error after which the log accepts no more writes.

    ``write`` writes a list of items, and returns when they are durable. ``after_job`` is called
    between two jobs, before callers are notified, so that the event loop can read the state of the
    files.

    ``synced_since_startup`` is False if a killed process may have left the end of the log unsynced.
    The first write then makes it durable, even if the write is empty.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        executor: Executor,
        write: Callable[[Sequence[Item]], Any],
        end: int,
        *,
        make_error: MakeError,
        after_job: Callable[[], None],
        continues_after_failure: bool = False,
        synced_since_startup: bool = True,
        stalls_on_open_failure: bool = False,
    ) -> None:
        self.next = self.durable = end
        self.failure: BaseException | None = None
        #: The reason why the log is stalled, or ``None``.
        self.stalled: OpenFailedError | None = None
        self.closed = False
        self._stalls_on_open_failure = stalls_on_open_failure
        self._loop = loop
        self._executor = executor
        self._write = write
        self._make_error = make_error
        self._after_job = after_job
        self._continues_after_failure = continues_after_failure
        self.synced_since_startup = synced_since_startup
        self._entries: deque[_Entry | _Write[Item]] = deque()
        #: The queued write that still accepts items.
        self._open_write: _Write[Item] | None = None
        #: Callbacks in ascending order, each with the end up to which the log must be durable.
        self._waiting: deque[tuple[int, DurableCallback]] = deque()
        #: Futures that are done when the running job ends.
        self._job_waiters: list[asyncio.Future[None]] = []
        self._busy = False
        self._truncating = False
        self._write_started_at = 0.0
        #: The next write waits until this time, unless it already has ``_expected_items`` items.
        self._linger_until = 0.0
        self._expected_items = 0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def idle(self) -> bool:
        """True if no job is running or waiting."""
        return not self._busy and not self._entries

    def running_job(self) -> asyncio.Future[None] | None:
        """Return a future that is done when the running job ends, or ``None`` if no job runs."""
        if not self._busy:
            return None
        require_engine_loop(self._loop, self._executor)
        future: asyncio.Future[None] = self._loop.create_future()
        self._job_waiters.append(future)
        return future

    # -- requests from callers -----------------------------------------------------------

    def refuse_if_unavailable(self) -> None:
        """Raise an error if the log accepts no writes now, or if the caller is on another loop."""
        if not is_on_loop(self._loop, self._executor):
            require_engine_loop(self._loop, self._executor)
        if self.failure is not None or self.closed or self._truncating:
            raise self._make_error(self.failure, nothing_written=True)
        if self.stalled is not None:
            raise _copy_error(self.stalled)

    def add(self, item: Item, count: int = 1) -> int:
        """Collect an item, advance the end by ``count``, and return the new end.

        Call :meth:`refuse_if_unavailable` first, in the same callback.
        """
        write = self._open_write
        if write is None:
            write = self._begin_write()
        write.items.append(item)
        self.next += count
        write.end = self.next
        if self._timer is not None and len(write.items) >= self._expected_items:
            self._cancel_timer()
            self._loop.call_soon(self._start_next_job)
        return self.next

    def replace(self, end: int, item: Item) -> bool:
        """Replace the item for which :meth:`add` returned ``end``. Every item must have count 1.

        The journal uses this to write only the newest state of a transaction. Returns False if the
        write has started, or if another job is queued behind it. The caller then adds the item.
        """
        require_engine_loop(self._loop, self._executor)
        write = self._open_write
        if write is None:
            return False
        write_start = write.end - len(write.items)
        if end <= write_start:
            return False
        write.items[end - write_start - 1] = item
        return True

    def _begin_write(self) -> _Write[Item]:
        write = self._open_write = _Write(self.next)
        self._put(write)
        return write

    def when_durable(self, end: int, callback: DurableCallback) -> None:
        """Call ``callback`` when everything below ``end`` is on disk.

        Callbacks run in ascending order of ``end``, and never before this method returns.
        """
        if not is_on_loop(self._loop, self._executor):
            require_engine_loop(self._loop, self._executor)
        if end <= self.durable and self.synced_since_startup:
            self._loop.call_soon(callback, None)
            return
        if self.failure is not None:
            self._loop.call_soon(callback, self._make_error(self.failure, nothing_written=False))
            return
        if end <= self.durable and self.stalled is not None:
            self._loop.call_soon(callback, _copy_error(self.stalled))
            return
        # The data is from before startup, and may not be on disk. An empty write syncs it.
        if end <= self.durable and self._open_write is None:
            self._begin_write()
        if not self._waiting or _end_of(self._waiting[-1]) <= end:
            self._waiting.append((end, callback))
        else:  # a repeated request waits until earlier data is on disk
            insort(self._waiting, (end, callback), key=_end_of)

    async def until_durable(self, end: int) -> None:
        """Wait until everything below ``end`` is on disk. Raises an error if the write fails."""
        future: asyncio.Future[None] = self._loop.create_future()
        self.when_durable(end, lambda error: resolve_future(future, None, error))
        await future

    async def run_exclusive(self, job: Job, *, fatal: bool = False) -> Any:
        """Run a job after all work that was added earlier. No other job runs at the same time.

        If ``fatal`` is true and the job fails, the log accepts no more writes.
        """
        self.refuse_if_unavailable()
        return await self._submit(_Entry(job, self._loop.create_future(), fatal=fatal))

    async def wait_for_running_jobs(self) -> None:
        """Wait until no job is running."""
        while (job := self.running_job()) is not None:
            await job

    async def truncate(self, job: Job, end: int) -> None:
        """Run a job that truncates the log to ``end``. No data can be added until the job ends."""
        self.refuse_if_unavailable()
        self._truncating = True
        await self._submit(_Entry(job, self._loop.create_future(), truncates_to=end))

    async def close(self, job: Job) -> None:
        """Refuse new work, write everything that was added, and then run ``job``.

        ``job`` also runs after a failure. You can call this twice.
        """
        if not self.closed:
            require_engine_loop(self._loop, self._executor)
            self.closed = True
            await self._submit(_Entry(job, self._loop.create_future(), closes=True))

    async def _submit(self, entry: _Entry) -> Any:
        """Queue a job, and wait for its result. Later items go into a new write."""
        self._open_write = None
        self._put(entry)
        return await entry.future

    # -- one job at a time -----------------------------------------------------------------

    def _put(self, entry: _Entry | _Write[Item]) -> None:
        self._entries.append(entry)
        if not self._busy and len(self._entries) == 1:
            self._loop.call_soon(self._start_next_job)

    def _start_next_job(self) -> None:
        """Start the next job, unless one is running or a write should wait for more data."""
        if self._busy or not self._entries or self._timer is not None:
            return
        entry = self._entries[0]
        if isinstance(entry, _Write):
            if self._expected_items > len(entry.items) and len(self._entries) == 1:
                pause = self._linger_until - self._loop.time()
                if pause > 0:
                    self._timer = self._loop.call_later(pause, self._resume)
                    return
            if entry is self._open_write:
                self._open_write = None
            self._write_started_at = self._loop.time()
            job: Job = partial(self._write, entry.items)
            done: DoneCallback = partial(self._on_write_done, entry)
        else:
            job = entry.job
            done = partial(self._on_job_done, entry)
        self._entries.popleft()
        self._busy = True
        self._executor(job, done)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _resume(self) -> None:
        """Start the write that has waited for more items or for a retry."""
        self._cancel_timer()
        self._expected_items = 0
        self._start_next_job()

    def _mark_idle(self) -> None:
        self._busy = False
        job_waiters, self._job_waiters = self._job_waiters, []
        for future in job_waiters:
            resolve_future(future, None, None)

    def _on_write_done(
        self, write: _Write[Item], _result: Any, error: BaseException | None
    ) -> None:
        """Handle the end of a write job, and decide how long the next write waits for clients."""
        self._mark_idle()
        self.stalled = None
        if isinstance(error, OpenFailedError) and self._stalls_on_open_failure and not self.closed:
            self._stall(write, error)
        elif error is not None:
            self._fail(error)
        else:
            now = self._loop.time()
            duration = now - self._write_started_at
            self._advance(write.end)
            next_entry = self._entries[0] if self._entries else None
            queued_items = len(next_entry.items) if isinstance(next_entry, _Write) else 0
            # After a slow write, expect its clients to send again, besides the items already
            # queued.
            self._expected_items = (
                len(write.items) + queued_items if duration > _FAST_WRITE_SECONDS else 0
            )
            self._linger_until = now + min(duration / 2, _MAX_LINGER_SECONDS)
        if self._entries:
            self._loop.call_soon(self._start_next_job)

    def _stall(self, write: _Write[Item], error: OpenFailedError) -> None:
        """Schedule a retry of a write that could not open its files.

        The callers whose data is queued keep waiting. Other jobs, and callers that only wait for a
        sync of existing data, get the error.
        """
        jobs = [entry for entry in self._entries if isinstance(entry, _Entry) and not entry.closes]
        for job in jobs:
            self._entries.remove(job)
            resolve_future(job.future, None, _copy_error(error))
        self._truncating = False
        if write.items:  # an empty write only syncs the log, and the next reader repeats it
            self.stalled = error
            self._entries.appendleft(write)
            self._timer = self._loop.call_later(_RETRY_SECONDS, self._resume)
        self._after_job()
        while self._waiting and _end_of(self._waiting[0]) <= self.durable:
            _, callback = self._waiting.popleft()
            self._notify(callback, _copy_error(error))

    def _advance(self, end: int) -> None:
        """Record that everything below ``end`` is on disk, and notify the waiting callers."""
        self.durable = end
        self.synced_since_startup = True
        self._after_job()
        while self._waiting and _end_of(self._waiting[0]) <= end:
            _, callback = self._waiting.popleft()
            self._notify(callback, None)

    def _on_job_done(self, entry: _Entry, result: Any, error: BaseException | None) -> None:
        """Handle the end of a job that is not a write."""
        self._mark_idle()
        if entry.truncates_to is not None:
            self._truncating = False
            if error is None:
                self.next = self.durable = entry.truncates_to
            elif not isinstance(error, WriteRefusedError):
                entry.fatal = True
        can_retry = self._stalls_on_open_failure and isinstance(error, OpenFailedError)
        if error is not None and (entry.fatal or is_fatal(error)) and not can_retry:
            self._fail(error)
            error = self._make_error(error, nothing_written=False)
        else:
            self._after_job()
        resolve_future(entry.future, result, error)
        if self._entries:
            self._loop.call_soon(self._start_next_job)

    def _fail(self, error: BaseException) -> None:
        """Report the error to every waiting caller.

        Drop all waiting jobs except the one that closes the log.
        """
        if isinstance(error, OpenFailedError):
            error = error.__cause__ or error
        # The journal skips the lost items, so ``durable`` passes them although they are not on
        # disk. Their callers get the error below.
        if self._continues_after_failure:
            self.durable = self.next
        else:
            self.failure = error
        self._after_job()
        self._open_write = None
        self._cancel_timer()
        waiting, self._waiting = self._waiting, deque()
        entries, self._entries = self._entries, deque()
        for entry in entries:
            if isinstance(entry, _Entry) and entry.closes:
                self._entries.append(entry)
        for _, callback in waiting:
            self._notify(callback, self._make_error(error, nothing_written=False))
        for entry in entries:
            if isinstance(entry, _Entry) and not entry.closes:
                resolve_future(entry.future, None, self._make_error(error, nothing_written=False))

    def _notify(self, callback: DurableCallback, error: Exception | None) -> None:
        """Notify a caller. An exception in its callback must not stop the log."""
        try:
            callback(error)
        except Exception as callback_error:
            message = "a caller of the storage raised when it was answered"
            self._loop.call_exception_handler({"message": message, "exception": callback_error})


def _copy_error(error: OpenFailedError) -> OpenFailedError:
    """Copy an error. Raising the same object again and again would extend its traceback."""
    return OpenFailedError(error.code, error.message, path=error.path)
