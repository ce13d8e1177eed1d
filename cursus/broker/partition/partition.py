"""The write path of a partition: check and append records, and write its checkpoints.

A :class:`Partition` combines the log with the state that is derived from it: the sequence numbers
of producers, the visibility of transactions, and the versions of event-sourcing aggregates (the
events with one key). ``Storage`` and the coordinators call it. A record is *accepted* once it is
added to the log, and *durable* once it is on disk.

A request is checked and added to the log without an ``await`` in between, so the next request is
checked against it at once. Its sender gets the response only after the fsync. Suppose that a
producer sends the sequences 1 and 2, and then retries with 2 and 3. The partition drops the second
2 and appends 3, even if the first request is not on disk yet.

Callbacks keep a reference to this object instead of looking up the topic by name. By the time a
write completes, the name may belong to a new topic.

The *checkpoints* are two small files that describe the durable log. One has the high watermark
(``hwm``), and the other has the last sequence number of each producer. The partition is *dirty*
while they are outdated, and a timer then calls :meth:`Partition.checkpoint`.

At startup, the broker restores the producers from both the checkpoint and the log. So it must write
the checkpoint before retention or compaction removes records. To keep that file small, the broker
*forgets* producers that have long been inactive. After a restart, it finds them in the log again.
They are then *unlisted*: known in memory, but left out of the checkpoint until they write again, or
until their records are about to be removed.

Source: docs/spec/journal.md, sections 6 and 7; docs/spec/broker.md, sections 8.2 and 8.3.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import msgspec

from cursus.broker.partition.aggregates import PartitionAggregates, PrefetchedDigests
from cursus.broker.partition.event_versions import EventBatch
from cursus.broker.partition.producer_state import Producers
from cursus.broker.partition.visibility import Visibility
from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.record import Record, require_bytes_fields
from cursus.formats.segment import control_record
from cursus.formats.timestamps import MonotonicClock
from cursus.replay.changes.storage_state import LogState
from cursus.replay.checks.aggregates import ScannedEvents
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
    ``end`` must be durable before the sender gets its response. ``convert_error`` turns a write
    error into the error for the sender. ``last`` is the offset of the last record of the request,
    even if it was a duplicate, or ``None`` if it is unknown.
    """

    log: PartitionLog
    offsets: range
    end: int
    convert_error: Callable[[StoreError], StoreError] | None = None
    last: int | None = None

    def when_durable(self, told: DurableCallback) -> None:
        """Call ``told`` with ``None`` when the records are on disk, or with the error."""
        if self.convert_error is None:
            self.log.when_durable(self.end, told)
            return
        convert_error = self.convert_error

        def on_durable(error: BaseException | None) -> None:
            told(convert_error(error) if isinstance(error, StoreError) else error)

        self.log.when_durable(self.end, on_durable)

    async def durable(self) -> range:
        """Wait until the records are on disk, and return their offsets."""
        try:
            await self.log.until_durable(self.end)
        except StoreError as error:
            if self.convert_error is None:
                raise
            raise self.convert_error(error) from error
        return self.offsets


