"""The data classes for the result of replaying ``__consumer_offsets``.

A *lifecycle record* of that topic registers or deletes a group, and gives it a new epoch. A
*snapshot* holds all committed offsets of a group in one topic. Each commit writes one, with the
next revision number.

``consumer_groups`` replays these records into a :class:`ConsumerResult`. The broker loads its
groups from that result, and publishes the :class:`RecoveryStatus`. The inspector also shows every
record as a :class:`ConsumerRow`. There can be millions of snapshots, so they stay packed in
:class:`Snapshots` until their rows are needed.

Source: docs/spec/consumer-metadata.md, sections 5 and 6.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Final, Literal

from cursus.catalogue.findings import Finding
from cursus.formats.consumer_offsets.foreign_records import LaterRecord, UnversionedRecord
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.layout import INTERNAL_TOPIC
from cursus.replay.checks.consumer_history import History, HistoryKey, RecordState, StoredRun
from cursus.replay.checks.group_lives import Epoch, GroupLives, Link, Position
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.snapshot_runs import Address

Phase = Literal[
    "internal_topic_validation",
    "consumer_metadata_scan",
    "group_registration_replay",
    "committed_offset_replay",
    "ready",
]
#: The effect that a record had in the replay.
Disposition = Literal[
    "lifecycle_current",
    "lifecycle_superseded",  # a record with a higher epoch was read after it
    "lifecycle_stale",  # a record with a higher epoch was read before it
    "lifecycle_duplicate",
    "snapshot_current",
    "snapshot_superseded",  # applied, and then replaced by a higher revision
    "snapshot_duplicate",
    "snapshot_no_lifecycle",  # its group has no lifecycle record
    "snapshot_fenced_deleted",  # its group is deleted
    "snapshot_fenced_epoch",  # its group now has another epoch
    "snapshot_stale_revision",  # the registration already has newer offsets
    "snapshot_equals_initial",  # the registration already has these offsets
    # The next four occur only if the replay answers for a later upstream broker.
    "state_current",  # the members, or the reserved offsets, that its group has now
    "state_superseded",  # those of an earlier revision or epoch
    "transactional",  # a marker or the offsets of a transaction, for which the journal counts
    "unknown",  # it has a member or a version that the inspector does not know
    "rejected",  # a broker refuses to start because of it
    "evidence",  # no broker reads it; it is only kept for the inspector
]
#: The disposition of a record, and the code with which a broker rejects it.
Outcome = tuple[Disposition, str | None]


#: Prefix of every failure message from the replay.
FAILURE_PREFIX: Final = f'replay internal consumer metadata from "{INTERNAL_TOPIC}": '

#: For each storage failure: the message, the phase, and the number to add to ``corrupt_records``.
_STORAGE_FAILURES: Final[Mapping[str, tuple[str, Phase, int]]] = {
    "internal_topic_discovery_failed": (
        "discover internal consumer metadata partitions: {error}",
        "internal_topic_validation",
        0,
    ),
    "internal_topic_invalid": (
        f'validate internal consumer metadata topic "{INTERNAL_TOPIC}": {{error}}',
        "internal_topic_validation",
        0,
    ),
    "log_start_unavailable": (
        FAILURE_PREFIX + "inspect internal metadata log start partition={partition}: {error}",
        "consumer_metadata_scan",
        0,
    ),
    "log_read_failed": (
        FAILURE_PREFIX + "read internal metadata partition={partition} offset={offset}: {error}",
        "consumer_metadata_scan",
        1,
    ),
}


@dataclass(slots=True)
class ConsumerRow:
    """One record of the internal topic and its effect.

    ``state`` is ``live`` for a record that a broker reads, ``deleted`` for one in a deleted
    segment, and ``unreachable`` for one that follows a damaged part of its file.

    ``record`` is the content as the replay uses it, and ``decoded`` is the content if it is valid
    and matches its key. Usually they are the same, but a valid record that is rejected for its
    place in the log has only ``decoded``.

    If a record is invalid, ``code`` says why, and ``payload`` keeps its first 4 KiB. If an older or
    a later release of upstream Cursus wrote it, its content is in ``unversioned`` or ``later``.
    """

    path: str
    position: int
    length: int
    segment_base: int
    log_partition: int
    log_offset: int
    state: RecordState
    key: bytes
    record: ConsumerRecord | None
    disposition: Disposition = "evidence"
    code: str | None = None
    unversioned: UnversionedRecord | None = None
    later: LaterRecord | None = None
    payload: bytes = b""
    decoded: ConsumerRecord | None = None

    @property
    def form(self) -> str | None:
        """The format of a record without a version, or ``None`` for any other record."""
        return self.unversioned.form if self.unversioned else None

    @property
    def place(self) -> str:
        """Where the record is, in the words of a broker's status."""
        return f"partition={self.log_partition} offset={self.log_offset}"

    @classmethod
    def at(
        cls, segment: SegmentRef, address: Address, state: RecordState, key: bytes
    ) -> ConsumerRow:
        """The row of a record that is not decoded yet."""
        return cls(
            path=segment.path,
            position=address.position,
            length=address.length,
            segment_base=segment.base,
            log_partition=segment.partition,
            log_offset=address.offset,
            state=state,
            key=key,
            record=None,
        )


