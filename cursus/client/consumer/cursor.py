"""The cursor of a consumer: what the application has received, and what it has processed.

Every way of reading takes its records from the cursor, so a record that one loop leaves is the
first record of the next loop. The records of the last call are *in hand*. They are processed when
the application asks for more or commits. At a close, :mod:`cursus.client.consumer.commit_on_close`
decides.

Taking records never waits, so a cancelled call has taken none. The client without asyncio takes
them in the application's thread, while the event loop adds pages and reads the offsets. The loop
takes no lock for this, because a signal handler may interrupt the reader and then wait for the
loop.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from operator import length_hint
from sys import exception
from types import CoroutineType
from typing import Any

from cursus.client import introspection
from cursus.client.batches import Record
from cursus.client.consumer.commit_on_close import Custody, Holder
from cursus.client.consumer.partition_state import Reading
from cursus.client.introspection import Flow


class Cursor:
    """Hands out the records of one page after another. ``reading`` has the current page.

    ``name`` is that of :class:`Custody`.
    """

    __slots__ = ("_reader", "custody", "in_hand", "looping", "reading")

    def __init__(self, name: str | None) -> None:
        self.reading: Reading | None = None
        #: The partition of the records in hand.
        self.in_hand: Reading | None = None
        #: The coroutine of the reader, while ``async for`` is the only way of reading.
        self.looping: CoroutineType[Any, Any, Any] | None = None
        self.custody = Custody(name, lambda: self.unfinished)
        self._reader: Flow | Holder | None = None

    @property
    def has_records(self) -> bool:
        """Are records left in the current page?"""
        return self.reading is not None and length_hint(self.reading.rest) > 0

    @property
    def unfinished(self) -> bool:
        """Does the reader have records in hand?"""
        return self.in_hand is not None

    def take(self, reader: Flow | Holder) -> Record | None:
        """Finish the records in hand, and return the next record if the page has one."""
        if reader is not self._reader:
            if introspection.is_relay(reader):  # so wait_for() does not change the reader each time
                reader = introspection.awaiting_task(reader) or reader
                if errors := introspection.in_flight(reader):
                    self.custody.older.note_heirs(errors)
            if reader is not self._reader:
                record = self.take(reader) if self._hand_to(reader) else None
                return record and self.custody.watched(record)
        if exception() is not None:
            self.custody.older.note_reader()
        # This method runs for every record, so it repeats finish() instead of calling it.
        reading = self.in_hand
        if reading is not None:
            reading.processed = reading.position
        reading = self.reading
        if reading is not None:
            for record in reading.rest:
                self.in_hand = reading
                reading.position = record.offset + 1
                return record
        self.in_hand = None
        return None

    def take_many(self, reader: Flow | Holder, most: int | None) -> list[Record] | None:
        """Finish the records in hand, and return the rest of the page, or ``most`` records."""
        if reader is not self._reader:
            records = self.take_many(reader, most) if self._hand_to(reader) else None
            return records and self.custody.watched(records)
        self.finish()
        if exception() is not None:
            self.custody.older.note_reader()
        reading = self.reading
        if reading is None:
            return None
        rest = reading.rest
        records = list(rest if most is None or most >= length_hint(rest) else islice(rest, most))
        if records:
            self.in_hand = reading
            reading.position = records[-1].offset + 1
        return records or None

    def _hand_to(self, reader: Flow | Holder) -> bool:
        """Change the reader, if the page has records for it.

        This may wait for another thread, so it comes before a record is taken.
        """
        self.go_on(reader)
        if not (self.has_records and self.custody.hand_to(reader)):
            return False
        self.looping = None
        self._reader = reader
        return True

    def go_on(self, reader: Flow | Holder) -> None:
        """Finish the records in hand, because ``reader`` asks for more."""
        if reader is not self._reader and self.in_hand is not None:
            self.custody.pass_over()
        self.finish()

    def finish(self) -> None:
        """Count the records in hand as processed."""
        reading, self.in_hand, self.custody.watch = self.in_hand, None, None
        if reading is not None:
            reading.processed = reading.position

    def abandon(self) -> None:
        """Give up the records in hand. Only a later record of their partition passes them."""
        self.in_hand = None

    def has_new_exception(self) -> bool:
        """Is an exception in flight in the running flow that can have ended the work?"""
        return self.custody.older.is_new(exception())

    def closed_by(self, closer: Flow | None, *, failed: bool, blocks: bool = True) -> None:
        """Decide about the records in hand at a close; see :meth:`Custody.decide`."""
        if not self.unfinished:
            return
        processed = self.custody.decide(closer, failed=failed, blocks=blocks)
        if processed:
            self.finish()
        elif processed is not None:
            self.abandon()


class Page:
    """The rest of the cursor's page. Records that a loop over it leaves are delivered later."""

    def __init__(self, cursor: Cursor, reader: Flow) -> None:
        assert cursor.reading is not None
        self.reading = cursor.reading
        self._cursor = cursor
        self._reader = cursor.custody.follow(reader)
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

    def _holder(self) -> Holder:
        """A page that was left as the result of a task belongs to the one that uses it."""
        if (holder := self._reader.last()).has_returned(self):
            holder.pass_to(self._cursor.custody.follow(introspection.current()))
        return self._reader

    def __iter__(self) -> Iterator[Record]:
        holder = self._holder()
        while self._is_current() and (record := self._cursor.take(holder)) is not None:
            yield record

    def take_all(self) -> Sequence[Record]:
        """Return the records that no loop has taken."""
        records = self._cursor.take_many(self._holder(), None) if self._is_current() else ()
        return [] if records is None else records


def check_max_records(most: int | None) -> None:
    """Raise ``ValueError`` unless ``most`` is a limit for :meth:`Cursor.take_many`."""
    if most is not None and not (isinstance(most, int) and most > 0):
        raise ValueError(f"max_records must be a whole number above 0, not {most!r}")
