"""Lock that gives one thread of one process exclusive use of a blocking engine.

The *engine* is the storage of one log directory. Its blocking API runs every call under this lock,
usually with the decorators :func:`writing` and :func:`read_only`.

Threads simply wait for each other. A fork is harder, because each process then has a *copy* of the
engine's state in memory. Suppose that a log ends at offset 10, and the child appends a record. The
parent's copy is now *outdated*: its next append would use offset 10 again.

To notice this, the processes share a small file, the ``LastWriterFile``. It names the last writer,
and counts the calls that may have written. In the example, the child raises the count from 5 to 6,
while the parent has seen only 5. Before a process writes, it locks the file and compares the two::

    the process that wants to write                   what happens
    has seen every counted call                       it writes, and the other copies are outdated
    is outdated, and the last writer has ended,       it reads the directory again, and writes
        has closed, or is of a later generation
    is outdated otherwise                             it is refused

So a daemon can continue after its parent has exited, a parent is never refused because of its
children, and only one of several sibling workers can write. Reading and closing never take write
access from another process.

Most programs never fork, and should not pay for a file lock on each write. So the original process
begins in *solo mode*, without that lock, and leaves this mode when ``os.fork`` is called. But a
fork from C code does not notify Python, so both sides need another way to notice it:

* The child finds that ``SAME_PROCESS``, a cheap flag that each call tests, has turned false.
  ``detect_fork`` then runs the fork handlers that were missed.
* The parent counts its solo writes in shared memory. Before its first write, the child checks there
  whether the parent has written since the fork, and sets a flag that ends the parent's solo mode.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from threading import Lock, RLock
from typing import Any, Final, cast
from weakref import WeakValueDictionary

from cursus.host.system import SAME_PROCESS, call_after_fork, detect_fork
from cursus.storage.disk.locks import LastWriter, LastWriterFile
from cursus.storage.disk.loop_affinity import forked_error
from cursus.storage.errors import StoreError

#: A write count that never matches the one in the file.
_ALWAYS_OUTDATED: Final = -1
_OPEN_LOCKS: Final[WeakValueDictionary[int, EngineLock]] = WeakValueDictionary()


class EngineLock:
    """The lock of one engine, for its threads and its forked processes.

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
        self._writer_file: LastWriterFile | None = None
        if inheritable:
            with suppress(OSError):  # without this file, a child is refused
                self._writer_file = LastWriterFile()
        #: The number of writing calls whose results this copy includes.
        self._seen_writes = 0
        #: The number of forks between the process that started the engine and this one.
        self._fork_depth = 0
        #: True from the moment the old state is dropped until the new one is complete.
        self._reopening = False
        self._create_thread_locks()
        _OPEN_LOCKS[id(self)] = self

    def _create_thread_locks(self) -> None:
        self._lock = RLock()
        #: A thread holds this while it waits for ``_lock``, and later threads queue behind it.
        #: Otherwise, a busy thread could release and retake ``_lock`` for ever.
        self._turnstile = Lock()
        #: True while this process holds the lock of the shared file.
        self._holds_file_lock = False
        #: Does the calling thread hold the lock?
        self.is_held_by_caller: Callable[[], bool] = self._lock._is_owned  # type: ignore[attr-defined]

    def write[T](self, work: Callable[..., T], /, *arguments: Any) -> T:
        """Take the lock, and call ``work``, which may write. Raises ``storage_not_owned``."""
        if not SAME_PROCESS:
            detect_fork()
        lock = self._lock
        if self._turnstile.locked() or not lock.acquire(False):
            self._acquire_fairly()
        try:
            writer_file = self._writer_file
            if self._holds_file_lock:  # a nested call
                return work(*arguments)
            is_only_process = not self.forked and (
                writer_file is None or writer_file.try_count_solo_write()
            )
            if is_only_process:
                return work(*arguments)
            self.forked = True
            return self._call_with_file_lock(
                partial(self._take_over_and_call, partial(work, *arguments))
            )
        finally:
            lock.release()

    def read[T](self, work: Callable[..., T], /, *arguments: Any) -> T:
        """Call ``work``, which writes nothing, between the calls of other threads.

        If another process has written and has since ended, the call is handled as a write, which
        reopens the engine. So a parent sees the records of a child that has finished.
        """
        if not SAME_PROCESS:
            detect_fork()
        lock = self._lock
        if self._turnstile.locked() or not lock.acquire(False):
            self._acquire_fairly()
        try:
            if self._writer_file is not None and self._writer_file.has_solo_mode_ended:
                self.forked = True
            may_be_outdated = self.forked and not self._holds_file_lock
            if may_be_outdated and (self._reopening or self._needs_reopening()):
                return self.write(work, *arguments)
            return work(*arguments)
        finally:
            lock.release()

    def close(
        self,
        close: Callable[[], None],
        abandon: Callable[[], None],
        *,
        outdates_other_copies: bool = True,
    ) -> None:
        """Call ``close`` if this copy is current and no other writer is alive, or else ``abandon``.

        ``abandon`` must close the files without writing. ``close`` counts as a write, unless the
        caller has nothing to flush and passes ``outdates_other_copies=False``.
        """

        def close_or_abandon(writer_file: LastWriterFile) -> None:
            last_writer = writer_file.read()
            is_outdated = last_writer.write_count != self._seen_writes
            if is_outdated or writer_file.is_other_alive(last_writer):
                abandon()
                return
            if outdates_other_copies:
                self._seen_writes = self._count_write(writer_file, last_writer)
            close()

        detect_fork()
        lock = self._lock
        self._acquire_fairly()
        try:
            if self._holds_file_lock or (self._writer_file is None and not self.forked):
                close()
            elif self._writer_file is None:
                abandon()
            else:
                self._call_with_file_lock(close_or_abandon)
        finally:
            lock.release()

    def end(self) -> None:
        """Tell the other processes that this one has closed the engine."""
        _OPEN_LOCKS.pop(id(self), None)
        self.reopen = None
        writer_file, self._writer_file, self.forked = self._writer_file, None, False
        if writer_file is not None:
            writer_file.close()

    @property
    def is_last_writer(self) -> bool:
        """Has no other process written since this one did?"""
        writer_file = self._writer_file
        return (
            self.has_written
            and writer_file is not None
            and writer_file.read().write_count == self._seen_writes
        )

    def _acquire_fairly(self) -> None:
        """Take the thread lock, and let no later thread overtake this one."""
        if self.is_held_by_caller():
            self._lock.acquire()
            return
        with self._turnstile:
            self._lock.acquire()

    # -- processes -------------------------------------------------------------------------

    def _needs_reopening(self) -> bool:
        """Has another process written and then finished, so that a read must reopen the engine?"""
        if self._writer_file is None or not (self.has_written and self.reopen):
            return False
        last_writer = self._writer_file.read()
        is_outdated = last_writer.write_count != self._seen_writes
        return is_outdated and not self._writer_file.is_other_alive(last_writer)

    def _call_with_file_lock[T](self, step: Callable[[LastWriterFile], T]) -> T:
        """Call ``step`` while this process holds the lock of the shared file."""
        writer_file = self._writer_file
        if writer_file is None:
            raise forked_error()
        with writer_file:
            is_child = self._fork_depth > 0
            # The result is False if the original process has written in solo mode since the fork.
            if is_child and not writer_file.end_solo_mode():
                self._seen_writes = _ALWAYS_OUTDATED
            self._holds_file_lock = True
            try:
                return step(writer_file)
            finally:
                self._holds_file_lock = False

    def _take_over_and_call[T](self, work: Callable[[], T], writer_file: LastWriterFile) -> T:
        """Become the last writer, reopen the engine if this copy is outdated, and call ``work``."""
        last_writer = writer_file.read()
        reopen = None
        if last_writer.write_count != self._seen_writes:
            reopen = self.reopen
            # A process can take over from a later generation, but not from a living parent or
            # sibling.
            writer_has_priority = last_writer.fork_depth <= self._fork_depth
            if reopen is None or (writer_has_priority and writer_file.is_other_alive(last_writer)):
                raise _outdated_error(last_writer)
        write_count = self._count_write(writer_file, last_writer)
        if reopen is not None:
            self._reopening = True
            reopen()
            self._reopening = False
        self._seen_writes = write_count
        self.has_written = True
        return work()

    def _count_write(self, writer_file: LastWriterFile, last_writer: LastWriter) -> int:
        """Count a call before it writes, because its process can be killed at any time."""
        writer_file.write(last_writer.write_count + 1, self._fork_depth)
        return last_writer.write_count + 1

    def _before_fork(self) -> None:
        """Leave solo mode.

        In that mode, a read that runs the event loop counts as a write. It would make the child's
        copy outdated for no reason.
        """
        if self.inheritable and self._writer_file is not None:
            self.forked = True

    def _after_fork_in_child(self) -> None:
        """Give the child new thread locks, because the threads that held the old ones are gone."""
        if self.is_held_by_caller() or not self._lock.acquire(blocking=False):
            self._seen_writes = _ALWAYS_OUTDATED  # this copy was made in the middle of a call
        if not self.inheritable:
            self._writer_file = None
        self._create_thread_locks()
        self._fork_depth += 1
        self.forked, self.has_written = True, False


