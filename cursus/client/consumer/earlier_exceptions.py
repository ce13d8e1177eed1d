"""Tell an exception that was in flight before a record was received from a failure of its work.

An exception that is raised again gets a new traceback. So one that still has the traceback with
which it was seen before the receipt has not come out of the work.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from types import TracebackType
from typing import TypeAlias

#: By the ``id()`` of the exception, whose class may compare by value.
_Seen: TypeAlias = dict[int, tuple[BaseException, TracebackType | None]]


def _seen(errors: Iterable[BaseException | None]) -> _Seen:
    """The exception of an outer ``except`` block is the context of that of an inner one."""
    seen: _Seen = {}
    for error in errors:
        while error is not None and id(error) not in seen:
            seen[id(error)] = error, error.__traceback__
            error = error.__context__
    return seen


class OlderExceptions:
    """The exceptions that are known to be older than the records in hand."""

    __slots__ = ("_at_creation", "_of_heirs", "_of_reader")

    def __init__(self) -> None:
        #: These also count for a holder that is not known when its records are received.
        self._at_creation = _seen([sys.exception()])
        self._of_reader: _Seen = {}
        self._of_heirs: _Seen = {}

    def note_reader(self) -> None:
        """Note the exception of the running flow, which receives records."""
        self._of_reader = _seen([sys.exception()])

    def note_heirs(self, errors: list[BaseException]) -> None:
        """Note the exceptions of those who wait for the reader."""
        self._of_heirs = _seen(errors)

    def _tracebacks(self, error: BaseException | None) -> list[TracebackType | None]:
        groups = self._at_creation, self._of_reader, self._of_heirs
        return [seen[id(error)][1] for seen in groups if id(error) in seen]

    def includes(self, error: BaseException | None) -> bool:
        """Was this exception in flight before, even if it has been raised again?"""
        return bool(self._tracebacks(error))

    def is_new(self, error: BaseException | None) -> bool:
        """Can this exception have been raised after the records were received?"""
        return error is not None and error.__traceback__ not in self._tracebacks(error)
