"""Track the progress of a long command, for the progress bar in ``progress_bar``.

Code that can take long wraps its work in a :func:`stage`: a named activity with an expected number
of bytes. The file reader ``EvidenceFile`` calls :func:`count_bytes` for every read, also in a
forked child, so nobody has to pass a callback. There is no timer thread, so a long loop that reads
no files must call :func:`tick`. Nothing is counted or shown unless the program has called
:func:`watch`.
"""

import mmap
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Final

#: Each process has a counter of its own, because a killed child would keep a lock for ever.
_COUNTER_COUNT: Final = 64
#: Seconds between two reports of the same stage.
INTERVAL = 0.2


@dataclass(slots=True)
class Stage:
    """An activity in progress. ``done`` returns the finished amount; ``total`` is 0 if unknown.

    ``unit`` is ``bytes``, another plural noun, or ``None`` if only a percentage means something.
    """

    activity: str
    total: int
    done: Callable[[], int]
    unit: str | None = "bytes"
    started_at: float = field(default_factory=time.monotonic)


class _Meter:
    """The open stages, and one byte counter per process in memory that forked children share."""

    def __init__(self, report: Callable[[Stage | None], None]) -> None:
        self._report = report
        self.reported_at = 0.0
        self.stages: list[Stage] = []
        try:
            memory = memoryview(mmap.mmap(-1, 8 * _COUNTER_COUNT))
        except OSError:  # without shared memory, the reads of children are not counted
            memory = memoryview(bytearray(8 * _COUNTER_COUNT))
        self.counters = memory.cast("q")
        #: The index of this process's counter (0 in the parent), and the number of forks so far.
        self.counter_index = self.forks = 0

    def report(self) -> None:
        self.reported_at = time.monotonic()
        self._report(self.stages[-1] if self.stages else None)

    def before_fork(self) -> None:
        self.forks += 1

    def after_fork_in_child(self) -> None:
        self.counter_index = 1 + self.forks % (_COUNTER_COUNT - 1)


_meter: _Meter | None = None


def watch(report: Callable[[Stage | None], None]) -> None:
    """Call ``report`` with the main thread's innermost stage when it changes or advances."""
    global _meter  # noqa: PLW0603
    _meter = _Meter(report)
    os.register_at_fork(before=_meter.before_fork, after_in_child=_meter.after_fork_in_child)


def count_bytes(size: int) -> None:
    """Count bytes that were read."""
    if _meter is not None:
        _meter.counters[_meter.counter_index] += size
        tick()


def tick() -> None:
    """Report the current stage again, unless that has just happened."""
    meter = _meter
    if meter is None or not meter.stages:
        return
    is_due = time.monotonic() - meter.reported_at >= INTERVAL
    if is_due and _get_reporting_meter() is not None:
        meter.report()


def _get_reporting_meter() -> _Meter | None:
    """Return the meter if the caller may report: only the parent's main thread does."""
    is_parent = _meter is not None and _meter.counter_index == 0
    if is_parent and threading.current_thread() is threading.main_thread():
        return _meter
    return None


def stage(
    activity: str, total: int = 0, done: Callable[[], int] | None = None
) -> AbstractContextManager[None]:
    """Name what the program does in this block, which is expected to read ``total`` bytes.

    Work that knows its progress better than the count of reads supplies ``done``.
    """
    before = _count_all_bytes()
    return _enter_stage(Stage(activity, total, done or (lambda: _count_all_bytes() - before)))


@contextmanager
def counted_stage(activity: str, unit: str | None) -> Iterator[Callable[[int, int], None]]:
    """A stage whose work passes its finished and its total amount to the yielded function."""
    finished = 0
    current = Stage(activity, 0, lambda: finished, unit)

    def report(done: int, total: int) -> None:
        nonlocal finished
        finished, current.total = done, total
        tick()

    with _enter_stage(current):
        yield report


def _count_all_bytes() -> int:
    return 0 if _meter is None else sum(_meter.counters)


@contextmanager
def _enter_stage(current: Stage) -> Iterator[None]:
    meter = _get_reporting_meter()
    if meter is None:
        yield
        return
    meter.stages.append(current)
    try:
        meter.report()
        yield
    finally:
        meter.stages.pop()
        meter.report()
