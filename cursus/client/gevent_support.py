"""Let the blocking client run its event loop under gevent. Only ``loop_thread`` uses this.

After gevent's monkey patching, the thread of the client's event loop is a greenlet, which shares
one real thread with the program. asyncio knows one running loop for each real thread. So the
program would take our loop for its own, and no second loop could start. A signal handler runs in
whichever greenlet it interrupts.

gevent is not a dependency. These functions use it only if the program has patched its threads.
"""

import asyncio
import sys
from importlib import import_module
from typing import Any


def has_patched_threads() -> bool:
    """Has gevent replaced threads with greenlets?"""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def is_in_hub() -> bool:
    """Is the caller running in gevent's own loop, where nothing can wait?"""
    gevent = sys.modules["gevent"]
    return gevent.getcurrent() is gevent.get_hub()


def raise_in_main(error: BaseException) -> None:
    """Pass ``KeyboardInterrupt`` or ``SystemExit`` to the main greenlet, as gevent itself does."""
    sys.modules["gevent"].get_hub().handle_system_error(type(error), error)


class GreenletLoop(asyncio.SelectorEventLoop):
    """An event loop that lets other greenlets run while it waits, and is then hidden from them."""

    def __init__(self) -> None:
        selector = import_module("gevent.selectors").GeventSelector()
        self._select, selector.select = selector.select, self._select_hidden
        #: The loop that the other greenlets see as running.
        self._application_loop: asyncio.AbstractEventLoop | None = None
        super().__init__(selector)

    def run_forever(self) -> None:
        """Run until ``stop()`` is called, even if another greenlet runs a loop."""
        self._application_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        try:
            super().run_forever()
        finally:
            asyncio._set_running_loop(self._application_loop)

    def _select_hidden(self, timeout: float | None = None) -> Any:
        asyncio._set_running_loop(self._application_loop)
        try:
            return self._select(timeout)
        finally:
            self._application_loop = asyncio._get_running_loop()
            asyncio._set_running_loop(self)
