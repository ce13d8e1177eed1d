"""The event loop behind the client for programs without asyncio."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Coroutine
from concurrent.futures import CancelledError, Future
from typing import Any, Final, TypeVar
from weakref import WeakSet

from cursus.client.errors import ClientClosed, InvalidRequest

_Result = TypeVar("_Result")


class Portal:
    """An event loop that runs in a separate thread."""

    #: Was this process forked from the one that runs the loop?
    inherited = False

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        _portals.add(self)
        self._ending = False
        #: No call may begin after the last tasks were cancelled, because it would wait for ever.
        self._beginning = threading.RLock()
        self._thread = threading.Thread(target=self._run, name="cursus-client", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()

    @property
    def is_current(self) -> bool:
        """Is the caller running in the thread of the loop?"""
        return threading.current_thread() is self._thread

    def require_running(self) -> None:
        """Raise :class:`ClientClosed` unless the loop runs in this process."""
        if self.inherited:
            text = "the client belongs to the parent process; create a new client after fork"
            raise ClientClosed(text, code="forked")
        if self._ending:
            raise ClientClosed("the client is closed", code="client_closed")

    def require_other_thread(self) -> None:
        """Raise :class:`InvalidRequest` in the loop's thread, which would wait for itself."""
        if self.is_current:
            text = (
                "a callback such as on_rebalance runs in the client's own thread and cannot wait "
                "for the client; make this call in the thread that reads the records"
            )
            raise InvalidRequest(text, code="called_in_callback")

    def begin(self, work: Coroutine[Any, Any, _Result]) -> Future[_Result]:
        """Start a coroutine in the loop. Raises :class:`ClientClosed` if the loop does not run."""
        try:
            self.require_running()  # a forked process may have inherited a held lock
            with self._beginning:
                self.require_running()
                return asyncio.run_coroutine_threadsafe(work, self.loop)
        except ClientClosed:
            work.close()
            raise
        except RuntimeError as error:  # a signal handler may have closed the loop
            work.close()
            raise ClientClosed("the client is closed", code="client_closed") from error

    def call(self, work: Coroutine[Any, Any, _Result]) -> _Result:
        """Run a coroutine in the loop and return its result. Ctrl-C cancels the coroutine.

        Raises :class:`ClientClosed` if another thread closes the client.
        """
        if self.is_current:
            work.close()
            self.require_other_thread()
        future = self.begin(work)
        try:
            return future.result()
        except CancelledError as error:
            raise ClientClosed("the client was closed", code="client_closed") from error
        except BaseException:
            future.cancel()
            raise

    def end(self, work: Coroutine[Any, Any, _Result]) -> _Result | None:
        """Run a coroutine that closes something, unless the client has closed everything.

        A forked process leaves this to its parent.
        """
        if self.inherited:
            work.close()
            return None
        try:
            return self.call(work)
        except ClientClosed as error:
            if error.code != "client_closed" or not self._ending:
                raise
            return None

    def close(self) -> None:
        """Cancel all waiting calls, and stop the loop and its thread."""
        if self._ending or self.inherited:
            return
        with self._beginning:
            self._ending = True
            ended = asyncio.run_coroutine_threadsafe(_end_others(), self.loop)
        try:
            ended.result()
        finally:
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join()
            self.loop.close()


_portals: Final[WeakSet[Portal]] = WeakSet()


def _forked() -> None:
    for portal in _portals:
        portal.inherited = True


os.register_at_fork(after_in_child=_forked)


async def _end_others() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others)
