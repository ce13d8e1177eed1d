"""Tune the garbage collector, thread switching and ``malloc`` for a broker process.

The broker starts its event loop with :func:`run`, and calls :func:`freeze_startup_objects` once its
storage is open.
"""

import asyncio
import ctypes
import gc
import sys
import time
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final

from cursus.evidence.gc_tuning import collect_rarely, keep_freed_memory, return_freed_memory
from cursus.host.system import raise_descriptor_limit

#: Seconds after which a waiting thread demands the interpreter lock. This wait starts again after
#: each system call of the event loop. It must therefore be shorter than one request, or a busy loop
#: delays the threads that write to the disk.
_SWITCH_SECONDS: Final = 0.00002
#: An option of malloc.h. With several arenas, each thread would keep freed memory for itself.
_M_ARENA_MAX: Final = -8
#: Seconds for which freed memory is kept for the next requests.
_TRIM_SECONDS: Final = 10
#: Share of the time that our own full collections may take. They stop all clients.
_COLLECTING_SHARE: Final = 1e-4
#: The arguments of :func:`gc.set_threshold` for a ready broker. Python's are 2000, 10, 10.
_THRESHOLDS: Final = 700, 10, 10
#: Number of descriptors that the broker asks for, if the hard limit permits it.
_DESCRIPTORS: Final = 1 << 16


def run(main: Coroutine[Any, Any, None], *, for_throughput: bool = False) -> None:
    """Run a broker until it stops. Unless it is ``for_throughput``, tune it for latency."""
    if not for_throughput:
        sys.setswitchinterval(_SWITCH_SECONDS)
    _tune_process()
    with asyncio.Runner() as runner:
        runner.get_loop().call_later(_TRIM_SECONDS, _trim_heap)
        runner.run(main)


def _collect_cycles() -> None:
    """Free the reference cycles of closed connections and deleted topics.

    Python would leave them for minutes, and the heap would grow and fragment meanwhile.
    """
    began = time.thread_time()
    gc.collect()
    pause = max(_TRIM_SECONDS, (time.thread_time() - began) / _COLLECTING_SHARE)
    asyncio.get_running_loop().call_later(pause, _collect_cycles)


def _trim_heap() -> None:
    """Return free heap pages to the system, at intervals.

    Large buffers move through the heap, so without this, more and more free pages stay resident.
    """
    return_freed_memory()
    asyncio.get_running_loop().call_later(_TRIM_SECONDS, _trim_heap)


def _tune_process() -> None:
    collect_rarely()
    # Many systems set the soft limit to 1,024 only for programs that use ``select``.
    raise_descriptor_limit(_DESCRIPTORS)
    keep_freed_memory(total=128 << 20, largest=32 << 20)
    with suppress(AttributeError, OSError):  # only glibc has ``mallopt``
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def freeze_startup_objects() -> None:
    """Exclude all objects that exist after startup from garbage collection.

    Most of them exist until the broker stops. From now on, collect often: a closed connection is a
    reference cycle with large buffers, and would otherwise stay for days.
    """
    return_freed_memory()  # the first requests would add their memory to that of the check
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)
    asyncio.get_running_loop().call_later(_TRIM_SECONDS, _collect_cycles)
