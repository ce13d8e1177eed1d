"""Run the tasks of ``inspect-db fleet`` (one per source) in child processes.

A crash or a hung disk then affects only the status line of that one source.

A child is used again for the next task, because starting Python takes longer than most verdicts.
On a cluster, each thread of a Dask worker calls :func:`examine_in_child`.
"""

import signal
import sys
from collections.abc import Generator, Sequence
from contextlib import suppress
from typing import Final

from cursus.evidence.gc_tuning import collect_rarely
from cursus.host.pool import Pool, serve
from cursus.host.process_limit import describe_start_error
from cursus.host.processes import connect_to_parent
from inspect_db.fleet.board import StatusLine, Task, examine, make_unreadable_line

#: Seconds that a child has to remove its temporary files.
_GRACE_SECONDS: Final = 5

#: The pools of :func:`examine_in_child` that no thread is using.
_idle_pools: Final[list[Pool[Task, StatusLine]]] = []


def run_locally(tasks: Sequence[Task], jobs: int, timeout: float) -> Generator[StatusLine]:
    """Run the tasks, and yield each line when it is ready. ``timeout`` is in seconds per task.

    If the system starts fewer than ``jobs`` children, those do all the work.
    """
    with Pool[Task, StatusLine](grace=_GRACE_SECONDS) as pool:
        yield from _run_tasks(pool, tasks, jobs, timeout)


def examine_in_child(task: Task, timeout: float) -> StatusLine:
    """Run one task in a child process. Every failure becomes a line."""
    try:
        pool = _idle_pools.pop()
    except IndexError:
        pool = Pool(grace=_GRACE_SECONDS)
    try:
        pool.collect(seconds=0)  # forgets a child that has ended while it was idle
        (line,) = _run_tasks(pool, [task], 1, timeout)
    except BaseException:
        pool.close()
        raise
    _idle_pools.append(pool)
    return line


def end_idle_children() -> None:
    """Terminate the children that are waiting for a task."""
    with suppress(IndexError):  # another thread can take the last one
        while True:
            _idle_pools.pop().close()


def _run_tasks(
    pool: Pool[Task, StatusLine], tasks: Sequence[Task], jobs: int, timeout: float
) -> Generator[StatusLine]:
    """Yield a line for each task. A new child replaces each one that crashes or hangs."""
    for task in tasks:
        pool.submit(task)
    while unfinished := pool.count_unfinished():
        try:
            while len(pool.workers) < min(jobs, unfinished):
                pool.spawn(__name__, "main")
        except OSError as error:
            if not pool.workers and (job := pool.take_back()):
                reason = f"no process could be started: {describe_start_error(error)}"
                yield make_unreadable_line(job.task, reason)
                continue
        for job in pool.collect():
            if job.error is None:
                yield job.result()
            else:
                yield make_unreadable_line(job.task, f"the process that read it {job.error}")
        for job in pool.end_late_workers(timeout):
            reason = f"no answer within {timeout:g} s; --timeout sets this limit"
            yield make_unreadable_line(job.task, reason)


def main() -> None:
    """The main function of a child: run the parent's tasks, and send the lines back."""

    def terminate(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a second one would interrupt the cleanup
        sys.exit(128 + signal.SIGTERM)

    def work(task: Task, _advance: object) -> StatusLine:
        return examine(task)

    collect_rarely()
    signal.signal(signal.SIGTERM, terminate)
    serve(work, connect_to_parent(_GRACE_SECONDS))
    terminate()
