"""One owner: an asyncio object of the client belongs to one event loop in one process.

The first call decides which. A call from elsewhere is refused while the object has connections or
tasks in that loop. If the loop is closed or in the parent process, the object moves, and opens new
connections. Only an object whose state would be lost with them, such as an open transaction, stays.

A forked child that runs the loop of its parent is a daemon, which goes on in place of the parent.
"""

from __future__ import annotations

import _thread
import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, Protocol, cast
from weakref import WeakSet

from cursus.client.errors import ClientClosed, CursusError, InvalidRequest
from cursus.client.introspection import running_loop
from cursus.system import SAME_PROCESS, call_after_fork, detect_fork

#: How long the close of a daemon waits for the parent to end.
_PARENT_SECONDS: Final = 0.5
_NOWHERE: Final = object()


class Pin(Protocol):
    """Marks a thread. Asking it takes a quarter of the time of comparing ``get_ident()``."""

    def _is_owned(self) -> bool:
        """Is the caller running in the thread?"""


NO_THREAD: Final = cast(Pin, _thread.RLock())


def pin_thread() -> Pin:
    """Return a mark for the running thread."""
    lock = _thread.RLock()
    lock.acquire()
    return cast(Pin, lock)


class Move(NamedTuple):
    """What has changed since the last call of an object."""

    new_loop: bool
    new_process: bool


class Owner:
    """The event loop and the process of an object, which messages call ``name``.

    ``is_busy`` tells whether the object has anything in its loop. If so, one that ``stays`` cannot
    move. ``move`` is called when it does, and ``forked`` in the child of each fork.
    """

    def __init__(
        self,
        name: str,
        is_busy: Callable[[], bool],
        move: Callable[[Move], None],
        *,
        client: Owner | None = None,
        stays: bool = False,
        forked: Callable[[], None] = lambda: None,
    ) -> None:
        detect_fork()
        #: The loop of the last call.
        self.loop: asyncio.AbstractEventLoop | None = None
        self._name = name
        self._is_busy = is_busy
        self._move = move
        self._client = client
        self._stays = stays
        self._forked = forked
        #: The loop whose calls need no check.
        self._admitted: object = _NOWHERE
        #: The process of the last call, if that is not this one.
        self._parent: int | None = None
        self._changing = threading.RLock()
        _owners.add(self)

    def enter(self) -> None:
        """Begin a call. Raises :class:`InvalidRequest` or :class:`ClientClosed` to refuse it."""
        if not SAME_PROCESS:
            detect_fork()
        loop, client = running_loop(), self._client
        if loop is not self._admitted or (client is not None and loop is not client._admitted):
            self._change(loop, self._stays)

    def enter_to_close(self) -> bool:
        """Begin a close. Return False if the object is a copy that its parent will close."""
        detect_fork()
        loop = running_loop()
        if self._parent is not None and self.loop is not None:
            is_daemon = loop is self.loop and self._is_busy() and _ends_soon(self._parent)
            if not is_daemon:
                return False
        if loop is not None:  # otherwise the garbage collector is ending a coroutine
            self._change(loop, stays=False)
        return loop is not None or self._parent is None

    @property
    def is_inherited(self) -> bool:
        """Was the last call made before this process was forked?"""
        detect_fork()
        return self._parent is not None and self.loop is not None

    @property
    def is_gone(self) -> bool:
        """Is the loop of the last call closed?"""
        return self.loop is not None and self.loop.is_closed()

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function in the loop, from any thread."""
        loop = self.loop
        if self.is_inherited:
            self.enter()
        if loop is None or loop is running_loop() or not loop.is_running():
            function()
        else:
            loop.call_soon_threadsafe(function)

    def _change(self, loop: asyncio.AbstractEventLoop | None, stays: bool) -> None:
        with self._changing:
            old, is_forked = self.loop, self._parent is not None
            is_new = old is not None and old is not loop
            if old is not None and is_new:
                is_gone = is_forked or old.is_closed()
                if loop is None or ((stays or not is_gone) and self._is_busy()):
                    raise self._refusal(is_gone)
            if loop is None:
                return
            if self._client is not None:
                self._client.enter()
            self.loop, self._admitted, self._parent = loop, loop, None
            if is_new or is_forked:
                self._move(Move(is_new, is_forked))

    def _refusal(self, is_gone: bool) -> CursusError:
        name = self._name
        if self._parent is not None:
            return belongs_to_parent(name)
        if is_gone:
            text = f"the event loop of the {name} is closed; create a new {name} in this loop"
        else:
            text = (
                f"the {name} is in use in another event loop; create a client in each loop, or "
                "share one of cursus.client.sync between threads"
            )
        return InvalidRequest(text, code="other_event_loop")

    def _after_fork(self, parent: int) -> None:
        self._changing = threading.RLock()
        self._admitted = _NOWHERE
        self._parent = self._parent or parent
        if self.loop is not None:
            keep_for_parent(self.loop)
        self._forked()


def belongs_to_parent(name: str) -> ClientClosed:
    """Return the error for an object that a forked child cannot use."""
    text = f"the {name} belongs to the parent process; create a new {name} after fork"
    return ClientClosed(text, code="forked")


def keep_for_parent(thing: object) -> None:
    """Keep a forked child from collecting something whose end would affect the parent."""
    _kept[id(thing)] = thing


async def cancel(tasks: Iterable[asyncio.Task[Any] | None]) -> None:
    """Cancel tasks and wait for their end. Those of an earlier loop never run again."""
    loop = running_loop()
    ours = [task for task in tasks if task is not None and task.get_loop() is loop]
    for task in ours:
        task.cancel()
    if ours:
        await asyncio.wait(ours)


def _ends_soon(parent: int) -> bool:
    """This blocks the loop, whose tasks are those of the parent for as long as that lives."""
    deadline = time.monotonic() + _PARENT_SECONDS
    while os.getppid() == parent and time.monotonic() < deadline:
        time.sleep(0.005)
    return os.getppid() != parent


_owners: Final[WeakSet[Owner]] = WeakSet()
_kept: Final[dict[int, object]] = {}
_forking = os.getpid()


def _after_fork() -> None:
    global _forking
    parent, _forking = _forking, os.getpid()  # getppid() is wrong if the parent has ended already
    for owner in list(_owners):
        owner._after_fork(parent)


call_after_fork(_after_fork)
