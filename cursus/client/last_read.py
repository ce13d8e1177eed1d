"""Remember who has the records of the last read, and how far a loop over them has come.

The *holders* of these records are the task, job or thread that has read them, and those that have
begun a loop over the batch.

Source: docs/client-reference.md, "When a record is processed".
"""

import asyncio
import logging
import sys
from collections.abc import Iterable, Iterator
from itertools import chain
from opcode import opmap
from operator import length_hint
from types import FrameType
from typing import Any, Literal

from cursus.client.batches import Record
from cursus.client.contexts import ExecutionContext, ThreadCall, current_context

log = logging.getLogger("cursus.client")


class Holders:
    """The holders of the records of one read. ``reader`` has made that read."""

    __slots__ = ("_cancellations", "is_failure_logged", "reader")

    def __init__(self, reader: ExecutionContext) -> None:
        self.reader = reader
        self.is_failure_logged = False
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
        if besides is self.reader and len(self._cancellations) == 1:  # as at nearly every read
            return None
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


#: What asks a batch for its records. A function, such as ``any()``, ``next()`` or
#: ``executemany()``, can stop early as a matter of course.
type _LoopKind = Literal["statement", "comprehension", "function"]
_FOR_ITER, _GET_ITER, _SWAP = opmap["FOR_ITER"], opmap["GET_ITER"], opmap["SWAP"]


def _identify_loop(frame: FrameType | None) -> _LoopKind:
    """Tell from its current instruction how a frame asks for the first record."""
    while frame is not None and frame.f_code.co_name == "<genexpr>":  # which only passes them on
        frame = frame.f_back
    if frame is None:
        return "function"
    code, index = frame.f_code.co_code, frame.f_lasti
    before = code[index - 6 : index : 2]
    # Python turns any() of a generator expression into a loop too, but without GET_ITER.
    if code[index] != _FOR_ITER or _GET_ITER not in before:
        return "function"
    # A comprehension begins by swapping its empty result with the iterable.
    return "comprehension" if _SWAP in before else "statement"


def _may_be_zip(caller: FrameType | None) -> bool:
    """Does this frame hand an iterable to a function, and does its code use ``zip()``?"""
    if caller is None:
        return False
    code = caller.f_code
    return code.co_code[caller.f_lasti] != _GET_ITER and "zip" in code.co_names


class RecordBatch(list[Record]):
    """The result of ``get_many()``: a list that notices if a loop over it stops early.

    A program can loop several times, to search, to work and to log. The batch *follows* the one
    that most likely does the work, and any that another holder runs at the same time.
    """

    __slots__ = ("_holders", "_is_later_zip", "_loop_kind", "_looper", "_open_loops")

    def __init__(self, records: Iterable[Record], holders: Holders) -> None:
        self.extend(records)
        self._holders = holders
        #: The iterators of the followed loops that have not reached the end.
        self._open_loops: list[Iterator[Record]] = []
        self._loop_kind: _LoopKind | None = None
        #: The holder that is inside the followed loop.
        self._looper: ExecutionContext | None = None
        #: ``zip(results, batch)`` after a complete loop ends without asking beyond the last record.
        self._is_later_zip = False

    def __iter__(self) -> Iterator[Record]:
        is_later_zip = self.is_complete and _may_be_zip(sys._getframe().f_back)
        # The generator runs only before the first and after the last record, which keeps the speed.
        return chain.from_iterable(self._follow_loop(is_later_zip))

    def _follow_loop(self, is_later_zip: bool) -> Iterator[Iterator[Record]]:
        if (looper := current_context()) is not self._holders.reader:
            self._holders.add(looper)
        records = list.__iter__(self)
        kind = _identify_loop(sys._getframe().f_back)
        is_parallel = self._looper is not None and self._looper is not looper
        if is_parallel and kind != "function":
            self._open_loops.append(records)
            yield records
        elif self._loop_kind is None or self._should_replace(kind):
            self._open_loops, self._loop_kind, self._is_later_zip = [records], kind, is_later_zip
            self._looper = looper
            try:
                yield records
            finally:
                self._looper = None
        else:
            yield records
        if records in self._open_loops:
            self._open_loops.remove(records)

    def _should_replace(self, kind: _LoopKind) -> bool:
        """Does a further loop take the place of the followed one?"""
        if self.is_in_loop:  # an inner loop
            return False
        if kind == "statement":
            return True
        if self.is_complete:  # a later any() must not hold back finished work
            return kind == "comprehension"
        # The real work can follow a search, but a log line must not hide a break or an error.
        return self._loop_kind == "function"

    @property
    def is_in_loop(self) -> bool:
        """Is the program still inside the followed loop?"""
        return self._looper is not None

    @property
    def is_complete(self) -> bool:
        """Has there been a loop, and have the followed ones reached the end?"""
        return self._loop_kind is not None and not self._open_loops

    @property
    def is_worked_on(self) -> bool:
        """Has there been a ``for`` statement or a complete loop, and not just a search?"""
        return self._loop_kind == "statement" or self.is_complete

    def list_unfinished(self, *, counts_current: bool) -> list[Record]:
        """Return the records that a loop has not got past. Without a loop, there are none."""
        remaining = max(map(length_hint, self._open_loops[:]), default=None)
        if remaining is None or (remaining == 0 and self._is_later_zip and not self.is_in_loop):
            return []
        next_index = len(self) - remaining
        return self[next_index if counts_current else max(next_index - 1, 0) :]

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy and pickle the records as a plain list."""
        return list, (self[:],)
