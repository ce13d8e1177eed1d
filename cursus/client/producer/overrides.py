"""Call a subclass's ``close()`` or ``flush()`` when a producer closes, unless that must fail.

``Producer.__aexit__`` calls ``close()``, which calls ``flush()``, both through this module.
Subclasses written for release 0.4.1 rely on these calls. Release 0.5 did not make them, so an
override written for it may need an argument, call the other method, or take a lock that its caller
holds. Such a call would fail, recurse or deadlock, so it is skipped or interrupted.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final

from cursus.client import introspection

_DEADLOCK_CHECK_SECONDS: Final = 0.05
#: The stack of overrides that this module is calling, to detect recursion.
_running_overrides: Final[ContextVar[list[object]]] = ContextVar("cursus_overrides")


async def call_override(method: Callable[[], Awaitable[object]], base: object) -> bool:
    """Call ``method`` if a subclass has overridden it, and return whether the call completed.

    ``method`` is the producer's bound ``close`` or ``flush``, and ``base`` is that function in the
    base class. After False, the producer relies on the base implementation alone.

    A deadlock arises if, for example, the subclass's ``close()`` holds a lock around
    ``super().close()``, and its ``flush()`` takes the same lock. A timer checks whether the task is
    waiting for a lock that it holds itself, and then cancels the call.
    """
    task = asyncio.current_task() if introspection.running_loop() else None
    if getattr(method, "__func__", None) is base or task is None:
        return False
    running_overrides = _running_overrides.get(None) or []
    if method in running_overrides or _needs_arguments(method):
        return False
    # The timeout has no deadline until check_deadlock() sets one, to interrupt the call.
    loop = task.get_loop()
    interrupter = asyncio.timeout(None)
    timer: asyncio.Handle

    def check_deadlock() -> None:
        nonlocal timer
        # Interrupt only the innermost call.
        if running_overrides[-1] is method and introspection.waits_for_own_lock(task):
            interrupter.reschedule(loop.time())
        else:
            timer = loop.call_later(_DEADLOCK_CHECK_SECONDS, check_deadlock)

    running_overrides.append(method)
    _running_overrides.set(running_overrides)
    timer = loop.call_soon(check_deadlock)
    try:
        async with interrupter:
            await method()
    except TimeoutError:
        if not interrupter.expired():
            raise
    finally:
        timer.cancel()
        running_overrides.remove(method)
    return not interrupter.expired()


def _needs_arguments(method: Callable[[], object]) -> bool:
    try:
        inspect.signature(method, follow_wrapped=False).bind()
    except TypeError:
        return True
    except ValueError:  # it has no signature
        pass
    return False
