"""Remember who has the records of the last read, and how far a loop over them has come.

The *holders* of these records are the task, job or thread that has read them, and those that have
begun a loop over the batch.

Source: docs/client-reference.md, "When a record is processed".
"""

import asyncio
import logging
import sys
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from itertools import chain
from opcode import opmap
from operator import length_hint
from types import FrameType
from typing import Any

from cursus.client.batches import Record
from cursus.client.contexts import ExecutionContext, ThreadCall, current_context

log = logging.getLogger("cursus.client")


class Holders:
    """The holders of the records of one read. ``reader`` has made that read."""

    __slots__ = ("_cancellations", "reader")

    def __init__(self, reader: ExecutionContext) -> None:
        self.reader = reader
        #: How often each holder had been cancelled before it got the records. Other threads add to
        #: this dictionary, so a loop over it needs a copy.
        self._cancellations = {reader: _count_cancellations(reader)}

    def add(self, holder: ExecutionContext) -> None:
        """Note that ``holder`` has the records too."""
        if holder not in self._cancellations:
            self._cancellations[holder] = _count_cancellations(holder)

    def __contains__(self, context: object) -> bool:
        return context in self._cancellations

    def list_running(self) -> list[ExecutionContext]:
        """Return the holders that have not ended."""
        return [holder for holder in list(self._cancellations) if not holder.done()]

    def is_cancelled(self, holder: ExecutionContext) -> bool:
        """Was the holder cancelled while it had the records, even if it has caught that?"""
        return _count_cancellations(holder) > self._cancellations[holder]

    def find_failed(self, besides: ExecutionContext | None = None) -> ExecutionContext | None:
        """Return a holder that has ended with an exception, or that was cancelled."""
        for holder in list(self._cancellations):
            if holder is besides or isinstance(holder, ThreadCall):
                continue
            if self.is_cancelled(holder):
                return holder
            if holder.done() and (holder.cancelled() or holder.exception() is not None):
                return holder
        return None


def _count_cancellations(context: ExecutionContext) -> int:
    return context.cancelling() if isinstance(context, asyncio.Task) else 0


def report_failure(holder: ExecutionContext, name: str) -> None:
    """Log why records are delivered again.

    This shows the holder's exception, because asyncio no longer logs one that was retrieved.
    """
    assert not isinstance(holder, ThreadCall)
    error = holder.exception() if holder.done() and not holder.cancelled() else None
    what = "was cancelled" if error is None else "has failed"
    text = "%s gets its last records again, because the task or job that had them %s"
    log.warning(text, name, what, exc_info=error)


class _LoopKind(Enum):
    """What asks a batch for its records. Only a function stops early as a matter of course."""

    STATEMENT = auto()
    COMPREHENSION = auto()
    #: Such as ``any()``, ``next()`` or ``executemany()``, or a generator expression.
    FUNCTION = auto()


def _identify_loop(frame: FrameType | None) -> _LoopKind:
    """Tell from its current instruction how a frame asks for the first record."""
    if frame is None or frame.f_code.co_name == "<genexpr>":
        return _LoopKind.FUNCTION
    code, index = frame.f_code.co_code, frame.f_lasti
    if code[index] != opmap["FOR_ITER"]:
        return _LoopKind.FUNCTION
    # A comprehension begins by swapping its empty result with the iterable.
    is_comprehension = opmap["SWAP"] in code[index - 6 : index : 2]
    return _LoopKind.COMPREHENSION if is_comprehension else _LoopKind.STATEMENT


class RecordBatch(list[Record]):
    """The result of ``get_many()``: a list that notices if a loop over it stops early.

    A program can loop several times, to search, to work and to log. The batch *follows* the one
    that most likely does the work.
    """

    __slots__ = ("_holders", "_loop_kind", "_open_loop", "is_in_loop", "loop_count")

    def __init__(self, records: Iterable[Record], holders: Holders) -> None:
        super().__init__(records)
        self._holders = holders
        #: The iterator of the followed loop, unless that has reached the end.
        self._open_loop: Iterator[Record] | None = None
        self._loop_kind: _LoopKind | None = None
        #: Is the program still inside that loop?
        self.is_in_loop = False
        #: How many loops were followed.
        self.loop_count = 0

    def __iter__(self) -> Iterator[Record]:
        # The generator runs only before the first and after the last record, which keeps the speed.
        return chain.from_iterable(self._follow_loop())

    def _follow_loop(self) -> Iterator[Iterator[Record]]:
        self._holders.add(current_context())
        records = super().__iter__()
        kind = _identify_loop(sys._getframe().f_back)
        if not self._should_follow(kind):
            yield records
            return
        self._open_loop, self._loop_kind, self.is_in_loop = records, kind, True
        self.loop_count += 1
        try:
            yield records
            self._open_loop = None
        finally:
            self.is_in_loop = False

    def _should_follow(self, kind: _LoopKind) -> bool:
        if self.is_in_loop:  # an inner loop
            return False
        if self._loop_kind is None or kind is _LoopKind.STATEMENT:
            return True
        if self.is_complete:  # a later any() must not hold back finished work
            return kind is _LoopKind.COMPREHENSION
        # The real work can follow a search, but a log line must not hide a break or an error.
        return self._loop_kind is _LoopKind.FUNCTION

    @property
    def is_complete(self) -> bool:
        """Has the followed loop reached the end?"""
        return self.loop_count > 0 and self._open_loop is None

    def list_unfinished(self, *, counts_current: bool) -> list[Record]:
        """Return the records that a loop has not got past. Without a loop, there are none."""
        if (loop := self._open_loop) is None:
            return []
        next_index = len(self) - length_hint(loop)
        return self[next_index if counts_current else max(next_index - 1, 0) :]

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy and pickle the records as a plain list."""
        return list, (self[:],)
