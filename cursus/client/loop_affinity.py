"""Bind each asyncio object of the client to one event loop in one process.

A client, producer, consumer or transaction has a :class:`LoopAffinity`, and checks it at the start
of each call. The first call binds the object to the running loop. A call from another loop is
refused while the object has connections or tasks in the first one. If that loop is closed or
belongs to the parent process, the object *migrates*: it drops its connections and opens new ones.
An object whose state depends on its connections, such as an open transaction, is *pinned* and
refuses the call instead.

For example, one client can be used in two consecutive ``asyncio.run()`` calls, and migrates in the
second. Two threads cannot use it in their own loops at the same time.

A program can also fork inside a coroutine to become a daemon: the parent exits, and the child keeps
running the same loop. Such a child may go on using all objects, including the pinned ones.
"""

import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from cursus.client.contexts import running_loop
from cursus.client.errors import ClientClosed, CursusError, InvalidRequest
from cursus.host.system import SAME_PROCESS, call_after_fork, detect_fork

#: How long the close of a daemon waits for the parent to end.
_PARENT_EXIT_SECONDS: Final = 0.5
_NO_LOOP = sentinel("_NO_LOOP")


class Migration(NamedTuple):
    """What has changed since the last call of an object."""

    new_loop: bool
    new_process: bool


