"""Handle Ctrl-C, SIGTERM and SIGHUP while a command runs its event loop."""

import asyncio
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final

TERMINATING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_GRACE_SECONDS: Final = 2.0


def _can_handle(number: signal.Signals) -> bool:
    """May we install a handler? A signal that ``nohup`` or a shell ignores stays ignored."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    return is_main_thread and signal.getsignal(number) is not signal.SIG_IGN


def exit_code(number: signal.Signals) -> int:
    """Return the exit code that a shell reports after this signal."""
    return 128 + number


@contextmanager
def handle_signals(
    handler: Callable[[signal.Signals], None],
    numbers: Sequence[signal.Signals] = TERMINATING_SIGNALS,
) -> Iterator[None]:
    """Call ``handler`` in the running event loop for each of these signals."""
    loop = asyncio.get_running_loop()
    with ExitStack() as stack:
        for number in filter(_can_handle, numbers):
            stack.callback(signal.signal, number, signal.getsignal(number))
            stack.callback(loop.remove_signal_handler, number)
            loop.add_signal_handler(number, handler, number)
        yield


async def cancel_on_signals(work: Awaitable[int]) -> int:
    """Let SIGTERM and SIGHUP cancel ``work`` like Ctrl-C, so that it can clean up.

    Only the first signal counts, because a closing terminal can send two.
    """
    task = asyncio.current_task()
    received: list[signal.Signals] = []

    def cancel(number: signal.Signals) -> None:
        if task is not None and not received:
            received.append(number)
            task.cancel()

    with handle_signals(cancel, (signal.SIGTERM, signal.SIGHUP)):
        try:
            return await work
        except asyncio.CancelledError:
            # ``uncancel`` is nonzero if something else has cancelled the task too.
            if task is None or not received or task.uncancel():
                raise
            return exit_code(received[0])


@contextmanager
def killable_blocking_call() -> Iterator[None]:
    """Guard a blocking call: after SIGTERM or SIGHUP, kill the process if the call does not return.

    The event loop cannot handle signals meanwhile, and a write to a pipe that nobody reads never
    returns.
    """
    with ExitStack() as stack:

        def kill_after_grace_period(number: int, _frame: object) -> None:
            signal.signal(number, signal.SIG_DFL)
            timer = threading.Timer(_GRACE_SECONDS, os.kill, (os.getpid(), number))
            stack.callback(timer.cancel)
            timer.start()

        for number in filter(_can_handle, (signal.SIGTERM, signal.SIGHUP)):
            # The inner call installs the handler and returns the old one, which is restored.
            stack.callback(signal.signal, number, signal.signal(number, kill_after_grace_period))
        yield


@contextmanager
def interruptible_prompt() -> Iterator[None]:
    """Let Ctrl-C interrupt a prompt at once. asyncio would first wait for the user's input."""
    with ExitStack() as stack:
        if _can_handle(signal.SIGINT):
            previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
            stack.callback(signal.signal, signal.SIGINT, previous_handler)
        yield
