"""The storage engine of a broker: publish, commit offsets, back up and maintain, on one event loop.

``Runtime`` creates the :class:`Storage` after the startup check, and the server calls its methods.
Work on files runs as *jobs* in an executor, which the constructor receives as ``door``.

The startup check only reads. Its result is a *plan*, which lists the repairs that the directory
needs (``plan.openings``) and the state after them (``plan.after``). :meth:`Storage.open` makes the
repairs, and builds the topics, groups and transactions from that state. The files of a partition
are opened on first use.

A request is checked and its records are added without an ``await``, so no locks are needed. A call
from another event loop is refused. A forked child has only a copy of the engine's state, so its
calls are refused too, and closing the storage there writes nothing.

Source: docs/spec/broker.md, section 2; docs/spec/journal.md, sections 2.2 and 4;
docs/spec/manifest.md, section 5.
"""

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from cursus import layout
from cursus.broker.arguments import read_offsets
from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.coordinator.transaction_coordinator import Coordinator
from cursus.broker.coordinator.transaction_state import Transactions
from cursus.broker.file_check import check_files, check_start_records, may_have_lost_files
from cursus.broker.lifecycle import Lifecycle
from cursus.broker.machine import Machine
from cursus.broker.partition.aggregates import PrefetchedDigests
from cursus.broker.partition.partition import Accepted, Key, Partition
from cursus.broker.partition.visibility import visibility_after_startup
from cursus.broker.recorder import Recorder
from cursus.broker.settings import Settings
from cursus.broker.startup_checksums import add_slots_of_commits, remove_stale_slots
from cursus.broker.startup_repairs import StartupRepairer
from cursus.broker.topics import Topics
from cursus.catalogue.findings import Step
from cursus.formats.arguments import read_flag
from cursus.formats.enum_names import enum_text
from cursus.formats.record import Record, require_bytes_fields
from cursus.host.tasks import start_task
from cursus.replay.changes.storage_state import PartitionKey, StorageState
from cursus.replay.plan import Plan
from cursus.replay.retention_rules import ActiveLog
from cursus.settings.logs import LogSettings, topic_settings
from cursus.storage.blocking_lock import EngineLock
from cursus.storage.blocking_loop import CallersLoop
from cursus.storage.disk.cut import Cut, Cuts
from cursus.storage.disk.executor import WORKERS, Executor, Job, inline_executor, run_job
from cursus.storage.disk.failed_syncs import UnsafePaths
from cursus.storage.disk.free_space import FreeSpaceGuard
from cursus.storage.disk.in_place import discard_unfinished_copy
from cursus.storage.disk.loop_affinity import (
    ProcessBoundExecutor,
    is_from_parent_process,
    is_on_loop,
    require_engine_loop,
)
from cursus.storage.disk.open_logs import OpenLogs
from cursus.storage.disk.rescue import Rescuer
from cursus.storage.errors import StoreError, WriteRefusedError
from cursus.storage.log.compaction import CompactionResult
from cursus.storage.log.partition_files import take_lock
from cursus.storage.log.partition_log import LogContext
from cursus.storage.log.retention import RetentionResult, read_segment
from cursus.storage.log.start_file import adopt_log_starts
from cursus.storage.metadata.history_file import HistoryFile
from cursus.storage.metadata.journal_log import Journal
from cursus.storage.metadata.journal_store import JournalStore
from cursus.storage.metadata.manifest_store import ManifestStore
from cursus.wire.columnar.stored_frames import PublishedBatch


def _read_active_logs(
    machine: Machine, log_dir: str, defaults: LogSettings, state: StorageState
) -> dict[PartitionKey, ActiveLog]:
    """Return the active segments that have records. This runs as a file job."""
    settings = {name: topic_settings(defaults, item) for name, item in state.definitions.items()}
    active_logs = {}
    for key, log in state.logs.items():
        if log.size and log.topic in settings:
            with suppress(OSError):  # the regular check reports it
                segment = read_segment(
                    machine.files, f"{log_dir}/{log.active_path}", machine.now_ns()
                )
                active_logs[key] = ActiveLog(log.topic, settings[log.topic], segment)
    return active_logs


