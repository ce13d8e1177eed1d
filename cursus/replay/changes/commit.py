"""Plan the writes that complete a decided commit at startup.

The records and offsets of a transaction are first stored in the journal (profile A). If the commit
was decided but not finished, the broker completes it at startup. It writes the records, the commit
markers and the offsets, and then the final state in the journal. This module plans these writes
before any file is changed. If a commit cannot be completed, the broker refuses to start, and
reports an error code that identifies the cause.

Source: docs/spec/journal.md, sections 3.1, 4 and 6.3; docs/spec/consumer-metadata.md, section 7.7;
docs/spec/README.md, decisions 7, 32, 42, 58, 59 and 60.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from msgspec import structs

from cursus import layout
from cursus.console.display import shorten
from cursus.console.terminal import counted
from cursus.findings import FormatError
from cursus.formats import record as record_format
from cursus.formats.consumer_offsets.keys import SNAPSHOT, OffsetItem
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.formats.metadata.checkpoints import ProducerEntry
from cursus.formats.metadata.journal import StagedRecord, Transaction
from cursus.formats.record import Record
from cursus.formats.segment import control_record
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.changes.storage_state import LogAppend, PartitionKey, StorageState, raised
from cursus.replay.checks.consumer_state import GroupState
from cursus.replay.checks.idempotence import Idempotence, rejected
from cursus.replay.checks.transaction_records import TransactionIndex


def staged_records(state: Transaction) -> dict[PartitionKey, list[Record]]:
    """Convert the staged records to stored records with offset 0, grouped by partition.

    The partitions are sorted by the bytes of the topic name and by number. The records of a
    partition are in the order in which they were staged.
    """
    found: dict[PartitionKey, list[Record]] = {key: [] for key in state.partitions()}
    for item in state.messages:
        found[item.topic, item.partition].append(_record(state, item))
    return found


def _record(state: Transaction, staged: StagedRecord) -> Record:
    message = staged.message
    return Record(
        topic=_bytes(staged.topic),
        partition=staged.partition,
        producer_id=_bytes(message.producer_id),
        sequence=message.sequence,
        epoch=message.epoch,
        payload=_bytes(message.payload),
        event_type=_bytes(message.event_type),
        schema_version=message.schema_version,
        aggregate_version=message.aggregate_version,
        metadata=_bytes(message.metadata),
        key=_bytes(message.key),
        transactional_id=_bytes(state.id),
        transaction_state=b"open",
    )


def staged_offsets(state: Transaction) -> dict[tuple[str, str, int], dict[int, int]]:
    """Return the staged offsets of each (group, topic, registration epoch), by partition."""
    found: dict[tuple[str, str, int], dict[int, int]] = {}
    for item in state.offsets:
        key = (item.group, item.topic, item.registration_epoch)
        offsets = found.setdefault(key, {})
        partition, offset = item.partition, item.offset
        offsets[partition] = max(offset, offsets.get(partition, 0))
    return found


def due_records(records: Sequence[Record], known: Idempotence) -> list[Record]:
    """Return the ``records`` that are not yet in the partition, and add them to ``known``.

    Raises :class:`FormatError` if the partition rejects a record.
    """
    return [item for item in records if _admit(item, known)]


def _admit(item: Record, known: Idempotence, *, strict: bool = True) -> bool:
    """Check a record, and add it to ``known``. Returns False for a duplicate.

    With ``strict``, raises :class:`FormatError` if the partition rejects the record.
    """
    name = item.producer_id.decode("utf-8", "surrogateescape")
    result = known.check(name, item.epoch, item.sequence, active=True, force=True)
    if rejected(result) and strict:
        raise FormatError(
            result,
            f"partition {item.partition} of {item.topic.decode('utf-8', 'replace')} refuses "
            f'producer "{shorten(name)}" epoch {item.epoch} sequence {item.sequence}',
        )
    if result == "duplicate":
        return False
    known.appended(name, item.epoch, item.sequence, active=True, force=True)
    return True


def missing_reference(
    state: Transaction, declared: Mapping[str, int] | None, groups: Mapping[str, object] | None
) -> str:
    """Describe a missing topic or group that a transaction needs.

    The result is empty if nothing is missing. ``declared`` contains the number of partitions of
    each topic. If ``declared`` is ``None``, topics are not checked. If ``groups`` is ``None``,
    groups are not checked.
    """
    if declared is not None:
        places = [(m.topic, m.partition) for m in state.messages]
        places += [(o.topic, o.partition) for o in state.offsets]
        for topic, partition in places:
            if topic not in declared:
                return f'topic "{shorten(topic)}", which the manifest does not declare'
            if not 0 <= partition < declared[topic]:
                return (
                    f'partition {partition} of topic "{topic}", which the manifest does not declare'
                )
    if groups is not None:
        for offset in state.offsets:
            if offset.group not in groups:
                return f'group "{shorten(offset.group)}", which does not exist any more'
    return ""


@dataclass(frozen=True, slots=True)
class Written:
    """The transactions in a log, and the last sequence of each producer."""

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

    ``written`` describes the contents of each log. The checkpoints are not used, because they can
    contain producers whose records are lost. If ``groups_known`` is False, offsets are not checked.
    If ``live`` is True, a broker is running, and the logs may have been read before the journal
    changed.
    """

    def __init__(
        self,
        storage: StorageState,
        written: Mapping[PartitionKey, Written],
        as_of: int,
        *,
        groups_known: bool = True,
        live: bool = False,
    ) -> None:
        self._storage = storage
        self._written = written
        self._as_of = as_of
        self._groups_known = groups_known
        self._live = live
        self._known: dict[PartitionKey, Idempotence] = {}

    def writes(self, state: Transaction) -> CommitWrites:
        """Plan one commit. Raises :class:`FormatError` with the code of the first problem."""
        appends = [
            self._append(state, key, staged) for key, staged in staged_records(state).items()
        ]
        snapshots = self._snapshots(state) if self._groups_known else []
        finished = structs.replace(
            state,
            state="committed",
            revision=raised(state.revision, "the revision of the transaction"),
            # The clock may have been set back. A broker refuses to start if `updated_at` is before
            # `created_at`.
            updated_at=max(self._as_of, state.updated_at),
        )
        frame = self._storage.journal.append(finished)
        return CommitWrites(tuple(filter(None, appends)), tuple(snapshots), finished, frame)

    # -- records and markers -----------------------------------------------------------

    def _append(
        self, state: Transaction, key: PartitionKey, staged: Sequence[Record]
    ) -> LogAppend | None:
        if key[0] == layout.INTERNAL_TOPIC:
            text = f"it has a record for {key[0]}, where no transaction may write"
            raise FormatError("txn_internal_topic_reference", text)
        marker = control_record.commit(state.id, state.epoch, *key)
        for record in (*staged, marker):
            record_format.encode(record)
        if key not in self._storage.logs or key not in self._written:
            return None  # another finding reports that the partition cannot be opened
        index = self._written[key].transactions
        due = self._in_order(key, index.missing(staged))
        if due or not index.is_committed((_bytes(state.id), state.epoch)):
            due.append(marker)
        if not due:
            return None
        append = self._storage.append(key, due)
        self._storage.note_producers(key, append.records)
        return append

    def _in_order(self, key: PartitionKey, missing: Sequence[Record]) -> list[Record]:
        """Return the records from ``missing`` that must be written.

        If several records have the same producer, epoch and sequence number, return only the first.
        """
        known = self._known.get(key)
        if known is None:
            known = self._known[key] = Idempotence(dict(self._written[key].producers))
        due: dict[tuple[bytes, int, int], Record] = {}
        for item in missing:
            due.setdefault((item.producer_id, item.epoch, item.sequence), item)
        # A record with a lower sequence number must also be written if it is missing from the log.
        for item in due.values():
            _admit(item, known, strict=not self._live)
        return list(due.values())

    # -- offsets -----------------------------------------------------------------------

    def _snapshots(self, state: Transaction) -> list[LogAppend]:
        found = []
        for (name, topic, epoch), offsets in staged_offsets(state).items():
            group = _group(self._storage.groups, name, topic, epoch, offsets)
            now = group.offsets.get(topic, {})
            new = {**now, **{p: max(offset, now.get(p, 0)) for p, offset in offsets.items()}}
            if new == now:
                continue
            revision = raised(group.revisions.get(topic, 0), f'the offset revision of "{name}"')
            record = ConsumerRecord(
                SNAPSHOT,
                name,
                group.epoch,
                topic=topic,
                revision=revision,
                offsets=tuple(OffsetItem(*item) for item in sorted(new.items())),
                timestamp=self._as_of,
            )
            found += self._storage.write_group_record(record)
            self._storage.groups[name] = replace(
                group,
                offsets={**group.offsets, topic: new},
                revisions={**group.revisions, topic: revision},
            )
        return found


def _group(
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
    shown = shorten(name)
    if group is None or epoch == 0 or epoch != group.epoch:
        life = f"epoch {epoch}" if epoch else "an unknown epoch"
        raise FormatError(
            "group_incarnation_mismatch",
            f'its offsets are for {life} of group "{shown}", '
            f"which {f'has epoch {group.epoch} now' if group else 'does not exist any more'}",
        )
    if not topic_matches(group.topic, topic):
        raise FormatError(
            "topic_mismatch",
            f'group "{shown}" consumes "{shorten(group.topic)}", not "{shorten(topic)}"',
        )
    for partition in partitions:
        if not 0 <= partition < group.partition_count:
            raise FormatError(
                "invalid_partition",
                f'group "{shown}" has {counted(group.partition_count, "partition")}, so '
                f"partition {partition} does not exist",
            )
    return group


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")
