"""Distribute tasks over worker processes. Scans, builds, salvages and fleets all use this pool.

The caller adds workers, submits tasks and collects the finished jobs. Each worker runs
:func:`serve`, which does its tasks in order. Nothing happens between two calls, because the pool
has no thread.

``ProcessPoolExecutor`` does not fit. Its threads forbid any further fork, and its new interpreters
run the caller's main module again. One crash fails the tasks of all its workers, it cannot end a
single one that hangs, and they outlive a killed parent.
"""

import pickle
import time
import traceback
from collections import deque
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, Self

from cursus.console import progress
from cursus.host.processes import (
    Channel,
    Child,
    end_children,
    fork_child,
    start_child,
    wait_for_messages,
)

#: Does a task in a worker. It may pass each amount that it has finished to its second argument.
type Work[Task, Result] = Callable[[Task, Callable[[int], None]], Result]

#: With more jobs for one worker, their tasks could fill its pipe, and the parent would wait.
_MAX_JOBS_PER_WORKER: Final = 256
_PROGRESS_SECONDS: Final = 0.1


class WorkerLostError(Exception):
    """A worker has ended before its job. The text continues the words "the process"."""


@dataclass(eq=False, slots=True)
class Job[Task, Result]:
    """A submitted task, and later its result or its error."""

    task: Task
    cost: int
    #: The monotonic time at which a worker was given the task.
    sent_at: float = 0
    is_done: bool = False
    error: Exception | None = None
    value: Any = None

    def result(self) -> Result:
        """Return the result of a finished job, or raise its error."""
        if self.error is not None:
            raise self.error
        result: Result = self.value
        return result


class _Reply(NamedTuple):
    """The amount that a worker has finished since its last reply, and perhaps its oldest job."""

    amount: int
    is_done: bool = False
    value: Any = None
    error: Exception | None = None


