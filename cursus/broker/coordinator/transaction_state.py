"""Complete the commits that ``transaction_coordinator`` has decided, and check them beforehand.

The transaction journal contains the records and offsets of a transaction (they are *staged*) until
its commit is decided. When the state ``committing`` is durable, the broker adds the records, the
staged offsets and one commit marker per partition to their logs in one step. When all of them are
durable, the broker adds the state ``committed`` to the journal. If the broker crashes in between,
the next startup repeats the work. It recognises existing records by producer, epoch and sequence,
and offsets never decrease.

A decided commit cannot be undone, and a broker that cannot complete it refuses to start. So the
``require_`` methods rehearse the commit before the decision, while it can still be refused.

A ``Transaction`` is one state of an ID in the journal, and its ``messages`` are the staged records.
A partition's *key* is (topic, number). ``refuse_if_marked`` raises an error for a topic or group
that cannot be used now, as during its deletion.

Source: docs/spec/journal.md, sections 3.1 and 4; docs/spec/consumer-metadata.md, section 7.7;
docs/spec/README.md, decisions 7 and 32.
"""

import asyncio
from collections import ChainMap
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec import structs

from cursus import layout
from cursus.broker.coordinator.group_offsets import Groups
from cursus.broker.partition.partition import Accepted, Partition
from cursus.broker.topics import Topics
from cursus.catalogue.findings import FormatError
from cursus.formats.enum_names import enum_text
from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.metadata.journal import Transaction
from cursus.formats.record import Record
from cursus.formats.segment import control_record
from cursus.formats.timestamps import TimestampClock
from cursus.host.tasks import start_task
from cursus.replay.changes.commit import (
    CommitPlanner,
    LogContents,
    admit_new_records,
    describe_missing_reference,
    staged_offsets,
    staged_records,
)
from cursus.replay.changes.storage_state import JournalState, LogState, StorageState
from cursus.replay.checks.idempotence import Idempotence
from cursus.replay.checks.transaction_records import TransactionIndex
from cursus.storage.disk.executor import await_shielded
from cursus.storage.errors import StoreError
from cursus.storage.metadata.journal_log import Journal

#: The highest epoch that fits into a marker.
_MAX_EPOCH: Final = 2**31 - 1


class _PartitionWrite(NamedTuple):
    """Records that a commit needs in a partition, and those of them that its log still lacks."""

    partition: Partition
    records: Sequence[Record]
    missing: Sequence[Record]


