"""Decode and check the records that later upstream releases write to ``__consumer_offsets``.

Upstream Cursus is the original broker in Go. Its later releases store the state of consumer groups
in records that this broker never writes, but that the startup check and the inspector read. They
call :func:`decode` for the JSON payload of a log record, and then :func:`find_violated_rule` to
learn whether upstream itself would accept the record.

The ``version`` of a record identifies its kind, rather than its age::

    1      ordinary commits, tombstones, and registrations for one topic; see ``records``
    2      group_registration                 several topics, or a pattern, with their partitions
    3, 7   transactional_offset_snapshot      the offsets of one transaction in one topic
    4, 6   group_lifecycle_snapshot           members and assignments; 6 for cooperative groups
    5      transaction_offset_reservations    offsets that undecided transactions have reserved

Readers also accept version 2 for ``offset_snapshot`` and ``group_tombstone``. The rules inside
``lifecycle.cooperative`` are unknown, so only its revision is checked.

A group that is deleted and registered again gets a new ``epoch``. Within an epoch, ``revision``
numbers the snapshots of the group's state.

Source: docs/spec/later-generations.md, section 3.
"""

import hashlib
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from cursus.catalogue.findings import FormatError
from cursus.console.display import shorten
from cursus.formats import timestamps
from cursus.formats.consumer_offsets import keys as consumer_keys
from cursus.formats.consumer_offsets import records as version_1
from cursus.formats.consumer_offsets.keys import REGISTRATION, SNAPSHOT, TOMBSTONE, OffsetItem
from cursus.formats.consumer_offsets.records import ConsumerRecord, TopicSnapshot
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json.canonical import INT64, UINT64
from cursus.layout import MAX_PARTITION

TRANSACTIONAL: Final = "transactional_offset_snapshot"
LIFECYCLE: Final = "group_lifecycle_snapshot"
RESERVATIONS: Final = "transaction_offset_reservations"
_RESERVATIONS_KEY_PREFIX: Final = "cursus.consumer.offset-reservations.v1."
#: The types of record that each version can have.
TYPES: Final = {
    2: (REGISTRATION, SNAPSHOT, TOMBSTONE),
    3: (TRANSACTIONAL,),
    4: (LIFECYCLE,),
    5: (RESERVATIONS,),
    6: (LIFECYCLE,),
    7: (TRANSACTIONAL,),
}
#: msgspec cannot check the upper limit of 2^64-1, so :func:`decode` does.
_Count = Annotated[int, msgspec.Meta(ge=0)]
_Signed = Annotated[int, msgspec.Meta(ge=INT64[0], le=INT64[1])]
_Partition = Annotated[int, msgspec.Meta(ge=0, le=MAX_PARTITION)]