class Storage:
    """The topics, groups and transactions of a log directory, and the operations on them.

    ``lifecycle`` creates and deletes topics and groups. ``coordinator`` handles the requests of
    transactional producers, and ``transactions`` completes their commits. ``machine`` supplies the
    file system, the locks and the clocks (``moment`` for timestamps, ``ticks_ns`` for intervals).

    A refused operation raises ``StoreError`` or ``FormatError``. It changes nothing, unless the
    description of the error code states otherwise.
    """

    topics: Topics
    groups: Groups
    lifecycle: Lifecycle
    transactions: Transactions
    coordinator: Coordinator

    def __init__(
        self,
        log_dir: str | os.PathLike[str],
        settings: Settings,
        machine: Machine,
        loop: asyncio.AbstractEventLoop,
        door: Executor,
    ) -> None:
        self.log_dir = log_dir = os.fspath(log_dir)
        self.settings = settings
        self.machine = machine
        self._loop = loop
        self._unsafe_paths = UnsafePaths()
        #: Wraps the file system and the executor, so that a running backup can save the old content
        #: of a file before a job changes it; see :meth:`cut`.
        self._cuts = Cuts(machine.files, door, self._unsafe_paths)
        # A script runs its jobs inline, on its own thread, and serves no backup requests. Other
        # executors have threads, which a fork does not copy, so they are bound to this process.
        self._executor = (
            door if door is inline_executor else ProcessBoundExecutor(self._cuts.submit)
        )
        #: Serialises the threads that call while no event loop runs. The loop of the blocking API
        #: (``CallersLoop``) already has such a lock.
        self._engine_lock = (
            loop.engine_lock if isinstance(loop, CallersLoop) else EngineLock(inheritable=False)
        )
        self._repairer = StartupRepairer(machine.files, log_dir)
        self._journal: Journal | None = None
        #: The same as ``topics``, but ``None`` before :meth:`open` and once closing has begun.
        self._topics_to_close: Topics | None = None
        #: The size and age of each active segment at startup. The maintenance uses them once, to
        #: roll the segments that are too old.
        self.active_logs: dict[Key, ActiveLog] = {}
        self.open_logs = OpenLogs(loop, settings.open_logs)
        self.space = FreeSpaceGuard(
            machine.files,
            log_dir,
            machine.now_ns,
            settings.log.min_free_bytes,
            settings.log.min_free_percent,
        )

    async def beside(self, job: Job) -> Any:
        """Run a job in the executor directly, without waiting in the write queue of any log."""
        return await run_job(self._executor, self._loop, job)

    def _require_engine_loop(self) -> None:
        """Raise ``storage_not_owned`` for a caller on another event loop or in a forked process."""
        require_engine_loop(self._loop, self._executor)

    def _call_exclusively[T](self, work: Callable[..., T], /, *arguments: Any) -> T:
        """Call ``work`` on the event loop, or for one thread at a time while no loop runs."""
        if is_on_loop(self._loop, self._executor):
            return work(*arguments)
        self._require_engine_loop()
        return self._engine_lock.write(work, *arguments)

    # -- opening ---------------------------------------------------------------------------

    @property
    def step(self) -> Step:
        """The recovery step that :meth:`open` is running."""
        return self._repairer.step

    async def open(self, plan: Plan) -> None:
        """Make the changes that ``plan`` lists, and open the storage. ``plan`` must permit startup.

        Raises ``StoreError``, ``FormatError`` and ``OSError``. After an error, :attr:`step` is the
        step that failed, and the caller must call :meth:`abandon` to close everything.
        """
        state, machine = plan.after, self.machine
        assert state is not None
        manifest, journal_store, rescuer = await self.beside(
            partial(self._repair_and_open, plan, state)
        )
        context = LogContext(
            loop=self._loop,
            executor=self._executor,
            fs=self._cuts.files,
            log_dir=self.log_dir,
            clock=machine.now_ns,
            lock=machine.lock_partition,
            compact=machine.compact,
            open_logs=self.open_logs,
            space=self.space,
            unsafe_paths=self._unsafe_paths,
            rescuer=rescuer,
        )
        topics = self.topics = self._topics_to_close = Topics(
            context=context,
            settings=self.settings.log,
            definitions=manifest.definitions,
            log_states=state.logs,
            visibility=visibility_after_startup(plan),
            monotonic_clock=machine.ticks_ns,
            events={key: item.aggregates.take_events() for key, item in plan.partitions.items()},
        )
        internal_partition = partial(topics.partition, layout.INTERNAL_TOPIC)
        count = manifest.definitions[layout.INTERNAL_TOPIC].partitions
        groups = self.groups = Groups(
            state.groups, state.epochs, internal_partition, count, machine.moment
        )
        journal = self._journal = Journal(self._loop, self._executor, journal_store)
        history = HistoryFile(self._cuts.files, self.log_dir, self.space)
        self.lifecycle = Lifecycle(
            loop=self._loop,
            executor=self._executor,
            manifest=manifest,
            topics=topics,
            groups=groups,
            journal=journal,
            recorder=Recorder(history, machine.now_ns),
        )
        self.transactions = Transactions(
            journal, topics, groups, machine.moment, plan.transaction_epochs
        )
        self.lifecycle.group_steps.transactions = self.transactions
        max_open_bytes = self.settings.transaction_max_open_bytes
        self.coordinator = Coordinator(
            self.transactions, topics, groups, machine.moment, max_open_bytes
        )

    def _repair_and_open(
        self, plan: Plan, state: StorageState
    ) -> tuple[ManifestStore, JournalStore, Rescuer]:
        """Make the file changes of the plan, and open the manifest and the journal, as a job."""
        files = self._cuts.files
        self._refuse_if_locked(plan)
        remove_stale_slots(files, self.log_dir, plan)
        self._repairer.apply_changes(plan.openings)
        if self.settings.log.log_record_checksums:
            add_slots_of_commits(files, self.log_dir, plan)
        adopt_log_starts(files, self.log_dir, plan, self.machine.now_ns)
        discard_unfinished_copy(files, os.path.join(self.log_dir, layout.RESTORE_HISTORY))
        self.active_logs = _read_active_logs(self.machine, self.log_dir, self.settings.log, state)
        manifest = ManifestStore(
            files,
            self.log_dir,
            state.definitions.values(),
            defaults=self.settings.topic_defaults,
            limits=self.settings.limits,
        )
        manifest.sync_earlier_renames()
        rescuer = Rescuer(files, self.log_dir, manifest, self.space)
        journal = JournalStore.open(
            files,
            self.log_dir,
            state.journal,
            clock=self.machine.moment,
            expiration_ms=self.settings.startup.transactional_id_expiration_ms,
            unsafe_paths=self._unsafe_paths,
            rescuer=rescuer,
        )
        return manifest, journal, rescuer

    def _refuse_if_locked(self, plan: Plan) -> None:
        """Raise an error if another process has locked a partition whose files the plan changes.

        The lock of the directory excludes other brokers. This check finds programs that lock only
        partitions. It releases each partition lock again, because there can be more partitions than
        file descriptors.
        """
        if self.machine.lock_partition is None:
            return
        changed = {_partition_of(change.path) for item in plan.openings for change in item.changes}
        for key, partition in plan.partitions.items():
            if partition.is_opened_by_broker and key in changed:
                take_lock(self.machine.lock_partition, self.log_dir, *key).close()

    # -- records and offsets ---------------------------------------------------------------

    def _partition(self, topic: str, partition: int) -> Partition:
        """Return a partition. ``topic`` may be an enum member instead of a plain string."""
        return self.topics.partition(topic if type(topic) is str else enum_text(topic), partition)

    def publish(
        self,
        topic: str,
        partition: int,
        records: Sequence[Record] | PublishedBatch,
        *,
        idempotent: bool = False,
        fetched: PrefetchedDigests | None = None,
    ) -> Accepted:
        """Add records to a partition. The sender gets its response when the records are durable.

        If the topic or the request is idempotent, the rules of docs/spec/journal.md, section 6.3
        apply: duplicates are not added again, and a batch that breaks a rule is refused as a whole.

        An event-sourcing topic also refuses a batch with a skipped or conflicting version. This
        check can read the log on the event loop. To avoid that, a server passes an empty
        ``fetched``. On ``NotReadyError``, it awaits the error's ``prepare()``, and retries with the
        result.
        """
        if type(idempotent) is not bool:
            idempotent = read_flag("idempotent", idempotent, default=False)
        if is_on_loop(self._loop, self._executor):
            return self._publish(self._partition(topic, partition), records, idempotent, fetched)
        return self._call_exclusively(
            lambda: self._publish(self._partition(topic, partition), records, idempotent, fetched)
        )

    def _publish(
        self,
        target: Partition,
        records: Sequence[Record] | PublishedBatch,
        idempotent: bool = False,
        fetched: PrefetchedDigests | None = None,
    ) -> Accepted:
        if target.log.topic == layout.INTERNAL_TOPIC:
            text = f"{layout.INTERNAL_TOPIC} cannot be written to"
            raise StoreError("internal_topic_write_forbidden", text)
        if isinstance(records, PublishedBatch):
            return target.accept_frames(records, idempotent=idempotent, prefetched_digests=fetched)
        try:
            return target.accept(records, idempotent=idempotent, prefetched_digests=fetched)
        except TypeError:
            require_bytes_fields(records)
            raise

    def enqueue(self, topic: str, partition: int, records: Sequence[Record]) -> range:
        """Add records without waiting for the disk (``acks=0``). Return their offsets.

        The records are durable when the high watermark is above their offsets. Raises the same
        errors as :meth:`publish`, and ``append_queue_full`` if too many records are not on disk
        yet.
        """
        return self._call_exclusively(
            lambda: self._enqueue(self._partition(topic, partition), records)
        )

    def _enqueue(self, target: Partition, records: Sequence[Record]) -> range:
        log, limit = target.log, self.settings.log.channel_buffer_size
        unwritten = log.next - log.hwm
        if unwritten and unwritten + len(records) > limit:
            text = f"{unwritten} records wait for the disk; the limit is {limit}"
            raise WriteRefusedError("append_queue_full", text, path=target.log.topic)
        return self._publish(target, records).offsets

    def commit_offsets(self, group: str, topic: str, offsets: Mapping[int, int]) -> Accepted:
        """Commit the next offsets to read. Readers see the new offsets when they are durable."""
        group, topic = enum_text(group), enum_text(topic)
        # A topic is marked while it is being deleted or truncated.
        self.topics.refuse_if_marked(topic)
        pairs = read_offsets(offsets).items()
        return self._call_exclusively(self.groups.commit, group, topic, pairs)

    def decision(self, transactional_id: bytes, epoch: int) -> tuple[str, int] | None:
        """Return the state and epoch of a transaction in the journal, or ``None``.

        The state decides whether the records of the transaction are visible.
        """
        state = self.transactions.journal.states.get(
            transactional_id.decode("utf-8", "surrogateescape")
        )
        if state is None or state.epoch != epoch or state.expired:
            return None
        return state.state, epoch

    # -- backups ---------------------------------------------------------------------------

    async def cut(self, cut: Cut) -> None:
        """Begin a *cut*: a copy-on-write view of all files at one instant, for a backup.

        The cut begins while no topic or group is half changed. Jobs that start later first save
        what they would destroy, so no request has to wait. This returns when the jobs that were
        already running have ended. The caller can then list the cut, and must close it. Raises
        ``storage_closed``.
        """

        def begin() -> list[asyncio.Future[None] | None]:
            cut.excluded_directories = self.lifecycle.manifest.leftover_directories
            self._cuts.begin(cut)
            running = [partition.log.running_job() for partition in self.topics.used]
            return [*running, self.transactions.journal.running_job()]

        for job in await self.lifecycle.between_steps(begin):
            if job is not None:
                await job

    # -- maintenance -----------------------------------------------------------------------

    async def retain(self, topic: str, partition: int) -> RetentionResult:
        """Run one retention pass over a partition.

        The producer checkpoint is written before records are removed. Otherwise, after a crash, a
        retried record could be appended twice.
        """
        self._require_engine_loop()
        target = self._partition(topic, partition)
        # A running backup must keep each removed file open, so wait if it is short of descriptors.
        if self._cuts.is_low_on_descriptors:
            return RetentionResult(skipped_reason="active_readers")
        *closed_bases, active_base = target.log.extent.bases
        if closed_bases and not await target.save_producers():
            return RetentionResult(skipped_reason="checkpoint_not_written")
        return await target.log.retain(below=active_base)

    async def compact(
        self, topic: str, partition: int, *, below: int | None = None
    ) -> CompactionResult:
        """Run one compaction pass over a partition, or its segments before the base ``below``."""
        self._require_engine_loop()
        target = self._partition(topic, partition)
        if self._cuts.is_low_on_descriptors:
            return CompactionResult(skipped_reason="active_readers")
        return await target.compact(below)

    async def forget_producers(self, topic: str, partition: int, ttl_ns: int) -> int | None:
        """Forget the producers of a partition that have been inactive for ``ttl_ns``.

        Returns how many were forgotten.

        Producers of unfinished transactions remain, because a commit needs them to recognise its
        own records. If the checkpoint cannot be written, this returns ``None`` and does not forget
        any producers.
        """
        self._require_engine_loop()
        target = self._partition(topic, partition)
        since = self.machine.ticks_ns() - ttl_ns
        return await target.forget_producers(
            since, self.transactions.journal.unfinished_producers()
        )

    async def checkpoint(self, at_once: int = 1) -> dict[Key, str | None]:
        """Write the changed checkpoints. Return a warning or ``None`` for each partition.

        A partition's checkpoint files store its high watermark and its producers' sequence numbers.
        ``at_once`` partitions are written at the same time. If a write fails, the old file remains,
        and the next call tries again.
        """
        # This raises ``storage_closed`` after the storage has closed.
        self.topics.refuse_if_marked(layout.INTERNAL_TOPIC)
        self._require_engine_loop()
        dirty, self.topics.dirty_partitions = self.topics.dirty_partitions, {}
        warnings: dict[Key, str | None] = {}
        remaining = iter(sorted(dirty, key=_key))

        async def write_remaining() -> None:
            for partition in remaining:
                warnings[partition.key] = None
                if partition.log.writable:  # after a failed write, write no checkpoint
                    await partition.checkpoint()
                    warnings[partition.key] = partition.warning
                    if partition.dirty:
                        self.topics.dirty_partitions[partition] = None

        if at_once == 1:
            await write_remaining()
        else:  # the writers share the iterator
            await asyncio.gather(*(start_task(write_remaining()) for _ in range(at_once)))
        return warnings

    # -- closing ---------------------------------------------------------------------------

    async def close(self) -> None:
        """Finish running topic, group and transaction changes, write the checkpoints, and close.

        Later operations are refused with ``storage_closed``. After an error, this still closes
        everything, and then raises the first error. You can call this twice.
        """
        await self._close(checkpoints=True)

    async def abandon(self) -> None:
        """Close everything after a failed startup, without writing any file."""
        if self._topics_to_close is not None and not is_from_parent_process(self._executor):
            self._require_engine_loop()
        with suppress(StoreError, OSError):
            await self._close(checkpoints=False)

    @property
    def _is_forked_or_loop_closed(self) -> bool:
        """Can the storage never work again, because of a fork or the end of its event loop?"""
        return is_from_parent_process(self._executor) or self._loop.is_closed()

    def _abandon_without_writing(self) -> None:
        """Close all files without a write, because another process owns them."""
        topics, self._topics_to_close = self._topics_to_close, None
        if topics is None:
            return
        topics.closed = True
        for partition in topics.used:
            partition.log.abandon_without_writing()
        if self._journal is not None:
            self.lifecycle.abandon_without_writing()
            self._journal.abandon_without_writing()

    async def _close(self, *, checkpoints: bool) -> None:
        if is_from_parent_process(self._executor):
            self._abandon_without_writing()
        if self._topics_to_close is None:
            return
        self._require_engine_loop()
        topics, self._topics_to_close = self._topics_to_close, None
        if checkpoints:
            await self.lifecycle.end()
            await self.transactions.end()
            # A look at every partition would slow down each stop, so it needs a reason.
            if may_have_lost_files(topics, self.transactions.journal):
                await check_files(topics, self.transactions.journal, self.beside)
            await check_start_records(topics, self.beside)
            for partition in topics.used:
                if partition.dirty:
                    topics.dirty_partitions[partition] = None
            await self.checkpoint(at_once=WORKERS)
        topics.closed = True
        closing = [partition.close() for partition in topics.used if not partition.close_if_idle()]
        if self._journal is not None:
            closing.append(self._journal.close())
        errors = await asyncio.gather(*map(start_task, closing), return_exceptions=True)
        if checkpoints:
            await self.lifecycle.sync_history()
        for error in errors:
            if error is not None:
                raise error


def _partition_of(path: str) -> Key | None:
    """Return the partition to which a relative path belongs, or ``None``."""
    parts = tuple(path.split("/"))
    partition = layout.classify(parts, directory=False).partition if len(parts) > 1 else None
    return (parts[0], partition) if partition is not None else None


def _key(partition: Partition) -> Key:
    return partition.key
