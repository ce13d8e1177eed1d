"""A partition: its log, and the state that is derived from the log.

One callback of the event loop checks a request against the accepted state and adds its records. The
sender gets its answer when the records are on disk. Producers and aggregates reflect the accepted
log, and their checkpoints reflect the durable log. Callbacks keep a reference to this object
instead of looking up the topic by name. By the time a write completes, the name may belong to a new
topic.

Source: docs/spec/journal.md, sections 6 and 7; docs/spec/broker.md, sections 8.2 and 8.3.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import msgspec

from cursus.broker.partition.aggregates import Fetched, PartitionAggregates
from cursus.broker.partition.event_versions import EventBatch
from cursus.broker.partition.producer_state import Producers
from cursus.broker.partition.visibility import Visibility
from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.record import Record
from cursus.formats.segment import control_record
from cursus.formats.timestamps import MonotonicClock
from cursus.replay.changes.storage_state import LogState
from cursus.replay.checks.aggregates import FoundEvents
from cursus.storage.checkpoint_store import write_hwm, write_producers
from cursus.storage.disk.write_queue import Told
from cursus.storage.errors import StoreError, WriteRefusedError, reason
from cursus.storage.log.compaction import CompactionResult
from cursus.storage.log.partition_log import PartitionLog, Surroundings
from cursus.storage.log_settings import LogSettings
from cursus.wire.columnar.stored_frames import PublishedBatch

#: Topic and partition.
Key = tuple[str, int]


class Accepted(msgspec.Struct, frozen=True):
    """Records that were added to a log, but may not be on disk yet.

    ``offsets`` contains the offsets of the added records, without duplicates. Everything below
    ``end`` must be durable before the sender gets its answer. ``failed`` converts a write error to
    the error for the sender. ``last`` is the offset of the last record of the request, even if it
    was a duplicate, or ``None`` if it is unknown.
    """

    log: PartitionLog
    offsets: range
    end: int
    failed: Callable[[StoreError], StoreError] | None = None
    last: int | None = None

    def when_durable(self, told: Told) -> None:
        """Call ``told(None)`` when the records are on disk, or ``told(error)`` after a failure."""
        if self.failed is None:
            self.log.when_durable(self.end, told)
            return
        failed = self.failed

        def translated(error: BaseException | None) -> None:
            told(failed(error) if isinstance(error, StoreError) else error)

        self.log.when_durable(self.end, translated)

    async def durable(self) -> range:
        """Wait until the records are on disk, and return their offsets."""
        try:
            await self.log.until_durable(self.end)
        except StoreError as error:
            if self.failed is None:
                raise
            raise self.failed(error) from error
        return self.offsets


class Partition:
    """A partition of a topic.

    This object is no longer used after the topic is deleted or truncated.

    ``found`` is the state of its log after startup, or an empty state. ``visibility`` contains its
    transactions. ``moved`` is called when a checkpoint must be written. ``events`` are those that
    the startup check has found.
    """

    def __init__(
        self,
        around: Surroundings,
        definition: TopicDefinition,
        partition: int,
        settings: LogSettings,
        found: LogState,
        visibility: Visibility,
        ticks: MonotonicClock,
        moved: Callable[[Partition], None],
        events: FoundEvents | None = None,
    ) -> None:
        self.key: Key = (definition.name, partition)
        self.idempotent = definition.idempotent
        self.log = PartitionLog(around, definition.name, partition, settings, found, self._durable)
        self.producers = Producers(definition.name, ticks, found.producers, found.unlisted)
        if found.unlisted:
            self.log.before_removal = self._list_producers
        self.visibility = visibility
        self.aggregates: PartitionAggregates | None = None
        if definition.event_sourcing:
            self.aggregates = PartitionAggregates(around, self.log, events)
        self._around = around
        self._moved = moved
        self._stored_hwm = found.hwm
        #: The number of changes to the producers so far, and the number of changes that the last
        #: save included.
        self._changes = self._saved = 0
        #: Startup may have found producers in the log that the checkpoint lacks.
        self._saved_since_startup = not found.producers
        #: Functions to call when more records are durable, for waiting fetches and streams.
        self.watching: dict[Callable[[], None], None] = {}
        #: The reason why the last checkpoint could not be written, or ``None``.
        self.warning: str | None = None

    # -- records ---------------------------------------------------------------------------

    def accept(
        self, records: Sequence[Record], *, idempotent: bool = False, fetched: Fetched | None = None
    ) -> Accepted:
        """Check records against the accepted state, and add those that are not duplicates.

        ``idempotent`` applies the rules of an idempotent topic to this request. Raises
        ``WriteRefusedError`` if a record breaks a rule. Also raises the errors of the log. If an
        error is raised, no records were added. For the check of events and ``fetched``, see
        ``PartitionAggregates.check_batch``.
        """
        events = None if self.aggregates is None else self._checked_events(records, fetched)
        producers = {record.producer_id for record in records if record.producer_id}
        for name in producers:
            if name.startswith(control_record.PRODUCERS):
                raise WriteRefusedError("invalid_producer_id", path=self.key[0])
        first, due = self.log.next, records
        if self.idempotent or idempotent:
            due = self.producers.due(records, active=self.idempotent, forced=idempotent)
            if len(due) != len(records):
                events = self._checked_events(due, fetched)
        # Even an empty request waits for the earlier records. Duplicates are handled below.
        end = self.log.add(due) if due or not records else 0
        if producers:
            self.producers.added(due, first, active=self.idempotent or idempotent)
        if len(due) == len(records):
            return self._added(due, events, first, end)
        # The original records of the duplicates may not be on disk yet.
        accepted = self._added(due, events, first, max(end, self.producers.end_of(records)))
        return msgspec.structs.replace(accepted, last=self.producers.offset_of(records[-1]))

    def accept_frames(
        self, batch: PublishedBatch, *, idempotent: bool = False, fetched: Fetched | None = None
    ) -> Accepted:
        """Add a batch whose frames are already encoded; see :meth:`accept`."""
        run, active = batch.sent, self.idempotent
        if not (
            run.one_producer and self.producers.run_is_due(run, active=active, forced=idempotent)
        ):
            return self.accept(batch.records(), idempotent=idempotent, fetched=fetched)
        events = self._checked_events(batch, fetched)
        first, count = self.log.next, len(batch.frames)
        batch.frames.number(first)
        end = self.log.add_frames(batch.frames)
        self.producers.run_added(run, first, count, active=active or idempotent)
        return self._added(batch, events, first, end)

    def _checked_events(
        self, records: Sequence[Record] | PublishedBatch, fetched: Fetched | None
    ) -> EventBatch | None:
        if self.aggregates is None:
            return None
        events = EventBatch(records)
        self.aggregates.check_batch(events, fetched)
        return events

    def add_decided(self, records: Sequence[Record]) -> Accepted:
        """Add records of a decided commit. The transaction has already checked for duplicates."""
        first = self.log.next
        with self.log.using_reserve():
            end = self.log.add(records)
        self.producers.added(records, first, active=True)
        self.visibility.forget_markers(self.log.log_start)
        self.visibility.added(records, first)
        return self._added(records, None, first, end)

    def show_committed(self, transactional_id: bytes, epoch: int) -> None:
        """Release the records of a transaction whose state ``committed`` is on disk."""
        self.visibility.committed(transactional_id, epoch)
        self._tell_watching()

    def _added(
        self,
        records: Sequence[Record] | PublishedBatch,
        events: EventBatch | None,
        first: int,
        end: int,
    ) -> Accepted:
        offsets = range(first, first + len(records))
        if self.aggregates is not None:
            self.aggregates.added(events or EventBatch(records), offsets)
        return Accepted(self.log, offsets, end, None, offsets.stop - 1)

    @property
    def events(self) -> PartitionAggregates:
        """The aggregates. Raises ``event_sourcing_required`` if the topic has no aggregates."""
        if self.aggregates is None:
            raise StoreError("event_sourcing_required", path=self.key[0])
        return self.aggregates

    async def append_event(self, record: Record) -> Accepted:
        """Add an event whose ``aggregate_version`` is the next version of its key."""
        await self.events.ready()
        if record.aggregate_version == self.events.next_version(record.key):
            await self.events.withdraw_snapshots([record.key])
            await self.events.ready()
        return self.accept_event(record)

    def accept_event(self, record: Record) -> Accepted:
        """Add an event to a partition whose aggregates are ready for its key."""
        self.events.check(record.key, record.aggregate_version)
        accepted = self.accept([record])
        if not accepted.offsets:
            text = "the producer has already sent another event with this sequence number"
            raise StoreError("event_sequence_used", text, path=self.key[0])
        return accepted

    # -- checkpoints -----------------------------------------------------------------------

    def _durable(self, end: int) -> None:
        if self.producers.settle(end):
            self._changes += 1
        if self.aggregates is not None:
            self.aggregates.settle(end)
        if self.dirty:
            self._moved(self)
        self._tell_watching()

    def _tell_watching(self) -> None:
        for told in list(self.watching):
            told()

    @property
    def dirty(self) -> bool:
        """Must a checkpoint be written?"""
        events = self.aggregates is not None and self.aggregates.dirty
        # An empty log needs no checkpoint.
        saved = self._changes == self._saved
        return not saved or events or (self._stored_hwm or 0) != self.log.hwm

    def write_producers_anew(self) -> None:
        """Write the producer checkpoint again, because it is outdated."""
        self._changes += 1
        self._moved(self)

    async def checkpoint(self) -> bool:
        """Write the changed checkpoints. Return False if a write failed.

        This runs as a job in the partition's queue, so no file is created after the partition
        closes. After an error, the old file remains, and :attr:`warning` contains the reason.
        """
        try:
            await self.log.confirm()
        except StoreError as error:
            self.warning = f"a checkpoint could not be written: {error.message}"
            return False
        if not self.dirty:
            return True
        hwm = self.log.hwm if (self._stored_hwm or 0) != self.log.hwm else None
        producers = self.producers.listed() if self._changes != self._saved else None
        if not await self._write(hwm, producers):
            return False
        aggregates = self.aggregates
        if aggregates is not None and aggregates.dirty:
            try:
                await self.log.alone(partial(aggregates.write, aggregates.flush()))
            except StoreError as error:
                aggregates.give_up()
                self.warning = error.message
                return False
        return True

    async def save_producers(self) -> bool:
        """Write the producer checkpoint, before retention removes records of the producers."""
        if self._changes == self._saved:
            return True
        return await self._write(None, self.producers.listed())

    async def _list_producers(self, end: int) -> bool:
        """Save the producers that only records below ``end`` prove, before these are removed."""
        if self.producers.list_below(end):
            self._changes += 1
        return await self.save_producers()

    async def compact(self) -> CompactionResult:
        """Run one compaction pass, which releases the last records of forgotten producers.

        The producer checkpoint is written first. If it lacks a producer of a compacted segment, the
        next startup concludes that the producer was forgotten (docs/spec/README.md, decision 93).
        """
        *closed, active = self.log.extent.bases
        if closed and self.log.is_compacted:
            current = self._saved_since_startup and self._changes == self._saved
            if not current and not await self._write(None, self.producers.listed()):
                return CompactionResult("checkpoint_not_written")
            return await self.log.compact(self.producers.known(), below=active)
        return await self.log.compact()

    async def forget_producers(self, since: int, under_way: set[str]) -> int | None:
        """Forget producers that have been inactive since ``since``. Return how many were forgotten.

        Producers in ``under_way`` remain. The checkpoint is written first. Otherwise, after a
        crash, the broker could load an old sequence that is higher than the current sequence of a
        restarted producer. If the checkpoint cannot be written, this returns ``None`` and does not
        forget any producers.
        """
        silent = self.producers.silent(since) - under_way
        if not silent:
            return 0
        saved = await self._write(None, self.producers.without(silent))
        gone = self.producers.silent(since) & silent if saved else set()
        self.producers.forget(gone)
        if gone != silent:
            self.write_producers_anew()
        return len(gone) if saved else None

    async def _write(self, hwm: int | None, producers: Mapping[str, ProducerEntry] | None) -> bool:
        changes = self._changes
        try:
            await self.log.alone(partial(self._write_files, hwm, producers))
        except Exception as error:  # catch all errors, because nothing else reports them
            why = reason(error) if isinstance(error, OSError) else str(error) or repr(error)
            self.warning = f"a checkpoint could not be written: {why}"
            return False
        self.warning = None
        if hwm is not None:
            self._stored_hwm = hwm
        if producers is not None:
            self._saved, self._saved_since_startup = changes, True
        return True

    def _write_files(self, hwm: int | None, producers: Mapping[str, ProducerEntry] | None) -> None:
        fs, log_dir = self._around.fs, self._around.log_dir
        if hwm is not None:
            write_hwm(fs, log_dir, *self.key, hwm)
        if producers is not None:
            write_producers(fs, log_dir, *self.key, producers)

    async def close(self) -> None:
        """Write all added records, notify the waiting callers, then close the files."""
        await self.log.close()
        self._tell_watching()

    def close_if_resting(self) -> bool:
        """Close the partition at once if this needs no file job. Return False otherwise."""
        closed = self.log.close_if_resting()
        if closed:
            self._tell_watching()
        return closed