class _StrictStruct(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class Offset(_StrictStruct, frozen=True):
    """An item of a list of partitions or of committed offsets.

    Subscriptions and assignments do not use ``offset``. ``topic`` is empty if the object around the
    list names the topic for all items.
    """

    topic: str = ""
    partition: _Partition = 0
    offset: _Count = 0


class InitialOffsets(_StrictStruct, frozen=True):
    """The offsets of one topic with which a registration begins."""

    topic: str = ""
    revision: _Count = 0
    offsets: tuple[Offset, ...] | None = None


class Member(_StrictStruct, frozen=True):
    """A member of a group. ``assignments`` are partitions of the group's only topic."""

    id: str = ""
    assignments: tuple[_Partition, ...] | None = None
    topic_assignments: tuple[Offset, ...] | None = None


class Lifecycle(_StrictStruct, frozen=True):
    """The subscription and the members of a group in one generation."""

    topic: str = ""
    topics: tuple[str, ...] = ()
    topic_pattern: str = ""
    topic_partitions: tuple[Offset, ...] = ()
    generation: _Signed = 0
    members: tuple[Member, ...] | None = None
    partitions: tuple[_Partition, ...] = ()
    last_activity: str = ""
    last_rebalance: str = ""
    cooperative: dict[str, Any] | None = None


class Reservation(_StrictStruct, frozen=True):
    """The offsets that a transaction will commit if it commits."""

    transactional_id: str = ""
    producer_id: str = ""
    producer_epoch: _Signed = 0
    member_id: str = ""
    generation: _Signed = 0
    offsets: tuple[Offset, ...] = ()


class Decision(_StrictStruct, frozen=True):
    """How an earlier reservation ended."""

    producer_id: str = ""
    producer_epoch: _Signed = 0
    committed: bool = False


class PartitionMention(NamedTuple):
    """One mention of a partition in a record.

    ``role`` is ``subscribed``, ``initial``, ``offset``, ``reserved`` or ``assigned``.
    """

    role: str
    topic: str
    partition: int
    offset: int | None = None
    member: str = ""
    transactional_id: str = ""


class GroupRecord(_StrictStruct, frozen=True):
    """A decoded record. It has the JSON members of all versions, and each version uses some."""

    version: _Signed = 0
    type: str = ""
    group: str = ""
    epoch: _Count = 0
    timestamp: str = ""
    topic: str = ""
    partition_count: _Signed = 0
    revision: _Count = 0
    offsets: tuple[Offset, ...] = ()
    initial_offsets: tuple[InitialOffsets, ...] = ()
    topics: tuple[str, ...] = ()
    topic_pattern: str = ""
    topic_partitions: tuple[Offset, ...] = ()
    transactional_id: str = ""
    producer_id: str = ""
    producer_epoch: _Signed = 0
    coordinator_epoch: _Signed = 0
    lifecycle: Lifecycle | None = None
    reservations: tuple[Reservation, ...] = ()
    reservation_decisions: dict[str, Decision] = {}

    @property
    def subscription(self) -> str:
        """The topic, the pattern, or the topics separated by commas. No topic name has a comma."""
        source = self.lifecycle or self
        return source.topic_pattern or ",".join(sorted(source.topics)) or source.topic

    @property
    def written_at(self) -> int:
        """The timestamp in nanoseconds since 0001-01-01. Raises ``ValueError``."""
        return timestamps.parse(self.timestamp) if self.timestamp else timestamps.ZERO

    def key(self) -> str:
        """Return the key that a log record with this payload must have."""
        if self.type == TRANSACTIONAL:
            return consumer_keys.transaction_key(
                self.group, self.topic, self.transactional_id, self.producer_epoch
            )
        if self.type == LIFECYCLE:
            return consumer_keys.lifecycle_key(self.group)
        if self.type == RESERVATIONS:
            return _RESERVATIONS_KEY_PREFIX + hashlib.sha256(self.group.encode()).hexdigest()
        if self.type == SNAPSHOT:
            return consumer_keys.offset_key(self.group, self.topic)
        return consumer_keys.group_key(self.group)

    def as_version_1(self) -> ConsumerRecord:
        """Convert a record of version 2. Its :attr:`subscription` becomes the topic."""
        initial = (
            TopicSnapshot(item.topic, item.revision, _to_offset_items(item.offsets or ()))
            for item in self.initial_offsets
        )
        return ConsumerRecord(
            type=self.type,
            group=self.group,
            epoch=self.epoch,
            topic=self.subscription,
            partition_count=self.partition_count,
            revision=self.revision,
            offsets=_to_offset_items(self.offsets),
            initial_offsets=tuple(initial),
            timestamp=self.written_at,
        ).to_canonical()

    def list_partitions(self) -> Iterator[PartitionMention]:
        """Yield every partition that the record mentions."""
        for item in (self.lifecycle or self).topic_partitions:
            yield PartitionMention("subscribed", item.topic, item.partition)
        for initial in self.initial_offsets:
            for item in initial.offsets or ():
                yield PartitionMention("initial", initial.topic, item.partition, item.offset)
        for item in self.offsets:
            yield PartitionMention(
                "offset",
                self.topic,
                item.partition,
                item.offset,
                transactional_id=self.transactional_id,
            )
        for reservation in self.reservations:
            for item in reservation.offsets:
                yield PartitionMention(
                    "reserved",
                    item.topic,
                    item.partition,
                    item.offset,
                    member=reservation.member_id,
                    transactional_id=reservation.transactional_id,
                )
        if (lifecycle := self.lifecycle) is not None:
            yield from (
                PartitionMention("subscribed", lifecycle.topic, number)
                for number in lifecycle.partitions
            )
            for member in lifecycle.members or ():
                for number in member.assignments or ():
                    yield PartitionMention("assigned", lifecycle.topic, number, member=member.id)
                for item in member.topic_assignments or ():
                    yield PartitionMention("assigned", item.topic, item.partition, member=member.id)


def _to_offset_items(items: Sequence[Offset]) -> tuple[OffsetItem, ...]:
    return tuple(OffsetItem(item.partition, item.offset) for item in items)


_DECODER: Final = msgspec.json.Decoder(GroupRecord)


def decode(payload: bytes) -> GroupRecord:
    """Decode a record without checking its rules.

    Raises :class:`FormatError`, with the code ``unknown_field`` for a member that is not known.
    """
    try:
        canonical_json.parse(payload)  # refuses duplicate keys and deep nesting
        record = _DECODER.decode(payload)
        # Parse the timestamp now, so that an invalid one is refused here.
        _ = record.written_at
    except (canonical_json.JsonError, msgspec.MsgspecError, ValueError) as error:
        reason = shorten(str(error))
        is_unknown = reason.startswith("Object contains unknown field")
        raise FormatError("unknown_field" if is_unknown else "invalid_json", reason) from None
    if record.version not in TYPES:
        raise FormatError("unsupported_record_version", f"version {record.version} is unknown")
    numbers = [item.offset or 0 for item in record.list_partitions()]
    numbers += (item.revision for item in record.initial_offsets)
    if max(record.epoch, record.revision, *numbers) > UINT64[1]:
        raise FormatError("invalid_field_type", "a number is above 2^64-1")
    return record


def find_violated_rule(record: GroupRecord, key: bytes) -> str | None:
    """Say why a later release would refuse ``record`` under this ``key``, or return ``None``."""
    if record.type not in TYPES[record.version]:
        return f"version {record.version} does not have this type"
    if not (record.group and record.epoch):
        return "the group or the epoch is missing"
    if key != record.key().encode():
        return "the key does not match the content"
    return _CHECKS.get(record.type, _check_as_version_1)(record)


def _are_unique(values: Sequence[Hashable]) -> bool:
    return len(set(values)) == len(values)


def _check_as_version_1(record: GroupRecord) -> str | None:
    """Return the rule of version 1 that an offset snapshot or a tombstone violates, or ``None``."""
    try:
        version_1.validate(replace(record.as_version_1(), topic=record.topic))
    except FormatError as error:
        return error.message
    return None


def _check_registration(record: GroupRecord) -> str | None:
    lists = (record.topics, record.topic_partitions)
    if not all(items and _are_unique(items) for items in lists):
        return "topics or topic_partitions is empty or has duplicates"
    partition_topics = {item.topic for item in record.topic_partitions}
    initial_topics = [item.topic for item in record.initial_offsets]
    if not partition_topics.union(initial_topics) <= set(record.topics):
        return "a partition or an initial offset belongs to a topic that is not listed"
    partitions = (
        [offset.partition for offset in item.offsets or ()] for item in record.initial_offsets
    )
    if not (_are_unique(initial_topics) and all(map(_are_unique, partitions))):
        return "an initial offset appears twice"
    return None


def _check_transaction(record: GroupRecord) -> str | None:
    names = (record.topic, record.transactional_id, record.producer_id)
    if not (record.revision and record.offsets and all(names)):
        return "the revision, the topic, the offsets or an ID is missing"
    if record.version == 7:
        epoch_too_low = record.coordinator_epoch < 1 or record.producer_epoch < 0
    else:
        epoch_too_low = record.coordinator_epoch < 0
    if epoch_too_low:
        return "the coordinator epoch or the producer epoch is too low"
    return None


def _check_lifecycle(record: GroupRecord) -> str | None:
    lifecycle = record.lifecycle
    if lifecycle is None:
        return "the lifecycle is missing"
    if (lifecycle.cooperative is not None) != (record.version == 6):
        return "exactly the records of version 6 must have cooperative"
    expected_revision = (
        lifecycle.generation
        if lifecycle.cooperative is None
        else lifecycle.cooperative.get("revision", 0)
    )
    if record.revision != expected_revision:
        return "the revision differs from that of the lifecycle"
    return None


def _check_reservations(record: GroupRecord) -> str | None:
    if not record.revision:
        return "the revision is missing"
    transactional_ids = [item.transactional_id for item in record.reservations]
    partitions = [(item.topic, item.partition) for item in record.list_partitions()]
    if not (_are_unique(transactional_ids) and _are_unique(partitions)):
        return "a transactional ID or a partition appears twice"
    return None


#: The check for each type of record. It returns the violated rule, or ``None``.
_CHECKS: Final = {
    REGISTRATION: _check_registration,
    TRANSACTIONAL: _check_transaction,
    LIFECYCLE: _check_lifecycle,
    RESERVATIONS: _check_reservations,
}
