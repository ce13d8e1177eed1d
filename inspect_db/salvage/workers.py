"""Save the partitions of a large directory on several cores.

The workers are forked, so they share the open directory and its startup plan with the parent.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import FIRST_EXCEPTION, wait
from typing import Any, Final

from cursus.evidence.forked_scan import MIN_SHARE, usable_processes
from cursus.evidence.progress import stage
from cursus.formats.salvage_report import Salvaged
from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.failure import Failure

#: Receives the number of bytes of logs that are done, and their total number.
Progress = Callable[[int, int], None]
#: Saves a partition, and passes the size of each part that it has finished to a function.
Save = Callable[[PartitionKey, Callable[[int], None]], Salvaged]
_LOOK_SECONDS: Final = 0.1
_inherited: tuple[Save, Any, Any]


def save_all(save: Save, sizes: Mapping[PartitionKey, int], progress: Progress) -> list[Salvaged]:
    """Save each partition of ``sizes``. The result has the same order."""
    total = sum(sizes.values())
    processes = min(usable_processes(), len(sizes), total // MIN_SHARE)
    done = 0

    def reached(size: int) -> None:
        nonlocal done
        done = size
        progress(done, total)

    with stage("saving", total, lambda: done):
        if processes > 1:
            return _in_workers(save, sizes, reached, processes)
        return [save(key, lambda size: reached(done + size)) for key in sizes]


def _in_workers(
    save: Save, sizes: Mapping[PartitionKey, int], reached: Callable[[int], None], processes: int
) -> list[Salvaged]:
    import multiprocessing
    from concurrent.futures.process import BrokenProcessPool, ProcessPoolExecutor

    context = multiprocessing.get_context("fork")
    # A killed worker would keep a lock for ever, so each partition has a counter of its own.
    done, stop = context.RawArray("q", len(sizes)), context.RawValue("b")
    with ProcessPoolExecutor(processes, context, _begin, (save, done, stop)) as pool:
        try:
            largest_first = sorted(enumerate(sizes), key=lambda item: -sizes[item[1]])
            jobs = {key: pool.submit(_work, key, slot) for slot, key in largest_first}
            waiting = set(jobs.values())
            while waiting:
                finished, waiting = wait(waiting, _LOOK_SECONDS, FIRST_EXCEPTION)
                for job in finished:
                    job.result()
                reached(sum(done))
            return [jobs[key].result() for key in sizes]
        except BrokenProcessPool:
            raise Failure("a worker was killed, perhaps for lack of memory; save again") from None
        finally:
            stop.value = 1
            pool.shutdown(cancel_futures=True)


def _begin(save: Save, done: Any, stop: Any) -> None:
    import multiprocessing

    global _inherited  # noqa: PLW0603
    _inherited = save, done, stop
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent sets ``stop``
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # its handler would remove an unpacked archive
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

    def end_with_parent() -> None:
        if parent := multiprocessing.parent_process():
            parent.join()
            os._exit(1)

    threading.Thread(target=end_with_parent, daemon=True).start()


def _work(key: PartitionKey, slot: int) -> Salvaged:
    save, done, stop = _inherited

    def advance(size: int) -> None:
        done[slot] += size
        if stop.value:
            raise Failure("the salvage has stopped")

    try:
        return save(key, advance)
    except OSError as error:  # our subclasses cannot be sent to the parent
        raise OSError(error.errno, error.strerror or str(error), error.filename) from None
