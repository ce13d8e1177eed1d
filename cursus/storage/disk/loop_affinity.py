"""Refuse a call from outside the engine's event loop or process, before it changes anything.

The engine has no locks, so a second thread would give two records one offset. Everything that
writes goes through the queue of a log, a lifecycle step (a change of a topic or group) or the
executor of file jobs, and these call :func:`require_engine_loop`. In the blocking engine, the
thread that holds the engine lock counts as the loop's thread (``blocking_lock``).

Source: docs/design.md, principle 12.
"""

import asyncio
from asyncio import _get_running_loop
from collections.abc import Callable
from typing import Any

from cursus.host.system import SAME_PROCESS, call_after_fork, detect_fork
from cursus.storage.errors import StoreError

_fork_count = 0


def _count_fork() -> None:
    global _fork_count  # noqa: PLW0603
    _fork_count += 1


call_after_fork(_count_fork)


class ProcessBoundExecutor:
    """An executor that works only in the process that made it, because a fork copies no threads."""

    def __init__(self, executor: Callable[[Any, Any], None]) -> None:
        detect_fork()
        self._executor = executor
        self.fork_count = _fork_count

    def __call__(self, job: Callable[[], Any], done: Callable[[Any, Exception], None]) -> None:
        if is_from_parent_process(self):
            done(None, forked_error())
        else:
            self._executor(job, done)


def is_from_parent_process(executor: object) -> bool:
    """Does this executor belong to the process from which this one was forked?"""
    detect_fork()
    return type(executor) is ProcessBoundExecutor and executor.fork_count != _fork_count


def is_on_loop(loop: Any, executor: object) -> bool:
    """Does this thread run ``loop`` or hold its engine lock, in the process of ``executor``?"""
    # This flag is false in a forked child until ``detect_fork`` has run the fork handlers there.
    if not SAME_PROCESS:
        detect_fork()
    if type(executor) is ProcessBoundExecutor and executor.fork_count != _fork_count:
        return False
    if _get_running_loop() is loop:
        return True
    engine_lock = getattr(loop, "engine_lock", None)
    return engine_lock is not None and engine_lock.is_held_by_caller()


def require_engine_loop(loop: asyncio.AbstractEventLoop, executor: object) -> None:
    """Raise ``storage_not_owned`` unless the caller may use the engine on ``loop`` now.

    While no loop runs, a call can prepare work that ``loop`` does when it runs again.
    """
    if is_on_loop(loop, executor):
        return
    if is_from_parent_process(executor):
        raise forked_error()
    if _get_running_loop() is not None or loop.is_running():
        raise StoreError(
            "storage_not_owned",
            "the engine belongs to another event loop; pass the call to that loop with "
            "asyncio.run_coroutine_threadsafe(), or use BlockingRuntime, which threads can share",
        )


def forked_error(why: str = "this engine was started before the process was forked") -> StoreError:
    """Return the refusal for a process that has only a copy of the engine."""
    return StoreError(
        "storage_not_owned",
        f"{why}; only one process can write to a log directory, so start the engine in that "
        "process, or run a broker and give each process a client",
    )
