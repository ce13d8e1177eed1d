"""Hand fetched records to the application, and track which of them it has processed.

All read methods of the asyncio and the blocking consumer take their records from one
:class:`Cursor`. So if a loop stops early, the next read continues with the next record. A *page*
holds the records of one fetch response, from one partition. The *reader* is the task, thread-pool
job or thread that calls a read method.

The records of the last read are *unprocessed* until the application asks for more or commits. If it
closes the consumer instead, :mod:`cursus.client.consumer.commit_on_close` decides whether they
count as processed. That depends on who read them, so the cursor reports each change of reader.

Taking records never waits, so a cancelled call has taken none. The blocking consumer takes them in
the application's thread, while the event loop adds pages and reads the offsets. The loop takes no
lock for this, because a signal handler may interrupt the reader and then wait for the loop.

The cursor moves two offsets of the partition: ``position`` follows the last delivered record, and
``processed`` is the offset that may be committed. For a page with the records 7 and 8::

    take() -> record 7     position 8, processed 7
    take() -> record 8     position 9, processed 8
    take() -> None         position 9, processed 9; the consumer waits for the next page
"""

from itertools import islice
from operator import length_hint
from sys import exception

from cursus.client import introspection
from cursus.client.batches import Record
from cursus.client.consumer.commit_on_close import CloseOutcome, CommitTracker
from cursus.client.consumer.partition_state import PartitionState
from cursus.client.introspection import ExecutionContext
from cursus.formats.arguments import to_number

#: ``None`` would match ``current_task()`` in a callback of the loop.
_NO_TASK = sentinel("_NO_TASK")


