"""Track a consumer's offsets in one partition, and buffer its fetched records.

The fetcher adds *pages*, each with the records of one fetch response. The consumer opens them in
order, and its cursor hands their records to the application. The offsets are::

    processed <= position <= fetched <= scanned

    processed    the application has processed all records before this offset
    position     the application has received all records before this offset
    fetched      the next fetch begins at this offset
    scanned      there are only transaction markers from ``fetched`` up to this offset
    committed    the offset that was committed to the broker

:mod:`cursus.client.consumer.cursor` moves ``processed`` and ``position``.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator

from cursus.client.batches import Fetched, Fingerprint, Record


class PartitionState:
    """The progress in one partition. The docstring of the module explains the offsets."""

    def __init__(self, partition: int, position: int, end: int | None = None) -> None:
        self.partition = partition
        self.processed = self.position = self.fetched = self.scanned = self.committed = position
        #: Offset at which to stop, or ``None``.
        self.end = end
        self.at_end = end is not None and position >= end
        self.last_response_time = 0.0
        #: Identifies the last fetched record, so that a truncated or recreated log is noticed.
        self.last_record: Fingerprint | None = None
        #: The records of the open page that the application has not received.
        self.undelivered: Iterator[Record] = iter(())
        #: The offset after the last fetched record that is meant for the application.
        self._records_end = position
        self._pages: deque[Fetched] = deque()
        self._page_taken = asyncio.Event()

    def past_markers(self, offset: int) -> int:
        """Return ``offset``, or skip past the transaction markers if only markers follow it."""
        if offset < self._records_end:
            return offset
        return max(offset, self.scanned if self.end is None else min(self.scanned, self.end))

    def add(self, page: Fetched) -> None:
        """Add fetched records. An empty response means that the log has no more records.

        ``page.next`` is the offset after the page, or ``None`` if the response was empty.
        """
        if page.next is None:
            self.at_end = self.end is not None
            return
        if (records_end := page.after_records(self.end)) is not None:
            self._records_end = records_end
            self._pages.append(page)
        self.last_record = page.last
        self.skip_to(page.next)

    def skip_to(self, offset: int) -> None:
        """Fetch from a later offset. The application still gets the fetched records."""
        self.fetched = offset
        self.mark_scanned(offset)

    def mark_scanned(self, offset: int) -> None:
        """Note that nothing is left to fetch below ``offset``."""
        self.scanned = max(self.scanned, offset)
        self.at_end |= self.end is not None and self.scanned >= self.end

    async def wait_for_capacity(self, pages: int) -> None:
        """Wait until fewer than ``pages`` pages are waiting."""
        while len(self._pages) >= pages:
            self._page_taken.clear()
            await self._page_taken.wait()

    @property
    def has_pages(self) -> bool:
        """Is there a page that has not been opened?"""
        return bool(self._pages)

    def open_page(self) -> None:
        """Put the records of the first waiting page into ``undelivered``."""
        self._page_taken.set()
        self.undelivered = iter(self._pages.popleft().records(self.end))

    def seek(self, offset: int) -> None:
        """Continue at another offset, and discard the fetched records."""
        self.drop()
        self.processed = self.position = self.fetched = self.scanned = self._records_end = offset
        self.at_end = self.end is not None and offset >= self.end

    def drop(self) -> None:
        """Discard the fetched records."""
        self.undelivered = iter(())
        self._pages.clear()
        self._page_taken.set()
