"""Count the lost records of a producer that no call has reported."""

from __future__ import annotations

from cursus.client.errors import CursusError, OutcomeUnknown, RecordsLost, lost_and
from cursus.formats.terminal import counted


class Losses:
    """The event loop adds losses, and the thread that flushes takes them.

    So a flush that a signal interrupts leaves them to the next one. The sums only grow, which
    needs no lock.
    """

    def __init__(self, host: str) -> None:
        self._host = host
        self._refused = self._unknown = self._invalid = 0
        self._reported = 0, 0
        self._reported_invalid = 0
        self._cause: Exception | None = None
        #: The first error of a record that got no place in a batch.
        self._unplaced: Exception | None = None

    @property
    def count(self) -> int:
        """The number of lost records that no call has reported."""
        invalid = self._invalid - self._reported_invalid
        return self._refused + self._unknown - sum(self._reported) + invalid

    @property
    def has_unplaced(self) -> bool:
        """Has one of these records failed before it got a place in a batch?"""
        return self._unplaced is not None

    def add(self, records: int, error: Exception) -> None:
        """Count records that have failed with one error."""
        if records and self._reported == (self._refused, self._unknown):
            self._cause = error
        if isinstance(error, OutcomeUnknown):
            self._unknown += records
        else:
            self._refused += records

    def add_unplaced(self, error: Exception) -> None:
        """Count a record that has failed after its ``put()`` returned, and was never sent."""
        self._unplaced = self._unplaced or error
        if isinstance(error, CursusError) or isinstance(self._unplaced, CursusError):
            self.add(1, error)
        else:
            self._invalid += 1

    def report(self) -> None:
        """Raise an error for all losses since the last report, if there are any.

        A mistake of the program, such as a ``TypeError``, is raised as it is, and the next report
        has the other losses.
        """
        unplaced, self._unplaced = self._unplaced, None
        if unplaced is not None and not isinstance(unplaced, CursusError):
            before, self._reported_invalid = self._reported_invalid, self._invalid
            records = counted(self._reported_invalid - before, "invalid record")
            unplaced.add_note(f"The producer has dropped {records}.")
            raise unplaced
        cause, now = unplaced or self._cause, (self._refused, self._unknown)
        before_now, self._reported = self._reported, now
        refused, unknown = now[0] - before_now[0], now[1] - before_now[1]
        if refused + unknown <= 0:
            return
        kind = RecordsLost if unplaced is None else lost_and(type(unplaced))
        error = kind(
            f"{refused + unknown} records were lost: {refused} were not accepted, the outcome of "
            f"{unknown} is unknown; first cause: {cause}",
            code=getattr(cause, "code", ""),
            fields=None if unplaced is None else unplaced.fields,
            host=self._host,
        )
        error.refused, error.unknown = refused, unknown
        raise error from cause