@dataclass(slots=True)
class Snapshots:
    """All valid snapshots with the right key, and their effects.

    ``histories`` holds the snapshots of each (group, topic, epoch), packed into runs of consecutive
    revisions. Each run refers to its file by an index into ``segments``.

    Nearly all snapshots of a history have the same disposition, such as ``snapshot_superseded``. It
    is stored once, in ``default_dispositions``. The exceptions are in ``individual_outcomes``, by
    segment index and byte position.

    ``committed_at`` has the time of the current snapshot of each group and topic, in nanoseconds
    since 0001-01-01.
    """

    segments: list[SegmentRef] = field(default_factory=list)
    histories: dict[HistoryKey, History] = field(default_factory=dict)
    default_dispositions: dict[HistoryKey, Disposition] = field(default_factory=dict)
    individual_outcomes: dict[tuple[int, int], Outcome] = field(default_factory=dict)
    committed_at: dict[tuple[str, str], int] = field(default_factory=dict)

    def rows(self) -> Iterator[ConsumerRow]:
        """Unpack every snapshot."""
        for key, history in self.histories.items():
            for run in history:
                yield from (self._make_row(key, stored) for stored in run.split_into_snapshots())

    def _make_row(self, key: HistoryKey, stored: StoredRun) -> ConsumerRow:
        record = stored.run.record()
        segment = self.segments[stored.segment_index]
        row = ConsumerRow.at(segment, stored.run.address, stored.state, record.key().encode())
        row.decoded = record
        row.record = record if stored.replayed or stored.state != "live" else None
        if stored.state == "live":
            row.disposition, row.code = self.individual_outcomes.get(stored.order) or (
                self.default_dispositions[key],
                None,
            )
        return row


@dataclass(slots=True)
class GroupState:
    """A group that exists after the replay. Each offset is the next offset to read."""

    name: str
    topic: str
    partition_count: int
    epoch: int
    offsets: dict[str, dict[int, int]] = field(default_factory=dict)
    revisions: dict[str, int] = field(default_factory=dict)


@dataclass(slots=True)
class RecoveryStatus:
    """The recovery status of a broker. The fields have the same order as in its JSON output.

    Source: docs/spec/consumer-metadata.md, section 5.6.
    """

    phase: Phase = "internal_topic_validation"
    ready: bool = False
    failure: str = ""
    restored_groups: int = 0
    restored_offsets: int = 0
    replayed_records: int = 0
    registration_records: int = 0
    offset_records: int = 0
    orphan_records: int = 0
    corrupt_records: int = 0

    def as_dict(self) -> dict[str, object]:
        """Return the status as a dictionary. ``failure`` is included only if there is a failure."""
        values = {item.name: getattr(self, item.name) for item in fields(self)}
        if not self.failure:
            del values["failure"]
        return values


@dataclass(frozen=True, slots=True)
class Failure:
    """The first failure that a broker would report."""

    code: str
    phase: Phase
    text: str


