"""Run file I/O of the command-line tools in threads, so that one works while another waits.

If the account has reached its process limit, no thread starts, and the caller does the work itself.
The broker's threads are in ``cursus/storage/disk/executor.py``.
"""

from collections import deque
from collections.abc import Callable, Collection
from concurrent.futures import Executor, Future
from functools import partial
from queue import SimpleQueue
from threading import Event, Thread
from typing import Any, Final

_EXTRA_THREADS: Final = 3
#: With fewer files and bytes than these, the caller does all the work itself, in order.
MANY_FILES: Final = 256
_MANY_BYTES: Final = 32 << 20


def start_thread(work: Callable[[], object]) -> Thread | None:
    """Call ``work`` in a new thread. Return ``None`` if the system permits no more threads."""
    thread = Thread(target=work, daemon=True)
    try:
        thread.start()
    except RuntimeError:
        return None
    return thread


class FileThreads(Executor):
    """A pool of up to ``max_threads`` threads, for one caller, as far as the system permits.

    Without any, :meth:`submit` does the work, and raises its error. A ``ThreadPoolExecutor`` would
    fail as soon as one thread cannot start, and might still run the job.
    """

    def __init__(self, max_threads: int) -> None:
        self._max_threads = max_threads
        self._threads: list[Thread] = []
        self._jobs: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._cancelled = False

    def submit[Result, **Arguments](
        self,
        work: Callable[Arguments, Result],
        /,
        *arguments: Arguments.args,
        **options: Arguments.kwargs,
    ) -> Future[Result]:
        """Begin to call ``work``."""
        if len(self._threads) < self._max_threads and (thread := start_thread(self._run_jobs)):
            self._threads.append(thread)
        future: Future[Result] = Future()
        if self._threads:
            self._jobs.put((future, partial(work, *arguments, **options)))
        else:
            future.set_result(work(*arguments, **options))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the threads after the last job, or after those that have begun."""
        self._cancelled |= cancel_futures
        self._jobs.put(None)  # tells a thread to end
        if wait:
            for thread in self._threads:
                thread.join()

    def _run_jobs(self) -> None:
        for future, work in iter(self._jobs.get, None):
            if self._cancelled:
                future.cancel()
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(work())
                except BaseException as error:
                    future.set_exception(error)
        self._jobs.put(None)  # for the next thread


async def call_in_thread[Result](work: Callable[..., Result], *arguments: object) -> Result:
    """Like ``asyncio.to_thread``, but the event loop waits for ``work`` if no thread can start."""
    import asyncio

    threads = FileThreads(1)
    try:
        return await asyncio.wrap_future(threads.submit(work, *arguments))
    finally:
        threads.shutdown(wait=False)


def for_each_file[Item](
    work: Callable[[Item], object],
    files: Collection[Item],
    size: int = 0,
    stop: Event | None = None,
) -> None:
    """Call ``work`` for each of ``files``, in any order. ``size`` is the number of their bytes.

    After an error or Ctrl-C, no call begins, and ``stop`` is set so that a long call can give up.
    The first error is raised when all calls have ended.
    """
    waiting, stop = deque(files), stop or Event()
    errors: list[BaseException] = []

    def work_through_queue() -> None:
        try:
            while not stop.is_set():
                try:
                    item = waiting.popleft()
                except IndexError:
                    return
                work(item)
        except BaseException as error:
            errors.append(error)
            stop.set()

    threads: list[Thread] = []
    try:
        if len(files) >= MANY_FILES or size >= _MANY_BYTES:
            while len(threads) < _EXTRA_THREADS and (thread := start_thread(work_through_queue)):
                threads.append(thread)
        work_through_queue()
        for thread in threads:
            thread.join()
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    if errors:
        raise errors[0]
