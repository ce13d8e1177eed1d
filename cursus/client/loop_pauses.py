"""Let the event loop run, although the calls of a program have nothing to wait for.

A read of a buffered record returns without suspending, and so does a ``put()``. In a backlog, a
program that awaits only these would stop its loop for minutes: no heartbeat or batch would be sent,
and no signal handled. So these calls look at a clock, and pause if the loop has not run lately.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

#: The time between two checks whether the loop has run.
_CHECK_SECONDS: Final = 0.01
#: One request needs several iterations of the loop, and a join dozens. So a pause has an iteration
#: for each such time that the loop was blocked, which costs about 1% if nothing is to be done.
_SECONDS_PER_ITERATION: Final = 0.002
_MAX_ITERATIONS: Final = 100
#: Reading the clock costs a tenth of the fastest calls. So while each call takes less than this
#: time, the clock is read only for every so many of them.
_FAST_CALL_SECONDS: Final = 0.000_01
_FAST_CALLS_PER_CHECK: Final = 64


class LoopPauses:
    """Tells a consumer, producer or transaction when to pause."""

    __slots__ = ("_clock", "_free_calls", "_has_loop_run", "_last_check", "_last_count")

    def __init__(self) -> None:
        self._clock: Callable[[], float] = time.monotonic
        self._last_check = self._last_count = float("-inf")
        self._free_calls = 1
        self._has_loop_run = True

    def is_due(self) -> bool:
        """Has the loop been blocked since the last check? If so, await :meth:`pause`."""
        if self._clock() - self._last_check < _CHECK_SECONDS:
            return False
        if self._has_loop_run:
            self._schedule_check()
            return False
        return True

    def count_free_calls(self) -> int:
        """Return how many calls a fast path may serve until it asks again, or 0 for a pause."""
        now = self._clock()
        is_fast = now - self._last_count < self._free_calls * _FAST_CALL_SECONDS
        self._free_calls, self._last_count = _FAST_CALLS_PER_CHECK if is_fast else 1, now
        return 0 if now - self._last_check >= _CHECK_SECONDS and self.is_due() else self._free_calls

    async def pause(self) -> None:
        """Let the other tasks and callbacks run."""
        start = self._clock()
        seconds = start - self._last_check
        self._schedule_check()  # the calls of other tasks need not pause too
        for _ in range(min(round(seconds / _SECONDS_PER_ITERATION), _MAX_ITERATIONS)):
            await asyncio.sleep(0)
            # Another task may block each iteration, and must not get more time than this one had.
            if self._clock() - start >= seconds:
                break
        self._schedule_check()

    def _schedule_check(self) -> None:
        loop = asyncio.get_running_loop()
        self._clock = _choose_clock(loop)
        self._last_check, self._has_loop_run = self._clock(), False
        loop.call_soon(self._note_loop_run)

    def _note_loop_run(self) -> None:
        self._has_loop_run = True


def _choose_clock(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Return the system's clock, unless the loop runs in virtual time.

    ``loop.time()`` is slower, and that of uvloop stands still while the loop is blocked.
    """
    is_virtual = (
        isinstance(loop, asyncio.BaseEventLoop)
        and type(loop).time is not asyncio.BaseEventLoop.time
    )
    return loop.time if is_virtual else time.monotonic
