"""File locks that keep two processes from writing to the same log directory or partition.

The engine takes them with ``flock``, on files that are never written and never removed. Forked
processes share such a lock, so they use a :class:`LastWriterFile` to agree which of them writes.

The existence of a lock file does not mean that it is locked. The kernel holds the lock, and
releases it when the process ends. These files do not use ``lockf``, because a process
loses such a lock when it closes *any* descriptor of the file. The two kinds of locks do not exclude
each other. Programs that only inspect a directory take no lock, but read ``/proc/locks``.

Source: docs/spec/segments.md, section 17; docs/spec/README.md, decision 15.
"""

import fcntl
import mmap
import os
import stat
import struct
import tempfile
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple, Protocol, Self

from cursus import layout

#: The indexes of the two integers that :class:`LastWriterFile` keeps in shared memory.
_SOLO_WRITES: Final = 0
_SOLO_ENDED: Final = 1


class StorageLockedError(RuntimeError):
    """Another process holds the lock file ``path``."""

    code: Final = "storage_locked"

    def __init__(self, path: str, message: str = "") -> None:
        usual = f"{path} is held by another process: stop it, or use another directory"
        super().__init__(message or usual)
        self.path = path


class HeldLock(Protocol):
    """A lock that is held until it is closed."""

    def close(self) -> None: ...


#: Takes the lock of one partition. The arguments are ``log_dir``, ``topic`` and ``partition``.
TakeLock = Callable[[str, str, int], HeldLock]


