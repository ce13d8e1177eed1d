"""Start threads that can block for ever, and that the broker therefore never waits for."""

import signal
import threading
from collections.abc import Callable


def start_background_thread(work: Callable[[], object], name: str) -> None:
    """Call ``work`` in a new thread. Raises ``RuntimeError`` at the limit of processes."""
    # The thread inherits the mask. It must not take a signal that the main thread has blocked.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        threading.Thread(target=work, name=name, daemon=True).start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
