"""Plan the writes that complete a transaction whose commit was interrupted.

The broker first *stages* the records and consumer offsets of a transaction: it keeps them only in
the transaction journal. A commit then has four steps:

1. Write the state ``committing`` to the journal. The commit is now *decided*.
2. Append the staged records and a commit marker to each partition.
3. Append the new offsets of each group to ``__consumer_offsets``, as a *snapshot* record.
4. Write the state ``committed`` to the journal.

After a crash, the broker must finish steps 2 to 4 at startup. :class:`CommitPlanner` works out
which writes are still missing, without changing a file. For example, if the sequences 1 to 3 are
staged and the log has only 1, it plans the records 2 and 3 and the marker. If a commit cannot be
completed, the broker refuses to start, with an error code for the cause.

Source: docs/spec/journal.md, sections 3.1, 4 and 6.3; docs/spec/consumer-metadata.md, section 7.7;
docs/spec/README.md, decisions 7, 32, 42, 58, 59 and 60.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from msgspec import structs

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.console.display import shorten
from cursus.console.terminal import format_quantity
from cursus.formats import record as record_format
from cursus.formats.consumer_offsets.keys import SNAPSHOT, OffsetItem
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.metadata.journal import StagedRecord, Transaction
from cursus.formats.record import Record
from cursus.formats.segment import control_record
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.changes.storage_state import (
    LogAppend,
    PartitionKey,
    StorageState,
    increment_counter,
)
from cursus.replay.checks.consumer_state import GroupState
from cursus.replay.checks.idempotence import Idempotence, is_rejection
from cursus.replay.checks.transaction_records import TransactionIndex


def staged_records(transaction: Transaction) -> dict[PartitionKey, list[Record]]:
    """Convert the staged records to stored records with offset 0, grouped by partition.

    The partitions are sorted by the bytes of the topic name and by number. The records of a
    partition are in the order in which they were staged.
    """
    by_partition: dict[PartitionKey, list[Record]] = {key: [] for key in transaction.partitions()}
    for item in transaction.messages:
        by_partition[item.topic, item.partition].append(_to_record(transaction, item))
    return by_partition


def _to_record(transaction: Transaction, staged: StagedRecord) -> Record:
    message = staged.message
    return Record(
        topic=_encode(staged.topic),
        partition=staged.partition,
        producer_id=_encode(message.producer_id),
        sequence=message.sequence,
        epoch=message.epoch,
        payload=_encode(message.payload),
        event_type=_encode(message.event_type),
        schema_version=message.schema_version,
        aggregate_version=message.aggregate_version,
        metadata=_encode(message.metadata),
        key=_encode(message.key),
        transactional_id=_encode(transaction.id),
        transaction_state=b"open",
    )


def staged_offsets(transaction: Transaction) -> dict[tuple[str, str, int], dict[int, int]]:
    """Return the staged offsets of each (group, topic, registration epoch), by partition."""
    by_group: dict[tuple[str, str, int], dict[int, int]] = {}
    for item in transaction.offsets:
        key = (item.group, item.topic, item.registration_epoch)
        offsets = by_group.setdefault(key, {})
        partition, offset = item.partition, item.offset
        offsets[partition] = max(offset, offsets.get(partition, 0))
    return by_group


def admit_new_records(records: Sequence[Record], producers: Idempotence) -> list[Record]:
    """Return the ``records`` that are not yet in the partition, and add them to ``producers``.

    Raises :class:`FormatError` if the partition rejects a record.
    """
    return [item for item in records if _admit_record(item, producers)]


def _admit_record(record: Record, producers: Idempotence, *, strict: bool = True) -> bool:
    """Check a record, and add it to ``producers``. Returns False for a duplicate.

    With ``strict``, raises :class:`FormatError` if the partition rejects the record.
    """
    name = record.producer_id.decode("utf-8", "surrogateescape")
    result = producers.check(
        name, record.epoch, record.sequence, idempotent=True, require_sequence=True
    )
    if is_rejection(result) and strict:
        raise FormatError(
            result,
            f"partition {record.partition} of {record.topic.decode('utf-8', 'replace')} refuses "
            f'producer "{shorten(name)}" epoch {record.epoch} sequence {record.sequence}',
        )
    if result == "duplicate":
        return False
    producers.record_append(
        name, record.epoch, record.sequence, idempotent=True, require_sequence=True
    )
    return True


def describe_missing_reference(
    transaction: Transaction,
    declared: Mapping[str, int] | None,
    groups: Mapping[str, object] | None,
) -> str:
    """Describe a missing topic or group that a transaction needs.

    The result is empty if nothing is missing. ``declared`` contains the number of partitions of
    each topic. If ``declared`` is ``None``, topics are not checked. If ``groups`` is ``None``,
    groups are not checked.
    """
    if declared is not None:
        partitions = [(m.topic, m.partition) for m in transaction.messages]
        partitions += [(o.topic, o.partition) for o in transaction.offsets]
        for topic, partition in partitions:
            if topic not in declared:
                return f'topic "{shorten(topic)}", which the manifest does not declare'
            if not 0 <= partition < declared[topic]:
                return (
                    f'partition {partition} of topic "{topic}", which the manifest does not declare'
                )
    if groups is not None:
        for offset in transaction.offsets:
            if offset.group not in groups:
                return f'group "{shorten(offset.group)}", which does not exist any more'
    return ""


@dataclass(frozen=True, slots=True)
class LogContents:
    """What a log already contains: its transactions, and the last sequence of each producer."""

    transactions: TransactionIndex
    producers: Mapping[str, ProducerEntry]


@dataclass(frozen=True, slots=True)
class CommitWrites:
    """The writes that complete a decided commit, in the order of the fields.

    For each incomplete partition, ``appends`` contains the staged records that are missing from its
    log, followed by a commit marker. ``snapshots`` contains the offset snapshots for
    ``__consumer_offsets``. ``finished`` is the final state of the transaction, and ``frame`` is its
    frame in the journal.
    """

    appends: tuple[LogAppend, ...]
    snapshots: tuple[LogAppend, ...]
    finished: Transaction
    frame: bytes


class CommitPlanner:
    """Plans the completion of commits one by one, and applies each planned commit to ``storage``.

    ``storage`` is the in-memory model of the files after the changes planned so far. ``written``
    describes what the scan found in each log. The producer checkpoints are not used for this,
    because they can include records that are lost. ``as_of`` is the timestamp for the new records.

    ``groups_known`` is False if the consumer groups could not be read. No offsets are planned then.
    ``live`` means that a broker is running. The journal can then be newer than the scanned logs, so
    a gap in the sequence numbers is not an error.
    """

    def __init__(
        self,
        storage: StorageState,
        written: Mapping[PartitionKey, LogContents],
        as_of: int,
        *,
        groups_known: bool = True,
        live: bool = False,
    ) -> None:
        self._storage = storage
        self._log_contents = written
        self._as_of = as_of
        self._groups_known = groups_known
        self._broker_running = live
        self._producers: dict[PartitionKey, Idempotence] = {}

    def plan_commit(self, transaction: Transaction) -> CommitWrites:
        """Plan one commit. Raises :class:`FormatError` with the code of the first problem."""
        appends = [
            self._plan_append(transaction, key, staged)
            for key, staged in staged_records(transaction).items()
        ]
        snapshots = self._plan_snapshots(transaction) if self._groups_known else []
        finished = structs.replace(
            transaction,
            state="committed",
            revision=increment_counter(transaction.revision, "the revision of the transaction"),
            # The clock may have been set back. A broker refuses to start if `updated_at` is before
            # `created_at`.
            updated_at=max(self._as_of, transaction.updated_at),
        )
        frame = self._storage.journal.append(finished)
        return CommitWrites(tuple(filter(None, appends)), tuple(snapshots), finished, frame)

    # -- records and markers -----------------------------------------------------------

    def _plan_append(
        self, transaction: Transaction, key: PartitionKey, staged: Sequence[Record]
    ) -> LogAppend | None:
        """Plan the missing records and the marker of one partition, or return ``None``."""
        topic, partition = key
        if topic == layout.INTERNAL_TOPIC:
            text = f"it has a record for {topic}, where no transaction may write"
            raise FormatError("txn_internal_topic_reference", text)
        marker = control_record.commit_marker(transaction.id, transaction.epoch, topic, partition)
        # Only to raise an error now if a record cannot be encoded.
        for record in (*staged, marker):
            record_format.encode(record)
        if key not in self._storage.logs or key not in self._log_contents:
            return None  # another finding reports that the partition cannot be opened
        index = self._log_contents[key].transactions
        to_write = self._check_sequences(key, index.find_missing_records(staged))
        if to_write or not index.is_committed((_encode(transaction.id), transaction.epoch)):
            to_write.append(marker)
        if not to_write:
            return None
        append = self._storage.append(key, to_write)
        self._storage.note_producers(key, append.records)
        return append

    def _check_sequences(self, key: PartitionKey, missing: Sequence[Record]) -> list[Record]:
        """Return the records from ``missing`` that must be written.

        If several records have the same producer, epoch and sequence number, return only the first.
        """
        producers = self._producers.get(key)
        if producers is None:
            producers = self._producers[key] = Idempotence(dict(self._log_contents[key].producers))
        distinct: dict[tuple[bytes, int, int], Record] = {}
        for item in missing:
            distinct.setdefault((item.producer_id, item.epoch, item.sequence), item)
        # This only raises an error for a rejected record. A sequence below the producer's last one
        # counts as a duplicate, but these records are known to be missing, so all are written.
        for item in distinct.values():
            _admit_record(item, producers, strict=not self._broker_running)
        return list(distinct.values())

    # -- offsets -----------------------------------------------------------------------

    def _plan_snapshots(self, transaction: Transaction) -> list[LogAppend]:
        """Plan an offset snapshot for each group and topic whose offsets the commit raises."""
        appends = []
        for (name, topic, epoch), offsets in staged_offsets(transaction).items():
            group = _require_group(self._storage.groups, name, topic, epoch, offsets)
            current = group.offsets.get(topic, {})
            merged = dict(current)
            for partition, offset in offsets.items():
                merged[partition] = max(offset, current.get(partition, 0))
            if merged == current:
                continue
            revision = increment_counter(
                group.revisions.get(topic, 0), f'the offset revision of "{name}"'
            )
            record = ConsumerRecord(
                SNAPSHOT,
                name,
                group.epoch,
                topic=topic,
                revision=revision,
                offsets=tuple(OffsetItem(*item) for item in sorted(merged.items())),
                timestamp=self._as_of,
            )
            appends += self._storage.write_group_record(record)
            self._storage.groups[name] = replace(
                group,
                offsets={**group.offsets, topic: merged},
                revisions={**group.revisions, topic: revision},
            )
        return appends


def _require_group(
    groups: Mapping[str, GroupState],
    name: str,
    topic: str,
    epoch: int,
    partitions: Mapping[int, int],
) -> GroupState:
    """Return the consumer group to which the staged offsets belong.

    Raises :class:`FormatError` if the group has been deleted or created again, or does not match
    the offsets.
    """
    group = groups.get(name)
    short_name = shorten(name)
    # Each registration of a group has a new epoch. 0 means that the journal recorded none.
    if group is None or epoch == 0 or epoch != group.epoch:
        epoch_text = f"epoch {epoch}" if epoch else "an unknown epoch"
        group_text = f"has epoch {group.epoch} now" if group else "does not exist any more"
        raise FormatError(
            "group_incarnation_mismatch",
            f'its offsets are for {epoch_text} of group "{short_name}", which {group_text}',
        )
    if not topic_matches(group.topic, topic):
        raise FormatError(
            "topic_mismatch",
            f'group "{short_name}" consumes "{shorten(group.topic)}", not "{shorten(topic)}"',
        )
    for partition in partitions:
        if not 0 <= partition < group.partition_count:
            raise FormatError(
                "invalid_partition",
                f'group "{short_name}" has '
                f"{format_quantity(group.partition_count, 'partition')}, so "
                f"partition {partition} does not exist",
            )
    return group


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")
