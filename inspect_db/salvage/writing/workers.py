"""Save the partitions of a large directory on several cores. ``directory`` calls this.

The workers are forked, so they share the open directory and its startup plan with the parent. Each
needs only two pipes: no shared memory, no semaphore and no thread. If no worker can be
started, the parent does the work.
"""

import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final

from cursus.console.progress import stage, tick
from cursus.evidence.gc_tuning import return_freed_memory
from cursus.formats.recovery.salvage_report import Salvaged
from cursus.host.processes import Channel, Child, fork_child, usable_processes, wait_for_messages
from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.failure import Failure

#: Receives the number of bytes of logs that are done, and their total number.
Progress = Callable[[int, int], None]
#: Saves a partition, and passes the size of each part that it has finished to a function.
Save = Callable[[PartitionKey, Callable[[int], None]], Salvaged]
#: Minimum number of bytes for each worker. Saving a byte takes much longer than scanning it.
MIN_SHARE: Final = 8 << 20
_PROGRESS_SECONDS: Final = 0.1


def save_all(save: Save, sizes: Mapping[PartitionKey, int], progress: Progress) -> list[Salvaged]:
    """Save each partition of ``sizes``. The result has the same order."""
    total = sum(sizes.values())
    processes = min(usable_processes(), len(sizes), total // MIN_SHARE)
    done = 0

    def advance(size: int) -> None:
        nonlocal done
        done += size
        progress(done, total)
        tick()

    with stage("saving", total, lambda: done), ExitStack() as stack:
        if processes > 1 and (workers := _start_workers(save, processes, stack)):
            return _save_in_workers(workers, sizes, advance)
        return [save(key, advance) for key in sizes]


def _start_workers(save: Save, processes: int, stack: ExitStack) -> list[Child]:
    """Start as many of the workers as the system allows. None outlives ``stack``."""
    workers: list[Child] = []
    return_freed_memory()  # the parent now only waits, and would keep the buffers of its check
    with suppress(OSError):
        while len(workers) < processes:
            workers.append(fork_child(partial(_run_worker, save), stack))
    return workers


def _save_in_workers(
    workers: list[Child], sizes: Mapping[PartitionKey, int], advance: Callable[[int], None]
) -> list[Salvaged]:
    """Give each idle worker the largest waiting partition, and collect the results."""
    waiting = sorted(sizes, key=sizes.__getitem__)  # the largest is taken first
    idle = list(workers)
    saved = {}
    busy: dict[Child, PartitionKey] = {}
    while waiting or busy:
        while idle and waiting:
            worker = idle.pop()
            busy[worker] = waiting.pop()
            worker.send(busy[worker])
        worker = wait_for_messages(busy)[0]
        try:
            size, result = worker.receive()
        except EOFError:
            raise Failure("a worker was killed, perhaps for lack of memory; save again") from None
        if isinstance(result, Exception):
            raise result
        advance(size)
        if result is not None:
            saved[busy.pop(worker)] = result
            idle.append(worker)
    return [saved[key] for key in sizes]


def _run_worker(save: Save, parent: Channel) -> None:
    """Run a worker: save each partition that the parent sends.

    It replies with pairs of the bytes done since the last reply, and the result or ``None``.
    """
    unsent = 0
    sent_at = time.monotonic()

    def report(result: Salvaged | Exception | None) -> None:
        nonlocal unsent, sent_at
        parent.send((unsent, result))
        unsent = 0
        sent_at = time.monotonic()

    def advance(size: int) -> None:
        nonlocal unsent
        unsent += size
        if time.monotonic() - sent_at > _PROGRESS_SECONDS:
            report(None)

    try:
        while True:
            report(save(parent.receive(), advance))
    except OSError as error:  # our subclasses cannot be sent to the parent
        report(OSError(error.errno, error.strerror or str(error), error.filename))
    except Exception as error:
        error.add_note(traceback.format_exc())
        report(error)
