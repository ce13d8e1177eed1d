"""Hide the differences between Linux, macOS and Windows from the other modules.

On Windows, only the client and the reading of built databases work. Whatever touches a log
directory needs locks, directory descriptors and signals that Windows lacks, and calls
:func:`require_unix` first (docs/compatibility.md).

This module also detects forks, for the engine and the clients: see :func:`detect_fork`.
"""

import _thread
import atexit
import errno
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

UNIX: Final = hasattr(os, "O_NOFOLLOW")

if UNIX:
    import fcntl
    import resource

# A portable build of Python, such as conda's, lacks these flags if it was compiled with an old C
# library. The kernel has them nevertheless, so the defaults are the values of Linux.
SEEK_DATA: Final[int] = getattr(os, "SEEK_DATA", 3)
SEEK_HOLE: Final[int] = getattr(os, "SEEK_HOLE", 4)
#: Only Linux has these two.
O_PATH: Final[int] = getattr(os, "O_PATH", 0o10000000)
O_TMPFILE: Final[int] = getattr(os, "O_TMPFILE", 0o20000000 | getattr(os, "O_DIRECTORY", 0))

#: On macOS, ``fsync`` leaves the data in the cache of the drive. Only this request empties it.
_FULL_FSYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None) if UNIX else None
#: How a file system, such as an SMB share, says that it does not know the request.
_UNKNOWN_REQUEST: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL})


def require_unix(what: str, error: Callable[[str], BaseException]) -> None:
    """On Windows, raise ``error`` with a sentence that begins with ``what``."""
    if not UNIX:
        raise error(
            f"{what} needs Linux or macOS; on Windows, use WSL, "
            "because only the Python client and reading a built database work there"
        )


def sync_to_disk(descriptor: int) -> None:
    """Wait until an open file or directory would survive a power failure. Raises ``OSError``.

    A failed write is never tried again with ``fsync``: the kernel may have dropped the pages, so
    that a success would prove nothing.
    """
    if _FULL_FSYNC is not None:
        try:
            fcntl.fcntl(descriptor, _FULL_FSYNC)
        except OSError as error:
            if error.errno not in _UNKNOWN_REQUEST:
                raise
        else:
            return
    os.fsync(descriptor)


def raise_descriptor_limit(wanted: int) -> int:
    """Raise the soft limit of open files towards ``wanted``. Return how many of them it permits.

    macOS begins with 256, and can refuse a large number although it reports no hard limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    while soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except OSError, ValueError:
            wanted = max(wanted // 2, soft)
        else:
            break
    return wanted


# -- forks ---------------------------------------------------------------------------------

#: Linux gives a forked child zeros in place of this memory. ``mmap`` has no name for the advice.
_MADV_WIPEONFORK: Final = 18


class _ForkFlag(Protocol):
    """A flag that a fork clears in the child."""

    value: bool


class _PidForkFlag:
    """A flag for systems that cannot clear memory at a fork. Each test is a call of ``getpid``."""

    def __init__(self) -> None:
        self._process: int | None = None

    def __bool__(self) -> bool:
        return self._process == os.getpid()

    def _set(self, value: bool) -> None:
        self._process = os.getpid() if value else None

    value: Any = property(__bool__, _set)


def _create_fork_flag() -> _ForkFlag:
    """Create a flag that is false in a forked child, even if the fork has run no Python hook.

    On Linux, the flag is a byte in a page that the kernel clears in the child, so testing it needs
    no system call. Where that is not available, the flag compares process IDs.
    """
    if sys.platform == "linux":
        with suppress(ImportError, OSError):
            import ctypes  # noqa: PLC0415
            import mmap  # noqa: PLC0415

            page = mmap.mmap(-1, 1, flags=mmap.MAP_PRIVATE)
            try:
                # A real kernel refuses this invalid advice. An emulator that accepts it may
                # ignore all advice, and then would not clear the page.
                page.madvise(-1)
            except OSError:
                page.madvise(_MADV_WIPEONFORK)
                return ctypes.c_bool.from_buffer(page)
    return _PidForkFlag()


#: False in a forked child until :func:`detect_fork` has run there. Code that runs for each record
#: tests this first, which on Linux takes only a few nanoseconds.
SAME_PROCESS: Final = _create_fork_flag()
SAME_PROCESS.value = True
_fork_handlers: Final[list[Callable[[], object]]] = []
#: One lock for each process, because a fork can copy a lock that another thread holds.
_fork_locks: Final[dict[int, _thread.RLock]] = {}


def call_after_fork(handler: Callable[[], object]) -> None:
    """Call ``handler`` once in each forked child, from :func:`detect_fork`."""
    _fork_handlers.append(handler)


def detect_fork() -> None:
    """Run the handlers of :func:`call_after_fork` if this is a child that has not run them yet.

    A fork from C, as in uWSGI, runs no hook of ``os.register_at_fork``. So call this before you
    read what a handler changes, and before you create an object that a handler would change.
    """
    if SAME_PROCESS:
        return
    with _fork_locks.setdefault(os.getpid(), _thread.RLock()):
        if not SAME_PROCESS.value:  # or another thread was faster
            for handler in _fork_handlers:
                handler()
            SAME_PROCESS.value = True


if UNIX:
    os.register_at_fork(before=detect_fork, after_in_child=detect_fork)
    atexit.register(detect_fork)  # before the interpreter collects the objects of the parent
