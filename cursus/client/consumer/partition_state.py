"""The progress of a consumer in one partition, and its fetched records.

::

    processed <= position <= fetched <= seen

    processed    the application has processed all records before this offset
    position     the application has received all records before this offset
    fetched      the next fetch begins at this offset
    seen         there are only transaction markers from ``fetched`` up to this offset
    committed    the offset that was committed to the broker

:mod:`cursus.client.consumer.cursor` moves ``processed`` and ``position``.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator

from cursus.client.batches import Fetched, Mark, Record


class Reading:
    """The progress in one partition. The docstring of the module explains the offsets."""

    def __init__(self, partition: int, position: int, end: int | None = None) -> None:
        self.partition = partition
        self.processed = self.position = self.fetched = self.seen = self.committed = position
        #: Offset at which to stop, or ``None``.
        self.end = end
        self.at_end = end is not None and position >= end
        self.last_answer = 0.0
        #: The last record that was seen in the log
        #: (:mod:`cursus.client.consumer.truncation_check`).
        self.last: Mark | None = None
        #: The records of the open page that the application has not received.
        self.rest: Iterator[Record] = iter(())
        #: The offset after the last fetched record that is meant for the application.
        self._due = position
        self._pages: deque[Fetched] = deque()
        self._taken = asyncio.Event()

    def past_markers(self, offset: int) -> int:
        """Return ``offset``, or the offset after the markers if nothing but markers follows."""
        if offset < self._due:
            return offset
        return max(offset, self.seen if self.end is None else min(self.seen, self.end))

    def add(self, found: Fetched) -> None:
        """Add fetched records. An answer without records means that the log has no more records."""
        if found.next is None:
            self.at_end = self.end is not None
            return
        if (due := found.after_records(self.end)) is not None:
            self._due = due
            self._pages.append(found)
        self.last = found.last
        self.skip_to(found.next)

    def skip_to(self, offset: int) -> None:
        """Fetch from a later offset. The application still gets the fetched records."""
        self.fetched = offset
        self.see(offset)

    def see(self, offset: int) -> None:
        """Note that nothing is left to fetch below ``offset``."""
        self.seen = max(self.seen, offset)
        self.at_end |= self.end is not None and self.seen >= self.end

    async def wait_for_room(self, pages: int) -> None:
        """Wait until fewer than ``pages`` pages are waiting."""
        while len(self._pages) >= pages:
            self._taken.clear()
            await self._taken.wait()

    @property
    def waiting(self) -> bool:
        """Is there a page that has not been opened?"""
        return bool(self._pages)

    def open_page(self) -> None:
        """Put the records of the first waiting page into ``rest``."""
        self._taken.set()
        self.rest = iter(self._pages.popleft().records(self.end))

    def seek(self, offset: int) -> None:
        """Continue at another offset, and discard the fetched records."""
        self.drop()
        self.processed = self.position = self.fetched = self.seen = self._due = offset
        self.at_end = self.end is not None and offset >= self.end

    def drop(self) -> None:
        """Discard the fetched records."""
        self.rest = iter(())
        self._pages.clear()
        self._taken.set()
