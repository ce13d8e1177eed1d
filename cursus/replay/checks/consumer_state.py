"""The data classes for the result of replaying ``__consumer_offsets``.

``consumer_groups`` fills them. The broker loads its groups from :class:`ConsumerResult`, and the
inspector also shows each record with its *disposition*, which says what effect the record had. A
*lifecycle record* registers or deletes a group. A *snapshot* holds all committed offsets of a group
in one topic.

The *epoch* of a group increases each time that it is registered, and snapshots of an earlier epoch
or a deleted group are *fenced*. A *history* holds all snapshots of one group, topic and epoch,
packed into *runs* of consecutive revisions.

Source: docs/spec/consumer-metadata.md, sections 5 and 6.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Final, Literal

from cursus.findings import Finding
from cursus.formats.consumer_offsets.foreign_records import LaterRecord, UnversionedRecord
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.layout import INTERNAL_TOPIC
from cursus.replay.checks.consumer_history import History, HistoryKey, RecordState, StoredRun
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.snapshot_runs import Address

Phase = Literal[
    "internal_topic_validation",
    "consumer_metadata_scan",
    "group_registration_replay",
    "committed_offset_replay",
    "ready",
]
Disposition = Literal[
    "lifecycle_current",
    "lifecycle_superseded",
    "lifecycle_stale",
    "lifecycle_duplicate",
    "snapshot_current",
    "snapshot_superseded",
    "snapshot_duplicate",
    "snapshot_no_lifecycle",
    "snapshot_fenced_deleted",
    "snapshot_fenced_epoch",
    "snapshot_stale_revision",
    "snapshot_equals_initial",
    "rejected",
    "evidence",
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

    ``record`` is ``None`` if the record was not accepted. ``decoded`` is the decoded payload, or
    ``None`` if it cannot be decoded or does not match its key. ``state`` is ``live`` for a record
    in the log, ``deleted`` for a record in a deleted segment, and ``unreachable`` for a record that
    follows a damaged part of its file. The disposition of deleted and unreachable records is always
    ``evidence``. ``payload`` contains up to 4 KiB of a payload that was not accepted. If another
    release wrote the record, its content is in ``unversioned`` or ``later``.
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

    ``segments`` are the segments in the order of ``StoredRun.segment_index``. A live snapshot has
    the default disposition of its history, unless it has an individual outcome, which is stored by
    segment and position. ``committed_at`` has the time of the current snapshot of each group and
    topic, in nanoseconds since 0001-01-01.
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
    """The result of replaying the internal topic.

    ``groups`` contains the existing groups, including groups that a broker would not read because
    of an earlier failure. ``epochs`` contains the epoch of every group with a lifecycle record, and
    ``deleted`` contains the epoch of every deleted group. ``next_epochs`` contains the lowest valid
    epoch for a new registration of each group. ``unversioned_offsets`` contains the highest offset
    of each (group, topic, partition) in unversioned records. These offsets never change the state.
    ``others`` contains the records that are not in ``snapshots``, in the order of the log.
    ``adopted`` contains the lifecycle records from the migration file of an older release.
    ``superseded`` are those of the ``groups`` that a record after damage deletes or registers
    again. Their offsets can be from an earlier epoch of a topic, so they say nothing about its log.
    """

    groups: dict[str, GroupState]
    epochs: dict[str, int]
    deleted: dict[str, int]
    next_epochs: dict[str, int]
    others: tuple[ConsumerRow, ...]
    snapshots: Snapshots = field(compare=False)
    status: RecoveryStatus
    failure: Failure | None
    findings: tuple[Finding, ...]
    unversioned_offsets: dict[tuple[str, str, int], int]
    adopted: tuple[ConsumerRecord, ...] = field(default=(), kw_only=True)
    superseded: frozenset[str] = field(default=frozenset(), kw_only=True)

    @property
    def rows(self) -> tuple[ConsumerRow, ...]:
        """Every record, in the order of the log. This needs about a kilobyte for each record."""
        order = {segment.path: index for index, segment in enumerate(self.snapshots.segments)}
        rows = (*self.others, *self.snapshots.rows())
        return tuple(sorted(rows, key=lambda row: (order[row.path], row.position)))

    @property
    def highest_epochs(self) -> dict[str, int]:
        """The highest epoch of each group in any record, including snapshots and tombstones."""
        highest = {name: floor - 1 for name, floor in self.next_epochs.items()}
        for name, epoch in self.epochs.items():
            highest[name] = max(epoch, highest.get(name, 0))
        return highest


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
