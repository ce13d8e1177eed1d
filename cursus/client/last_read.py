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


class RecordBatch(list[Record]):
    """The result of ``get_many()``: a list that notices if a loop over it stops early.

    It follows the first loop of any kind. Only a ``for`` statement can replace that one, so a later
    ``any()`` holds nothing back, and an earlier ``sum()`` does not hide a ``break``.
    """

    __slots__ = ("_holders", "_is_for_statement", "_open_loop", "is_in_loop", "loop_count")

    def __init__(self, records: Iterable[Record], holders: Holders) -> None:
        super().__init__(records)
        self._holders = holders
        #: The iterator of the followed loop, unless that has reached the end.
        self._open_loop: Iterator[Record] | None = None
        self._is_for_statement = False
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
        is_nested = self.is_in_loop
        is_for_statement = _is_in_for_statement(sys._getframe().f_back)
        if is_nested or (self.loop_count and not is_for_statement):
            yield records
            return
        self._open_loop, self._is_for_statement, self.is_in_loop = records, is_for_statement, True
        self.loop_count += 1
        try:
            yield records
            self._open_loop = None
        finally:
            self.is_in_loop = False

    @property
    def is_complete(self) -> bool:
        """Has the followed loop reached the end?"""
        return self.loop_count > 0 and self._open_loop is None

    @property
    def was_only_searched(self) -> bool:
        """Has no loop used the batch, except functions such as ``any()`` that have returned?"""
        return not (self._is_for_statement or self.is_in_loop)

    def list_unfinished(self, *, counts_current: bool) -> list[Record]:
        """Return the records that a loop has not got past. Without a loop, there are none."""
        if (loop := self._open_loop) is None:
            return []
        next_index = len(self) - length_hint(loop)
        return self[next_index if counts_current else max(next_index - 1, 0) :]

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy and pickle the records as a plain list."""
        return list, (self[:],)


def _is_in_for_statement(frame: FrameType | None) -> bool:
    """Does this frame ask for a record with ``for``, and not through a function such as ``any``?"""
    if frame is None or frame.f_code.co_name == "<genexpr>":
        return False
    return frame.f_code.co_code[frame.f_lasti] == opmap["FOR_ITER"]
