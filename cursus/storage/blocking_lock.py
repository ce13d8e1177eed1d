"""Whose turn it is to use a blocking engine: one thread of one process.

Threads wait for each other. A fork is harder, because both processes then have a copy of the
engine's state and of its locks, and nobody can know yet which of them will go on. So they share a
:class:`~cursus.storage.disk.locks.TurnRecord`, which counts the calls that may have written::

    the process that wants to write                   what happens
    has seen every counted call                       it writes, and the other copies are outdated
    is outdated, and the last writer has ended,       it reads the directory again, and writes
        has closed, or was forked later than itself
    is outdated otherwise                             it is refused

So a daemon's child goes on, a parent is never refused because of its children, and of several
workers only one writes. Reading and closing take the turn from nobody.

The record exists from the start, because a fork from C gives no notice. Its lock is taken only once
a fork is known.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from threading import Lock, RLock
from typing import Any, Final, TypeVar, cast
from weakref import WeakValueDictionary

from cursus.storage.disk.locks import TurnRecord, Writer
from cursus.storage.disk.loop_affinity import forked_error
from cursus.storage.errors import StoreError
from cursus.system import SAME_PROCESS, call_after_fork, detect_fork

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])
_OPEN: Final[WeakValueDictionary[int, Turns]] = WeakValueDictionary()


class Turns:
    """The turns of one engine.

    ``reopen`` replaces an outdated copy with the state of the directory. Without it, an outdated
    copy is refused. If ``inheritable`` is False, no forked process can write.
    """

    def __init__(self, *, inheritable: bool = True) -> None:
        detect_fork()
        self.inheritable = inheritable
        self.reopen: Callable[[], None] | None = None
        #: Is another process known to have a copy of the engine?
        self.forked = False
        #: Has this process, and not only its parent, used the engine to write?
        self.has_written = True
        self._record: TurnRecord | None = None
        if inheritable:
            with suppress(OSError):  # without a record, a child is refused
                self._record = TurnRecord()
        self._seen = self._depth = 0
        #: True from the moment the old state is dropped until the new one is complete.
        self._reopening = False
        self._new_locks()
        _OPEN[id(self)] = self

    def _new_locks(self) -> None:
        self._lock = RLock()
        #: The next thread waits in here, so that a busy thread cannot overtake it for ever.
        self._gate = Lock()
        self._claimed = False
        #: Has the calling thread the turn?
        self.is_mine: Callable[[], bool] = self._lock._is_owned  # type: ignore[attr-defined]

    def write(self, work: Callable[..., T], /, *arguments: Any) -> T:
        """Wait for the turn, and call ``work``. Raises ``storage_not_owned``."""
        if not SAME_PROCESS:
            detect_fork()
        lock = self._lock
        if self._gate.locked() or not lock.acquire(False):
            self._wait()
        try:
            record = self._record
            if self._claimed or (not self.forked and (record is None or record.count_solo())):
                return work(*arguments)
            self.forked = True
            return self._in_file_lock(partial(self._claim, partial(work, *arguments)))
        finally:
            lock.release()

    def look(self, work: Callable[..., T], /, *arguments: Any) -> T:
        """Call ``work``, which writes nothing, between the calls of other threads."""
        if not SAME_PROCESS:
            detect_fork()
        lock = self._lock
        if self._gate.locked() or not lock.acquire(False):
            self._wait()
        try:
            if self._record is not None and self._record.is_shared:
                self.forked = True
            if self.forked and not self._claimed and (self._reopening or self._is_left_behind()):
                return self.write(work, *arguments)
            return work(*arguments)
        finally:
            lock.release()

    def close(
        self, close: Callable[[], None], forsake: Callable[[], None], *, changes: bool = True
    ) -> None:
        """Call ``close`` if this process was the last writer or is its heir, else ``forsake``.

        ``changes`` is False if other copies remain valid after ``close``.
        """

        def decide(record: TurnRecord) -> None:
            last = record.read()
            if last.calls != self._seen or record.is_other_alive(last):
                forsake()
                return
            if changes:
                self._seen = self._count(record, last)
            close()

        detect_fork()
        lock = self._lock
        self._wait()
        try:
            if self._claimed or (self._record is None and not self.forked):
                close()
            elif self._record is None:
                forsake()
            else:
                self._in_file_lock(decide)
        finally:
            lock.release()

    def end(self) -> None:
        """Tell the other processes that this one has closed the engine."""
        _OPEN.pop(id(self), None)
        self.reopen = None
        record, self._record, self.forked = self._record, None, False
        if record is not None:
            record.close()

    @property
    def is_last_writer(self) -> bool:
        """Has no other process written since this one did?"""
        record = self._record
        return self.has_written and record is not None and record.read().calls == self._seen

    def _wait(self) -> None:
        if self.is_mine():
            self._lock.acquire()
            return
        with self._gate:
            self._lock.acquire()

    # -- processes -------------------------------------------------------------------------

    def _is_left_behind(self) -> bool:
        """Has a process that took over from this one finished, so that its writes should show?"""
        if self._record is None or not (self.has_written and self.reopen):
            return False
        last = self._record.read()
        return last.calls != self._seen and not self._record.is_other_alive(last)

    def _in_file_lock(self, step: Callable[[TurnRecord], T]) -> T:
        record = self._record
        if record is None:
            raise forked_error()
        with record:
            if self._depth and not record.end_solo():
                self._seen = -1
            self._claimed = True
            try:
                return step(record)
            finally:
                self._claimed = False

    def _claim(self, work: Callable[[], T], record: TurnRecord) -> T:
        last = record.read()
        reopen = None
        if last.calls != self._seen:
            reopen = self.reopen
            if reopen is None or (last.depth <= self._depth and record.is_other_alive(last)):
                raise _outdated(last)
        calls = self._count(record, last)
        if reopen is not None:
            self._reopening = True
            reopen()
            self._reopening = False
        self._seen, self.has_written = calls, True
        return work()

    def _count(self, record: TurnRecord, last: Writer) -> int:
        """Count a call before it writes, because its process can be killed at any time."""
        record.write(last.calls + 1, self._depth)
        return last.calls + 1

    def _before_fork(self) -> None:
        if self.inheritable and self._record is not None:
            self.forked = True  # so that the reads of this process outdate no copy

    def _in_child(self) -> None:
        if self.is_mine() or not self._lock.acquire(False):
            self._seen = -1  # this copy was made in the middle of a call
        if not self.inheritable:
            self._record = None
        self._new_locks()
        self._depth += 1
        self.forked, self.has_written = True, False


def _outdated(last: Writer) -> StoreError:
    return forked_error(f"process {last.pid} has written to this engine since the fork")


def writing(method: F) -> F:
    """Run a method of an object with the attribute ``_turns`` in :meth:`Turns.write`."""

    @wraps(method)
    def in_turn(self: Any, /, *arguments: Any, **options: Any) -> Any:
        return self._turns.write(
            partial(method, **options) if options else method, self, *arguments
        )

    return cast(F, in_turn)


def looking(method: F) -> F:
    """Run a method of an object with the attribute ``_turns`` in :meth:`Turns.look`."""

    @wraps(method)
    def in_turn(self: Any, /, *arguments: Any, **options: Any) -> Any:
        return self._turns.look(partial(method, **options) if options else method, self, *arguments)

    return cast(F, in_turn)


def _for_each(step: Callable[[Turns], None]) -> None:
    for reference in _OPEN.valuerefs():  # a copy, because other threads can start engines
        if (turns := reference()) is not None:
            step(turns)


os.register_at_fork(before=partial(_for_each, Turns._before_fork))
call_after_fork(partial(_for_each, Turns._in_child))
