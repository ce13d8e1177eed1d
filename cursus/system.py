"""What differs between Linux, macOS and Windows, for every other part (docs/compatibility.md).

Windows has the client, and reads built databases. Whatever touches a log directory needs locks,
directory descriptors and signals that it lacks, and calls :func:`require_unix` first.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from typing import Final

UNIX: Final = hasattr(os, "O_NOFOLLOW")

if UNIX:
    import fcntl
    import resource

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
        except (OSError, ValueError):
            wanted = max(wanted // 2, soft)
        else:
            break
    return wanted


def call_at_fork(**hooks: Callable[[], object]) -> None:
    """Call ``os.register_at_fork``, if this system can fork."""
    if UNIX:
        os.register_at_fork(**hooks)
