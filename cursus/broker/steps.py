"""Run lifecycle steps one at a time. A step changes which topics or groups exist.

Each step runs in its own task, so that it is completed even if the client disconnects. Other
requests never wait for a step. They are refused if they need something that the step has marked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from cursus.storage.door import Door, unaffected
from cursus.storage.errors import StoreError
from cursus.storage.owner import require_owner

T = TypeVar("T")


class Steps:
    """The queue of steps."""

    def __init__(self, loop: asyncio.AbstractEventLoop, door: Door) -> None:
        self._loop, self._door = loop, door
        self._last: asyncio.Task[Any] | None = None
        self._closed = False

    async def run(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run ``work`` after all earlier steps, and return its result.

        Raises ``storage_closed`` after :meth:`end`.
        """
        if self._closed:
            raise StoreError("storage_closed")
        require_owner(self._loop, self._door)
        task = self._loop.create_task(self._after(self._last, work))
        self._last = task
        return await unaffected(task)

    async def _after(
        self, before: asyncio.Task[Any] | None, work: Callable[[], Coroutine[Any, Any, T]]
    ) -> T:
        if before is not None and not before.done():
            await asyncio.wait([before])
        return await work()

    def forsake(self) -> None:
        """Accept no more steps, and do not wait."""
        self._closed = True

    async def end(self) -> None:
        """Accept no more steps, and wait until the accepted steps are complete."""
        require_owner(self._loop, self._door)
        self._closed = True
        while self._last is not None and not self._last.done():
            await asyncio.wait([self._last])