class Cursor:
    """Hands out the records of one page after another.

    ``name`` identifies the consumer in warnings.

    ``commit_tracker`` makes the decision at the close. It needs to know the reader, which it stores
    as a ``RecordOwner`` together with the tasks and threads that wait for that reader. It also
    needs the exceptions that were already being handled at each read (``earlier_exceptions``),
    because only a later exception means that processing has failed.
    """

    __slots__ = (
        "_reader",
        "commit_tracker",
        "iterating_task",
        "next_clock_position",
        "partition_state",
        "unprocessed_partition",
    )

    def __init__(self, name: str, *, commits_on_close: bool) -> None:
        #: The partition whose page is being read.
        self.partition_state: PartitionState | None = None
        #: The partition of the unprocessed records, or ``None`` if there are none.
        self.unprocessed_partition: PartitionState | None = None
        #: The task that reads with ``async for``. Its next reads bypass :meth:`take` for speed.
        self.iterating_task: object = _NO_TASK
        #: Where ``async for`` next checks whether it must let the event loop run.
        self.next_clock_position = 0
        self.commit_tracker = CommitTracker(
            name, lambda: self.has_unprocessed, commits_on_close=commits_on_close
        )
        self._reader: ExecutionContext | None = None

    @property
    def has_records(self) -> bool:
        """Are records left in the current page?"""
        return (
            self.partition_state is not None and length_hint(self.partition_state.undelivered) > 0
        )

    @property
    def has_unprocessed(self) -> bool:
        """Has the reader received records that do not count as processed yet?"""
        return self.unprocessed_partition is not None

    def take(self, reader: ExecutionContext) -> Record | None:
        """Mark the previous records as processed, and return the next one of the page, if any.

        A new reader is first reported to the commit tracker, and the method then calls itself to
        take the record.
        """
        if reader is not self._reader:
            # wait_for() may create a task for each read. Count the task that awaits it as the
            # reader.
            if introspection.is_read_task(reader):
                reader = introspection.find_sole_waiting_task(reader) or reader
                if errors := introspection.find_active_exceptions(reader):
                    self.commit_tracker.earlier_exceptions.note_waiters(errors)
            if reader is not self._reader:
                if not self._change_reader(reader):
                    return None
                return self._watch_first_take(self.take(reader))
        if exception() is not None:
            self.commit_tracker.earlier_exceptions.note_reader()
        # This method runs for every record, so it repeats mark_processed() instead of calling it.
        state = self.unprocessed_partition
        if state is not None:
            state.processed = state.position
        state = self.partition_state
        if state is not None:
            for record in state.undelivered:  # a faster next()
                self.unprocessed_partition = state
                state.position = record.offset + 1
                return record
        self.unprocessed_partition = None
        return None

    def take_many(self, reader: ExecutionContext, limit: int | None) -> list[Record] | None:
        """Like :meth:`take`, but return the rest of the page, or at most ``limit`` records."""
        if reader is not self._reader:
            if not self._change_reader(reader):
                return None
            return self._watch_first_take(self.take_many(reader, limit))
        self.mark_processed()
        if exception() is not None:
            self.commit_tracker.earlier_exceptions.note_reader()
        state = self.partition_state
        if state is None:
            return None
        discard_count, undelivered = state.discard_count, state.undelivered
        takes_all = limit is None or limit >= length_hint(undelivered)
        records = list(undelivered if takes_all else islice(undelivered, limit))
        # The loop's thread may have discarded the page meanwhile, and given up its partition. No
        # call follows this test, so no other thread runs until the records count as unprocessed.
        if not records or state.discard_count != discard_count:
            return None
        self.unprocessed_partition = state
        state.position = records[-1].offset + 1
        return records

    def _change_reader(self, reader: ExecutionContext) -> bool:
        """Report a new reader to the commit tracker. Return whether it may take records now.

        It may not if the page is exhausted, or if the tracker is still looking for a thread that
        waits for this reader. The read method then awaits ``Consumer.ready()`` and tries again. The
        tracker may also block briefly, so this step comes before a record is taken.
        """
        self.request_more(reader)
        if not (self.has_records and self.commit_tracker.set_reader(reader)):
            return False
        self.iterating_task = _NO_TASK
        self._reader = reader
        return True

    def _watch_first_take[Taken](self, taken: Taken | None) -> Taken | None:
        """Return the first records of a new reader.

        If the reader is a task that returns them, some other task will process them. The tracker
        finds out which, by watching for the first access to the records.
        """
        if taken is None:  # the turn of the partition has just ended, so the next take is the first
            self._reader = None
            return None
        return self.commit_tracker.watch_first_use(taken)

    def request_more(self, reader: ExecutionContext) -> None:
        """Mark the previous records as processed, because ``reader`` asks for more."""
        if reader is not self._reader and self.unprocessed_partition is not None:
            self.commit_tracker.warn_if_owner_failed()
        self.mark_processed()

    def mark_processed(self) -> None:
        """Mark the records of the last read as processed."""
        state, self.unprocessed_partition = self.unprocessed_partition, None
        self.commit_tracker.watch = None  # it no longer matters who uses those records
        if state is not None:
            state.processed = state.position

    def abandon(self) -> None:
        """Forget the records of the last read without marking them as processed.

        Their offsets are committed only when a later record of their partition is processed.
        """
        self.unprocessed_partition = None

    def has_new_exception(self) -> bool:
        """Is the caller handling an exception that may have been raised after the last read?"""
        return self.commit_tracker.earlier_exceptions.is_new(exception())

    def resolve_at_close(
        self, closer: ExecutionContext | None, *, failed: bool, may_block: bool = True
    ) -> None:
        """Finish or abandon the unprocessed records, as the commit tracker decides."""
        if not self.has_unprocessed:
            return
        outcome = self.commit_tracker.decide(closer, failed=failed, may_block=may_block)
        if outcome is CloseOutcome.PROCESSED:
            self.mark_processed()
        elif outcome is CloseOutcome.NOT_PROCESSED:
            self.abandon()


def read_max_records(limit: int | None) -> int | None:
    """Return a limit for :meth:`Cursor.take_many`. Raises ``ValueError``."""
    if type(limit) is not int:
        limit = to_number(limit)
    if limit is not None and not (isinstance(limit, int) and limit > 0):
        raise ValueError(f"max_records must be a whole number above 0, not {limit!r}")
    return limit
