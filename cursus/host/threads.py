"""Run file I/O of the command-line tools in threads, so that one works while another waits.

If a thread cannot start, these functions raise Python's ``RuntimeError``; see ``process_limit``.
The broker's threads are in ``cursus/storage/disk/executor.py``.
"""

from collections.abc import Callable, Collection
from concurrent.futures import FIRST_EXCEPTION, Future, ThreadPoolExecutor, wait
from threading import Event, Thread
from typing import Final

from cursus.console.progress import tick

#: Some threads compute checksums or copy while others wait for an fsync.
THREADS: Final = 4
#: With fewer files and bytes than these, threads save no time.
MANY_FILES: Final = 256
_MANY_BYTES: Final = 32 << 20
_REPORT_SECONDS: Final = 0.1


def run_in_threads(
    work: Callable[[int], object], stop: Event, report: Callable[[], object] = tick
) -> None:
    """Call ``work`` with each number below :data:`THREADS`, and call ``report`` while that runs.

    After an error or Ctrl-C, ``stop`` is set, and each call must give up soon. The first error is
    raised when all calls have ended.
    """
    with ThreadPoolExecutor(THREADS) as pool:
        try:
            pending = {pool.submit(work, number) for number in range(THREADS)}
            while pending:
                finished, pending = wait(pending, _REPORT_SECONDS, FIRST_EXCEPTION)
                for future in finished:
                    future.result()
                report()
        finally:
            stop.set()


def require_threads() -> None:
    """Fail now if :func:`run_in_threads` would lack threads, before work that must not fail."""
    all_started = Event()
    run_in_threads(lambda _: all_started.wait(), all_started, report=all_started.set)


def for_each_file[Item](
    work: Callable[[Item], object],
    files: Collection[Item],
    size: int = 0,
    stop: Event | None = None,
) -> None:
    """Call ``work`` for each of ``files``, in any order. ``size`` is the number of their bytes.

    After an error or Ctrl-C, no call begins, and ``stop`` is set so that a long call can give up.
    """
    if len(files) < MANY_FILES and size < _MANY_BYTES:
        for item in files:
            work(item)
        return
    waiting, stop = iter(list(files)), stop or Event()

    def work_through_files(_number: int) -> None:
        for item in waiting:  # the threads share this iterator, so each file is taken once
            if stop.is_set():
                return
            work(item)

    run_in_threads(work_through_files, stop)


def call_in_background[Result](work: Callable[[], Result]) -> Future[Result]:
    """Call ``work`` in a thread that does not delay the exit, as those of a pool would."""
    future: Future[Result] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future
