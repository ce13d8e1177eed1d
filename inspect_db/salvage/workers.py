"""Save the partitions of a large directory on several cores.

The workers are forked, so they share the open directory and its startup plan with the parent. Each
needs only a pair of sockets: no shared memory, no semaphore and no thread. If no worker can be
started, the parent does the work.
"""

from __future__ import annotations

import os
import signal
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final, NoReturn

from cursus.console.progress import stage, tick
from cursus.evidence.collector import return_freed_memory
from cursus.evidence.forked_scan import end_child, usable_processes
from cursus.formats.salvage_report import Salvaged
from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.failure import Failure

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

#: Receives the number of bytes of logs that are done, and their total number.
Progress = Callable[[int, int], None]
#: Saves a partition, and passes the size of each part that it has finished to a function.
Save = Callable[[PartitionKey, Callable[[int], None]], Salvaged]
#: Minimum number of bytes for each worker. Saving a byte takes much longer than scanning it.
MIN_SHARE: Final = 8 << 20
_LOOK_SECONDS: Final = 0.1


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
        if processes > 1 and (workers := _start(save, processes, stack)):
            return _in_workers(workers, sizes, advance)
        return [save(key, advance) for key in sizes]


def _start(save: Save, processes: int, stack: ExitStack) -> list[Connection]:
    """Start as many of the workers as the system allows. None outlives ``stack``."""
    workers: list[Connection] = []
    return_freed_memory()  # the parent now only waits, and would keep the buffers of its check
    with suppress(OSError, ImportError):
        from multiprocessing.connection import Pipe

        for _ in range(processes):
            ours, theirs = Pipe()
            stack.enter_context(ours)
            with theirs:
                if not (child := os.fork()):
                    _work(save, theirs, [*workers, ours])
            stack.callback(end_child, child)
            workers.append(ours)
    return workers


def _in_workers(
    workers: list[Connection], sizes: Mapping[PartitionKey, int], advance: Callable[[int], None]
) -> list[Salvaged]:
    from multiprocessing.connection import wait

    waiting = sorted(sizes, key=sizes.__getitem__)  # the largest is taken first
    idle, saved = list(workers), {}
    busy: dict[Connection, PartitionKey] = {}
    while waiting or busy:
        try:
            while idle and waiting:
                worker = idle.pop()
                busy[worker] = waiting.pop()
                worker.send(busy[worker])
            ready = wait(list(busy))
            worker = next(it for it in busy if it in ready)
            size, result = worker.recv()
        except (EOFError, OSError):
            raise Failure("a worker was killed, perhaps for lack of memory; save again") from None
        if isinstance(result, Exception):
            raise result
        advance(size)
        if result is not None:
            saved[busy.pop(worker)] = result
            idle.append(worker)
    return [saved[key] for key in sizes]


def _work(save: Save, parent: Connection, inherited: list[Connection]) -> NoReturn:
    """Answer each key with pairs: the bytes that were done meanwhile, and at last the result."""
    unsent, sent_at = 0, time.monotonic()

    def tell(result: Salvaged | Exception | None) -> None:
        nonlocal unsent, sent_at
        parent.send((unsent, result))
        unsent, sent_at = 0, time.monotonic()

    def advance(size: int) -> None:
        nonlocal unsent
        unsent += size
        if time.monotonic() - sent_at > _LOOK_SECONDS:
            tell(None)

    try:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends this process
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # its handler removes an unpacked archive
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        for connection in inherited:
            connection.close()  # if the parent is killed, the next message then fails
        while True:
            tell(save(parent.recv(), advance))
    except OSError as error:  # our subclasses cannot be sent to the parent
        tell(OSError(error.errno, error.strerror or str(error), error.filename))
    except Exception as error:
        error.add_note(traceback.format_exc())
        tell(error)
    finally:
        os._exit(0)
