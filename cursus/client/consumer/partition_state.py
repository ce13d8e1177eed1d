"""Track a consumer's offsets in one partition, and buffer its fetched records.

The fetcher adds *pages*, each with the records of one fetch response. The consumer opens them in
order, and its cursor hands their records to the application. The offsets are::

    processed <= position <= fetch_offset <= scanned_offset

    processed       the application has processed all records before this offset
    position        the application has received all records before this offset
    fetch_offset    the next fetch begins at this offset
    scanned_offset  there are only transaction markers from ``fetch_offset`` up to this offset
    committed       the offset that was committed to the broker

:mod:`cursus.client.consumer.cursor` moves ``processed`` and ``position``.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import length_hint
from typing import Any

from cursus.client.batches import FetchedPage, Fingerprint, Record
from cursus.client.errors import CursusError
from cursus.client.network.responses import PartitionOffsets


@dataclass(slots=True)
class LogIdentity:
    """What a consumer knows about the log of a partition, to notice if that log is replaced.

    :mod:`cursus.client.consumer.truncation_check` compares it with the log at the broker.
    """

    #: The offsets of the log when the consumer got the partition.
    first_seen: PartitionOffsets
    #: Identifies the last fetched record.
    last_fingerprint: Fingerprint | None = None
    #: The offset before the first fetch, if its record was missing or damaged at the time.
    gap_offset: int | None = None
    #: The first offset of a new group, until the broker has accepted it as a commit.
    unstored_commit: int | None = None
    #: The consumer's committed offset when it proved that a recovery had kept its offsets.
    commit_at_recovery: int | None = None


@dataclass(slots=True)
class ReadPass:
    """The read up to the current stop offset; see :mod:`cursus.client.consumer.read_end`."""

    #: The number of offsets from its start to the stop offset.
    length: int
    is_first: bool = True
    #: Has a fetch found offsets missing?
    has_gap: bool = False
    #: How many passes so far have been at least as long as the one before them.
    setbacks: int = 0


class PartitionState:
    """The progress in one partition. The docstring of the module explains the offsets."""

    def __init__(
        self, partition: int, position: int, stop_offset: int | None, identity: LogIdentity
    ) -> None:
        self.partition = partition
        self.identity = identity
        self.processed = self.position = self.committed = position
        self.fetch_offset = self.scanned_offset = position
        #: The position up to which this consumer has committed. Unlike ``committed``, it does not
        #: move with markers or with the commits of other members.
        self._settled = position
        self.stop_offset = stop_offset
        self.read_pass = ReadPass(length=0 if stop_offset is None else stop_offset - position)
        self.at_end = stop_offset is not None and position >= stop_offset
        self.last_response_time = 0.0
        #: When the consumer learned that the partition is no longer assigned to it.
        self.revoked_at = math.inf
        #: Has a request for this partition ended, with or without a response?
        self.was_requested = False
        #: Since when the broker has not responded, or ``None``.
        self.outage_start: float | None = None
        #: Why the next records could not be fetched; see :mod:`cursus.client.consumer.read_errors`.
        self.error: CursusError | None = None
        self._error_cleared = asyncio.Event()
        self._awaits_first_page = position < identity.first_seen.latest
        #: The records of the open page that the application has not received.
        self.undelivered: Iterator[Record] = iter(())
        #: All its records with that iterator, as one value because another thread reads both.
        self._open_records: tuple[Sequence[Record], Any] = (), self.undelivered
        #: How often the fetched records were discarded.
        self.discard_count = 0
        #: The offset after the last fetched record that is meant for the application.
        self._records_end = position
        self._pages: deque[FetchedPage] = deque()
        self._page_taken = asyncio.Event()
        self._has_open_page = False
        #: What to call after the open page and after each waiting one; see :meth:`call_when_read`.
        self._page_callbacks: deque[Callable[[], object] | None] = deque()

    def restart(self) -> PartitionState:
        """Return a state that begins at the committed offset, and knows the same about the log."""
        state = PartitionState(self.partition, self.committed, self.stop_offset, self.identity)
        state.read_pass.has_gap = self.read_pass.has_gap
        return state

    @property
    def stored_commit(self) -> int:
        """The least offset that the group must have at the broker."""
        return 0 if self.committed == self.identity.unstored_commit else self.committed

    @property
    def has_batch(self) -> bool:
        """Has the application received records that this consumer has not committed?"""
        return self.position != self._settled

    @property
    def is_owed_records(self) -> bool:
        """Has the application yet to get the first page, or with a stop offset, any page?"""
        if self.error is not None:
            return False
        if self.stop_offset is None:
            return self._awaits_first_page
        return self.has_records or not self.at_end

    async def hold_error(self, error: CursusError) -> None:
        """Store the error of a fetch, and wait for :meth:`clear_error`."""
        self.error, self._awaits_first_page = error, False
        self._error_cleared.clear()
        await self._error_cleared.wait()

    def clear_error(self) -> None:
        """Let the partition be fetched again."""
        self.error = None
        self._error_cleared.set()

    def settle(self, offset: int) -> None:
        """Note that the received records below ``offset`` need no commit any more."""
        self._settled = min(offset, self.position)

    def skip_trailing_markers(self, offset: int) -> int:
        """Return ``offset``, or skip past the transaction markers if only markers follow it."""
        if offset < self._records_end:
            return offset
        markers_end = self.scanned_offset
        if self.stop_offset is not None:
            markers_end = min(markers_end, self.stop_offset)
        return max(offset, markers_end)

    def add_page(self, page: FetchedPage) -> None:
        """Add fetched records. An empty response means that the log has no more records."""
        if page.next_offset is None:  # the response was empty
            self.at_end = self.stop_offset is not None
            return
        if (records_end := page.find_records_end(self.stop_offset)) is not None:
            self._records_end = records_end
            self._pages.append(page)
            self._page_callbacks.append(None)
        self.identity.last_fingerprint, self.identity.gap_offset = page.last_fingerprint, None
        self.skip_to(page.next_offset)

    def skip_to(self, offset: int) -> None:
        """Fetch from a later offset. The application still gets the fetched records."""
        self.fetch_offset = offset
        self.mark_scanned(offset)

    def mark_scanned(self, offset: int) -> None:
        """Note that nothing is left to fetch below ``offset``."""
        self.scanned_offset = max(self.scanned_offset, offset)
        self._awaits_first_page &= self.has_pages
        self.at_end |= self.stop_offset is not None and self.scanned_offset >= self.stop_offset

    async def wait_for_capacity(self, pages: int) -> None:
        """Wait until fewer than ``pages`` pages are waiting."""
        while len(self._pages) >= pages:
            self._page_taken.clear()
            await self._page_taken.wait()

    @property
    def has_pages(self) -> bool:
        """Is there a page that has not been opened?"""
        return bool(self._pages)

    @property
    def has_records(self) -> bool:
        """Are there fetched records that the application has not received?"""
        return bool(self._pages) or (self._has_open_page and length_hint(self.undelivered) > 0)

    def open_page(self) -> None:
        """Put the records of the first waiting page into ``undelivered``, unless that has some."""
        self.close_exhausted_page()
        if not self._has_open_page and self._pages:
            self._page_taken.set()
            self._awaits_first_page, self._has_open_page = False, True
            self._offer(self._pages.popleft().records(self.stop_offset))

    def _offer(self, records: Sequence[Record]) -> None:
        self.undelivered = iter(records)
        self._open_records = records, self.undelivered

    def take_undelivered(self, limit: int | None) -> Sequence[Record]:
        """Remove and return the next records of the open page. Any thread may call this."""
        records, undelivered = self._open_records
        start = len(records) - length_hint(undelivered)
        taken = records[start : None if limit is None else start + limit]
        undelivered.__setstate__(start + len(taken))  # several times as fast as islice()
        return taken

    def close_exhausted_page(self) -> None:
        """Free the open page if the application has received all its records."""
        if self._has_open_page and not length_hint(self.undelivered):
            self._offer(())
            self._has_open_page = False
            self._finish_page()

    def call_when_read(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` when the page that was just added is exhausted or discarded."""
        if self._pages and self._page_callbacks[-1] is None:
            self._page_callbacks[-1] = callback
        else:  # no page was added
            callback()

    def _finish_page(self) -> None:
        if (callback := self._page_callbacks.popleft()) is not None:
            callback()

    def seek(self, offset: int) -> None:
        """Continue at another offset, and discard the fetched records."""
        self.discard_buffered()
        self.clear_error()
        if not self.has_batch:
            self._settled = offset
        self.processed = self.position = offset
        self.refetch()

    def refetch(self) -> None:
        """Fetch from ``position`` on, after the fetched records were discarded."""
        self.fetch_offset = self.scanned_offset = self._records_end = self.position
        self.at_end = self.stop_offset is not None and self.position >= self.stop_offset

    def skip_committed(self, commit: int) -> None:
        """Continue at the group's commit, if another member has read further in the meantime.

        ``committed`` stays, because an open transaction finds out from that difference that the
        other member has processed its records too.
        """
        if commit > max(self.position, self.committed):
            self.seek(commit)

    def discard_buffered(self) -> None:
        """Discard the fetched records."""
        self._offer(())
        self._has_open_page = False
        self.discard_count += 1
        self._pages.clear()
        self._page_taken.set()
        while self._page_callbacks:
            self._finish_page()