class Transactions:
    """The transactions of a broker.

    ``epochs`` contains the highest epoch of each transactional ID in the logs at startup.
    """

    def __init__(
        self,
        journal: Journal,
        topics: Topics,
        groups: Groups,
        clock: TimestampClock,
        epochs: Mapping[str, int],
    ) -> None:
        self.journal = journal
        self._epochs = dict(epochs)
        self._topics = topics
        self._groups = groups
        self._clock = clock
        #: Running commits, by transactional ID and epoch.
        self._commit_tasks: dict[tuple[str, int], asyncio.Task[Transaction]] = {}
        self._closed = False

    def next_epoch(self, transactional_id: str) -> int:
        """Return the epoch for the next initialisation of an ID. It is above every known epoch.

        The logs can contain a higher epoch than the journal (docs/spec/README.md, decision 41).
        """
        transactional_id = enum_text(transactional_id)
        latest = self.journal.latest(transactional_id)
        highest = self._epochs.get(transactional_id, -1)
        return max(highest, latest.epoch if latest is not None else -1) + 1

    def require_possible_commit(self, values: Mapping[str, Any]) -> None:
        """Raise an error if this commit cannot be completed. Call this before the decision.

        This is for programs that embed the engine and write journal entries themselves. The
        broker's coordinator uses the stricter :meth:`require_committable`.

        ``values`` has the fields of the journal entry. Raises ``StoreError`` or ``FormatError``
        with the code of the problem. If the commit were decided, this problem would prevent the
        next startup.
        """
        self._require_recoverable(self._build_transaction(values))

    def _build_transaction(self, values: Mapping[str, Any]) -> Transaction:
        """Build a state from the values of its fields, with the stored form of its ID."""
        transaction = Transaction(**values)
        for item in transaction.messages:
            # Another writer could take the version between the decision and the append.
            definition = self._topics.definitions.get(item.topic)
            is_event = item.message.key and item.message.aggregate_version
            if is_event and definition is not None and definition.event_sourcing:
                raise StoreError("event_not_checked", path=item.topic)
        return structs.replace(transaction, id=enum_text(transaction.id))

    def _require_recoverable(self, transaction: Transaction) -> None:
        """Raise an error if a startup after a crash could not complete this commit.

        For example, a topic may be missing, or a sequence number may be wrong. To apply the same
        rules, this runs the startup's planner on a small model of the storage, which has only the
        topics, logs and groups that the transaction touches.
        """
        definitions = self._topics.definitions
        topic_names = {layout.INTERNAL_TOPIC, *transaction.topics()}
        topics = {name: definitions[name] for name in topic_names if name in definitions}
        group_topics = {(item.group, item.topic) for item in transaction.offsets}
        groups = {name: group for name, _ in group_topics if (group := self._groups.get(name))}
        partition_counts = {name: item.partitions for name, item in topics.items()}
        missing = describe_missing_reference(transaction, partition_counts, groups)
        if missing:
            raise StoreError("txn_reference_missing", f"it refers to {missing}")
        records = staged_records(transaction)
        offsets_partitions = (
            self._groups.offsets_log(*group_topic).partition for group_topic in group_topics
        )
        keys = {*records, *((layout.INTERNAL_TOPIC, number) for number in offsets_partitions)}
        partitions = {key: self._topics.partition(*key) for key in keys}
        logs = {key: LogState(*key, next_offset=item.log.next) for key, item in partitions.items()}
        # What each log already contains, as far as the planner needs it: the producers' sequences.
        log_contents = {
            key: LogContents(TransactionIndex(*key), _producer_entries(partitions[key], staged))
            for key, staged in records.items()
        }
        storage_state = StorageState(topics, logs, groups, epochs={}, journal=JournalState())
        # Planning raises an error if the commit is impossible. The planned writes are not needed.
        CommitPlanner(storage_state, log_contents, self._clock()).plan_commit(transaction)

    def require_committable(self, transaction: Transaction, *, records_validated: bool) -> None:
        """Raise an error unless a startup and this process can both complete a commit.

        This also refuses offsets below the committed ones, and logs that cannot be written now.
        ``records_validated`` saves time: the caller has checked each record and numbered it from 1
        in its partition, so only the first record of each partition is checked again.
        """
        if self._closed:
            raise StoreError("storage_closed")
        size = sum(len(item.message.payload) for item in transaction.messages)
        for key in transaction.partitions():
            partition = self._topics.partition(*key)
            partition.log.require_free_space(size)
            self._require_unused_epoch(transaction, partition)
            if partition.log.next + len(transaction.messages) >= layout.MAX_OFFSET:
                records_validated = False  # a later record may not get an offset
        to_check = [
            item
            for item in transaction.messages
            if not records_validated or item.message.sequence == 1
        ]
        self._require_recoverable(structs.replace(transaction, messages=to_check))
        for (group, topic, _), offsets in staged_offsets(transaction).items():
            self._topics.refuse_if_marked(topic)
            self._groups.check_commit(group, topic, offsets.items())
            self._groups.offsets_log(group, topic).require_free_space(0)

    def _require_unused_epoch(self, transaction: Transaction, partition: Partition) -> None:
        """Refuse a commit whose records or marker the partition would take for duplicates.

        An ordinary publish can have used the producer ID, for example when a topic was copied. Its
        epoch is remembered, so that the producer gets a higher one when it initialises again.
        """
        for name in (transaction.producer, control_record.marker_producer_id(transaction.id)):
            entry = partition.producers.state.get(name)
            if entry is not None and entry.epoch >= transaction.epoch:
                if entry.epoch < _MAX_EPOCH:
                    self._note_epoch(transaction.id, entry.epoch)
                raise StoreError(
                    "stale_producer_epoch",
                    f'partition {partition.log.partition} of topic "{partition.log.topic}" '
                    f"already has records of producer {name} with epoch {entry.epoch}; "
                    "abort this transaction and initialise the producer again",
                )

    def _note_epoch(self, transactional_id: str, epoch: int) -> None:
        """Remember an epoch in the logs. The journal forgets it when the ID expires."""
        self._epochs[transactional_id] = max(epoch, self._epochs.get(transactional_id, -1))

    def add(self, values: Mapping[str, Any]) -> int:
        """Add a new state of an ID to the journal. Fields that ``values`` omits are zero.

        Returns the new end of the journal. The state is durable when the journal is durable up to
        this end. Raises an error if the state refers to a topic or group that is being deleted or
        truncated, or if it decides a commit for another epoch of a group.
        """
        transaction = self._build_transaction(values)
        for topic in transaction.topics():
            self._topics.refuse_if_marked(topic)
        for group in {item.group for item in transaction.offsets}:
            self._groups.refuse_if_marked(group)
        if transaction.state == "committing":
            # The group may have grown since the caller read its epoch. No startup could then
            # complete the commit.
            for group, _topic, epoch in staged_offsets(transaction):
                self._groups.require_epoch(group, epoch)
        return self.journal.add(transaction)

    async def finish(self, transactional_id: str) -> Transaction:
        """Complete the commit of a ``committing`` transaction, and return its last state.

        A repeated call waits for the first one. Raises :class:`StoreError` with the code of the
        cause. The transaction is then still ``committing``, and you can call this again.
        """
        if self._closed:
            raise StoreError("storage_closed")
        self.journal.require_engine_loop()
        transactional_id = enum_text(transactional_id)
        transaction = self.journal.latest(transactional_id)
        if transaction is None or transaction.expired or transaction.state != "committing":
            actual = transaction.state if transaction is not None else "not known"
            raise StoreError(
                "txn_state_invalid",
                f'transaction "{transactional_id}" is {actual}, not committing',
                transactional_id=transactional_id,
            )
        key = (transactional_id, transaction.epoch)
        task = self._commit_tasks.get(key)
        if task is None:
            task = start_task(self._finish(transactional_id))
            self._commit_tasks[key] = task
            task.add_done_callback(lambda _: self._commit_tasks.pop(key, None))
        return await await_shielded(task)

    async def _finish(self, transactional_id: str) -> Transaction:
        # Wait until the decision is on disk before adding any records to the logs.
        transaction = await self.journal.wait_for_latest_state(transactional_id)
        if transaction.state != "committing":  # the write failed before this task began
            text = "the decision could not be written"
            raise StoreError("journal_write_unavailable", text, path=layout.JOURNAL)
        self._note_epoch(transaction.id, transaction.epoch)
        partitions = [self._topics.partition(*key) for key in transaction.partitions()]
        for accepted in self._append_commit(transaction):
            await accepted.durable()
        # The clock may have gone backwards. A broker refuses to start if `updated_at` is before
        # `created_at`.
        updated_at = max(self._clock(), transaction.updated_at)
        committed = structs.replace(
            transaction, state="committed", revision=transaction.revision + 1, updated_at=updated_at
        )
        await self.journal.until_durable(self.journal.add(committed))
        for partition in partitions:
            partition.make_transaction_visible(
                transaction.id.encode("utf-8", "surrogateescape"), transaction.epoch
            )
        return committed

    def _append_commit(self, transaction: Transaction) -> list[Accepted]:
        """Append whatever the logs still lack of a commit, and return the writes to wait for.

        An earlier attempt may have written a part. If the staged records have the sequences 1 to 3,
        and the partition has seen 2 from this producer, this appends record 3 and the marker. All
        partitions are checked before the first append, and there is no ``await`` in between.
        """
        records = staged_records(transaction)
        partitions = {key: self._topics.partition(*key) for key in transaction.partitions()}
        data_writes: list[_PartitionWrite] = []
        marker_writes: list[_PartitionWrite] = []
        for key, partition in partitions.items():
            # Check the sequence numbers on an overlay, so that the producers' state is unchanged.
            idempotence = Idempotence(ChainMap({}, partition.producers.state))
            staged = records.get(key, [])
            marker = control_record.commit_marker(transaction.id, transaction.epoch, *key)
            missing = _missing_records(staged, idempotence)
            # A marker commits only the records before it, so new records need a new marker.
            has_marker = _has_marker(partition, marker) and not missing
            missing_markers = [] if has_marker else [marker]
            data_writes.append(_PartitionWrite(partition, staged, missing))
            marker_writes.append(_PartitionWrite(partition, [marker], missing_markers))
        offsets = staged_offsets(transaction).items()
        accepted = [_add_missing(*write) for write in (*data_writes, *marker_writes)]
        for (group, topic, epoch), group_offsets in offsets:
            accepted.append(self._groups.commit_prepared(group, topic, group_offsets, epoch))
        return accepted

    def find_ids_committing_offset(self, group: str, topic: str, partition: int) -> list[str]:
        """Return the IDs whose commit is decided and may not have stored this offset yet."""
        return [
            transaction.id
            for transaction in self.journal.unfinished()
            if transaction.state == "committing"
            and any(
                (offset.group, offset.topic, offset.partition) == (group, topic, partition)
                for offset in transaction.offsets
            )
        ]

    async def finish_all(self, transactional_ids: Iterable[str]) -> None:
        """Complete those of these transactions that are committing. Raises the first error."""
        errors: list[StoreError | FormatError] = []
        for name in transactional_ids:
            transaction = self.journal.latest(name)
            if (
                transaction is not None
                and transaction.state == "committing"
                and not transaction.expired
            ):
                try:
                    await self.finish(name)
                except (StoreError, FormatError) as error:
                    errors.append(error)
        if errors:
            raise errors[0]

    async def end(self) -> None:
        """Start no more commits, and wait for the running commits."""
        self._closed = True
        while self._commit_tasks:
            await asyncio.wait(list(self._commit_tasks.values()))


