"""The progress of a consumer in one partition, and its fetched records.

::

    committed <= processed <= position <= fetched

    committed    the offset that was committed to the broker
    processed    the application has processed all records before this offset
    position     the application has received all records before this offset
    fetched      the client has fetched all records before this offset
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence

from cursus.client.batches import Fetched, Mark, Record
from cursus.client.errors import CursusError

#: Maximum number of fetched pages. One more page can be in transit.
_PAGES = 2


class Reading:
    """The progress in one partition. The docstring of the module explains the offsets."""

    def __init__(self, partition: int, position: int, end: int | None = None) -> None:
        self.partition = partition
        self.position = position
        self.processed = position
        self.committed = position
        self.fetched = position
        #: Offset at which to stop, or ``None``.
        self.end = end
        self.at_end = end is not None and position >= end
        self.last_answer = 0.0
        #: The last record that was seen in the log (:mod:`cursus.client.continuity`).
        self.last: Mark | None = None
        self.error: CursusError | None = None
        #: Increases when pages that were already taken become invalid.
        self.version = 0
        self._pages: deque[Fetched] = deque()
        self._taken = asyncio.Event()
        self._taken.set()

    def add(self, found: Fetched) -> None:
        """Add fetched records. An answer without records means that the log has no more records."""
        if found.next is None:
            self.at_end = self.end is not None
            return
        self.fetched, self.last = found.next, found.last
        self.at_end = self.end is not None and found.next >= self.end
        if found.first is not None and (self.end is None or found.first < self.end):
            self._pages.append(found)
            if len(self._pages) >= _PAGES:
                self._taken.clear()

    async def wait_for_room(self) -> None:
        """Wait until there is room for another page."""
        await self._taken.wait()

    @property
    def waiting(self) -> bool:
        """Are there fetched records that the application has not received?"""
        return bool(self._pages)

    def take(self) -> Page:
        """Remove and return the first page."""
        self._taken.set()
        return Page(self, self._pages.popleft().records(self.end))

    def seek(self, offset: int) -> None:
        """Continue at another offset, and discard the fetched records."""
        self.drop()
        self.position = self.processed = self.fetched = offset
        self.at_end = self.end is not None and offset >= self.end

    def drop(self) -> None:
        """Discard the fetched records."""
        self.version += 1
        self._pages.clear()
        self._taken.set()


class Page:
    """Consecutive records of one partition. Iterating over them advances ``position``."""

    def __init__(self, reading: Reading, records: Sequence[Record]) -> None:
        self.reading = reading
        self.records = records
        self._version = reading.version

    def __iter__(self) -> Iterator[Record]:
        reading = self.reading
        for record in self.records:
            if reading.version != self._version:
                return
            reading.processed = reading.position
            reading.position = record.offset + 1
            yield record
        if reading.version == self._version:
            reading.processed = reading.position

    def take_all(self) -> Sequence[Record]:
        """Return all records.

        They count as processed when the application requests the next page.
        """
        self.reading.position = self.records[-1].offset + 1
        return self.records
