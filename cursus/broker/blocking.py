"""Storage for scripts, command-line tools and most tests.

Each call returns when its work is done. During the call, the caller's thread runs the event loop
(``callers_loop``), and file jobs run immediately. Everything is on disk when a call returns without
an error. Nothing runs between two calls, so the caller also has to call the maintenance operations.
Programs with an event loop use :class:`cursus.broker.runtime.Runtime`.
"""

from __future__ import annotations

from collections.abc import Coroutine, Iterator, Mapping, Sequence
from typing import Any, Self, TypeVar

from cursus.broker.aggregates import PartitionAggregates
from cursus.broker.machine import Machine
from cursus.broker.partition import Key, Partition
from cursus.broker.producers import Producers
from cursus.broker.runtime import Diagnostics, Runtime
from cursus.broker.settings import Settings
from cursus.broker.storage import Storage
from cursus.broker.upkeep import Upkeep
from cursus.formats.record import Record
from cursus.formats.topic_manifest import TopicDefinition
from cursus.formats.transaction_journal import Transaction, is_outline
from cursus.replay.checks.consumer_state import GroupState
from cursus.replay.plan import Plan
from cursus.storage.blocking_log import BlockingLog
from cursus.storage.callers_loop import CallersLoop
from cursus.storage.compaction import CompactionResult
from cursus.storage.door import inline_door
from cursus.storage.journal_log import Journal
from cursus.storage.log_queue import Told
from cursus.storage.manifest_store import TopicChange
from cursus.storage.retention import RetentionResult

T = TypeVar("T")


class _Transactions(Mapping[str, Transaction]):
    """The engine keeps only an outline of a finished transaction, so a look-up reads the rest."""

    def __init__(self, journal: Journal, loop: CallersLoop) -> None:
        self._journal, self._loop = journal, loop

    def __getitem__(self, name: str) -> Transaction:
        state = self._journal.states[name]
        return (self._loop.run(self._journal.whole(name)) or state) if is_outline(state) else state

    def __contains__(self, name: object) -> bool:
        return name in self._journal.states

    def __iter__(self) -> Iterator[str]:
        return iter(self._journal.states)

    def __len__(self) -> int:
        return len(self._journal.states)


