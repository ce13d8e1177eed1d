"""Read the birth time (creation time) of a file.

Unlike the modification time, no program can set or preserve it. So it shows when a file was copied
or restored.
"""

import ctypes
import os
import struct
import sys
from collections.abc import Callable
from functools import cache
from typing import Final

# From linux/fcntl.h and linux/stat.h. Python offers ``statx`` only from 3.15.
_AT_FDCWD: Final = -100
_AT_SYMLINK_NOFOLLOW: Final = 0x100
_STATX_BTIME: Final = 0x800
#: ``stx_mask`` and ``stx_btime`` of a ``struct statx``, which is the same on all processors.
_STATX: Final = struct.Struct("=I76xqI164x")
assert _STATX.size == 256


def read_birth_ns(path: str) -> int | None:
    """Return the birth time in nanoseconds since 1970, without following a link.

    The result is ``None`` if the file is gone, or if the file system does not say, like many
    network shares.
    """
    if sys.platform != "linux":
        try:
            return max(int(getattr(os.lstat(path), "st_birthtime", 0) * 1e9), 0) or None
        except OSError:
            return None
    statx = _find_statx()
    buffer = ctypes.create_string_buffer(_STATX.size)
    name = os.fsencode(path)
    if statx is None or statx(_AT_FDCWD, name, _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, buffer):
        return None
    mask, seconds, nanoseconds = _STATX.unpack(buffer.raw)
    # Some file systems claim to have the time, and report 0.
    return int(seconds * 10**9 + nanoseconds) if mask & _STATX_BTIME and seconds > 0 else None


@cache
def _find_statx() -> Callable[..., int] | None:
    """Return ``statx`` of the C library, or ``None`` if the library is too old to have it."""
    return getattr(ctypes.CDLL(None), "statx", None)
