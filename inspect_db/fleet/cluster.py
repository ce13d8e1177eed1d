"""Send the tasks of ``inspect-db fleet`` (one per source) to the workers of a Dask scheduler.

If a worker dies, the scheduler gives its tasks to another one. A task can be repeated, because a
second export of a broker replaces the first.
"""

import logging
import time
from collections.abc import Generator, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Final

import distributed

from inspect_db.failure import Failure
from inspect_db.fleet.board import StatusLine, Task, make_unreadable_line
from inspect_db.fleet.processes import end_idle_children, examine_in_child

#: Seconds to wait for the scheduler, and for a worker while the scheduler has none.
CONNECT_SECONDS: Final = 10
WITHOUT_WORKERS_SECONDS: Final = 60


def run_on_cluster(tasks: Sequence[Task], address: str, timeout: float) -> Generator[StatusLine]:
    """Run the tasks, and yield the status line of each when it is ready.

    Raises :class:`Failure` before the first line if the scheduler cannot be reached.
    """
    logging.getLogger("distributed").setLevel(logging.CRITICAL)  # the lines report all failures
    connect: Any = distributed.Client
    try:
        client = connect(address, timeout=CONNECT_SECONDS, set_as_default=False)
    except (OSError, ValueError, RuntimeError, TypeError) as error:
        raise Failure(f"no Dask scheduler answers at {address}: {error}") from None
    try:
        completed: SimpleQueue[Any] = SimpleQueue()
        pending = {
            client.submit(examine_in_child, task, timeout, pure=False): task for task in tasks
        }
        for future in pending:
            future.add_done_callback(completed.put)
        worker_last_seen = time.monotonic()
        while pending and time.monotonic() - worker_last_seen < WITHOUT_WORKERS_SECONDS:
            try:
                future = completed.get(timeout=1)
            except Empty:
                if _has_workers(client):
                    worker_last_seen = time.monotonic()
                continue
            try:
                # If the worker has died with the result, this waits until another one has it.
                line = future.result(timeout=1)
            except TimeoutError:
                future.add_done_callback(completed.put)
                continue
            except Exception as error:
                line = make_unreadable_line(
                    pending[future], f"Dask failed: {type(error).__name__}: {error}"
                )
            del pending[future]
            future.release()
            worker_last_seen = time.monotonic()
            yield line
        for task in pending.values():
            yield make_unreadable_line(
                task, f"the scheduler had no worker for {WITHOUT_WORKERS_SECONDS} s"
            )
        with suppress(Exception):  # the results are complete
            client.run(end_idle_children, on_error="ignore", callback_timeout=CONNECT_SECONDS)
    finally:
        client.close()


def _has_workers(client: Any) -> bool:
    try:
        return bool(client.nthreads())
    except Exception:  # the client reconnects, or cancels all tasks
        return False
