"""Run file jobs that may block, and return their results to the event loop.

A door is a function that takes a job (a function that works on files) and a callback. The broker's
door runs jobs in a pool of threads, and callbacks on the event loop. For scripts, the job runs
immediately on the caller's thread. In simulations, jobs take virtual time.

The owner of a file starts one job at a time, so jobs need no locks (``log_queue``).

Source: docs/design.md, principle 12.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from threading import Lock, Thread, current_thread
from typing import Any, Final, Protocol, TypeVar

from cursus.storage.disk.loop_affinity import require_owner

T = TypeVar("T")
#: Number of threads that wait for disks. Each file has at most one fsync in progress.
WORKERS: Final = 16
#: A thread that is older ends instead of waiting for the next job. glibc keeps some freed blocks
#: for each thread until it ends. They split the free parts of the heap, which would grow for hours.
_LIFE_SECONDS: Final = 10

Job = Callable[[], Any]
#: Called on the event loop with the result of a job, or with its error.
Done = Callable[[Any, BaseException | None], None]


class Door(Protocol):
    """Runs a job, then calls ``done`` on the event loop."""

    def __call__(self, job: Job, done: Done) -> None: ...


def inline_door(job: Job, done: Done) -> None:
    """Run the job immediately, on the caller's thread.

    ``done`` gets any exception. ``KeyboardInterrupt`` and similar exceptions are also raised.
    """
    try:
        result = job()
    except Exception as error:
        done(None, error)
    except BaseException as error:
        done(None, error)
        raise
    else:
        done(result, None)


class ThreadDoor:
    """Runs jobs in at most ``workers`` threads, and callbacks on ``loop``.

    A job goes to the thread that became idle last, and wakes no other thread. The threads of
    a ``ThreadPoolExecutor`` take turns and compete for the interpreter lock, which delays a client
    that waits for each answer.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, workers: int = WORKERS) -> None:
        self._loop = loop
        self._most = workers
        self._threads: list[Thread] = []
        self._guard = Lock()
        self._jobs: deque[tuple[Job, Done]] = deque()
        #: The locks on which the idle threads wait.
        self._idle: list[Lock] = []
        self._closed = False

    def __call__(self, job: Job, done: Done) -> None:
        with self._guard:
            if self._closed:
                raise RuntimeError("the door is closed")
            if not self._idle and len(self._threads) < self._most:
                self._start_thread()
            self._jobs.append((job, done))
            if self._idle:
                self._idle.pop().release()

    def _start_thread(self) -> None:
        # A door that was not closed must not keep the program from ending.
        thread = Thread(target=self._work, name="storage", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the system permits no more threads, so the job waits for a busy one
            if not self._threads:
                raise
        else:
            self._threads.append(thread)

    def _work(self) -> None:
        wake, old_at = Lock(), time.monotonic() + _LIFE_SECONDS
        wake.acquire()
        while True:
            with self._guard:
                found = self._jobs.popleft() if self._jobs else None
                if found is None:
                    if self._closed:
                        return
                    if time.monotonic() >= old_at and len(self._threads) > 1:
                        self._threads.remove(current_thread())
                        return
                    self._idle.append(wake)
            if found is None:
                wake.acquire()
            else:
                self._run(*found)

    def _run(self, job: Job, done: Done) -> None:
        result, failure = None, None
        try:
            result = job()
        except BaseException as error:
            failure = error
        try:
            self._loop.call_soon_threadsafe(done, result, failure)
        except RuntimeError:  # the loop is closed, so nobody waits for the result
            return

    def close(self) -> None:
        """Wait for all submitted jobs, then stop the threads."""
        with self._guard:
            self._closed = True
            while self._idle:
                self._idle.pop().release()
        for thread in self._threads:
            thread.join()


async def through(door: Door, loop: asyncio.AbstractEventLoop, job: Job) -> Any:
    """Run a job through a door, and return its result."""
    require_owner(loop, door)
    answer: asyncio.Future[Any] = loop.create_future()
    door(job, lambda result, error: settle(answer, result, error))
    return await answer


async def unaffected(task: asyncio.Future[T]) -> T:
    """Wait for a task that continues if the caller is cancelled. Its error is then ignored."""
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return await asyncio.shield(task)


def settle(answer: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
    """Set the result or the error of a future, unless the future was cancelled."""
    if answer.done():
        return
    if error is None:
        answer.set_result(result)
    else:
        answer.set_exception(error)
