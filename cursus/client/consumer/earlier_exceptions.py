"""Distinguish exceptions that predate the delivery of a record from failures to process it.

A consumer that is closed during an exception does not commit its last records. But an application
may also read and close entirely inside an ``except`` block, and that older exception is no failure.
So the consumer notes here which exceptions are being handled when it delivers records, and checks
them at the close.

Raising an exception again gives it a new traceback. So an exception that still has the noted
traceback was not raised while the records were processed.
"""

import sys
from collections.abc import Iterable
from types import TracebackType

#: Exceptions and their tracebacks. The key is the ``id()``, because a class may compare by value.
type _Snapshot = dict[int, tuple[BaseException, TracebackType | None]]


def _take_snapshot(errors: Iterable[BaseException | None]) -> _Snapshot:
    """Return the exceptions with their present tracebacks, including each ``__context__``.

    The exception of an outer ``except`` block is the ``__context__`` of that of an inner block.
    """
    snapshot: _Snapshot = {}
    for error in errors:
        while error is not None and id(error) not in snapshot:
            snapshot[id(error)] = error, error.__traceback__
            error = error.__context__
    return snapshot


class EarlierExceptions:
    """The exceptions that were already being handled when the last records were delivered."""

    __slots__ = ("_at_creation", "_of_reader", "_of_waiters")

    def __init__(self) -> None:
        #: Noted when the consumer is created. They cover a task that takes over the records later.
        self._at_creation = _take_snapshot([sys.exception()])
        self._of_reader: _Snapshot = {}
        self._of_waiters: _Snapshot = {}

    def note_reader(self) -> None:
        """Note the exception that the running task or thread is handling as it receives records."""
        self._of_reader = _take_snapshot([sys.exception()])

    def note_waiters(self, errors: list[BaseException]) -> None:
        """Note the exceptions of the tasks and threads that wait for the reader."""
        self._of_waiters = _take_snapshot(errors)

    def _tracebacks(self, error: BaseException | None) -> list[TracebackType | None]:
        """Return the tracebacks that this exception had each time it was noted."""
        snapshots = self._at_creation, self._of_reader, self._of_waiters
        return [snapshot[id(error)][1] for snapshot in snapshots if id(error) in snapshot]

    def includes(self, error: BaseException | None) -> bool:
        """Was this exception noted earlier, even if it has been raised again since?"""
        return bool(self._tracebacks(error))

    def is_new(self, error: BaseException | None) -> bool:
        """Can this exception have been raised after the records were received?"""
        return error is not None and error.__traceback__ not in self._tracebacks(error)