class BlockingRuntime:
    """The storage of one log directory, from :meth:`start` to :meth:`close`. See ``Runtime``."""

    def __init__(self, loop: CallersLoop, runtime: Runtime) -> None:
        self._loop = loop
        self._runtime = runtime
        storage = runtime.storage
        self.storage = BlockingStorage(loop, storage) if storage is not None else None

    @classmethod
    def start(
        cls,
        log_dir: str,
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
        loop = loop or CallersLoop()
        try:
            start = Runtime.start(log_dir, settings, machine, door=inline_door, upkeep=upkeep)
            return cls(loop, loop.run(start))
        except BaseException:
            loop.close()
            raise

    @property
    def plan(self) -> Plan:
        """The startup plan, which contains the result of the check."""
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
        """Close everything, and release the lock last. You can call this twice."""
        if not self._loop.is_closed():
            self.storage = None
            try:
                self._loop.run(self._runtime.close())
            finally:
                self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()


class BlockingStorage:
    """The operations of :class:`Storage`. Each call returns when its work is complete."""

    def __init__(self, loop: CallersLoop, inner: Storage) -> None:
        self.inner = inner
        self._loop = loop

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop of this storage."""
        return self._loop.run(work)

    # -- current state ---------------------------------------------------------------------

    @property
    def topics(self) -> Mapping[str, TopicDefinition]:
        """Every declared topic."""
        return self.inner.topics.definitions

    @property
    def groups(self) -> Mapping[str, GroupState]:
        """The durable state of each existing consumer group."""
        return self.inner.groups.states

    def group_epoch(self, group: str) -> int:
        """Return the highest epoch that any group with this name has had, or 0."""
        return self.inner.groups.epoch(group)

    @property
    def transactions(self) -> Mapping[str, Transaction]:
        """The last state of every transactional ID."""
        return _Transactions(self.inner.transactions.journal, self._loop)

    def partition(self, topic: str, partition: int) -> BlockingLog:
        """Return the log of a partition.

        Raises ``StoreError`` with the code ``topic_not_found``.
        """
        return BlockingLog(self._loop, self._partition(topic, partition).log)

    @property
    def partitions(self) -> Mapping[Key, BlockingLog]:
        """The logs of all partitions that can be used now."""
        topics = self.inner.topics
        usable = [key for key in topics.declared() if not topics.is_marked(key[0])]
        return {key: self.partition(*key) for key in usable}

    def producers(self, topic: str, partition: int) -> Producers:
        """The producers of a partition."""
        return self._partition(topic, partition).producers

    def _partition(self, topic: str, partition: int) -> Partition:
        return self.inner.topics.partition(topic, partition)

    # -- records ---------------------------------------------------------------------------

    def publish(self, topic: str, partition: int, records: Sequence[Record]) -> range:
        """Append records in one write. Return their offsets when the records are on disk."""

        def begin(told: Told) -> range:
            accepted = self.inner.publish(topic, partition, records)
            accepted.when_durable(told)
            return accepted.offsets

        return self._loop.wait(begin)

    def enqueue(self, topic: str, partition: int, records: Sequence[Record]) -> range:
        """Add records without waiting for the disk. Return their offsets."""
        return self.inner.enqueue(topic, partition, records)

    def aggregates(self, topic: str, partition: int) -> BlockingAggregates:
        """The aggregates of a partition, built from its log at first use."""
        found = self._partition(topic, partition).events
        self._loop.run(found.ready())
        return BlockingAggregates(self._loop, found)

    def append_event(self, topic: str, partition: int, record: Record) -> int:
        """Append an event whose ``aggregate_version`` is the next version of its key."""

        async def appended() -> range:
            return await (await self._partition(topic, partition).append_event(record)).durable()

        return self._loop.run(appended())[0]

    def save_aggregate_snapshot(
        self, topic: str, partition: int, key: bytes, version: int, payload: bytes
    ) -> None:
        """Save the state of an aggregate. The snapshot is on disk when this returns."""
        self.aggregates(topic, partition).save_snapshot(key, version, payload)

    # -- topics and groups -----------------------------------------------------------------

    def create_topic(self, name: str, given: Mapping[str, Any]) -> TopicChange:
        """Create a topic, or change the partition count or the policy of an existing topic."""
        return self._loop.run(self.inner.lifecycle.create_topic(name, given))

    def delete_topic(self, name: str) -> bool:
        """Delete a topic with its groups. Return False if its directory still exists."""
        return self._loop.run(self.inner.lifecycle.delete_topic(name))

    def truncate_topic(self, name: str, expected_revision: int) -> TopicDefinition:
        """Remove all records of a topic, and its groups. Its partitions start again at offset 0."""
        return self._loop.run(self.inner.lifecycle.truncate_topic(name, expected_revision))

    def register_group(self, group: str, topic: str, partition_count: int) -> bool:
        """Register a group. Return False if an identical group already exists."""
        return self._loop.run(self.inner.lifecycle.register_group(group, topic, partition_count))

    def delete_group(self, group: str) -> bool:
        """Delete a group. Return False if it does not exist."""
        return self._loop.run(self.inner.lifecycle.delete_group(group))

    def commit_offsets(self, group: str, topic: str, offsets: Mapping[int, int]) -> bool:
        """Commit the next offsets to read. Return False if nothing changes."""

        async def committed() -> range:
            return await self.inner.commit_offsets(group, topic, offsets).durable()

        return bool(self._loop.run(committed()))

    # -- transactions ----------------------------------------------------------------------

    def journal_append(self, values: Mapping[str, Any]) -> None:
        """Store a state of a transaction durably. Fields that ``values`` omits are zero."""

        async def appended() -> None:
            transactions = self.inner.transactions
            await transactions.journal.until_durable(transactions.add(values))

        self._loop.run(appended())

    def compact_journal(self) -> None:
        """Rewrite the journal without superseded frames."""
        self._loop.run(self.inner.transactions.journal.compact())

    def finish_transaction(self, transactional_id: str) -> Transaction:
        """Complete a commit that was already decided."""
        return self._loop.run(self.inner.transactions.finish(transactional_id))

    def require_possible_commit(self, values: Mapping[str, Any]) -> None:
        """Raise an error if this commit cannot be completed. Call this before the decision."""
        self.inner.transactions.require_possible_commit(values)

    def next_transaction_epoch(self, transactional_id: str) -> int:
        """Return the epoch for the next initialisation of a transactional ID."""
        return self.inner.transactions.next_epoch(transactional_id)

    # -- maintenance -----------------------------------------------------------------------

    def retain(self, topic: str, partition: int) -> RetentionResult:
        """Run one retention pass over a partition."""
        return self._loop.run(self.inner.retain(topic, partition))

    def compact(self, topic: str, partition: int) -> CompactionResult:
        """Run one compaction pass over a partition."""
        return self._loop.run(self.inner.compact(topic, partition))

    def forget_producers(self, topic: str, partition: int, ttl_ns: int) -> int | None:
        """Forget the producers of a partition that have been inactive for ``ttl_ns``.

        Returns how many were forgotten, or ``None`` if the checkpoint cannot be written.
        """
        return self._loop.run(self.inner.forget_producers(topic, partition, ttl_ns))

    def checkpoint(self) -> dict[Key, str | None]:
        """Write the changed checkpoints. Return a warning or ``None`` for each partition."""
        return self._loop.run(self.inner.checkpoint())


class BlockingAggregates:
    """The aggregates of one partition."""

    def __init__(self, loop: CallersLoop, inner: PartitionAggregates) -> None:
        self._loop = loop
        self._inner = inner
        self.version = inner.version
        self.offsets = inner.offsets

    def save_snapshot(self, key: bytes, version: int, payload: bytes) -> None:
        """Save the state of an aggregate at a version, and return when this state is on disk."""
        self._loop.run(self._inner.save_snapshot(key, version, payload))

    def snapshot(self, key: bytes) -> tuple[int, bytes] | None:
        """Return the version and payload of the latest snapshot of a key, or ``None``."""
        return self._loop.run(self._inner.snapshot(key))
