"""The storage engine with blocking calls, for scripts, command-line tools and most tests.

Each call returns when its work is done. During the call, the caller's thread runs the event loop
(``cursus.storage.blocking_loop``), and file jobs run immediately. Everything is on disk when a call
returns without an error. Nothing runs between two calls, so the caller also has to call the
maintenance operations. Threads and forked processes can share the engine, because each call holds a
lock (``cursus.storage.blocking_lock``). Programs with an event loop use
:class:`cursus.broker.runtime.Runtime`.

Each ``Blocking`` class wraps an asyncio object, its ``inner``. The decorators ``@writing`` and
``@read_only`` run a method under the lock::

    with BlockingRuntime.start("logs") as runtime:
        runtime.storage.create_topic("orders", {"partitions": 1})
        offsets = runtime.storage.publish("orders", 0, [Record(payload=b"hello")])

If a forked process writes to the directory, the state in this process becomes outdated. The lock
notices that, and *reopens* the storage: it reads the directory again, and the wrappers that callers
hold switch to the new ``inner`` objects.

In an event-sourcing topic, an *aggregate* is the series of versioned events with one key, and a
*snapshot* is its saved state at one version.
"""

import os
from collections.abc import Callable, Coroutine, ItemsView, Iterator, Mapping, Sequence, ValuesView
from types import MappingProxyType
from typing import Any, Self

from cursus.broker.arguments import read_text
from cursus.broker.machine import Machine
from cursus.broker.partition.aggregates import PartitionAggregates
from cursus.broker.partition.event_versions import EventBatch
from cursus.broker.partition.partition import Key, Partition
from cursus.broker.partition.producer_state import Producers
from cursus.broker.runtime import Diagnostics, Runtime
from cursus.broker.settings import Settings
from cursus.broker.storage import Storage
from cursus.broker.upkeep import Upkeep
from cursus.formats.arguments import read_flag
from cursus.formats.enum_names import enum_text
from cursus.formats.metadata.journal import Transaction, is_summarized
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.record import Record
from cursus.replay.checks.consumer_state import GroupState
from cursus.replay.plan import Plan
from cursus.storage.blocking_lock import EngineLock, read_only, writing
from cursus.storage.blocking_log import BlockingLog
from cursus.storage.blocking_loop import CallersLoop
from cursus.storage.disk.executor import inline_executor
from cursus.storage.disk.write_queue import DurableCallback
from cursus.storage.errors import StoreError
from cursus.storage.log.compaction import CompactionResult
from cursus.storage.log.retention import RetentionResult
from cursus.storage.metadata.manifest_store import TopicChange


class _View[T](Mapping[str, T]):
    """A live, read-only mapping that is safe while another thread changes the engine's table."""

    def __init__(self, engine_lock: EngineLock, table: Callable[[], Mapping[str, T]]) -> None:
        self._engine_lock, self._table = engine_lock, table

    @read_only
    def __getitem__(self, name: str) -> T:
        return self._table()[name]

    @read_only
    def __contains__(self, name: object) -> bool:
        return name in self._table()

    @read_only
    def __iter__(self) -> Iterator[str]:
        return iter(list(self._table()))

    @read_only
    def __len__(self) -> int:
        return len(self._table())


class _Topics(_View[TopicDefinition]):
    """The topics, with the methods that a ``MappingProxyType`` needs to behave as around a dict."""

    @read_only
    def copy(self) -> dict[str, TopicDefinition]:
        return dict(self._table())

    def items(self) -> ItemsView[str, TopicDefinition]:
        return self.copy().items()

    def values(self) -> ValuesView[TopicDefinition]:
        return self.copy().values()

    def __reversed__(self) -> Iterator[str]:
        return reversed(self.copy())

    def __or__(self, other: dict[str, Any]) -> dict[str, Any]:
        return self.copy() | other

    def __ror__(self, other: dict[str, Any]) -> dict[str, Any]:
        return other | self.copy()

    def __repr__(self) -> str:
        return repr(self.copy())


class _Transactions(_View[Transaction]):
    """The transactions. A look-up reads the records of a finished one from the journal file."""

    def __init__(self, storage: BlockingStorage, engine_lock: EngineLock) -> None:
        super().__init__(engine_lock, lambda: storage.inner.transactions.journal.states)
        self._storage = storage

    @read_only
    def __getitem__(self, name: str) -> Transaction:
        name = enum_text(name)
        state = self._table()[name]
        if not is_summarized(state):
            return state

        async def read_whole() -> Transaction | None:
            return await self._storage.inner.transactions.journal.whole(name)

        return self._storage.run(read_whole()) or state

    @read_only
    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and name in self._table()


