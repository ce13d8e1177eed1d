"""Calls a subclass's ``close()`` or ``flush()`` at the end of a producer, if that can work.

Programs for 0.4.1 rely on the call. Programs for 0.5 did not get it, so their methods may need an
argument, call each other, or share a lock. Only a call that is certain to fail is left out.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final

from cursus.client import introspection

_LOOK_SECONDS: Final = 0.05
#: The methods that this module has called, and that have led to the running code.
_calls: Final[ContextVar[list[object]]] = ContextVar("cursus_overrides")


async def call_override(method: Callable[[], Awaitable[object]], base: object) -> bool:
    """Call ``method``. Return False instead if it is the function ``base``, or cannot work."""
    task = asyncio.current_task() if introspection.running_loop() else None
    if getattr(method, "__func__", None) is base or task is None:
        return False
    calls = _calls.get(None) or []
    if method in calls or _needs_arguments(method):
        return False
    loop, limit = task.get_loop(), asyncio.timeout(None)
    timer: asyncio.Handle

    def look() -> None:
        nonlocal timer
        if calls[-1] is method and introspection.waits_for_own_lock(task):  # outer calls can go on
            limit.reschedule(loop.time())
        else:
            timer = loop.call_later(_LOOK_SECONDS, look)

    calls.append(method)
    _calls.set(calls)
    timer = loop.call_soon(look)
    try:
        async with limit:
            await method()
    except TimeoutError:
        if not limit.expired():
            raise
    finally:
        timer.cancel()
        calls.remove(method)
    return not limit.expired()


def _needs_arguments(method: Callable[[], object]) -> bool:
    try:
        inspect.signature(method, follow_wrapped=False).bind()
    except TypeError:
        return True
    except ValueError:  # it has no signature
        pass
    return False
