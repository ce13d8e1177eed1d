"""Run an event loop in a background thread, for the blocking client in ``cursus.client.sync``.

Each blocking client owns one :class:`Portal`, through which application threads run coroutines in
that loop and wait for their results.

A signal handler may interrupt the main thread anywhere, and then wait for this loop. So the loop
never waits for a lock that an application thread can hold.
"""

import _thread
import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final
from weakref import WeakSet

from cursus.client import gevent_support
from cursus.client.errors import ClientClosed, InvalidRequest
from cursus.client.loop_affinity import forked_error
from cursus.host.system import UNIX, call_after_fork, detect_fork
from cursus.host.tasks import start_task

log = logging.getLogger("cursus.client")
_THREAD_NAME: Final = "cursus-client"
_LOG_WAIT_SECONDS: Final = 0.5
#: On Windows, Ctrl-C does not wake a thread that waits for a lock, so that thread wakes by itself.
_SIGNAL_CHECK_SECONDS: Final = 0.2


class _Call[Result]:
    """A coroutine for which a thread waits.

    Unlike a ``concurrent.futures.Future``, it has no lock that both sides acquire.
    """

    def __init__(self, work: Coroutine[Any, Any, Result]) -> None:
        self._work = work
        self._task: asyncio.Task[Result] | None = None
        #: Held until the coroutine has ended.
        self.ended = threading.Lock()
        self.ended.acquire()

    @property
    def has_started(self) -> bool:
        return self._task is not None

    def start(self) -> None:
        self._task = start_task(self._work)
        self._task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[Result]) -> None:
        if not task.cancelled():
            task.exception()  # an interrupted caller does not ask for it
        self.ended.release()

    def cancel(self) -> None:
        if self._task is None:
            self._work.close()
        else:
            self._task.cancel()

    def result(self) -> Result:
        assert self._task is not None
        if self._task.cancelled():
            raise ClientClosed("the client was closed", code="client_closed")
        return self._task.result()