class BlockingRuntime:
    """The storage of one log directory, from :meth:`start` to :meth:`close`. See ``Runtime``."""

    def __init__(self, loop: CallersLoop, runtime: Runtime) -> None:
        self._loop = loop
        self._runtime = runtime
        storage = runtime.storage
        self.storage = BlockingStorage(loop, storage) if storage is not None else None
        if storage is not None:
            loop.engine_lock.reopen = self._reopen

    @classmethod
    def start(
        cls,
        log_dir: str | os.PathLike[str],
        settings: Settings | None = None,
        machine: Machine | None = None,
        *,
        loop: CallersLoop | None = None,
        upkeep: bool = False,
    ) -> Self:
        """Lock the directory, check it, and open the storage if the check permits it.

        ``loop`` can be an event loop with a different clock. If ``upkeep`` is true, the regular
        maintenance runs while the loop runs. Raises the same errors as ``Runtime.start``.
        """
        upkeep = read_flag("upkeep", upkeep, default=False)
        loop = loop or CallersLoop()
        try:
            start = Runtime.start(log_dir, settings, machine, door=inline_executor, upkeep=upkeep)
            return cls(loop, loop.run(start))
        except BaseException:
            loop.close()
            raise

    @property
    def plan(self) -> Plan:
        """What the check at startup has found in the directory, and which repairs it has chosen."""
        return self._runtime.plan

    @property
    def diagnostics(self) -> Diagnostics | None:
        """The reason why the storage is not open, or ``None``."""
        return self._runtime.diagnostics

    @property
    def upkeep(self) -> Upkeep | None:
        """The regular maintenance of the storage, or ``None`` if it does not run."""
        return self._runtime.upkeep

    @property
    def ready(self) -> bool:
        """Is the storage open?"""
        return self._runtime.ready

    def close(self) -> None:
        """Close everything, and release the lock last. You can call this twice.

        If another process has become the writer after a fork, this writes nothing.
        """
        self._loop.engine_lock.close(self._close, self._abandon_without_writing)

    def _close(self) -> None:
        if not self._loop.is_closed():
            self._loop.require_runnable()
            self.storage = None
            try:
                self._loop.run(self._runtime.close())
            finally:
                self._loop.close()

    def _abandon_without_writing(self) -> None:
        """Close without flushing, because the files now belong to a forked process."""
        self.storage = None
        self._runtime._abandon_without_writing()
        self._loop.discard_work()
        self._loop.close()

    def _reopen(self) -> None:
        """Read the directory again after a forked process has written. The lock calls this.

        Records from ``enqueue`` that were not on disk yet are dropped. This raises an error about
        them, unless this process has never written, and so has only inherited them.
        """
        self._loop.require_runnable()
        assert self.storage is not None
        old = self.storage.inner
        had_unwritten_records = any(
            partition.log.writable and partition.log.next != partition.log.hwm
            for partition in old.topics.used
        )
        old._abandon_without_writing()
        self._loop.discard_work()
        self.storage._switch_to(self._loop.run(self._runtime._reopen(inline_executor)))
        if had_unwritten_records and self._loop.engine_lock.has_written:
            raise StoreError(
                "storage_not_owned",
                "a forked process took over while enqueued records waited for the disk, so they "
                "may be missing; look at the log, and repeat this call",
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()


class BlockingStorage:
    """The operations of :class:`Storage`. Each call returns when its work is complete."""

    def __init__(self, loop: CallersLoop, inner: Storage) -> None:
        self.inner = inner
        self._loop = loop
        self._engine_lock = loop.engine_lock
        self._logs: dict[Key, BlockingLog] = {}

    def _switch_to(self, inner: Storage) -> None:
        """Switch to a storage that was opened again, also in the logs that callers already have."""
        self.inner = inner
        for key in self._logs.keys() & set(inner.topics.declared_keys()):
            self._logs[key].inner = inner._partition(*key).log

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop of this storage."""
        return self._loop.run(work)

    # -- current state ---------------------------------------------------------------------

    @property
    def topics(self) -> Mapping[str, TopicDefinition]:
        """Every declared topic."""
        return MappingProxyType(_Topics(self._engine_lock, lambda: self.inner.topics.definitions))

    @property
    @read_only
    def groups(self) -> Mapping[str, GroupState]:
        """The durable state of each existing consumer group."""
        return self.inner.groups.states

    @read_only
    def group_epoch(self, group: str) -> int:
        """Return the highest epoch that any group with this name has had, or 0."""
        return self.inner.groups.epoch(read_text("group", group))

    @property
    def transactions(self) -> Mapping[str, Transaction]:
        """The last state of every transactional ID."""
        return _Transactions(self, self._engine_lock)

    @read_only
    def partition(self, topic: str, partition: int) -> BlockingLog:
        """Return the log of a partition.

        Raises ``StoreError`` with the code ``topic_not_found``.
        """
        target = self._partition(topic, partition)
        log = self._logs.get(target.key)
        if log is None or log.inner is not target.log:
            log = self._logs[target.key] = BlockingLog(self._loop, target.log)
        return log

    @property
    @read_only
    def partitions(self) -> Mapping[Key, BlockingLog]:
        """The logs of all partitions that can be used now."""
        topics = self.inner.topics
        return {
            (topic, number): self.partition(topic, number)
            for topic, number in topics.declared_keys()
            if not topics.is_marked(topic)  # as being deleted or truncated
        }

    @read_only
    def producers(self, topic: str, partition: int) -> Producers:
        """The producers of a partition."""
        return self._partition(topic, partition).producers

    def _partition(self, topic: str, partition: int) -> Partition:
        return self.inner._partition(topic, partition)

    # -- records ---------------------------------------------------------------------------

    # These two are called most often, and ``@writing`` would add a tenth to their time.

    def publish(self, topic: str, partition: int, records: Sequence[Record]) -> range:
        """Append records in one write. Return their offsets when the records are on disk."""
        return self._engine_lock.write(self._publish, topic, partition, records)

    def enqueue(self, topic: str, partition: int, records: Sequence[Record]) -> range:
        """Add records without waiting for the disk. Return their offsets."""
        return self._engine_lock.write(self._enqueue, topic, partition, records)

    def _publish(self, topic: str, partition: int, records: Sequence[Record]) -> range:
        def begin(callback: DurableCallback) -> range:
            accepted = self.inner._publish(target, records)
            accepted.when_durable(callback)
            return accepted.offsets

        target = self.inner._partition(topic, partition)
        if target.aggregates is not None:
            self._withdraw_snapshots(target.aggregates, records)
        return self._loop.wait(begin)

    def _enqueue(self, topic: str, partition: int, records: Sequence[Record]) -> range:
        target = self.inner._partition(topic, partition)
        if target.aggregates is not None:
            self._withdraw_snapshots(target.aggregates, records)
        return self.inner._enqueue(target, records)

    def _withdraw_snapshots(
        self, aggregates: PartitionAggregates, records: Sequence[Record]
    ) -> None:
        """Invalidate snapshots whose events were lost, before new events reach their versions.

        For example, a snapshot has version 5, but the log has lost everything after version 3.
        After two new events, that snapshot would look valid, although it describes other events.
        """
        if aggregates.has_stale_snapshots:
            batch = EventBatch(records)
            if any(aggregates.has_stale_snapshot(key) for key, _, _ in batch.events):
                self._loop.run(aggregates.prepare(batch))

    @read_only
    def aggregates(self, topic: str, partition: int) -> BlockingAggregates:
        """The aggregates of a partition, built from its log at first use."""
        aggregates = BlockingAggregates(self._loop, self._partition(topic, partition).events)
        original_storage = self.inner

        def get_current(original: PartitionAggregates) -> PartitionAggregates:
            if self.inner is original_storage:
                return original
            return self._partition(topic, partition).events

        aggregates._get_current = get_current
        aggregates._ensure_loaded()
        return aggregates

    @writing
    def append_event(self, topic: str, partition: int, record: Record) -> int:
        """Append an event whose ``aggregate_version`` is the next version of its key."""

        async def append_and_wait() -> range:
            accepted = await self._partition(topic, partition).append_event(record)
            return await accepted.durable()

        return self._loop.run(append_and_wait())[0]

    @writing
    def save_aggregate_snapshot(
        self, topic: str, partition: int, key: bytes, version: int, payload: bytes
    ) -> None:
        """Save the state of an aggregate. The snapshot is on disk when this returns."""
        self.aggregates(topic, partition).save_snapshot(key, version, payload)

    # -- topics and groups -----------------------------------------------------------------

    @writing
    def create_topic(self, name: str, given: Mapping[str, Any]) -> TopicChange:
        """Create a topic. If it exists, change nothing, and check that it has these settings."""
        return self._loop.run(self.inner.lifecycle.create_topic(name, given))

    @writing
    def alter_topic(self, name: str, given: Mapping[str, Any]) -> TopicChange:
        """Add partitions to a topic, or change its policy. Omitted settings keep their values."""
        return self._loop.run(self.inner.lifecycle.alter_topic(name, given))

    @writing
    def delete_topic(self, name: str) -> bool:
        """Delete a topic with its groups. Return False if its directory still exists."""
        name = enum_text(name)
        self._logs = {key: log for key, log in self._logs.items() if key[0] != name}
        return self._loop.run(self.inner.lifecycle.delete_topic(name))

    @writing
    def truncate_topic(self, name: str, expected_revision: int) -> TopicDefinition:
        """Remove all records of a topic, and its groups. Its partitions start again at offset 0."""
        return self._loop.run(self.inner.lifecycle.truncate_topic(name, expected_revision))

    @writing
    def register_group(self, group: str, topic: str, partition_count: int) -> bool:
        """Register or grow a group. Return False if it exists, and nothing has changed."""
        return self._loop.run(self.inner.lifecycle.register_group(group, topic, partition_count))

    @writing
    def delete_group(self, group: str) -> bool:
        """Delete a group. Return False if it does not exist."""
        return self._loop.run(self.inner.lifecycle.delete_group(group))

    @writing
    def commit_offsets(self, group: str, topic: str, offsets: Mapping[int, int]) -> bool:
        """Commit the next offsets to read. Return False if nothing changes."""

        async def commit_and_wait() -> range:
            return await self.inner.commit_offsets(group, topic, offsets).durable()

        return bool(self._loop.run(commit_and_wait()))

    @writing
    def reset_offsets(self, group: str, topic: str, offsets: Mapping[int, int]) -> bool:
        """Do the same as :meth:`commit_offsets`, and record it in the history as a reset."""
        return self._loop.run(self.inner.lifecycle.reset_offsets(group, topic, offsets))

    # -- transactions ----------------------------------------------------------------------

    @writing
    def journal_append(self, values: Mapping[str, Any]) -> None:
        """Store a state of a transaction durably. Fields that ``values`` omits are zero."""

        async def append_and_wait() -> None:
            transactions = self.inner.transactions
            await transactions.journal.until_durable(transactions.add(values))

        self._loop.run(append_and_wait())

    @writing
    def compact_journal(self) -> None:
        """Rewrite the journal without superseded frames."""
        self._loop.run(self.inner.transactions.journal.compact())

    @writing
    def finish_transaction(self, transactional_id: str) -> Transaction:
        """Complete a commit that was already decided."""
        return self._loop.run(self.inner.transactions.finish(transactional_id))

    @read_only
    def require_possible_commit(self, values: Mapping[str, Any]) -> None:
        """Raise an error if this commit cannot be completed. Call this before the decision."""
        self.inner.transactions.require_possible_commit(values)

    @read_only
    def next_transaction_epoch(self, transactional_id: str) -> int:
        """Return the epoch for the next initialisation of a transactional ID."""
        return self.inner.transactions.next_epoch(transactional_id)

    # -- maintenance -----------------------------------------------------------------------

    @writing
    def retain(self, topic: str, partition: int) -> RetentionResult:
        """Run one retention pass over a partition."""
        return self._loop.run(self.inner.retain(topic, partition))

    @writing
    def compact(self, topic: str, partition: int) -> CompactionResult:
        """Run one compaction pass over a partition."""
        return self._loop.run(self.inner.compact(topic, partition))

    @writing
    def forget_producers(self, topic: str, partition: int, ttl_ns: int) -> int | None:
        """Forget the producers of a partition that have been inactive for ``ttl_ns``.

        Returns how many were forgotten, or ``None`` if the checkpoint cannot be written.
        """
        return self._loop.run(self.inner.forget_producers(topic, partition, ttl_ns))

    @writing
    def checkpoint(self) -> dict[Key, str | None]:
        """Write the changed checkpoints. Return a warning or ``None`` for each partition."""
        return self._loop.run(self.inner.checkpoint())


class BlockingAggregates:
    """The aggregates of one partition. An aggregate is the series of events with one key."""

    def __init__(self, loop: CallersLoop, inner: PartitionAggregates) -> None:
        self._loop = loop
        self._engine_lock = loop.engine_lock
        self._inner = inner
        #: Returns the aggregates of the same partition if the storage was opened again.
        self._get_current: Callable[[PartitionAggregates], PartitionAggregates] = lambda current: (
            current
        )

    def _ensure_loaded(self) -> PartitionAggregates:
        """Return the current aggregates, after building their table if necessary."""
        if not self._get_current(self._inner).is_ready:
            self._engine_lock.write(
                lambda: self._loop.run(self._get_current(self._inner).ensure_loaded())
            )
        return self._get_current(self._inner)

    @read_only
    def version(self, key: bytes) -> int:
        """Return the durable version of a key, or 0 if the key is unknown."""
        return self._ensure_loaded().version(key)

    @read_only
    def offsets(self, key: bytes, first_version: int) -> list[int]:
        """Return the log offsets of a key's durable events, starting at ``first_version``."""
        return self._ensure_loaded().offsets(key, first_version)

    @writing
    def save_snapshot(self, key: bytes, version: int, payload: bytes) -> None:
        """Save the state of an aggregate at a version, and return when this state is on disk."""
        self._loop.run(self._ensure_loaded().save_snapshot(key, version, payload))

    @read_only
    def snapshot(self, key: bytes) -> tuple[int, bytes] | None:
        """Return the version and payload of the latest snapshot of a key, or ``None``."""
        aggregates = self._ensure_loaded()
        return self._loop.read(lambda: aggregates.snapshot(key))
