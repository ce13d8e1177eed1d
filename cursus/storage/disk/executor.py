"""Run file jobs that may block, and return their results to the event loop.

A *job* is a function without arguments that works on files. An *executor* takes a job and a
callback for its result. The broker's executor runs jobs in a pool of threads, and callbacks on the
event loop. For scripts, the job runs immediately on the caller's thread. In simulations, jobs take
virtual time.

The owner of a file starts one job at a time, so jobs need no locks (``write_queue``).

Source: docs/design.md, principle 12.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from threading import Lock, Thread, current_thread
from typing import Any, Final, Protocol

from cursus.storage.disk.loop_affinity import require_engine_loop

#: Number of threads that wait for disks. Each file has at most one fsync in progress.
WORKERS: Final = 16
#: A worker thread older than this many seconds ends instead of waiting for the next job. glibc
#: keeps some freed blocks for each thread until it ends. They split the free parts of the heap,
#: which would grow for hours.
_MAX_THREAD_AGE_SECONDS: Final = 10

Job = Callable[[], Any]
#: Called on the event loop with the result of a job, or with its error.
DoneCallback = Callable[[Any, BaseException | None], None]


class Executor(Protocol):
    """Runs a job, then calls ``done`` on the event loop."""

    def __call__(self, job: Job, done: DoneCallback) -> None: ...


def inline_executor(job: Job, done: DoneCallback) -> None:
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


class ThreadExecutor:
    """Runs jobs in at most ``workers`` threads, and callbacks on ``loop``.

    A job goes to the thread that became idle last, and wakes no other thread. The threads of
    a ``ThreadPoolExecutor`` take turns and compete for the interpreter lock, which delays a client
    that waits for each response.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, workers: int = WORKERS) -> None:
        self._loop = loop
        self._max_workers = workers
        self._threads: list[Thread] = []
        self._lock = Lock()
        self._jobs: deque[tuple[Job, DoneCallback]] = deque()
        #: The locks on which the idle threads wait.
        self._idle: list[Lock] = []
        self._closed = False

    def __call__(self, job: Job, done: DoneCallback) -> None:
        with self._lock:
            if self._closed:
                raise RuntimeError("the door is closed")
            if not self._idle and len(self._threads) < self._max_workers:
                self._start_thread()
            self._jobs.append((job, done))
            if self._idle:
                self._idle.pop().release()

    def _start_thread(self) -> None:
        # An executor that was not closed must not keep the program from ending.
        thread = Thread(target=self._run_worker, name="storage", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the system permits no more threads, so the job waits for a busy one
            if not self._threads:
                raise
        else:
            self._threads.append(thread)

    def _run_worker(self) -> None:
        """Run jobs in a worker thread, until the executor closes or the thread is too old."""
        wakeup = Lock()
        retire_at = time.monotonic() + _MAX_THREAD_AGE_SECONDS
        wakeup.acquire()
        while True:
            with self._lock:
                next_job = self._jobs.popleft() if self._jobs else None
                if next_job is None:
                    if self._closed:
                        return
                    if time.monotonic() >= retire_at and len(self._threads) > 1:
                        self._threads.remove(current_thread())
                        return
                    self._idle.append(wakeup)
            if next_job is None:
                wakeup.acquire()
            else:
                self._run(*next_job)

    def _run(self, job: Job, done: DoneCallback) -> None:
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
        with self._lock:
            self._closed = True
            while self._idle:
                self._idle.pop().release()
        for thread in self._threads:
            thread.join()


async def run_job(executor: Executor, loop: asyncio.AbstractEventLoop, job: Job) -> Any:
    """Run a job in an executor, and return its result."""
    require_engine_loop(loop, executor)
    future: asyncio.Future[Any] = loop.create_future()
    executor(job, lambda result, error: resolve_future(future, result, error))
    return await future


async def await_shielded[T](task: asyncio.Future[T]) -> T:
    """Wait for a task that continues if the caller is cancelled. Its error is then ignored."""
    # Retrieve the exception, so that asyncio does not log it as never retrieved.
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return await asyncio.shield(task)


def resolve_future(future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
    """Set the result or the error of a future, unless the future was cancelled."""
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
