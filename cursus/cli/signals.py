"""What Ctrl-C, SIGTERM and SIGHUP do while a command runs its event loop."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final

ENDING: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_GRACE_SECONDS: Final = 2.0


def _handled(number: signal.Signals) -> bool:
    """A signal that ``nohup`` or a shell has set to be ignored stays ignored."""
    main = threading.current_thread() is threading.main_thread()
    return main and signal.getsignal(number) is not signal.SIG_IGN


def exit_code(number: signal.Signals) -> int:
    """Return the exit code that a shell reports after this signal."""
    return 128 + number


@contextmanager
def signals_to(
    handler: Callable[[signal.Signals], None], numbers: Sequence[signal.Signals] = ENDING
) -> Iterator[None]:
    """Call ``handler`` in the running event loop for each of these signals."""
    loop = asyncio.get_running_loop()
    with ExitStack() as stack:
        for number in filter(_handled, numbers):
            stack.callback(signal.signal, number, signal.getsignal(number))
            stack.callback(loop.remove_signal_handler, number)
            loop.add_signal_handler(number, handler, number)
        yield


async def cancelled_by_signals(work: Awaitable[int]) -> int:
    """Let SIGTERM and SIGHUP cancel ``work`` like Ctrl-C, so that it can clean up.

    Only the first signal counts, because a closing terminal can send two.
    """
    task = asyncio.current_task()
    received: list[signal.Signals] = []

    def cancel(number: signal.Signals) -> None:
        if task is not None and not received:
            received.append(number)
            task.cancel()

    with signals_to(cancel, (signal.SIGTERM, signal.SIGHUP)):
        try:
            return await work
        except asyncio.CancelledError:
            if task is None or not received or task.uncancel():
                raise
            return exit_code(received[0])


@contextmanager
def blocking() -> Iterator[None]:
    """Let SIGTERM and SIGHUP end the process if the block keeps the event loop from handling them.

    A write to a pipe that nobody reads never returns.
    """
    with ExitStack() as stack:

        def end_soon(number: int, _frame: object) -> None:
            signal.signal(number, signal.SIG_DFL)
            timer = threading.Timer(_GRACE_SECONDS, os.kill, (os.getpid(), number))
            stack.callback(timer.cancel)
            timer.start()

        for number in filter(_handled, (signal.SIGTERM, signal.SIGHUP)):
            stack.callback(signal.signal, number, signal.signal(number, end_soon))
        yield


@contextmanager
def prompting() -> Iterator[None]:
    """Let Ctrl-C end a question at once. asyncio would first wait for the answer."""
    with ExitStack() as stack:
        if _handled(signal.SIGINT):
            before = signal.signal(signal.SIGINT, signal.default_int_handler)
            stack.callback(signal.signal, signal.SIGINT, before)
        yield
