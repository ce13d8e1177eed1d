"""Send tasks to the workers of a Dask scheduler.

If a worker dies, the scheduler gives its tasks to another one. A task can be repeated, because a
second export of a broker replaces the first.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Generator, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Final

import distributed

from inspect_db.failure import Failure
from inspect_db.fleet.board import Line, Task, unreadable
from inspect_db.fleet.processes import attempt, end_idle

#: Seconds to wait for the scheduler, and for a worker while the scheduler has none.
CONNECT: Final = 10
WITHOUT_WORKERS: Final = 60


def on_cluster(tasks: Sequence[Task], address: str, timeout: float) -> Generator[Line, None, None]:
    """Yield the line of each task when it is ready. Raises :class:`Failure` before the first."""
    logging.getLogger("distributed").setLevel(logging.CRITICAL)  # the lines report all failures
    connect: Any = distributed.Client
    try:
        client = connect(address, timeout=CONNECT, set_as_default=False)
    except (OSError, ValueError, RuntimeError, TypeError) as error:
        raise Failure(f"no Dask scheduler answers at {address}: {error}") from None
    try:
        done: SimpleQueue[Any] = SimpleQueue()
        waiting = {client.submit(attempt, task, timeout, pure=False): task for task in tasks}
        for future in waiting:
            future.add_done_callback(done.put)
        staffed = time.monotonic()
        while waiting and time.monotonic() - staffed < WITHOUT_WORKERS:
            try:
                future = done.get(timeout=1)
            except Empty:
                if _has_workers(client):
                    staffed = time.monotonic()
                continue
            try:
                # If the worker has died with the result, this waits until another one has it.
                line = future.result(timeout=1)
            except TimeoutError:
                future.add_done_callback(done.put)
                continue
            except Exception as error:
                line = unreadable(waiting[future], f"Dask failed: {type(error).__name__}: {error}")
            del waiting[future]
            future.release()
            staffed = time.monotonic()
            yield line
        for task in waiting.values():
            yield unreadable(task, f"the scheduler had no worker for {WITHOUT_WORKERS} s")
        with suppress(Exception):  # the answers are complete
            client.run(end_idle, on_error="ignore", callback_timeout=CONNECT)
    finally:
        client.close()


def _has_workers(client: Any) -> bool:
    try:
        return bool(client.nthreads())
    except Exception:  # the client reconnects, or cancels all tasks
        return False
