"""Register, grow and delete consumer groups and commit their offsets, in ``__consumer_offsets``.

Each operation appends one record. A commit appends a *snapshot* of all offsets that the group has
for the topic::

    register "billing"       registration   epoch 1
    commit {0: 10}           snapshot       epoch 1, revision 1, {0: 10}
    commit {1: 7}            snapshot       epoch 1, revision 2, {0: 10, 1: 7}
    its topic grows          registration   epoch 2, more partitions, revision 2, {0: 10, 1: 7}
    commit {2: 4}            snapshot       epoch 2, revision 3, {0: 10, 1: 7, 2: 4}
    delete "billing"         tombstone      epoch 3
    register "billing"       registration   epoch 4

The hash of a record's key selects its partition, and the internal topic grows with the number of
groups. So the records of a group are spread over several logs, and the next startup orders them by
*epoch* and *revision*. It also checks that offsets never decrease.

An operation is *accepted* when its record was added to the log, even if it is not on disk yet. A
commit is checked against all accepted commits. Readers see a commit when it is on disk.
Registrations and tombstones run one at a time (``cursus.broker.lifecycle``). The records of a
group can be in different partitions, so no commit is accepted before the registration is durable.

After a failed write, the partition accepts no records until the broker restarts, and no offset,
revision or epoch is reused. Until the restart, it is unknown whether a failed registration or
tombstone is on disk, so its group is *marked*, which means that requests for it are refused. During
this time, no partitions are added to the internal topic. New partitions could move a key to a
different partition while it is unknown whether the last record of the key is on disk.

The coordinator checks members, generations and ownership before it calls this module.

Source: docs/spec/consumer-metadata.md, sections 1, 2.5, 7 and 11; docs/spec/README.md, decisions 6
and 7.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import msgspec

from cursus import layout
from cursus.broker.partition.partition import Accepted, Partition
from cursus.catalogue.findings import FormatError
from cursus.formats.consumer_offsets import records as consumer_records
from cursus.formats.consumer_offsets.keys import (
    REGISTRATION,
    TOMBSTONE,
    OffsetItem,
    count_internal_partitions,
    group_key,
)
from cursus.formats.consumer_offsets.records import ConsumerRecord, SnapshotWriter, TopicSnapshot
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.json.canonical import INT64, UINT64
from cursus.formats.record import Record
from cursus.formats.timestamps import TimestampClock
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.checks.consumer_state import GroupState
from cursus.storage.errors import StoreError, UnwritableError, WriteFailedError
from cursus.storage.log.partition_log import PartitionLog

#: Maximum length of a group name, in UTF-8 bytes.
MAX_GROUP_NAME_BYTES: Final = 1024
_MAX_INT64: Final = max(INT64)
_MAX_UINT64: Final = max(UINT64)


@dataclass(slots=True)
class _AcceptedOffsets:
    """The last accepted offsets of a group for one topic.

    They are durable when ``log`` is durable up to ``end``. The next snapshot can go to another log,
    because keys move when the internal topic grows.
    """

    writer: SnapshotWriter
    offsets: dict[int, int]
    revision: int
    log: PartitionLog
    end: int = 0


@dataclass(slots=True)
class LiveGroup:
    """A group from its registration to its deletion. ``state`` is the durable state.

    ``latest`` has the last accepted offsets of each topic with a commit since startup.
    """

    state: GroupState
    latest: dict[str, _AcceptedOffsets] = field(default_factory=dict)

    def offsets(self, topic: str) -> dict[int, int]:
        """Return the last accepted offsets. The next commit is checked against these offsets.

        Raises :class:`StoreError` if the write of these offsets has failed. A check against them
        would tell the client that they are committed.
        """
        latest = self.latest.get(topic)
        if latest is None:
            return self.state.offsets.get(topic, {})
        if latest.log.failure is not None and latest.log.hwm < latest.end:
            text = "an earlier commit could not be written, so the broker must be restarted"
            name = self.state.name
            raise StoreError("append_failed", text, path=layout.INTERNAL_TOPIC, group=name)
        return latest.offsets


class _Mark(NamedTuple):
    """The topic of a group that cannot be used now, and the error that its requests receive."""

    topic: str
    refusal: StoreError


class Groups:
    """The existing groups and their offsets.

    ``groups`` contains the groups that exist after startup. ``epochs`` contains the highest epoch
    in any record of each group, including snapshots and tombstones. ``internal`` returns a
    partition of the internal topic. ``partitions`` is the number of partitions over which keys are
    distributed.
    """

    def __init__(
        self,
        groups: Mapping[str, GroupState],
        epochs: Mapping[str, int],
        internal: Callable[[int], Partition],
        partitions: int,
        clock: TimestampClock,
    ) -> None:
        self.partitions = partitions
        self._internal_partition = internal
        self._clock = clock
        self._groups = {name: LiveGroup(_copy_state(group)) for name, group in groups.items()}
        self._epochs = dict(epochs)
        self._marked: dict[str, _Mark] = {}

    # -- current state ---------------------------------------------------------------------

    @property
    def states(self) -> dict[str, GroupState]:
        """The durable state of existing groups, by name. Offsets are the next offsets to read."""
        return {name: group.state for name, group in self._groups.items()}

    def __len__(self) -> int:
        return len(self._groups)

    def get(self, group: str) -> GroupState | None:
        """Return the durable state of a group, or ``None``."""
        live_group = self._groups.get(group)
        return live_group.state if live_group is not None else None

    def committed(self, group: str, topic: str, partition: int) -> int | None:
        """Return the committed offset of a group for a partition, or ``None`` if there is none.

        Raises :class:`StoreError` with ``group_not_found``. Does not check whether the partition
        exists.
        """
        return self.require_group(group).state.offsets.get(topic, {}).get(partition)

    def epoch(self, group: str) -> int:
        """Return the highest epoch in any record of the group, or 0 if the group is unknown."""
        return self._epochs.get(group, 0)

    def find_groups_using(self, topic: str) -> list[str]:
        """Return the groups that are registered for ``topic`` or have offsets for this topic.

        The groups are sorted by the bytes of their names. A group is included even if it is unknown
        whether its registration succeeded.
        """
        names = {
            name
            for name, group in self._groups.items()
            if group.state.topic == topic or topic in group.latest or topic in group.state.offsets
        }
        names |= {name for name, mark in self._marked.items() if mark.topic == topic}
        return sorted(names, key=layout.name_sort_key)

    def find_groups_matching(self, topic: str) -> set[str]:
        """Like :meth:`find_groups_using`, plus the groups whose topic pattern matches ``topic``.

        Such a group may have no offsets for the topic yet, but can commit some at any time.
        """
        matching = {
            name for name, group in self._groups.items() if topic_matches(group.state.topic, topic)
        }
        return matching.union(self.find_groups_using(topic))

    # -- marks -----------------------------------------------------------------------------

    def mark(self, group: str, topic: str, refusal: StoreError) -> None:
        """Refuse all use of this group until :meth:`unmark`."""
        self._marked[group] = _Mark(topic, refusal)

    def unmark(self, group: str, refusal: StoreError) -> None:
        """Allow requests to use the group again, if it was marked with ``refusal``."""
        if group in self._marked and self._marked[group].refusal is refusal:
            del self._marked[group]

    def refuse_if_marked(self, group: str) -> None:
        """If the group is marked, raise the error that :meth:`mark` stored."""
        if group in self._marked:
            refusal = self._marked[group].refusal
            raise StoreError(refusal.code, refusal.message, path=refusal.path, group=group)

    # -- registrations and tombstones ------------------------------------------------------

    def build_registration(
        self, topic: str, group: str, partition_count: int, start: Mapping[int, int] | None = None
    ) -> ConsumerRecord | None:
        """Return the record that registers a group, or ``None`` if an identical group exists.

        ``start`` has the offsets at which a new group begins. They get revision 0, which tells them
        from the commits that a growth carries.
        """
        if not topic or not group:
            raise StoreError("empty_name", "topic and group names must not be empty")
        if not 0 < partition_count <= _MAX_INT64:
            text = f"invalid partition count: {partition_count}"
            raise StoreError("invalid_partition_count", text)
        self.refuse_if_marked(group)
        live_group = self._groups.get(group)
        if live_group is not None:
            _require_same_registration(live_group.state, topic, partition_count)
            return None
        _check_name(group, MAX_GROUP_NAME_BYTES)
        _check_name(topic, _MAX_UINT64)
        return ConsumerRecord(
            REGISTRATION,
            group,
            self._next_epoch(group),
            topic=topic,
            partition_count=partition_count,
            initial_offsets=(_build_initial_offsets(topic, 0, start),) if start else (),
            timestamp=self._clock(),
        )

    async def build_growth(self, group: str, partition_count: int) -> ConsumerRecord:
        """Return the registration that gives a group more partitions and carries its offsets.

        This waits until the accepted commits are durable. The caller must keep the group marked
        until the record is durable too, because a later commit of the old epoch would be lost.
        """
        live_group = self.require_group(group)
        for latest in live_group.latest.values():
            await latest.log.until_durable(latest.end)
        state = live_group.state
        return ConsumerRecord(
            REGISTRATION,
            group,
            self._next_epoch(group),
            topic=state.topic,
            partition_count=partition_count,
            initial_offsets=tuple(
                _build_initial_offsets(topic, state.revisions[topic], offsets)
                for topic, offsets in state.offsets.items()
            ),
            timestamp=self._clock(),
        )

    def build_tombstone(self, group: str, active_members: int = 0) -> ConsumerRecord | None:
        """Return the record that deletes a group, or ``None`` if the group does not exist.

        Source: docs/spec/consumer-metadata.md, section 7.2.
        """
        if not group:
            raise StoreError("empty_name", "group name must not be empty")
        live_group = self._groups.get(group)
        if live_group is None:
            return None
        if active_members:
            text = f"cannot delete group {consumer_records.quote_name(group)} with active members"
            raise StoreError("group_has_active_members", text, group=group)
        topic = live_group.state.topic
        epoch = self._next_epoch(group)
        return ConsumerRecord(TOMBSTONE, group, epoch, topic=topic, timestamp=self._clock())

    def require_writable(self, groups: Iterable[str]) -> None:
        """Raise an error if the tombstones of these groups cannot be written now."""
        for group in groups:
            log = self._log_of(fnv1a64(group_key(group).encode()))
            if not log.writable:
                self.refuse_if_marked(group)
                # This adds nothing, and raises the error that has made the log unwritable.
                log.add([])

    async def write_lifecycle_record(self, record: ConsumerRecord) -> None:
        """Write a registration or a tombstone. The record is durable when this returns.

        Raises :class:`StoreError`. If the record may be on disk despite the error, the group
        remains marked.
        """
        is_registration = record.type == REGISTRATION
        code = "registration_write_failed" if is_registration else "tombstone_write_failed"
        record_kind = "registration" if is_registration else "tombstone"
        try:
            key = record.key().encode()
            log = self._log_of(fnv1a64(key))
            end = log.add([Record(key=key, payload=consumer_records.encode(record))], batch=False)
            await log.until_durable(end)
        except (FormatError, StoreError) as error:
            failure = _write_error(
                code, record.group, error, prefix=f"persist group {record_kind}: "
            )
            # ``UnwritableError`` means that nothing was written. Otherwise the record may be on
            # disk.
            if isinstance(error, WriteFailedError) and not isinstance(error, UnwritableError):
                outcome = "was registered" if is_registration else "was deleted"
                text = f'whether group "{record.group}" {outcome} is known after a restart'
                unknown_outcome = StoreError(
                    code, text, path=layout.INTERNAL_TOPIC, group=record.group
                )
                self.mark(record.group, record.topic, unknown_outcome)
                self._epochs[record.group] = record.epoch
            raise failure from error
        self._epochs[record.group] = record.epoch
        if is_registration:
            self._apply_registration(record)
        else:
            del self._groups[record.group]
            self._marked.pop(record.group, None)  # the tombstone supersedes all earlier records

    def _apply_registration(self, record: ConsumerRecord) -> None:
        state = self.get(record.group)
        if state is None:
            state = GroupState(record.group, record.topic, record.partition_count, record.epoch)
        else:  # a group that grows keeps its object, to which its members and requests refer
            state.partition_count, state.epoch = record.partition_count, record.epoch
        for initial in record.initial_offsets:
            state.offsets[initial.topic] = {item.partition: item.offset for item in initial.offsets}
            state.revisions[initial.topic] = initial.revision
        self._groups[record.group] = LiveGroup(state)

    def _next_epoch(self, group: str) -> int:
        epoch = self._epochs.get(group, 0)
        if epoch >= _MAX_UINT64:
            raise StoreError("group_epoch_overflow", "group lifecycle epoch overflow", group=group)
        return epoch + 1

    @property
    def wanted_partitions(self) -> int:
        """The number of partitions that the internal topic should have.

        This number does not change after a failed write.
        """
        logs = (self._internal_partition(number).log for number in range(self.partitions))
        wanted = count_internal_partitions(len(self._groups))
        return wanted if all(log.writable for log in logs) else self.partitions

    # -- offsets ---------------------------------------------------------------------------

    def commit(self, group: str, topic: str, offsets: Iterable[tuple[int, int]]) -> Accepted:
        """Commit (partition, offset) pairs of one topic, all or none.

        The caller waits on the result until the snapshot is durable. If the commit changes nothing,
        no record is written, and the result's range of log offsets is empty. After a
        :class:`StoreError`, nothing has changed.

        Source: docs/spec/consumer-metadata.md, sections 7.3 and 7.4.
        """
        by_partition = self.check_commit(group, topic, offsets)
        return self._add_snapshot(self.require_group(group), topic, by_partition)

    def check_commit(
        self, group: str, topic: str, offsets: Iterable[tuple[int, int]]
    ) -> dict[int, int]:
        """Return the offsets by partition, or raise the error for which :meth:`commit` refuses."""
        self.refuse_if_marked(group)
        return _check_offsets(self.require_group(group), topic, offsets)

    def offsets_log(self, group: str, topic: str) -> PartitionLog:
        """Return the log that gets the next offsets of a group for a topic."""
        live_group = self.require_group(group)
        latest = live_group.latest.get(topic)
        writer = latest.writer if latest else SnapshotWriter(group, topic, live_group.state.epoch)
        return self._log_of(writer.key_hash)

    def commit_prepared(
        self, group: str, topic: str, offsets: Mapping[int, int], registration_epoch: int
    ) -> Accepted:
        """Commit the staged offsets of a transaction.

        Call this only after the commit of the transaction was decided. This call can be repeated,
        because an offset below the committed offset has no effect. It also works for a marked
        group, whose growth waits for it.

        ``registration_epoch`` is the epoch of the group for which the offsets were staged. If the
        group has another epoch by now, or the epoch is 0, this raises
        :class:`StoreError`.

        Source: docs/spec/consumer-metadata.md, section 7.7.
        """
        live_group = self.require_epoch(group, registration_epoch)
        current = live_group.offsets(topic)
        new_offsets = [
            (partition, max(offset, current.get(partition, 0)))
            for partition, offset in sorted(offsets.items())
        ]
        by_partition = _check_offsets(live_group, topic, new_offsets)
        # The commit is already decided, so it may use the disk space that is normally kept free.
        with self.offsets_log(group, topic).using_reserve():
            return self._add_snapshot(live_group, topic, by_partition)

    def require_epoch(self, group: str, epoch: int) -> LiveGroup:
        """Return a group for which offsets were staged, unless it is gone or has another epoch."""
        live_group = self._groups.get(group)
        if live_group is None or epoch == 0 or epoch != live_group.state.epoch:
            raise StoreError(
                "group_incarnation_mismatch",
                f"prepared transaction group incarnation mismatch group={group} epoch={epoch}",
                group=group,
                epoch=epoch,
            )
        return live_group

    def _add_snapshot(self, group: LiveGroup, topic: str, offsets: dict[int, int]) -> Accepted:
        """Merge ``offsets`` into the last offsets, and add a snapshot if that changes them."""
        latest = group.latest.get(topic)
        if latest is None:
            state = group.state
            writer = SnapshotWriter(state.name, topic, state.epoch)
            committed = dict(state.offsets.get(topic, {}))
            revision = state.revisions.get(topic, 0)
            latest = _AcceptedOffsets(writer, committed, revision, self._log_of(writer.key_hash))
        log = self._log_of(latest.writer.key_hash)
        current = latest.offsets
        convert_error = partial(_write_error, "append_failed", group.state.name)
        # If nothing changes, the caller only waits until the last snapshot is durable.
        if offsets.items() <= current.items():
            return Accepted(
                latest.log, offsets=range(0), end=latest.end, convert_error=convert_error
            )
        if latest.revision >= _MAX_UINT64:
            name = group.state.name
            raise StoreError("offset_revision_overflow", "offset revision overflow", group=name)
        merged = {**current, **offsets}
        revision = latest.revision + 1
        first = log.next
        try:
            payload = latest.writer.encode(revision, merged, self._clock())
            end = log.add([Record(key=latest.writer.key, payload=payload)], batch=False)
        except (FormatError, StoreError) as error:
            raise convert_error(error) from error
        latest.offsets = merged
        latest.revision = revision
        latest.log = log
        latest.end = end
        group.latest[topic] = latest
        log.when_durable(end, _PublishOffsets(group.state, topic, merged, revision))
        return Accepted(log, range(first, end), end, convert_error)

    def _log_of(self, key_hash: int) -> PartitionLog:
        """Return the log of the internal partition to which a key belongs."""
        return self._internal_partition(key_hash % self.partitions).log

    def require_group(self, group: str) -> LiveGroup:
        """Return a group, or raise ``group_not_found``."""
        live_group = self._groups.get(group)
        if live_group is None:
            raise StoreError("group_not_found", f"group '{group}' not found", group=group)
        return live_group


class _PublishOffsets(msgspec.Struct, frozen=True):
    """Makes a commit visible to readers when it is durable.

    After the internal topic has grown, two snapshots can be in different logs, and the newer one
    can become durable first. Comparing revisions keeps the older one from overwriting it.
    """

    state: GroupState
    topic: str
    offsets: dict[int, int]
    revision: int

    def __call__(self, error: BaseException | None) -> None:
        if error is None and self.revision > self.state.revisions.get(self.topic, 0):
            self.state.offsets[self.topic] = self.offsets
            self.state.revisions[self.topic] = self.revision


def _build_initial_offsets(topic: str, revision: int, offsets: Mapping[int, int]) -> TopicSnapshot:
    items = tuple(OffsetItem(partition, offset) for partition, offset in sorted(offsets.items()))
    return TopicSnapshot(topic, revision, items)


def _write_error(
    code: str, group: str, error: StoreError | FormatError, prefix: str = ""
) -> StoreError:
    return StoreError(code, prefix + error.message, path=layout.INTERNAL_TOPIC, group=group)


def _copy_state(group: GroupState) -> GroupState:
    offsets = {topic: dict(items) for topic, items in group.offsets.items()}
    return GroupState(
        group.name,
        group.topic,
        group.partition_count,
        group.epoch,
        offsets,
        dict(group.revisions),
    )


def _require_same_registration(state: GroupState, topic: str, partition_count: int) -> None:
    """Raise an error unless an existing group has this topic and partition count."""
    if state.topic != topic:
        raise StoreError(
            "topic_mismatch",
            f"topic mismatch (existing: {state.topic}, requested: {topic})",
            group=state.name,
        )
    if state.partition_count != partition_count:
        raise StoreError(
            "group_partition_count_mismatch",
            f"partition count mismatch (existing: {state.partition_count}, "
            f"requested: {partition_count})",
            group=state.name,
        )


def _check_name(name: str, limit: int) -> None:
    """Check that a name is valid UTF-8 without NUL, and has at most ``limit`` bytes."""
    try:
        data = name.encode("utf-8")
    except UnicodeEncodeError:
        raise StoreError("invalid_group_name", "a name is not valid UTF-8") from None
    if b"\0" in data or len(data) > limit:
        what = "holds a NUL" if b"\0" in data else f"has more than {limit} bytes"
        raise StoreError("invalid_group_name", f"a name {what}")


def _check_offsets(
    group: LiveGroup, topic: str, offsets: Iterable[tuple[int, int]]
) -> dict[int, int]:
    """Return the offsets of a commit by partition, or raise the error that refuses it."""
    state = group.state
    _check_topic(state, topic)
    current = group.offsets(topic)
    by_partition: dict[int, int] = {}
    for partition, offset in offsets:
        if partition in by_partition:
            where = f"partition={partition} group={state.name} topic={topic}"
            text = f"ERROR: duplicate_partition {where}"
            raise StoreError("duplicate_partition", text, group=state.name)
        _check_offset(state, topic, current, partition, offset)
        by_partition[partition] = offset
    for partition in by_partition:
        _check_partition(state, partition)
    return by_partition


def _check_topic(state: GroupState, topic: str) -> None:
    if topic != state.topic:
        if not topic_matches(state.topic, topic):
            raise StoreError(
                "topic_mismatch",
                f"topic mismatch for group={state.name} "
                f"(existing: {state.topic}, requested: {topic})",
                group=state.name,
            )
        if topic not in state.offsets:
            _check_name(topic, _MAX_UINT64)


def _check_partition(state: GroupState, partition: int) -> None:
    if not 0 <= partition < state.partition_count:
        raise StoreError(
            "invalid_partition",
            f"invalid partition {partition} for group={state.name} "
            f"partition_count={state.partition_count}",
            group=state.name,
        )


def _check_offset(
    state: GroupState, topic: str, current_offsets: Mapping[int, int], partition: int, offset: int
) -> None:
    current = current_offsets.get(partition, 0)
    if offset < current:
        raise StoreError(
            "offset_regression",
            f"offset regression for group={state.name} topic={topic} "
            f"partition={partition}: current={current} attempted={offset}",
            group=state.name,
        )
    if offset > _MAX_UINT64:
        raise StoreError("invalid_offset", f"offset {offset} is above 2^64-1", group=state.name)
