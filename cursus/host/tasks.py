"""Start the background tasks of the client and of the engine."""

import asyncio
from collections.abc import Coroutine
from typing import Any


def start_task[T](
    work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop | None = None
) -> asyncio.Task[T]:
    """Return a task that begins only after the caller has yielded to the loop.

    The program's task factory may start a task at once, before the caller has stored the task or
    queued its work. Not every factory accepts ``eager_start=False``, so none is used.
    """
    return asyncio.Task(work, loop=loop or asyncio.get_running_loop())