class Pool[Task, Result]:
    """Workers, and the jobs that wait for them. No worker outlives :meth:`close`.

    A worker is given jobs in advance until their costs reach ``backlog``. ``on_progress`` receives
    the amounts that the workers report. A spawned worker has ``grace`` seconds to clean up after
    SIGTERM.
    """

    def __init__(
        self,
        *,
        backlog: float = 1,
        on_progress: Callable[[int], None] = lambda _: None,
        grace: float = 0,
    ) -> None:
        self._backlog, self._on_progress, self._grace = backlog, on_progress, grace
        self._waiting: deque[Job[Task, Result]] = deque()
        #: The unfinished jobs of each worker, with the oldest first.
        self._jobs: dict[Child, deque[Job[Task, Result]]] = {}
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def workers(self) -> Collection[Child]:
        """The workers that are not known to have ended."""
        return self._jobs.keys()

    def fork(self, work: Work[Task, Result]) -> None:
        """Add a copy of this process as a worker. Raises ``OSError``."""
        self._jobs[fork_child(partial(serve, work), self._cleanup)] = deque()

    def spawn(self, module: str, function: str) -> Child:
        """Add a new interpreter, whose ``function`` must call :func:`serve`. Raises ``OSError``."""
        worker = start_child(module, function)
        self._cleanup.callback(worker.end)
        self._jobs[worker] = deque()
        return worker

    def submit(self, task: Task, cost: int = 1) -> Job[Task, Result]:
        """Queue a task. The workers are given the tasks in this order."""
        job: Job[Task, Result] = Job(task, cost)
        self._waiting.append(job)
        self._hand_out_jobs()
        return job

    def take_back(self) -> Job[Task, Result] | None:
        """Remove the job that was submitted last, unless the workers have all jobs already."""
        return self._waiting.pop() if self._waiting else None

    def count_unfinished(self) -> int:
        """Count the jobs that are waiting or with a worker."""
        return len(self._waiting) + sum(map(len, self._jobs.values()))

    def collect(self, seconds: float | None = None) -> list[Job[Task, Result]]:
        """Return the jobs that finish now. By default, wait until the progress bar is due."""
        return self._receive(list(self._jobs), seconds)

    def wait_for(self, job: Job[Task, Result]) -> None:
        """Wait until ``job`` is done, or no worker is left.

        Only its worker is heard, so that the results of a faster one do not pile up in memory.
        """
        while self._jobs and not job.is_done:
            holders = [worker for worker, jobs in self._jobs.items() if job in jobs]
            self._receive(holders or list(self._jobs), None)

    def end_late_workers(self, seconds: float) -> list[Job[Task, Result]]:
        """End the workers that have had a job for ``seconds``, and return their jobs."""
        limit = time.monotonic() - seconds
        late = [worker for worker, jobs in self._jobs.items() if jobs and jobs[0].sent_at <= limit]
        end_children(late, self._grace)
        return [job for worker in late for job in self._drop(worker, "has timed out")]

    def close(self) -> None:
        """End all workers, whether or not they are busy."""
        with self._cleanup:
            if self._grace:
                end_children(self.workers, self._grace)

    def _hand_out_jobs(self) -> None:
        while self._waiting:
            loads = {
                worker: sum(job.cost for job in jobs)
                for worker, jobs in self._jobs.items()
                if len(jobs) < _MAX_JOBS_PER_WORKER
            }
            worker = min(loads, key=loads.__getitem__, default=None)
            if worker is None or loads[worker] >= self._backlog:
                return
            job = self._waiting.popleft()
            job.sent_at = time.monotonic()
            self._jobs[worker].append(job)
            worker.send(job.task)

    def _receive(self, workers: list[Child], seconds: float | None) -> list[Job[Task, Result]]:
        """Read one reply from each worker that has sent one, and return the finished jobs."""
        self._hand_out_jobs()  # to new workers
        finished: list[Job[Task, Result]] = []
        for worker in wait_for_messages(workers, progress.INTERVAL if seconds is None else seconds):
            try:
                reply: _Reply = worker.receive()
            except EOFError as exit_reason:
                finished += self._drop(worker, str(exit_reason))
                continue
            if reply.is_done:
                job = self._jobs[worker].popleft()
                job.is_done, job.value, job.error = True, reply.value, reply.error
                finished.append(job)
                self._hand_out_jobs()
            self._on_progress(reply.amount)
        progress.tick()
        return finished

    def _drop(self, worker: Child, reason: str) -> Collection[Job[Task, Result]]:
        """Forget a worker that has ended, and fail its jobs."""
        jobs = self._jobs.pop(worker)
        for job in jobs:
            job.is_done, job.error = True, WorkerLostError(reason)
        return jobs


def serve[Task, Result](work: Work[Task, Result], parent: Channel) -> None:
    """The loop of a worker: do each task that the parent sends, until the parent has ended."""
    unsent, sent_at = 0, time.monotonic()

    def reply(**outcome: Any) -> None:
        nonlocal unsent, sent_at
        parent.send(_Reply(unsent, **outcome))
        unsent, sent_at = 0, time.monotonic()

    def advance(amount: int) -> None:
        nonlocal unsent
        unsent += amount
        if time.monotonic() - sent_at > _PROGRESS_SECONDS:
            reply()

    with suppress(EOFError, BrokenPipeError):
        while True:
            task = parent.receive()
            try:
                value = work(task, advance)
            except Exception as error:
                reply(is_done=True, error=_make_sendable(error))
            else:
                reply(is_done=True, value=value)


def _make_sendable(error: Exception) -> Exception:
    """Return an error that the parent can unpickle. Not every class of errors allows that."""
    if isinstance(error, OSError):
        return OSError(error.errno, error.strerror or str(error), error.filename)
    try:
        copy: Exception = pickle.loads(pickle.dumps(error))
    except Exception:
        copy = RuntimeError(f"{type(error).__name__}: {error}")
    copy.add_note("".join(traceback.format_exception(error)))
    return copy