def _producer_entries(partition: Partition, staged: Sequence[Record]) -> dict[str, ProducerEntry]:
    """Return the state of these records' producers in a partition."""
    names = {record.producer_id.decode("utf-8", "surrogateescape") for record in staged}
    entries = partition.producers.state
    return {name: entries[name] for name in names if name in entries}


def _missing_records(records: Sequence[Record], idempotence: Idempotence) -> list[Record]:
    """Return the records that the partition does not have yet."""
    try:
        return admit_new_records(records, idempotence)
    except FormatError as error:
        topic = records[0].topic.decode("utf-8", "surrogateescape")
        raise StoreError(error.code, error.message, path=topic) from error


def _add_missing(
    partition: Partition, records: Sequence[Record], missing: Sequence[Record]
) -> Accepted:
    """Append the ``missing`` ones of ``records``. Return a handle to wait until all are durable.

    Even if none is missing, an earlier attempt may still be writing them.
    """
    if missing:
        return partition.add_transactional(missing)
    return Accepted(partition.log, offsets=range(0), end=partition.producers.end_of(records))


def _has_marker(partition: Partition, marker: Record) -> bool:
    """Does the partition have a marker with this transactional ID and epoch?

    Markers are written under a producer ID that is derived from the transactional ID. A stored log
    can have a client's records under that ID too, so the usual check of sequence numbers could
    reject the marker. Only the epoch is compared instead (docs/spec/README.md, decision 60).
    """
    entry = partition.producers.state.get(marker.producer_id.decode("utf-8", "surrogateescape"))
    return entry is not None and entry.epoch == marker.epoch