class Partition:
    """A partition of a topic.

    This object is no longer used after the topic is deleted or truncated.

    ``log_state`` is the state of its log after startup, or an empty state. ``visibility`` contains
    its transactions. ``on_dirty`` is called when a checkpoint must be written. ``startup_events``
    are the events that the startup check has found. ``require_home`` raises an error if events of a
    batch belong to another partition. Its last argument says whether it may block to read a log.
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
        require_home: Callable[[Partition, EventBatch, bool], None],
        startup_events: ScannedEvents | None = None,
    ) -> None:
        self.key: Key = (definition.name, partition)
        self.idempotent = definition.idempotent
        self.log = PartitionLog(
            context=context,
            topic=definition.name,
            partition=partition,
            settings=settings,
            state=log_state,
            on_durable=self._on_durable,
        )
        self.producers = Producers(
            definition.name, monotonic_clock, log_state.producers, log_state.forgotten_producers
        )
        if log_state.forgotten_producers:
            self.log.before_removal = self._save_unlisted_producers
        self.visibility = visibility
        self.aggregates: PartitionAggregates | None = None
        if definition.event_sourcing:
            self.aggregates = PartitionAggregates(context, self.log, startup_events)
        self._context = context
        self._on_dirty = on_dirty
        self._require_home = require_home
        #: A missing checkpoint counts as 0, because an empty log needs none.
        self._stored_hwm = log_state.hwm or 0
        #: The number of changes to the producers so far, and the number of changes that the last
        #: save included.
        self._producer_changes = self._saved_producer_changes = 0
        #: Startup may have found producers in the log that the checkpoint lacks.
        self._saved_since_startup = not log_state.producers
        #: Retention saves only if this is known, so that it needs no write to free a full disk.
        self._lagged_at_startup = log_state.has_unsaved_producers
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
        prefetched_digests: PrefetchedDigests | None = None,
    ) -> Accepted:
        """Check records against the accepted state, and add those that are not duplicates.

        ``idempotent`` applies the rules of an idempotent topic to this request. Raises
        ``WriteRefusedError`` if a record breaks a rule. Also raises the errors of the log. If an
        error is raised, no records were added.

        Checking event versions can need hashes of stored events. With ``prefetched_digests``, the
        check reads no file on the event loop, but raises ``NotReadyError`` if it lacks a hash.
        """
        event_batch = None
        if self.aggregates is not None:
            event_batch = self._check_event_versions(records, prefetched_digests)
        producer_ids = {record.producer_id for record in records if record.producer_id}
        # The broker writes transaction markers under IDs with this prefix.
        for producer_id in producer_ids:
            if producer_id.startswith(control_record.PRODUCER_PREFIX):
                raise WriteRefusedError("invalid_producer_id", path=self.log.topic)
        first_offset = self.log.next
        is_idempotent = self.idempotent or idempotent
        new_records = records
        if is_idempotent:
            new_records = self.producers.filter_duplicates(
                records, topic_idempotent=self.idempotent, request_idempotent=idempotent
            )
        has_duplicates = len(new_records) != len(records)
        # The versions must also be valid without the duplicates, which will not be appended.
        if has_duplicates:
            event_batch = self._check_event_versions(new_records, prefetched_digests)
        has_only_duplicates = has_duplicates and not new_records
        # ``end`` is the offset up to which the log must be durable before the response.
        # Adding no records returns the log end, so an empty request waits for the earlier records.
        end = 0 if has_only_duplicates else self.log.add(new_records)
        if producer_ids:
            self.producers.track_records(new_records, first_offset, idempotent=is_idempotent)
        if not has_duplicates:
            return self._finish_append(new_records, event_batch, first_offset, end)
        # The original records of the duplicates may not be on disk yet.
        end = max(end, self.producers.end_of(records))
        accepted = self._finish_append(new_records, event_batch, first_offset, end)
        return msgspec.structs.replace(accepted, last=self.producers.offset_of(records[-1]))

    def accept_frames(
        self,
        batch: PublishedBatch,
        *,
        idempotent: bool = False,
        prefetched_digests: PrefetchedDigests | None = None,
    ) -> Accepted:
        """Like :meth:`accept`, for a batch that is already encoded in the format of the log.

        The batch is decoded only if its records must be checked one by one, as for a retry.
        """
        producer_info = batch.producer_info
        can_append_whole = producer_info.has_one_producer and self.producers.can_append_batch(
            producer_info, topic_idempotent=self.idempotent, request_idempotent=idempotent
        )
        if not can_append_whole:
            return self.accept(
                batch.records(), idempotent=idempotent, prefetched_digests=prefetched_digests
            )
        event_batch = self._check_event_versions(batch, prefetched_digests)
        first_offset = self.log.next
        batch.frames.assign_offsets(first_offset)
        end = self.log.add_frames(batch.frames)
        self.producers.track_batch(
            producer_info, first_offset, len(batch.frames), idempotent=self.idempotent or idempotent
        )
        return self._finish_append(batch, event_batch, first_offset, end)

    def _check_event_versions(
        self,
        records: Sequence[Record] | PublishedBatch,
        prefetched_digests: PrefetchedDigests | None,
    ) -> EventBatch | None:
        """Check the event versions of a batch. Return ``None`` if the topic has no aggregates."""
        if self.aggregates is None:
            return None
        event_batch = EventBatch(records)
        if event_batch.has_events:
            self._require_home(self, event_batch, prefetched_digests is None)
            self.aggregates.check_batch(event_batch, prefetched_digests)
        return event_batch

    def add_transactional(self, records: Sequence[Record]) -> Accepted:
        """Add the records of a committing transaction. The caller has removed duplicates."""
        first_offset = self.log.next
        # The commit is already decided, so it may use the disk space that is normally kept free.
        with self.log.using_reserve():
            end = self.log.add(records)
        self.producers.track_records(records, first_offset, idempotent=True)
        self.visibility.forget_markers(self.log.log_start)  # those that retention has removed
        self.visibility.track_records(records, first_offset)
        return self._finish_append(records, event_batch=None, first_offset=first_offset, end=end)

    def make_transaction_visible(self, transactional_id: bytes, epoch: int) -> None:
        """Release the records of a transaction whose state ``committed`` is on disk."""
        self.visibility.mark_committed(transactional_id, epoch)
        self._notify_watchers()

    def _finish_append(
        self,
        records: Sequence[Record] | PublishedBatch,
        event_batch: EventBatch | None,
        first_offset: int,
        end: int,
    ) -> Accepted:
        """Update the aggregates with the added records, and return the result."""
        offsets = range(first_offset, first_offset + len(records))
        if self.aggregates is not None:
            self.aggregates.track_batch(event_batch or EventBatch(records), offsets)
        return Accepted(self.log, offsets, end, last=offsets.stop - 1)

    @property
    def events(self) -> PartitionAggregates:
        """The aggregates. Raises ``event_sourcing_required`` if the topic has no aggregates."""
        if self.aggregates is None:
            raise StoreError("event_sourcing_required", path=self.log.topic)
        return self.aggregates

    async def append_event(self, record: Record) -> Accepted:
        """Add an event whose ``aggregate_version`` is the next version of its key.

        This prepares for :meth:`accept_event`. It loads the versions, and invalidates a snapshot of
        the key whose events were lost, so that the new event cannot make it look valid again.
        """
        await self.events.ensure_loaded()
        if record.aggregate_version == self.events.next_version(record.key):
            await self.events.withdraw_snapshots([record.key])
            await self.events.ensure_loaded()
        try:
            return self.accept_event(record)
        except TypeError:
            require_bytes_fields([record])
            raise

    def accept_event(self, record: Record) -> Accepted:
        """Like :meth:`append_event`, for a caller that has already made those preparations."""
        if record.aggregate_version != self.events.next_version(record.key):
            # If the aggregate is in another partition, only that one knows its version.
            self._require_home(self, EventBatch([record]), True)
        self.events.require_next_version(record.key, record.aggregate_version)
        accepted = self.accept([record])
        if not accepted.offsets:
            text = "the producer has already sent another event with this sequence number"
            raise StoreError("event_sequence_used", text, path=self.log.topic)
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
        return (
            self._producer_changes != self._saved_producer_changes
            or (self.aggregates is not None and self.aggregates.dirty)
            or self._stored_hwm != self.log.hwm
        )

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
            await self.log.sync_existing_records()
        except StoreError as error:
            self.warning = f"a checkpoint could not be written: {error.message}"
            return False
        if not self.dirty:
            return True
        changed_hwm = self.log.hwm if self._stored_hwm != self.log.hwm else None
        changed_producers = None
        if self._producer_changes != self._saved_producer_changes:
            changed_producers = self.producers.checkpoint_entries()
        if not await self._write_checkpoints(hwm=changed_hwm, producers=changed_producers):
            return False
        aggregates = self.aggregates
        if aggregates is not None and aggregates.dirty:
            try:
                events = aggregates.take_unindexed_events()
                await self.log.run_exclusive(partial(aggregates.write_index, events))
            except StoreError as error:
                aggregates.drop_table()  # the next use rebuilds the index from the log
                self.warning = error.message
                return False
        return True

    async def save_producers(self) -> bool:
        """Write the producer checkpoint, before retention removes records of the producers."""
        still_lags = self._lagged_at_startup and not self._saved_since_startup
        if self._producer_changes == self._saved_producer_changes and not still_lags:
            return True
        return await self._write_checkpoints(producers=self.producers.checkpoint_entries())

    async def _save_unlisted_producers(self, end: int) -> bool:
        """Save the producers known only from records below ``end``, before they are removed."""
        if self.producers.include_unlisted_below(end):
            self._producer_changes += 1
        return await self.save_producers()

    async def compact(self, below: int | None = None) -> CompactionResult:
        """Run one compaction pass, which may remove the last records of forgotten producers.

        The producer checkpoint is brought up to date first. If a producer has records in a
        compacted segment but is not in the checkpoint, the next startup treats it as forgotten. So
        the checkpoint must not miss an active one (docs/spec/README.md, decision 93).

        ``below`` is the base offset of a segment, which is left alone like all later ones.
        """
        *closed_bases, active_base = self.log.extent.bases
        if not (closed_bases and self.log.is_compacted):
            return await self.log.compact()  # which only reports why there is nothing to do
        if not self._saved_since_startup or self._producer_changes != self._saved_producer_changes:
            saved = await self._write_checkpoints(producers=self.producers.checkpoint_entries())
            if not saved:
                return CompactionResult(skipped_reason="checkpoint_not_written")
        below = active_base if below is None else below
        return await self.log.compact(self.producers.known_ids(), below=below)

    async def forget_producers(self, since_ns: int, in_transaction: set[str]) -> int | None:
        """Forget producers that have been inactive since ``since_ns``, and return their number.

        Producers in ``in_transaction`` remain. The checkpoint is written first. Otherwise, after a
        crash, the broker could load an old sequence that is higher than the current sequence of a
        restarted producer. If the checkpoint cannot be written, this returns ``None`` and does not
        forget any producers.
        """
        inactive = self.producers.inactive_since(since_ns) - in_transaction
        if not inactive:
            return 0
        saved = await self._write_checkpoints(
            producers=self.producers.checkpoint_entries_without(inactive)
        )
        if not saved:
            self.mark_producers_dirty()
            return None
        # A producer may have sent a record during the write.
        forgotten = self.producers.inactive_since(since_ns) & inactive
        self.producers.forget(forgotten)
        if forgotten != inactive:
            self.mark_producers_dirty()
        return len(forgotten)

    async def _write_checkpoints(
        self, *, hwm: int | None = None, producers: Mapping[str, ProducerEntry] | None = None
    ) -> bool:
        """Write the given checkpoints. On failure, set the warning and return False."""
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
            self._saved_producer_changes = changes
            self._saved_since_startup = True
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
