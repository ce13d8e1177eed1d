"""The queue of a log: file jobs run one at a time, and writes share an fsync.

:meth:`LogQueue.add` collects data without a system call. A write job writes everything that was
collected before it starts, so that all waiting requests share one write and one fsync.

Other jobs (roll, truncate, replace a compacted segment, apply retention, write a checkpoint, close)
are entries of the same queue. Each runs after everything that was added before it, and no other job
uses the files at the same time.

If a write fails, every waiting request gets the error. The waiting jobs do not run, because they
may depend on the lost data. The log then accepts no more work until it is closed and opened again.
The journal is different: it continues after a failure (``recovers``).

If a write cannot open its files, nothing is lost, but later requests were checked against its data.
The write therefore remains in the queue and is tried again after a pause. Until it succeeds, the
log is *stalled*: the requests of this write wait, and all other work is refused.

On a slow disk, clients would split into two groups, and each fsync would serve only one of the
groups. To prevent this, a write waits briefly for new requests from the clients that were just
answered. It waits for at most half the duration of the last write.

Source: docs/spec/segments.md, sections 6 and 8.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Generic, TypeVar

from cursus.storage.disk.executor import Done, Door, Job, settle
from cursus.storage.disk.loop_affinity import is_on_loop, require_owner
from cursus.storage.errors import OpenFailedError, WriteRefusedError

Item = TypeVar("Item")
#: Called with ``None`` when the data is on disk, or with the error.
Told = Callable[[BaseException | None], None]

#: If a write takes less time than this, in seconds, the next write does not wait for clients.
_QUICK: Final = 0.0008
_LONGEST_WAIT: Final = 0.003
#: Seconds between two attempts of a stalled write.
_RETRY_SECONDS: Final = 0.25


class _Entry:
    """A job of the queue.

    If ``lasting`` is true and the job fails, the log accepts no more writes. If ``closes`` is true,
    the job also runs after a failure. ``cuts`` is the new end of the log if the job truncates it.
    """

    __slots__ = ("answer", "closes", "cuts", "job", "lasting")

    def __init__(
        self,
        job: Job,
        answer: asyncio.Future[Any],
        *,
        lasting: bool = False,
        closes: bool = False,
        cuts: int | None = None,
    ) -> None:
        self.job = job
        self.answer = answer
        self.lasting = lasting
        self.closes = closes
        self.cuts = cuts


class _Write(Generic[Item]):
    """Data that is written in one job, up to ``end``."""

    __slots__ = ("end", "items")

    def __init__(self, end: int) -> None:
        self.items: list[Item] = []
        self.end = end


class LogQueue(Generic[Item]):
    """The queue of one log, on the event loop.

    ``next`` is the end of the added data, and everything below ``durable`` is on disk. ``failure``
    is the error after which the log accepts no more writes.

    ``write`` writes a list of items, and returns when they are durable. ``unavailable`` converts
    the error of a job to the error for callers. Its second argument is ``True`` if nothing was
    written. ``between`` is called between two jobs, before callers are notified, so that the event
    loop can read the state of the files. ``confirmed`` is False if the end of the log may not be on
    disk, because the previous process may have been killed. The first write then makes it durable,
    even if the write is empty. If ``retries`` is False, a write fails instead of stalling.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        door: Door,
        write: Callable[[Sequence[Item]], Any],
        end: int,
        *,
        unavailable: Callable[[BaseException | None, bool], Exception],
        between: Callable[[], None],
        recovers: bool = False,
        confirmed: bool = True,
        retries: bool = False,
    ) -> None:
        self.next = self.durable = end
        self.failure: BaseException | None = None
        #: The reason why the log is stalled, or ``None``.
        self.stalled: OpenFailedError | None = None
        self.closed = False
        self._retries = retries
        self._loop = loop
        self._door = door
        self._write = write
        self._unavailable = unavailable
        self._between = between
        self._recovers = recovers
        self.confirmed = confirmed
        self._entries: deque[_Entry | _Write[Item]] = deque()
        self._gathering: _Write[Item] | None = None
        self._waiting: deque[tuple[int, Told]] = deque()
        self._watching: list[asyncio.Future[None]] = []
        self._busy = False
        self._cutting = False
        self._begun = 0.0
        self._held_until = 0.0
        self._expected = 0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def idle(self) -> bool:
        """True if no job is running or waiting."""
        return not self._busy and not self._entries

    def running_job(self) -> asyncio.Future[None] | None:
        """Return a future that is done when the running job ends, or ``None`` if no job runs."""
        if not self._busy:
            return None
        require_owner(self._loop, self._door)
        answer: asyncio.Future[None] = self._loop.create_future()
        self._watching.append(answer)
        return answer

    # -- requests from callers -----------------------------------------------------------

    def refuse_if_unavailable(self) -> None:
        """Raise an error if the log accepts no more writes, or none of this caller."""
        if not is_on_loop(self._loop, self._door):
            require_owner(self._loop, self._door)
        if self.failure is not None or self.closed or self._cutting:
            raise self._unavailable(self.failure, True)
        if self.stalled is not None:
            raise _again(self.stalled)

    def add(self, item: Item, count: int = 1) -> int:
        """Collect an item, advance the end by ``count``, and return the new end.

        Call :meth:`refuse_if_unavailable` first, in the same callback.
        """
        write = self._gathering
        if write is None:
            write = self._begin_write()
        write.items.append(item)
        self.next += count
        write.end = self.next
        if self._timer is not None and len(write.items) >= self._expected:
            self._stop_waiting()
            self._loop.call_soon(self._begin)
        return self.next

    def replace(self, end: int, item: Item) -> bool:
        """Replace the item for which :meth:`add` returned ``end``. Every item must have count 1.

        Returns False if it is too late, because the write or a later job has been queued.
        """
        require_owner(self._loop, self._door)
        write = self._gathering
        if write is None or end <= write.end - len(write.items):
            return False
        write.items[end - write.end - 1] = item
        return True

    def _begin_write(self) -> _Write[Item]:
        write = self._gathering = _Write(self.next)
        self._put(write)
        return write

    def when_durable(self, end: int, told: Told) -> None:
        """Call ``told`` when everything below ``end`` is on disk.

        Callbacks run in ascending order of ``end``, and never before this method returns.
        """
        if not is_on_loop(self._loop, self._door):
            require_owner(self._loop, self._door)
        if end <= self.durable and self.confirmed:
            self._loop.call_soon(told, None)
            return
        if self.failure is not None:
            self._loop.call_soon(told, self._unavailable(self.failure, False))
            return
        if end <= self.durable and self.stalled is not None:
            self._loop.call_soon(told, _again(self.stalled))
            return
        if end <= self.durable and self._gathering is None:
            self._begin_write()
        if not self._waiting or self._waiting[-1][0] <= end:
            self._waiting.append((end, told))
        else:  # a repeated request waits until earlier data is on disk
            at = len(self._waiting)
            while at and self._waiting[at - 1][0] > end:
                at -= 1
            self._waiting.insert(at, (end, told))

    async def until_durable(self, end: int) -> None:
        """Wait until everything below ``end`` is on disk. Raises an error if the write fails."""
        answer: asyncio.Future[None] = self._loop.create_future()
        self.when_durable(end, lambda error: settle(answer, None, error))
        await answer

    async def alone(self, job: Job, *, lasting: bool = False) -> Any:
        """Run a job after all work that was added earlier. No other job runs at the same time.

        If ``lasting`` is true and the job fails, the log accepts no more writes.
        """
        self.refuse_if_unavailable()
        return await self._entered(_Entry(job, self._loop.create_future(), lasting=lasting))

    async def between_jobs(self) -> None:
        """Wait until no job is running."""
        while (job := self.running_job()) is not None:
            await job

    async def cut(self, job: Job, end: int) -> None:
        """Run a job that truncates the log to ``end``. No data can be added until the job ends."""
        self.refuse_if_unavailable()
        self._cutting = True
        await self._entered(_Entry(job, self._loop.create_future(), cuts=end))

    async def close(self, job: Job) -> None:
        """Refuse new work, write everything that was added, and then run ``job``.

        ``job`` also runs after a failure. You can call this twice.
        """
        if not self.closed:
            require_owner(self._loop, self._door)
            self.closed = True
            await self._entered(_Entry(job, self._loop.create_future(), closes=True))

    async def _entered(self, entry: _Entry) -> Any:
        self._gathering = None
        self._put(entry)
        return await entry.answer

    # -- one job at a time -----------------------------------------------------------------

    def _put(self, entry: _Entry | _Write[Item]) -> None:
        self._entries.append(entry)
        if not self._busy and len(self._entries) == 1:
            self._loop.call_soon(self._begin)

    def _begin(self) -> None:
        """Start the next job, unless one is running or a write should wait for more data."""
        if self._busy or not self._entries or self._timer is not None:
            return
        entry = self._entries[0]
        if isinstance(entry, _Write):
            if self._expected > len(entry.items) and len(self._entries) == 1:
                pause = self._held_until - self._loop.time()
                if pause > 0:
                    self._timer = self._loop.call_later(pause, self._go_on)
                    return
            if entry is self._gathering:
                self._gathering = None
            self._begun = self._loop.time()
            job: Job = partial(self._write, entry.items)
            done: Done = partial(self._written, entry)
        else:
            job, done = entry.job, partial(self._ended, entry)
        self._entries.popleft()
        self._busy = True
        self._door(job, done)

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _go_on(self) -> None:
        self._stop_waiting()
        self._expected = 0
        self._begin()

    def _idle(self) -> None:
        self._busy = False
        watching, self._watching = self._watching, []
        for answer in watching:
            settle(answer, None, None)

    def _written(self, write: _Write[Item], _result: Any, error: BaseException | None) -> None:
        self._idle()
        self.stalled = None
        if isinstance(error, OpenFailedError) and self._retries and not self.closed:
            self._stall(write, error)
        elif error is not None:
            self._fail(error)
        else:
            now = self._loop.time()
            spent = now - self._begun
            self._advance(write.end)
            waiting = self._entries[0] if self._entries else None
            held = len(waiting.items) if isinstance(waiting, _Write) else 0
            self._expected = len(write.items) + held if spent > _QUICK else 0
            self._held_until = now + min(spent / 2, _LONGEST_WAIT)
        if self._entries:
            self._loop.call_soon(self._begin)

    def _stall(self, write: _Write[Item], error: OpenFailedError) -> None:
        """Keep the data for another attempt. Refuse the callers that have added none."""
        jobs = [entry for entry in self._entries if isinstance(entry, _Entry) and not entry.closes]
        for job in jobs:
            self._entries.remove(job)
            settle(job.answer, None, _again(error))
        self._cutting = False
        if write.items:  # an empty write only confirms the log, and the next reader repeats it
            self.stalled = error
            self._entries.appendleft(write)
            self._timer = self._loop.call_later(_RETRY_SECONDS, self._go_on)
        self._between()
        while self._waiting and self._waiting[0][0] <= self.durable:
            self._tell(self._waiting.popleft()[1], _again(error))

    def _advance(self, end: int) -> None:
        self.durable = end
        self.confirmed = True
        self._between()
        while self._waiting and self._waiting[0][0] <= end:
            self._tell(self._waiting.popleft()[1], None)

    def _ended(self, entry: _Entry, result: Any, error: BaseException | None) -> None:
        self._idle()
        if entry.cuts is not None:
            self._cutting = False
            if error is None:
                self.next = self.durable = entry.cuts
            elif not isinstance(error, WriteRefusedError):
                entry.lasting = True
        repeatable = self._retries and isinstance(error, OpenFailedError)
        if error is not None and entry.lasting and not repeatable:
            self._fail(error)
            error = self._unavailable(error, False)
        else:
            self._between()
        settle(entry.answer, result, error)
        if self._entries:
            self._loop.call_soon(self._begin)

    def _fail(self, error: BaseException) -> None:
        """Report the error to every waiting caller.

        Drop all waiting jobs except the one that closes the log.
        """
        if isinstance(error, OpenFailedError):
            error = error.__cause__ or error
        if self._recovers:
            self.durable = self.next
        else:
            self.failure = error
        self._between()
        self._gathering = None
        self._stop_waiting()
        waiting, self._waiting = self._waiting, deque()
        entries, self._entries = self._entries, deque()
        for entry in entries:
            if isinstance(entry, _Entry) and entry.closes:
                self._entries.append(entry)
        for _, told in waiting:
            self._tell(told, self._unavailable(error, False))
        for entry in entries:
            if isinstance(entry, _Entry) and not entry.closes:
                settle(entry.answer, None, self._unavailable(error, False))

    def _tell(self, told: Told, error: Exception | None) -> None:
        """Notify a caller. An exception in its callback must not stop the log."""
        try:
            told(error)
        except Exception as raised:
            message = "a caller of the storage raised when it was answered"
            self._loop.call_exception_handler({"message": message, "exception": raised})


def _again(error: OpenFailedError) -> OpenFailedError:
    """Copy an error. Raising the same object again and again would extend its traceback."""
    return OpenFailedError(error.code, error.message, path=error.path)