def _outdated_error(last_writer: LastWriter) -> StoreError:
    return forked_error(f"process {last_writer.pid} has written to this engine since the fork")


def writing[F: Callable[..., Any]](method: F) -> F:
    """Decorate a method that may write. It runs under the ``_engine_lock`` of its object."""

    @wraps(method)
    def locked(self: Any, /, *arguments: Any, **options: Any) -> Any:
        return self._engine_lock.write(
            partial(method, **options) if options else method, self, *arguments
        )

    return cast(F, locked)


def read_only[F: Callable[..., Any]](method: F) -> F:
    """Decorate a method that only reads. It runs under the ``_engine_lock`` of its object."""

    @wraps(method)
    def locked(self: Any, /, *arguments: Any, **options: Any) -> Any:
        return self._engine_lock.read(
            partial(method, **options) if options else method, self, *arguments
        )

    return cast(F, locked)


def _for_each_open_lock(step: Callable[[EngineLock], None]) -> None:
    for reference in _OPEN_LOCKS.valuerefs():  # a copy, because other threads can start engines
        if (engine_lock := reference()) is not None:
            step(engine_lock)


os.register_at_fork(before=partial(_for_each_open_lock, EngineLock._before_fork))
call_after_fork(partial(_for_each_open_lock, EngineLock._after_fork_in_child))