@dataclass(frozen=True, slots=True)
class ConsumerResult:
    """The result of replaying ``__consumer_offsets``."""

    #: The existing groups, even those that a broker would not reach because of a ``failure``.
    groups: dict[str, GroupState]
    #: The epoch of the latest lifecycle record of each group, whether it exists or is deleted.
    epochs: dict[str, int]
    #: The part of ``epochs`` that is about deleted groups.
    deleted: dict[str, int]
    #: The lowest epoch for a new registration of each group. A lower one could revive old offsets.
    next_epochs: dict[str, int]
    #: The records that are not in ``snapshots``, in the order of the log.
    non_snapshot_rows: tuple[ConsumerRow, ...]
    snapshots: Snapshots = field(compare=False)
    #: Which epochs of a group began with a growth.
    lives: GroupLives = field(compare=False)
    status: RecoveryStatus
    failure: Failure | None
    findings: tuple[Finding, ...]
    #: The highest offset of each (group, topic, partition) in the records of older releases. This
    #: broker does not load them, but they show how far a log once reached.
    unversioned_offsets: dict[tuple[str, str, int], int]
    #: Lifecycle records that an older release kept in a migration file, and not in the log.
    migrated_records: tuple[ConsumerRecord, ...] = field(default=(), kw_only=True)
    #: Those of the ``groups`` that a record after damage deletes or registers again. Their topic
    #: may have been truncated since, so their offsets must not be compared with its log.
    superseded: frozenset[str] = field(default=frozenset(), kw_only=True)

    @property
    def rows(self) -> tuple[ConsumerRow, ...]:
        """Every record, in the order of the log. This needs about a kilobyte for each record."""
        order = {segment.path: index for index, segment in enumerate(self.snapshots.segments)}
        rows = (*self.non_snapshot_rows, *self.snapshots.rows())
        return tuple(sorted(rows, key=lambda row: (order[row.path], row.position)))

    @property
    def highest_epochs(self) -> dict[str, int]:
        """The highest epoch of each group in any record, including snapshots and tombstones."""
        highest = {name: floor - 1 for name, floor in self.next_epochs.items()}
        for name, epoch in self.epochs.items():
            highest[name] = max(epoch, highest.get(name, 0))
        return highest

    def continues(self, earlier: GroupState) -> bool:
        """Is the group provably in the life that it had in ``earlier``, such as a backup?"""
        return self._link(earlier) is Link.SAME_LIFE

    def has_ended(self, earlier: GroupState) -> bool:
        """Do the records show that the life which the group had in ``earlier`` is over?"""
        return self._link(earlier) is Link.NEW_LIFE

    def _link(self, earlier: GroupState) -> Link:
        if self.deleted.get(earlier.name, 0) >= earlier.epoch:
            return Link.NEW_LIFE
        positions = {
            topic: Position(earlier.revisions.get(topic, 0), offsets)
            for topic, offsets in earlier.offsets.items()
        }
        epoch = Epoch(
            earlier.epoch, topic=earlier.topic, partitions=earlier.partition_count, last=positions
        )
        return self.lives.link_to_latest(earlier.name, epoch)


def is_same_life(first: ConsumerResult, second: ConsumerResult, name: str) -> bool:
    """Does a group exist in both results, and provably in one life? Either can be the later one."""
    if name not in first.groups or name not in second.groups:
        return False
    earlier, later = sorted((first, second), key=lambda it: it.groups[name].epoch)
    group = earlier.groups[name]
    return group.epoch == later.groups[name].epoch or later.continues(group)


def describe_storage_failure(
    code: str,
    error: str,
    *,
    partition: int = 0,
    offset: int = 0,
    reached: RecoveryStatus | None = None,
) -> tuple[RecoveryStatus, Failure]:
    """Return the status of a broker after a storage failure of the internal topic.

    ``reached`` is the status of the replay at the time of the failure. Its counters are copied to
    the result. Raises ``KeyError`` for an unknown ``code``.

    Source: docs/spec/consumer-metadata.md, section 5.6.
    """
    template, phase, corrupt_records = _STORAGE_FAILURES[code]
    text = template.format(error=error, partition=partition, offset=offset)
    status = RecoveryStatus() if reached is None else replace(reached)
    status.phase, status.ready, status.failure = phase, False, text
    status.corrupt_records += corrupt_records
    status.restored_groups = status.restored_offsets = 0
    return status, Failure(code, phase, text.removeprefix(FAILURE_PREFIX))
