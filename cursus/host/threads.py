"""Let several threads copy or sync files, so that one works while another waits for the disk."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from threading import Event, Thread
from typing import Final, TypeVar

_Item = TypeVar("_Item")
_MORE_THREADS: Final = 3
#: Less work is done by the caller alone, and in order.
MANY_FILES: Final = 256
_MANY_BYTES: Final = 32 << 20


def for_each_file(
    work: Callable[[_Item], object],
    files: Collection[_Item],
    size: int = 0,
    over: Event | None = None,
) -> None:
    """Call ``work`` for each of ``files``, in any order. ``size`` is the number of their bytes.

    After an error or Ctrl-C, no call begins, and ``over`` is set so that a long call can give up.
    The first error is raised when all calls have ended.
    """
    waiting, over = deque(files), over or Event()
    errors: list[BaseException] = []

    def take_turns() -> None:
        try:
            while not over.is_set():
                try:
                    item = waiting.popleft()
                except IndexError:
                    return
                work(item)
        except BaseException as error:
            errors.append(error)
            over.set()

    threads: list[Thread] = []
    try:
        if len(files) >= MANY_FILES or size >= _MANY_BYTES:
            with suppress(RuntimeError):  # the system permits no more threads
                for _ in range(_MORE_THREADS):
                    (thread := Thread(target=take_turns)).start()
                    threads.append(thread)
        take_turns()
        for thread in threads:
            thread.join()
    finally:
        over.set()
        for thread in threads:
            thread.join()
    if errors:
        raise errors[0]
