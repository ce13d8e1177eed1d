"""Decide which of its last records a consumer commits when it is closed.

Nobody asks for the record after them, so the close itself must show that they are finished. Where
it cannot, they are delivered again. The first row that applies says which of them count::

    a holder or the closer has failed       none
    a loop over the consumer has them       none, because a break may precede the work
    a holder closes                         those that a loop over the batch has got past
    the creator closes after the holders    the same
    any other close                         none

The holder must run the close itself, with no other task or job still at the records. The creator
needs a sign that the holders have done the work, and have not just returned the records.

After a close that counts nothing, the reader's next read still does. But no read follows the end
of the consumer's block or the close of its client, so these are *final*. If the run's first record
is still open then, the next run would only repeat this one, and the program gets an error.

Source: docs/client-reference.md, "When a record is processed".
"""

import logging
from collections.abc import Callable
from typing import Final

from cursus.client.consumer.cursor import Cursor
from cursus.client.contexts import Closer, ThreadCall, current_context, handled_traceback
from cursus.client.errors import InvalidRequest
from cursus.client.last_read import Holders

log = logging.getLogger("cursus.client")

_ADVICE: Final = "Before the close, call commit() if they are done, or abandon() if not"


class ClosingRule:
    """Applies the module's table to one consumer. The caller of the constructor is its creator.

    The methods run in the task or thread that runs the close. ``commits_itself`` returns whether
    the consumer has automatic commits.
    """

    def __init__(self, cursor: Cursor, commits_itself: Callable[[], bool]) -> None:
        self._cursor = cursor
        self._commits_itself = commits_itself
        self._creator = current_context()
        #: A program can read and close inside an ``except`` block. That exception is no failure.
        self._handled_at_creation = handled_traceback()
        #: Has a holder closed, and so left only what its loop has not got past?
        self._has_holder_closed = False
        self._has_warned = False
        self._error: InvalidRequest | None = None

    @property
    def needs_final_close(self) -> bool:
        """May a final close still have to raise an error, or to warn?"""
        return self._is_undecided and self._commits_itself() and not self._is_usual_break

    @property
    def _is_usual_break(self) -> bool:
        """Has a holder left its loop after some progress? That needs no warning."""
        return self._has_holder_closed and not self._cursor.is_at_first_record

    @property
    def _is_undecided(self) -> bool:
        return self._cursor.has_unprocessed and not self._has_warned

    def apply(self, closer: Closer, *, is_final: bool, may_count: bool = True) -> None:
        """Mark the finished records as processed, and abandon those whose work has failed."""
        cursor, holders = self._cursor, self._cursor.holders
        if holders is None or not self._is_undecided:
            return
        if cursor.report_failed_holder(besides=closer.context):
            # A reader that survives the failure of its task or job would do so at every run.
            has_caught_it = closer.context is holders.reader and not self._has_failed(closer)
            if not (has_caught_it and cursor.is_at_first_record and self._commits_itself()):
                cursor.abandon()
        elif not self._commits_itself():
            return
        elif self._has_failed(closer):
            self._drop_failed_work(closer, holders)
        elif may_count:
            self._count_finished(closer, holders)
        if is_final and self._is_undecided:
            self._conclude(closer, holders)

    def take_error(self) -> InvalidRequest | None:
        """Return the error for a run without progress, once."""
        error, self._error = self._error, None
        return error

    def end_with_warning(self, advice: str = _ADVICE) -> None:
        """Warn if records come again, and let no later close count them or raise an error."""
        if self._is_undecided and self._commits_itself():
            self._has_warned = True
            text = "%s gets its last records again, because they may be unfinished. %s"
            log.warning(text, self._cursor.name, advice)

    def _has_failed(self, closer: Closer) -> bool:
        older = (None, self._handled_at_creation, self._cursor.handled_at_read)
        return closer.has_raised or closer.handled not in older

    def _drop_failed_work(self, closer: Closer, holders: Holders) -> None:
        if closer.context in holders or closer.context is self._creator:
            if closer.is_exiting and self._cursor.is_at_first_record:
                # This may be a signal handler's exit, so an error would be wrong.
                self.end_with_warning("If they are done, call commit() before sys.exit()")
            self._cursor.abandon()

    def _count_finished(self, closer: Closer, holders: Holders) -> None:
        if closer.context in holders:
            is_finished = self._is_only_closing(closer, holders)
            self._has_holder_closed |= is_finished
        else:
            is_finished = closer.context is self._creator and self._cursor.is_left_finished
        if is_finished and not self._cursor.is_in_loop:
            self._cursor.mark_reached(is_commit=False)

    def _is_only_closing(self, closer: Closer, holders: Holders) -> bool:
        """Is this holder doing nothing but the close, and is no other task or job at work?"""
        assert closer.context is not None
        # A thread can outlive its work, as in a pool, so only the closer can speak for it.
        working = [it for it in holders.list_running() if not isinstance(it, ThreadCall)]
        return (
            closer.runs_close
            and not holders.is_cancelled(closer.context)
            and all(holder is closer.context for holder in working)
        )

    def _conclude(self, closer: Closer, holders: Holders) -> None:
        cursor = self._cursor
        if cursor.is_at_first_record and self._has_run_ended(closer, holders):
            cursor.abandon()
            text = (
                f"{cursor.name} has made no progress, because its first record may be unfinished. "
                "The next run would get the same record. Before the close, call commit() if your "
                "work on it is done, or abandon() if it is not"
            )
            self._error = InvalidRequest(text, code="no_progress")
        elif self._is_usual_break:
            cursor.abandon()
        else:
            self.end_with_warning()

    def _has_run_ended(self, closer: Closer, holders: Holders) -> bool:
        """Is this the normal end of a run, and no signal or shutdown in the middle of the work?"""
        if closer.context is None or self._has_failed(closer):
            return False
        running = holders.list_running()
        if closer.context in holders or self._has_holder_closed or not running:
            return True
        # The threads of AnyIO stay alive after the call that has returned the records.
        may_have_returned = all(isinstance(holder, ThreadCall) for holder in running)
        batch = self._cursor.batch
        is_looping = self._cursor.is_in_loop or (batch is not None and batch.is_in_loop)
        return may_have_returned and closer.context is self._creator and not is_looping