class FileLock:
    """An exclusive lock, held from construction until :meth:`close`.

    The file is created with mode 0600 if it is missing, and is never removed. Raises
    :class:`StorageLockedError` immediately if this or another process holds the lock. Raises
    ``OSError`` if the file cannot be opened or is not a regular file.

    Forked processes share the lock, and it ends when the last of them closes it. With
    ``ends_with_owner``, it ends when the process that took it closes it.
    """

    def __init__(self, path: str, *, ends_with_owner: bool = False) -> None:
        self.path = path
        self._owner_pid: int | None = None
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        self._descriptor = os.open(path, flags, 0o600)
        try:
            if not stat.S_ISREG(os.fstat(self._descriptor).st_mode):
                raise OSError(f"{path} is not a regular file")
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            raise StorageLockedError(path) from None
        except BaseException:
            self.close()
            raise
        self._owner_pid = os.getpid() if ends_with_owner else None

    def close(self) -> None:
        """Release the lock. The file remains. You can call this twice."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            if self._owner_pid == os.getpid():
                with suppress(OSError):
                    fcntl.flock(descriptor, fcntl.LOCK_UN)
            os.close(descriptor)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()


def lock_log_directory(log_dir: str) -> FileLock:
    """Take ``.cursus.lock`` before opening anything else in the directory.

    Raises ``ValueError`` if ``log_dir`` is empty.
    """
    if not log_dir:
        raise ValueError("log_dir is empty")
    return FileLock(os.path.join(log_dir, layout.LOG_DIR_LOCK))


def lock_partition(log_dir: str, topic: str, partition: int) -> FileLock:
    """Take the lock of one partition.

    An idle log closes its files and releases this lock. A forked child that has inherited the
    descriptor must not prevent the log from taking the lock again.
    """
    name = layout.topic_file(topic, layout.partition_lock(partition))
    return FileLock(os.path.join(log_dir, name), ends_with_owner=True)


class LastWriter(NamedTuple):
    """The process that wrote last.

    ``write_count`` counts the writing calls of all processes so far. ``fork_depth`` is 0 for the
    process that opened the storage, 1 for its children, and so on. A process may take over from a
    living writer only if its own depth is lower.
    """

    write_count: int
    pid: int
    fork_depth: int


class LastWriterFile:
    """An anonymous file that tells forked processes which of them wrote to the storage last.

    After a fork, both processes have the state of the logs in memory. Once one of them writes, the
    other's state is outdated, and its next append would overwrite records. So each process locks
    this file (``with``) around a call that writes, and compares the stored number of calls with the
    number that it has seen. If they differ, it reloads the storage or fails (``blocking_lock``).

    Unlike :class:`FileLock`, this class uses ``lockf``, because a child must not inherit its locks.
    Byte 0 is locked during a call. A writer also locks the byte at the position of its process ID
    until it closes the file or exits, so that the others can test whether it is alive.

    Most programs never fork, and should not pay for a system call on each write. But the parent
    cannot wait for Python's fork handlers, because a server written in C does not run them. So the
    parent begins in *solo* mode, in which it only increments a counter in shared memory. Before a
    child first writes, it sets a flag there that ends solo mode. Each side stores its own value
    before it loads the other's, so at least one of them notices the other.
    """

    _FORMAT: Final = struct.Struct("qqq")

    def __init__(self) -> None:
        if hasattr(os, "memfd_create"):
            self._descriptor = os.memfd_create("cursus-turns")
        else:
            self._descriptor, name = tempfile.mkstemp()
            os.unlink(name)
        self.close = weakref.finalize(self, os.close, self._descriptor)
        self.close.atexit = False  # a program can close its engine in an exit handler
        self._locked_pid = 0
        #: The number of writes in solo mode, and whether a child has ended that mode.
        self._shared_memory = memoryview(mmap.mmap(-1, 16)).cast("q")
        #: A private copy of that number. In a child, it keeps its value from the time of the fork.
        self._solo_writes = 0
        self._has_compared_solo_writes = False
        self.write(write_count=0, fork_depth=0)

    @property
    def has_solo_mode_ended(self) -> bool:
        """Has a child called :meth:`end_solo_mode`?"""
        return self._shared_memory[_SOLO_ENDED] != 0

    def try_count_solo_write(self) -> bool:
        """Count a call before it writes. Return False if the call needs the lock after all."""
        shared = self._shared_memory
        shared[_SOLO_WRITES] = self._solo_writes = self._solo_writes + 1
        return not shared[_SOLO_ENDED]

    def end_solo_mode(self) -> bool:
        """Make the parent take the lock from now on. A child calls this while it holds the lock.

        Returns False if the parent has written since the fork, so that the child's state is
        outdated. Only the first call checks that, because all later writes are counted in the file.
        """
        shared = self._shared_memory
        if not shared[_SOLO_ENDED]:
            shared[_SOLO_ENDED] = 1
            time.sleep(0.001)  # Python has no memory barrier, and a CPU can delay a store
        if self._has_compared_solo_writes:
            return True
        self._has_compared_solo_writes = True
        return self._solo_writes == shared[_SOLO_WRITES]

    def read(self) -> LastWriter:
        """Return the last writer."""
        return LastWriter(*self._FORMAT.unpack(os.pread(self._descriptor, self._FORMAT.size, 0)))

    def write(self, write_count: int, fork_depth: int) -> None:
        """Make this process the last writer."""
        pid = os.getpid()
        if self._locked_pid != pid:
            fcntl.lockf(self._descriptor, fcntl.LOCK_EX, 1, pid)
            self._locked_pid = pid
        os.pwrite(self._descriptor, self._FORMAT.pack(write_count, pid, fork_depth), 0)

    def is_other_alive(self, writer: LastWriter) -> bool:
        """Is ``writer`` another process that has neither closed the file nor ended?"""
        if writer.pid == os.getpid():
            return False
        try:
            fcntl.lockf(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, writer.pid)
        except BlockingIOError, PermissionError:
            return True
        fcntl.lockf(self._descriptor, fcntl.LOCK_UN, 1, writer.pid)
        return False

    def __enter__(self) -> None:
        fcntl.lockf(self._descriptor, fcntl.LOCK_EX, 1)

    def __exit__(self, *_exception: object) -> None:
        if self.close.alive:
            fcntl.lockf(self._descriptor, fcntl.LOCK_UN, 1)