class Portal:
    """An event loop in a background thread, with methods to call into it from other threads.

    :meth:`call` runs a coroutine and waits for its result, while :meth:`begin` returns a future
    without waiting. :meth:`end` is the form of :meth:`call` for ``close()`` methods, which must not
    fail if the loop has already stopped. Only :meth:`close` stops the loop itself.
    """

    def __init__(self) -> None:
        detect_fork()
        self._inherited = False
        self._in_greenlet = gevent_support.has_patched_threads()
        # The program's own choice of a loop, such as uvloop, could block gevent.
        self.loop = (
            gevent_support.GreenletLoop() if self._in_greenlet else asyncio.SelectorEventLoop()
        )
        self._stopped = False
        _portals.add(self)
        self._is_closing = False
        #: A faster form of :meth:`require_running`. It misses a fork from C code, so the caller
        #: must check ``cursus.host.system.SAME_PROCESS`` too.
        self.is_open = True
        #: Keeps a call from starting after :meth:`close` has cancelled all tasks. It would hang.
        self._submit_lock = threading.RLock()
        self._thread = threading.Thread(target=self._run, name=_THREAD_NAME, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopped:
            try:
                self.loop.run_forever()
            except (KeyboardInterrupt, SystemExit) as error:  # without the loop, all calls hang
                if self._in_greenlet:
                    gevent_support.raise_in_main(error)

    def _stop(self) -> None:
        self._stopped = True
        self.loop.stop()

    @property
    def inherited(self) -> bool:
        """Was this process forked from the one that runs the loop?"""
        detect_fork()
        return self._inherited

    @property
    def is_current(self) -> bool:
        """Is the caller running in the thread of the loop?"""
        # After a fork from C, a new thread can get the identity of the loop's thread.
        return threading.current_thread() is self._thread and not self.inherited

    def require_running(self) -> None:
        """Raise :class:`ClientClosed` unless the loop runs in this process."""
        if self.inherited:
            raise forked_error("client")
        if self._is_closing:
            raise ClientClosed("the client is closed", code="client_closed")

    def require_other_thread(self) -> None:
        """Raise :class:`InvalidRequest` in the loop's thread, which would wait for itself."""
        if self._in_greenlet and gevent_support.is_in_hub():
            text = (
                "under gevent, a handler of signal.signal() cannot wait for the client; "
                "register it with gevent.signal_handler()"
            )
            raise InvalidRequest(text, code="called_in_callback")
        if self.is_current:
            text = (
                "a callback such as on_rebalance runs in the client's own thread and cannot wait "
                "for the client; make this call in the thread that reads the records"
            )
            raise InvalidRequest(text, code="called_in_callback")

    def begin[Result](self, work: Coroutine[Any, Any, Result]) -> Future[Result]:
        """Start a coroutine in the loop. Raises :class:`ClientClosed` if the loop does not run."""
        return self._submit(work, lambda: asyncio.run_coroutine_threadsafe(work, self.loop))

    def _submit[Result](
        self, work: Coroutine[Any, Any, Any], start: Callable[[], Result]
    ) -> Result:
        """Call ``start`` to schedule ``work``. If the loop is closed, discard it and raise."""
        try:
            self.require_running()  # a forked process may have inherited a held lock
            with nullcontext() if self.is_current else self._submit_lock:
                self.require_running()
                return start()
        except ClientClosed:
            work.close()
            raise
        except RuntimeError as error:  # a signal handler may have closed the loop
            work.close()
            raise ClientClosed("the client is closed", code="client_closed") from error

    def call[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine in the loop and return its result. Ctrl-C cancels the coroutine.

        Raises :class:`ClientClosed` if another thread closes the client.
        """
        try:
            self.require_other_thread()
        except InvalidRequest:
            work.close()
            raise
        call = _Call(work)
        try:
            self._submit(work, lambda: self.loop.call_soon_threadsafe(call.start))
            if self._stopped and not call.has_started:  # a signal handler closed the loop just now
                work.close()
                self.require_running()
            if UNIX:
                call.ended.acquire()
            else:
                while not call.ended.acquire(timeout=_SIGNAL_CHECK_SECONDS):
                    pass
        except ClientClosed:
            raise
        except BaseException:
            with suppress(RuntimeError):  # the loop is closed, and so the call has ended
                self.loop.call_soon_threadsafe(call.cancel)
            raise
        return call.result()

    def end[Result](self, work: Coroutine[Any, Any, Result]) -> Result | None:
        """Run a coroutine that closes something, unless the client has closed everything.

        A forked process leaves this to its parent.
        """
        if self.inherited:
            work.close()
            return None
        try:
            return self.call(work)
        except ClientClosed as error:
            if error.code != "client_closed" or not self._is_closing:
                raise
            return None

    def close(self) -> None:
        """Cancel all waiting calls, and stop the loop and its thread."""
        if self._is_closing or self.inherited:
            return
        with self._submit_lock:
            self._is_closing, self.is_open = True, False
            if self._stopped:  # a signal handler has closed it since the check above
                return
            ended = asyncio.run_coroutine_threadsafe(_cancel_other_tasks(), self.loop)
        try:
            ended.result()
        finally:
            self.loop.call_soon_threadsafe(self._stop)
            self._thread.join()
            self.loop.close()


_portals: Final[WeakSet[Portal]] = WeakSet()


def _mark_inherited() -> None:
    for portal in _portals:
        portal._inherited, portal.is_open = True, False


call_after_fork(_mark_inherited)


def _log_in_other_thread(record: logging.LogRecord) -> bool:
    """Hand log records of the loop's thread to another thread, and wait only briefly for it.

    A signal may have interrupted the program while it held the lock of a logging handler. If the
    signal handler then waits for the loop, and the loop for that lock, both hang. This function is
    a logging filter: it returns False if the other thread logs the record instead of the caller.
    """
    if threading.current_thread().name != _THREAD_NAME:
        return True
    write = partial(copy_context().run, log.handle, record)
    if gevent_support.has_patched_threads():  # waiting would run other greenlets inside a task
        _thread.start_new_thread(write, ())
        return False
    writer = threading.Thread(target=write, name="cursus-log", daemon=False)
    try:
        writer.start()
    except RuntimeError:  # the process has reached its limit of threads
        return True
    writer.join(_LOG_WAIT_SECONDS)
    return False


log.addFilter(_log_in_other_thread)


async def _cancel_other_tasks() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others)
