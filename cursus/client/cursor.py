"""The cursor of a consumer: what the application has received, and what it has processed.

Every way of reading takes its records from the cursor, so a record that one loop leaves is the
first record of the next loop. The records of the last call are *in hand*. They are processed when
the application asks for more, commits, or closes the consumer from the task or thread that received
them (the *reader*) with no exception in flight.

Taking records never waits, so a cancelled call has taken none. The client without asyncio takes
them in the application's thread, while the event loop adds pages and reads the offsets. The loop
takes no lock for this, because a signal handler may interrupt the reader and then wait for the
loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import islice
from operator import length_hint
from types import CoroutineType
from typing import Any, Self

from cursus.client.batches import Record
from cursus.client.subscription import Reading


class Cursor:
    """Hands out the records of one page after another. ``reading`` has the current page.

    ``ready`` waits for the next page, and returns False at the end.
    """

    __slots__ = ("_in_hand", "_looping", "_reader", "_ready", "reading")

    def __init__(self, ready: Callable[[], Awaitable[bool]]) -> None:
        self.reading: Reading | None = None
        self._ready = ready
        self._in_hand: Reading | None = None
        self._reader: object = None
        #: The coroutine of the reader, while ``async for`` is the only way of reading.
        self._looping: CoroutineType[Any, Any, Any] | None = None

    @property
    def has_records(self) -> bool:
        """Are records left in the current page?"""
        return self.reading is not None and length_hint(self.reading.rest) > 0

    @property
    def unfinished(self) -> bool:
        """Does the reader have records in hand?"""
        return self._in_hand is not None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Record:
        # The same reader goes on in the same page. Calling take() and current_task() for each
        # record would make the loop a fifth slower.
        reading, looping = self._in_hand, self._looping
        if reading is self.reading and reading and looping and looping.cr_running:
            for found in reading.rest:
                reading.processed = reading.position
                reading.position = found.offset + 1
                return found
        task = asyncio.current_task()
        record = await self.next(task)
        if task is not None and isinstance(coroutine := task.get_coro(), CoroutineType):
            self._looping = coroutine
        return record

    async def next(self, reader: object) -> Record:
        """Wait for the next record and take it. Raises ``StopAsyncIteration`` at the end."""
        while (record := self.take(reader)) is None:
            if not await self._ready():
                raise StopAsyncIteration
        return record

    def take(self, reader: object) -> Record | None:
        """Finish the records in hand, and return the next record if the page has one."""
        # This method runs for every record, so it repeats finish() instead of calling it.
        reading = self._in_hand
        if reading is not None:
            reading.processed = reading.position
        reading = self.reading
        if reading is not None:
            for record in reading.rest:
                self._in_hand = reading
                self._reader, self._looping = reader, None
                reading.position = record.offset + 1
                return record
        self._in_hand = None
        return None

    def take_many(self, reader: object, most: int | None) -> list[Record]:
        """Finish the records in hand, and return the rest of the page, or ``most`` records."""
        self.finish()
        reading = self.reading
        if reading is None:
            return []
        rest = reading.rest
        records = list(rest if most is None or most >= length_hint(rest) else islice(rest, most))
        if records:
            self._in_hand, self._reader, self._looping = reading, reader, None
            reading.position = records[-1].offset + 1
        return records

    def finish(self) -> None:
        """Count the records in hand as processed."""
        reading, self._in_hand = self._in_hand, None
        if reading is not None:
            reading.processed = reading.position

    def abandon(self) -> None:
        """Give up the records in hand. Only a later record of their partition passes them."""
        self._in_hand = None

    def closed_by(self, closer: object, *, failed: bool) -> None:
        """Decide about the records in hand at a close. Only their reader knows how they fared."""
        if closer is not self._reader:
            return
        if failed:
            self.abandon()
        else:
            self.finish()


class Page:
    """The rest of the cursor's page. Records that a loop over it leaves are delivered later."""

    def __init__(self, cursor: Cursor, reader: object) -> None:
        assert cursor.reading is not None
        self.reading = cursor.reading
        self._cursor = cursor
        self._reader = reader
        self._records = list(self.reading.rest)
        self._rest = self.reading.rest = iter(self._records)
        self._empty: Iterator[Record] = iter([])

    @property
    def records(self) -> Sequence[Record]:
        """All records. Unless a loop over the page follows, the consumer continues after them."""
        if self.reading.rest is self._rest and length_hint(self._rest) == len(self._records):
            self.reading.rest = self._empty
        return self._records

    def _is_current(self) -> bool:
        if self.reading.rest is self._empty:
            self.reading.rest = self._rest
        return self._cursor.reading is self.reading and self.reading.rest is self._rest

    def __iter__(self) -> Iterator[Record]:
        while self._is_current() and (record := self._cursor.take(self._reader)) is not None:
            yield record

    def take_all(self) -> Sequence[Record]:
        """Return the records that no loop has taken."""
        return self._cursor.take_many(self._reader, None) if self._is_current() else ()


def check_max_records(most: int | None) -> None:
    """Raise ``ValueError`` unless ``most`` is a limit for :meth:`Cursor.take_many`."""
    if most is not None and not (isinstance(most, int) and most > 0):
        raise ValueError(f"max_records must be a whole number above 0, not {most!r}")
