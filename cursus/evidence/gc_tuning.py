"""Tune the garbage collector and the allocator for processes that check a log directory.

A check keeps its objects until the end, and they form no reference cycles. With its default
thresholds, the collector searches all of them repeatedly. For a directory with many small files,
these searches take a third of the total time.
"""

import ctypes
import gc
from contextlib import suppress

#: Arguments of :func:`gc.set_threshold`, which are much higher than the defaults.
_THRESHOLDS = (50_000, 20, 100)
#: Options of malloc.h.
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3


def collect_rarely() -> None:
    """Make the garbage collector run rarely and ignore all existing objects.

    Also keep enough freed memory for the arrays of one read window. This applies to the whole
    process.
    """
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)
    keep_freed_memory(total=32 << 20, largest=8 << 20)


def keep_freed_memory(*, total: int, largest: int) -> None:
    """Let the C library reuse up to ``total`` freed bytes, in blocks of up to ``largest`` bytes.

    By default, it returns large blocks to the system at once. A scan then causes hundreds of page
    faults for each window, which take a third of its time.
    """
    # Only glibc has ``mallopt``. On Windows, a library without a name is a ``TypeError``.
    with suppress(AttributeError, OSError, TypeError):
        allocator = ctypes.CDLL(None)
        allocator.mallopt(_M_TRIM_THRESHOLD, total)
        allocator.mallopt(_M_MMAP_THRESHOLD, largest)


def return_freed_memory() -> None:
    """Let the C library return all freed memory to the system."""
    with suppress(AttributeError, OSError, TypeError):  # only glibc has ``malloc_trim``
        ctypes.CDLL(None).malloc_trim(0)