class LoopAffinity:
    """The event loop and the process to which an object is bound.

    ``name`` describes the object in error messages. ``is_busy`` returns whether it has connections
    or tasks in its loop. A busy object that is ``pinned`` cannot migrate. ``on_migration`` is
    called when the object migrates, and ``on_fork`` in the child of each fork. ``client`` is the
    affinity of the client that the object uses, which is checked too.
    """

    def __init__(
        self,
        name: str,
        is_busy: Callable[[], bool],
        on_migration: Callable[[Migration], None],
        *,
        client: LoopAffinity | None = None,
        pinned: bool = False,
        on_fork: Callable[[], None] = lambda: None,
    ) -> None:
        detect_fork()
        #: The loop of the last call.
        self.loop: asyncio.AbstractEventLoop | None = None
        self._name = name
        self._is_busy = is_busy
        self._on_migration = on_migration
        self._client = client
        self._pinned = pinned
        self._on_fork = on_fork
        #: The loop whose calls need no check.
        self._checked_loop: object = _NO_LOOP
        #: The process of the last call, if that is not this one.
        self._parent_pid: int | None = None
        self._bind_lock = threading.RLock()
        _affinities.add(self)

    def check_call(self) -> None:
        """Check that this loop and process may use the object, and migrate it if necessary.

        Raises :class:`InvalidRequest` or :class:`ClientClosed` to refuse the call.
        """
        if not SAME_PROCESS:
            detect_fork()
        loop = running_loop()
        client = self._client
        if loop is not self._checked_loop or (
            client is not None and loop is not client._checked_loop
        ):
            self._bind(loop, self._pinned)

    def check_close(self) -> bool:
        """Like :meth:`check_call`, for a close. If the result is False, the close must do nothing.

        A forked child must not close what its parent still uses: it would, for example, make the
        parent's consumer leave its group. So it may close an inherited object only as a daemon
        whose parent has exited. A pinned object may migrate in order to close.
        """
        detect_fork()
        loop = running_loop()
        if self._parent_pid is not None and self.loop is not None:
            is_daemon = (
                loop is self.loop and self._is_busy() and _wait_for_parent_exit(self._parent_pid)
            )
            if not is_daemon:
                return False
        if loop is not None:  # otherwise the garbage collector is ending a coroutine
            self._bind(loop, pinned=False)
        # Without a loop, only the process that has last used the object may close it.
        return loop is not None or self._parent_pid is None

    @property
    def is_inherited(self) -> bool:
        """Was the last call made before this process was forked?"""
        detect_fork()
        return self._parent_pid is not None and self.loop is not None

    @property
    def is_loop_closed(self) -> bool:
        """Is the loop of the last call closed?"""
        return self.loop is not None and self.loop.is_closed()

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function in the loop, from any thread."""
        loop = self.loop
        if self.is_inherited:
            self.check_call()
        if loop is None or loop is running_loop() or not loop.is_running():
            function()
        else:
            loop.call_soon_threadsafe(function)

    def _bind(self, loop: asyncio.AbstractEventLoop | None, pinned: bool) -> None:
        """Bind the object to ``loop`` and this process, or raise an error if it cannot migrate."""
        with self._bind_lock:
            old_loop = self.loop
            is_forked = self._parent_pid is not None
            is_new_loop = old_loop is not None and old_loop is not loop
            if old_loop is not None and is_new_loop:
                is_old_loop_gone = is_forked or old_loop.is_closed()
                may_migrate_while_busy = is_old_loop_gone and not pinned
                if loop is None or (not may_migrate_while_busy and self._is_busy()):
                    raise self._make_refusal_error(is_old_loop_gone)
            if loop is None:
                return
            if self._client is not None:
                self._client.check_call()
            self.loop = loop
            self._checked_loop = loop
            self._parent_pid = None
            if is_new_loop or is_forked:
                self._on_migration(Migration(is_new_loop, is_forked))

    def _make_refusal_error(self, is_old_loop_gone: bool) -> CursusError:
        """Return the error for a refused call."""
        name = self._name
        if self._parent_pid is not None:
            return forked_error(name)
        if is_old_loop_gone:
            text = f"the event loop of the {name} is closed; create a new {name} in this loop"
        else:
            text = (
                f"the {name} is in use in another event loop; create a client in each loop, or "
                "share one of cursus.client.sync between threads"
            )
        return InvalidRequest(text, code="other_event_loop")

    def _after_fork(self, parent_pid: int) -> None:
        """Mark the object as inherited in a forked child, so that its next call is checked."""
        self._bind_lock = threading.RLock()
        self._checked_loop = _NO_LOOP
        self._parent_pid = self._parent_pid or parent_pid
        if self.loop is not None:
            keep_alive_after_fork(self.loop)
        self._on_fork()


def forked_error(name: str) -> ClientClosed:
    """Return the error for an object that a forked child cannot use."""
    text = f"the {name} belongs to the parent process; create a new {name} after fork"
    return ClientClosed(text, code="forked")


def keep_alive_after_fork(value: object) -> None:
    """Keep an object alive in a forked child, because its finalizer would affect the parent."""
    _kept_alive[id(value)] = value


async def cancel_and_wait(tasks: Iterable[asyncio.Task[Any] | None]) -> None:
    """Cancel tasks and wait until they end. Skip those of an earlier loop, which never run."""
    loop = running_loop()
    in_this_loop = [task for task in tasks if task is not None and task.get_loop() is loop]
    for task in in_this_loop:
        task.cancel()
    if in_this_loop:
        await asyncio.wait(in_this_loop)


def _wait_for_parent_exit(parent_pid: int) -> bool:
    """Wait briefly for the parent process to exit, and return whether it has.

    This blocks the loop on purpose: while the parent lives, the loop's tasks must run only there.
    """
    deadline = time.monotonic() + _PARENT_EXIT_SECONDS
    while os.getppid() == parent_pid and time.monotonic() < deadline:
        time.sleep(0.005)
    return os.getppid() != parent_pid


_affinities: Final[WeakSet[LoopAffinity]] = WeakSet()
_kept_alive: Final[dict[int, object]] = {}
_last_pid = os.getpid()


def _after_fork() -> None:
    global _last_pid
    # getppid() is wrong if the parent has ended already.
    parent_pid, _last_pid = _last_pid, os.getpid()
    for affinity in list(_affinities):
        affinity._after_fork(parent_pid)


call_after_fork(_after_fork)
