"""The write path of a partition: check and append records, and write its checkpoints.

A :class:`Partition` combines the log with the state that is derived from it: the sequence numbers
of producers, the visibility of transactions, and the versions of event streams (*aggregates*).
``Storage`` and the coordinators call it. A record is *accepted* once it is added to the log, and
*durable* once it is on disk.

One callback of the event loop checks a request against the accepted state and adds its records. The
sender gets its response when the records are on disk. Producers and aggregates reflect the accepted
log, and their checkpoints reflect the durable log. Callbacks keep a reference to this object
instead of looking up the topic by name. By the time a write completes, the name may belong to a new
topic.

The *checkpoints* are two files with the high watermark (``hwm``) and the producers. The parameter
``fetched`` has hashes of stored events, read in advance so that a check does not block the event
loop.

Source: docs/spec/journal.md, sections 6 and 7; docs/spec/broker.md, sections 8.2 and 8.3.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import msgspec

from cursus.broker.partition.aggregates import PartitionAggregates, PrefetchedDigests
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
from cursus.storage.disk.write_queue import DurableCallback
from cursus.storage.errors import StoreError, WriteRefusedError, reason
from cursus.storage.log.compaction import CompactionResult
from cursus.storage.log.partition_log import LogContext, PartitionLog
from cursus.storage.log_settings import LogSettings
from cursus.wire.columnar.stored_frames import PublishedBatch

#: Topic and partition.
Key = tuple[str, int]


class Accepted(msgspec.Struct, frozen=True):
    """Records that were added to a log, but may not be on disk yet.

    ``offsets`` contains the offsets of the added records, without duplicates. Everything below
    ``end`` must be durable before the sender gets its response. ``failed`` converts a write error
    to the error for the sender. ``last`` is the offset of the last record of the request, even if
    it was a duplicate, or ``None`` if it is unknown.
    """

    log: PartitionLog
    offsets: range
    end: int
    failed: Callable[[StoreError], StoreError] | None = None
    last: int | None = None

    def when_durable(self, told: DurableCallback) -> None:
        """Call ``told`` with ``None`` when the records are on disk, or with the error."""
        if self.failed is None:
            self.log.when_durable(self.end, told)
            return
        convert_error = self.failed

        def on_durable(error: BaseException | None) -> None:
            told(convert_error(error) if isinstance(error, StoreError) else error)

        self.log.when_durable(self.end, on_durable)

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

    ``log_state`` is the state of its log after startup, or an empty state. ``visibility`` contains
    its transactions. ``on_dirty`` is called when a checkpoint must be written. ``startup_events``
    are the events that the startup check has found.
    """

    def __init__(
        self,
        context: LogContext,
        definition: TopicDefinition,
        partition: int,
        settings: LogSettings,
        log_state: LogState,
        *,
        visibility: Visibility,
        monotonic_clock: MonotonicClock,
        on_dirty: Callable[[Partition], None],
        startup_events: FoundEvents | None = None,
    ) -> None:
        self.key: Key = (definition.name, partition)
        self.idempotent = definition.idempotent
        self.log = PartitionLog(
            context, definition.name, partition, settings, log_state, self._on_durable
        )
        self.producers = Producers(
            definition.name, monotonic_clock, log_state.producers, log_state.unlisted
        )
        # *Unlisted* producers have records in the log, but are not in the checkpoint.
        if log_state.unlisted:
            self.log.before_removal = self._save_unlisted_producers
        self.visibility = visibility
        self.aggregates: PartitionAggregates | None = None
        if definition.event_sourcing:
            self.aggregates = PartitionAggregates(context, self.log, startup_events)
        self._context = context
        self._on_dirty = on_dirty
        self._stored_hwm = log_state.hwm
        #: The number of changes to the producers so far, and the number of changes that the last
        #: save included.
        self._producer_changes = self._saved_producer_changes = 0
        #: Startup may have found producers in the log that the checkpoint lacks.
        self._saved_since_startup = not log_state.producers
        #: Functions to call when more records are durable, for waiting fetches and streams.
        self.watchers: dict[Callable[[], None], None] = {}
        #: The reason why the last checkpoint could not be written, or ``None``.
        self.warning: str | None = None

    # -- records ---------------------------------------------------------------------------

    def accept(
        self,
        records: Sequence[Record],
        *,
        idempotent: bool = False,
        fetched: PrefetchedDigests | None = None,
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
            if name.startswith(control_record.PRODUCER_PREFIX):
                raise WriteRefusedError("invalid_producer_id", path=self.key[0])
        first, new_records = self.log.next, records
        if self.idempotent or idempotent:
            new_records = self.producers.filter_duplicates(
                records, active=self.idempotent, forced=idempotent
            )
            if len(new_records) != len(records):
                events = self._checked_events(new_records, fetched)
        # Even an empty request waits for the earlier records. Duplicates are handled below.
        end = self.log.add(new_records) if new_records or not records else 0
        if producers:
            self.producers.added(new_records, first, active=self.idempotent or idempotent)
        if len(new_records) == len(records):
            return self._finish_append(new_records, events, first, end)
        # The original records of the duplicates may not be on disk yet.
        accepted = self._finish_append(
            new_records, events, first, max(end, self.producers.end_of(records))
        )
        return msgspec.structs.replace(accepted, last=self.producers.offset_of(records[-1]))

    def accept_frames(
        self,
        batch: PublishedBatch,
        *,
        idempotent: bool = False,
        fetched: PrefetchedDigests | None = None,
    ) -> Accepted:
        """Add a batch whose frames are already encoded; see :meth:`accept`."""
        # ``run`` has the producer, epoch and sequence range of the batch. ``active`` says that the
        # topic is idempotent, and ``forced`` that this request is.
        run, active = batch.producer_info, self.idempotent
        if not (
            run.one_producer
            and self.producers.can_append_run(run, active=active, forced=idempotent)
        ):
            return self.accept(batch.records(), idempotent=idempotent, fetched=fetched)
        events = self._checked_events(batch, fetched)
        first, count = self.log.next, len(batch.frames)
        # Write the offsets into the encoded frames.
        batch.frames.number(first)
        end = self.log.add_frames(batch.frames)
        self.producers.run_added(run, first, count, active=active or idempotent)
        return self._finish_append(batch, events, first, end)

    def _checked_events(
        self, records: Sequence[Record] | PublishedBatch, fetched: PrefetchedDigests | None
    ) -> EventBatch | None:
        """Check the event versions of a batch. Return ``None`` if the topic has no aggregates."""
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
        return self._finish_append(records, None, first, end)

    def show_committed(self, transactional_id: bytes, epoch: int) -> None:
        """Release the records of a transaction whose state ``committed`` is on disk."""
        self.visibility.committed(transactional_id, epoch)
        self._notify_watchers()

    def _finish_append(
        self,
        records: Sequence[Record] | PublishedBatch,
        events: EventBatch | None,
        first: int,
        end: int,
    ) -> Accepted:
        """Update the aggregates with the records added at ``first``, and return the result."""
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

    def _on_durable(self, end: int) -> None:
        """Update the derived state when the log is on disk up to ``end``, and wake the readers."""
        if self.producers.on_durable(end):
            self._producer_changes += 1
        if self.aggregates is not None:
            self.aggregates.on_durable(end)
        if self.dirty:
            self._on_dirty(self)
        self._notify_watchers()

    def _notify_watchers(self) -> None:
        for watcher in list(self.watchers):
            watcher()

    @property
    def dirty(self) -> bool:
        """Must a checkpoint be written?"""
        events = self.aggregates is not None and self.aggregates.dirty
        # An empty log needs no checkpoint.
        saved = self._producer_changes == self._saved_producer_changes
        return not saved or events or (self._stored_hwm or 0) != self.log.hwm

    def mark_producers_dirty(self) -> None:
        """Write the producer checkpoint again, because it is outdated."""
        self._producer_changes += 1
        self._on_dirty(self)

    async def checkpoint(self) -> bool:
        """Write the changed checkpoints. Return False if a write failed.

        This runs as a job in the partition's queue, so no file is created after the partition
        closes. After an error, the old file remains, and :attr:`warning` contains the reason.
        """
        try:
            # Sync what a killed process may have left, so that no checkpoint is ahead of the disk.
            await self.log.confirm()
        except StoreError as error:
            self.warning = f"a checkpoint could not be written: {error.message}"
            return False
        if not self.dirty:
            return True
        hwm = self.log.hwm if (self._stored_hwm or 0) != self.log.hwm else None
        producers = (
            self.producers.checkpoint_entries()
            if self._producer_changes != self._saved_producer_changes
            else None
        )
        if not await self._write_checkpoints(hwm, producers):
            return False
        aggregates = self.aggregates
        if aggregates is not None and aggregates.dirty:
            try:
                await self.log.run_exclusive(partial(aggregates.write, aggregates.flush()))
            except StoreError as error:
                aggregates.drop_table()
                self.warning = error.message
                return False
        return True

    async def save_producers(self) -> bool:
        """Write the producer checkpoint, before retention removes records of the producers."""
        if self._producer_changes == self._saved_producer_changes:
            return True
        return await self._write_checkpoints(None, self.producers.checkpoint_entries())

    async def _save_unlisted_producers(self, end: int) -> bool:
        """Save the producers known only from records below ``end``, before they are removed."""
        if self.producers.list_below(end):
            self._producer_changes += 1
        return await self.save_producers()

    async def compact(self) -> CompactionResult:
        """Run one compaction pass, which releases the last records of forgotten producers.

        The producer checkpoint is written first. If it lacks a producer of a compacted segment, the
        next startup concludes that the producer was forgotten (docs/spec/README.md, decision 93).
        """
        # The base offsets of the closed segments and of the active one.
        *closed, active = self.log.extent.bases
        if closed and self.log.is_compacted:
            is_saved = (
                self._saved_since_startup and self._producer_changes == self._saved_producer_changes
            )
            if not is_saved and not await self._write_checkpoints(
                None, self.producers.checkpoint_entries()
            ):
                return CompactionResult("checkpoint_not_written")
            return await self.log.compact(self.producers.known(), below=active)
        return await self.log.compact()

    async def forget_producers(self, since: int, in_transaction: set[str]) -> int | None:
        """Forget producers that have been inactive since ``since``. Return how many were forgotten.

        Producers in ``in_transaction`` remain. The checkpoint is written first. Otherwise, after a
        crash, the broker could load an old sequence that is higher than the current sequence of a
        restarted producer. If the checkpoint cannot be written, this returns ``None`` and does not
        forget any producers.
        """
        inactive = self.producers.inactive_since(since) - in_transaction
        if not inactive:
            return 0
        saved = await self._write_checkpoints(
            None, self.producers.checkpoint_entries_without(inactive)
        )
        forgotten = self.producers.inactive_since(since) & inactive if saved else set()
        self.producers.forget(forgotten)
        if forgotten != inactive:
            self.mark_producers_dirty()
        return len(forgotten) if saved else None

    async def _write_checkpoints(
        self, hwm: int | None, producers: Mapping[str, ProducerEntry] | None
    ) -> bool:
        """Write the checkpoints that are not ``None``. On failure, set the warning and return
        False.
        """
        changes = self._producer_changes
        try:
            await self.log.run_exclusive(partial(self._write_files, hwm, producers))
        except Exception as error:  # catch all errors, because nothing else reports them
            why = reason(error) if isinstance(error, OSError) else str(error) or repr(error)
            self.warning = f"a checkpoint could not be written: {why}"
            return False
        self.warning = None
        if hwm is not None:
            self._stored_hwm = hwm
        if producers is not None:
            self._saved_producer_changes, self._saved_since_startup = changes, True
        return True

    def _write_files(self, hwm: int | None, producers: Mapping[str, ProducerEntry] | None) -> None:
        fs, log_dir = self._context.fs, self._context.log_dir
        if hwm is not None:
            write_hwm(fs, log_dir, *self.key, hwm)
        if producers is not None:
            write_producers(fs, log_dir, *self.key, producers)

    async def close(self) -> None:
        """Write all added records, notify the waiting callers, then close the files."""
        await self.log.close()
        self._notify_watchers()

    def close_if_idle(self) -> bool:
        """Close the partition at once if this needs no file job. Return False otherwise."""
        closed = self.log.close_if_idle()
        if closed:
            self._notify_watchers()
        return closed
