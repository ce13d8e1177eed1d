"""The queue in which the steps of ``cursus.broker.lifecycle`` run, one at a time."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from cursus.host.tasks import start_task
from cursus.storage.disk.executor import Executor, await_shielded, run_job
from cursus.storage.disk.loop_affinity import require_engine_loop
from cursus.storage.errors import StoreError


class StepQueue:
    """The queue of steps.

    Each step runs in its own task, so that it is completed even if the client disconnects. Other
    requests do not join the queue. They are refused if they need something that the step has
    marked.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, executor: Executor) -> None:
        self._loop, self._executor = loop, executor
        self._last_task: asyncio.Task[Any] | None = None
        self._closed = False

    async def run[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run ``work`` after all earlier steps, and return its result.

        Raises ``storage_closed`` after :meth:`end`.
        """
        if self._closed:
            raise StoreError("storage_closed")
        require_engine_loop(self._loop, self._executor)
        task = start_task(self._run_after(self._last_task, work), self._loop)
        self._last_task = task
        return await await_shielded(task)

    async def _run_after[T](
        self, previous: asyncio.Task[Any] | None, work: Callable[[], Coroutine[Any, Any, T]]
    ) -> T:
        if previous is not None and not previous.done():
            await asyncio.wait([previous])
        return await work()

    async def run_file_job[T](self, job: Callable[[], T]) -> T:
        """Run a function that works on files outside the event loop, and return its result."""
        result: T = await run_job(self._executor, self._loop, job)
        return result

    def abandon_without_writing(self) -> None:
        """Accept no more steps, and do not wait."""
        self._closed = True

    async def end(self) -> None:
        """Accept no more steps, and wait until the accepted steps are complete."""
        require_engine_loop(self._loop, self._executor)
        self._closed = True
        while self._last_task is not None and not self._last_task.done():
            await asyncio.wait([self._last_task])
