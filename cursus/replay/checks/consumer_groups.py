"""Step 3: replay ``__consumer_offsets`` into groups, epochs and committed offsets.

The replay has two results. The *status* is what a broker would report. A broker stops at the first
record that it does not accept. The *findings* and *rows* are for the inspector, which also checks
all later records.

When a group is deleted and created again, its epoch increases. Within an epoch, each offset
snapshot of a topic has a higher revision. So the order of the records in the log rarely matters.
Only conflicts between old lifecycle records depend on this order. To find the same conflicts as a
broker, the records must be read in the same order: by partition, then by offset.

Snapshots arrive as runs (``snapshot_runs``), and are checked run by run. A run is split into single
snapshots only if they have different effects or each of them needs a finding.

Source: docs/spec/consumer-metadata.md, sections 5 and 6.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import Final

from cursus.findings import FormatError
from cursus.formats.consumer_offsets import records as cm
from cursus.formats.consumer_offsets.foreign_records import LaterRecord, UnversionedRecord
from cursus.formats.consumer_offsets.keys import INTERNAL_PARTITIONS, TOMBSTONE, offset_key
from cursus.formats.consumer_offsets.records import ConsumerRecord, quoted
from cursus.formats.fnv1a import fnv1a64
from cursus.layout import MAX_OFFSET, name_order
from cursus.replay.checks.consumer_history import (
    Held,
    History,
    HistoryName,
    RecordState,
    same_offsets,
)
from cursus.replay.checks.consumer_notes import of_group, of_logs, of_orphans
from cursus.replay.checks.consumer_offsets import Committed
from cursus.replay.checks.consumer_state import (
    FAILURE_PREFIX,
    ConsumerResult,
    ConsumerRow,
    GroupState,
    Outcome,
    Snapshots,
    infrastructure_failure,
)
from cursus.replay.checks.consumer_status import Place, StatusKeeper
from cursus.replay.interfaces import RecordBatch
from cursus.replay.rows.snapshot_runs import ConsumerBatch, OtherRecord, Run

_KEPT_PAYLOAD: Final = 4096
#: Maximum number of partitions to try when checking whether a record is in the right partition.
_MOST_PARTITIONS: Final = 10_000
#: Message about a record without a version.
OLD_OFFSETS: Final = "an older build wrote these committed offsets; no broker reads them"
_CURRENT: Final[Outcome] = ("snapshot_current", None)
_DUPLICATE: Final[Outcome] = ("snapshot_duplicate", None)
_CONFLICT: Final[Outcome] = ("rejected", "offset_snapshot_conflict")


class ConsumerReplay:
    """Replays ``__consumer_offsets``.

    Call :meth:`visit` for each batch, in the order in which a broker reads the batches. Then call
    :meth:`finish`.
    """

    def __init__(self, partitions: int) -> None:
        self.partitions = partitions
        self._keeper = StatusKeeper()
        self._others: list[ConsumerRow] = []
        self._snapshots = Snapshots()
        self._live = 0
        self._expected: dict[int, int] = {}
        self._first: dict[int, int] = {}
        self._lifecycles: dict[str, ConsumerRow] = {}
        self._highest: dict[str, int] = {}
        self._historical: dict[tuple[str, str, int], int] = {}
        self._adopted: tuple[ConsumerRecord, ...] = ()
        self._belongs = cache(partial(_snapshots_belong, partitions))

    # -- scan ----------------------------------------------------------------------

    def visit(self, batch: RecordBatch) -> None:
        """Replay the records of a batch. Records in deleted segments do not change the state."""
        segment, records = batch.segment, batch.to_rows(aggregates=False).consumers
        if records is None or not len(batch):
            return
        segments = self._snapshots.segments
        if not segments or segments[-1].path != segment.path:
            segments.append(segment)
        if segment.deleted or not batch.reachable:
            self._look_at_batch(records, "deleted" if segment.deleted else "unreachable")
            return
        partition = segment.partition
        self._first.setdefault(partition, records.first_offset)
        expected = self._expected.get(partition, 0)
        in_order = records.ascending and expected <= records.first_offset
        whole = in_order and records.last_offset < MAX_OFFSET
        split: list[Run] = []
        for run in records.runs():
            if whole and self._belongs(run.group, run.topic, partition):
                self._hold(run, "live", replayed=True)
            else:
                split.append(run)
        for item in records.in_file_order(split):
            self._scan(item)
        if in_order:
            self._expected[partition] = records.last_offset + 1
        self._live += len(batch)

    def _place(self, item: Run | OtherRecord) -> Place:
        """The place of a record of the current batch."""
        segments = self._snapshots.segments
        return Place(len(segments) - 1, segments[-1], self._live, item.address)

    def _hold(self, run: Run, state: RecordState, *, replayed: bool) -> Held:
        snapshots, name = self._snapshots, (run.group, run.topic, run.epoch)
        history = snapshots.histories.get(name)
        if history is None:
            history = snapshots.histories[name] = History()
        held = Held(run, len(snapshots.segments) - 1, self._live, state, replayed)
        history.add(held)
        if replayed:
            self._saw_epoch(run.group, run.epoch)
        return held

    def _saw_epoch(self, group: str, epoch: int) -> None:
        if epoch > self._highest.get(group, 0):
            self._highest[group] = epoch

    def _row(self, item: OtherRecord, state: RecordState) -> ConsumerRow:
        row = ConsumerRow.at(self._snapshots.segments[-1], item.address, state, item.key)
        self._others.append(row)
        return row

    def _look_at_batch(self, records: ConsumerBatch, state: RecordState) -> None:
        for run in records.runs():
            self._hold(run, state, replayed=False)
        for item in records.others:
            row = self._row(item, state)
            self._look_at(row, item.payload)
            if state == "unreachable" and row.code == "unversioned_record":
                # An older build wrote this record. If its frame also has an old format, the
                # scan of the segment stopped at this frame. Add a finding that explains why.
                self._keeper.tell(self._place(item), row.code, OLD_OFFSETS, shape=row.form)

    def _look_at(self, row: ConsumerRow, payload: bytes) -> None:
        """Decode a record without applying it or adding a finding."""
        try:
            row.record = cm.decode(payload)
        except FormatError as error:
            row.code = error.code
            self._keep_foreign(row, error, payload)
            return
        if row.key == row.record.key().encode():
            row.decoded = row.record
        else:
            row.payload = payload[:_KEPT_PAYLOAD]

    def _scan(self, item: Run | OtherRecord) -> None:
        """Replay a single record."""
        place = self._place(item)
        partition, offset = place.segment.partition, item.address.offset
        expected = self._expected.get(partition, offset)
        if offset < expected:
            self._not_increasing(item, place, expected)
            return
        self._expected[partition] = offset + 1
        if isinstance(item, Run):
            if not self._belongs(item.group, item.topic, partition):
                self._misplaced(place)
            self._hold(item, "live", replayed=True)
        else:
            row = self._row(item, "live")
            record = self._decoded(row, place, item.payload)
            if record is None:
                return
            if not _key_belongs(self.partitions, row.key, partition):
                self._misplaced(place)
            self._lifecycle(row, place, record)
        if offset == MAX_OFFSET:
            text = (
                f"internal metadata reader made no progress partition={partition} offset={offset}"
            )
            self._keeper.fail(place, "log_reader_no_progress", text)
            self._keeper.tell(place, "log_reader_no_progress", None)

    def _not_increasing(self, item: Run | OtherRecord, place: Place, expected: int) -> None:
        code, offset = "record_offset_not_increasing", item.address.offset
        if isinstance(item, Run):
            held = self._hold(item, "live", replayed=False)
            self._snapshots.own[held.order] = ("rejected", code)
        else:
            row = self._row(item, "live")
            self._look_at(row, item.payload)
            row.record, row.disposition, row.code = None, "rejected", code
        partition = place.segment.partition
        text = f"internal metadata partition {partition} returned offset {offset} before {expected}"
        self._keeper.reject(place, code, text, found=offset, previous=expected - 1)

    def _decoded(self, row: ConsumerRow, place: Place, payload: bytes) -> ConsumerRecord | None:
        """Decode a record and check its key. Returns ``None`` if a broker rejects the record."""
        where = f"partition={row.log_partition} offset={row.log_offset}"
        try:
            record = cm.decode(payload)
        except FormatError as error:
            self._keep_foreign(row, error, payload)
            self._keeper.fail(
                place, error.code, f"decode internal metadata {where}: {error.message}"
            )
            self._undecodable(row, place, error)
            return None
        if row.key != record.key().encode():
            row.disposition, row.code = "rejected", "record_key_mismatch"
            row.payload = payload[:_KEPT_PAYLOAD]
            text = f"internal metadata key mismatch {where}"
            self._keeper.reject(place, row.code, text, group=record.group, expected=record.key())
            return None
        row.record = row.decoded = record
        return record

    def _undecodable(self, row: ConsumerRow, place: Place, error: FormatError) -> None:
        facts = {} if row.form is None else {"shape": row.form}
        row.disposition, row.code = "rejected", error.code
        reason = error.message.removeprefix("decode consumer metadata ")
        text = f"the record at offset {row.log_offset} is not valid: {reason}"
        text = text if row.unversioned is None else OLD_OFFSETS
        self._keeper.tell(place, error.code, text, **facts)
        self._tell_later(row, place)

    def _tell_later(self, row: ConsumerRow, place: Place) -> None:
        if row.later is not None:
            self._keeper.tell(
                place,
                "newer_record_version",
                f"a later release wrote this record: version {row.later.version}, "
                f"type {quoted(row.later.type)}",
                version=row.later.version,
                type=row.later.type,
                group=row.later.group,
            )

    def _keep_foreign(self, row: ConsumerRow, error: FormatError, payload: bytes) -> None:
        row.payload = payload[:_KEPT_PAYLOAD]
        later, old = error.detail.get("later"), error.detail.get("unversioned")
        if isinstance(later, LaterRecord):
            row.later = later
        if isinstance(old, UnversionedRecord):
            row.unversioned = old
            for item in old.offsets:
                key = (old.group, old.topic, item.partition)
                self._historical[key] = max(self._historical.get(key, 0), item.offset)

    def _misplaced(self, place: Place) -> None:
        text = "no partition count assigns this key to this partition"
        self._keeper.tell(place, "unexpected_partition", text)

    # -- candidates ------------------------------------------------------------------

    def _lifecycle(self, row: ConsumerRow, place: Place, record: ConsumerRecord) -> None:
        self._keeper.lifecycle(place)
        self._saw_epoch(record.group, record.epoch)
        held = self._lifecycles.get(record.group)
        if held is None or held.record is None:
            self._lifecycles[record.group] = row
            row.disposition = "lifecycle_current"
            return
        if record.epoch > held.record.epoch:
            self._lifecycles[record.group] = row
            held.disposition, row.disposition = "lifecycle_superseded", "lifecycle_current"
        elif record.epoch < held.record.epoch:
            row.disposition = "lifecycle_stale"
        elif record.identity() == held.record.identity():
            row.disposition = "lifecycle_duplicate"
        else:
            row.disposition, row.code = "rejected", "lifecycle_conflict"
            text = f"conflicting lifecycle records group={record.group} epoch={record.epoch}"
            self._keeper.reject(place, row.code, text, group=record.group, epoch=record.epoch)
            return
        self._keeper.orphan(place)

    def adopt(self, records: tuple[ConsumerRecord, ...]) -> None:
        """After the last batch, add lifecycle records that an older release kept in a file."""
        self._adopted = records
        for record in records:
            held = self._lifecycles.get(record.group)
            if held is None or held.record is None or held.record.epoch < record.epoch:
                self._saw_epoch(record.group, record.epoch)
                self._lifecycles[record.group] = ConsumerRow("", 0, 0, 0, 0, 0, "live", b"", record)

    def _place_of(self, held: Held) -> Place:
        segment = self._snapshots.segments[held.segment]
        return Place(held.segment, segment, held.before, held.run.address)

    def _repeated_revisions(self) -> None:
        """Of the snapshots with one revision, only the first that a broker reads counts."""
        own, code = self._snapshots.own, "offset_snapshot_conflict"
        conflicts: list[tuple[Place, HistoryName, int]] = []
        for name, history in self._snapshots.histories.items():
            for first, *later in () if history.ascending else history.by_revision(_replayed):
                for held in later:
                    if same_offsets(held.run, first.run):
                        own[held.order] = _DUPLICATE
                        self._keeper.orphan(self._place_of(held))
                    else:
                        own[held.order] = _CONFLICT
                        conflicts.append((self._place_of(held), name, held.run.revision))
        conflicts.sort(key=lambda conflict: conflict[0].order())
        for place, (group, topic, epoch), revision in conflicts:
            facts = {"group": group, "topic": topic, "epoch": epoch, "revision": revision}
            named = " ".join(f"{fact}={value}" for fact, value in facts.items())
            self._keeper.reject(place, code, f"conflicting offset snapshots {named}", **facts)

    # -- materialise -------------------------------------------------------------------

    def finish(
        self,
        *,
        declared: Mapping[str, int] | None = None,
        bounds: Mapping[tuple[str, int], tuple[int, int]] | None = None,
        storage_failure: str | None = None,
    ) -> ConsumerResult:
        """Return the groups, offsets, status and findings.

        ``declared`` contains the number of partitions of each declared topic, or is ``None`` if the
        manifest is unreadable. ``bounds`` contains the log start and log end of each partition that
        the broker can open. If a broker cannot open the internal topic, ``storage_failure`` is the
        reason. The status then contains this reason, and its counters are 0.
        """
        keeper = self._keeper
        self._repeated_revisions()
        keeper.end_scan(self._live)
        status = keeper.status
        status.phase = "group_registration_replay"
        groups, deleted = self._groups()
        status.phase = "committed_offset_replay"
        orphans = self._offsets(groups)
        epochs = {name: row.record.epoch for name, row in self._lifecycles.items() if row.record}
        failure = keeper.failure
        if failure is None:
            status.phase = "ready"
            status.ready = True
            status.restored_groups = len(groups)
            status.restored_offsets = sum(
                len(offsets) for group in groups.values() for offsets in group.offsets.values()
            )
        else:
            status.phase = failure.phase
            status.failure = FAILURE_PREFIX + failure.text
        if storage_failure is not None:
            status, failure = infrastructure_failure("internal_topic_invalid", storage_failure)
        floors = {name: epoch + 1 for name, epoch in self._highest.items()}
        findings = [*keeper.findings(), *of_logs(self._first), *of_orphans(orphans, floors)]
        superseded = self._superseded(groups)
        for group in groups.values():
            if group.name not in superseded:
                findings += of_group(group, declared, bounds or {})
        return ConsumerResult(
            groups=groups,
            epochs=dict(sorted(epochs.items(), key=lambda item: name_order(item[0]))),
            deleted=deleted,
            floors=floors,
            others=tuple(self._others),
            snapshots=self._snapshots,
            status=status,
            failure=failure,
            findings=tuple(findings),
            historical=self._historical,
            adopted=self._adopted,
            superseded=superseded,
        )

    def _superseded(self, groups: Mapping[str, GroupState]) -> frozenset[str]:
        records = (row.decoded for row in self._others if row.state == "unreachable")
        return frozenset(
            it.group
            for it in records
            if it is not None and it.group in groups and it.epoch > groups[it.group].epoch
        )

    def _groups(self) -> tuple[dict[str, GroupState], dict[str, int]]:
        groups: dict[str, GroupState] = {}
        deleted: dict[str, int] = {}
        for name in sorted(self._lifecycles, key=name_order):
            record = self._lifecycles[name].record
            assert record is not None
            if record.type == TOMBSTONE:
                deleted[name] = record.epoch
                continue
            group = GroupState(name, record.topic, record.partition_count, record.epoch)
            for item in record.initial_offsets:
                group.revisions[item.topic] = item.revision
                group.offsets[item.topic] = {o.partition: o.offset for o in item.offsets}
            groups[name] = group
        return groups, deleted

    def _offsets(self, groups: dict[str, GroupState]) -> set[tuple[str, str]]:
        """Apply the snapshots in order. Returns each (group, topic) without a lifecycle record."""
        orphans: set[tuple[str, str]] = set()
        snapshots = self._snapshots
        for key in sorted(
            snapshots.histories, key=lambda it: (name_order(it[0]), name_order(it[1]), it[2])
        ):
            name, topic, epoch = key
            group = groups.get(name)
            runs = (same[0] for same in snapshots.histories[key].by_revision(_replayed))
            if group is not None and epoch == group.epoch:
                snapshots.usual[key] = "snapshot_superseded"
                self._apply(Committed(group, topic), runs)
                continue
            count = sum(held.run.count for held in runs)
            self._keeper.unused(count)
            if name in self._lifecycles:
                snapshots.usual[key] = (
                    "snapshot_fenced_epoch" if group else "snapshot_fenced_deleted"
                )
            else:
                snapshots.usual[key] = "snapshot_no_lifecycle"
                if count:
                    orphans.add((name, topic))
        return orphans

    def _apply(self, committed: Committed, runs: Iterator[Held]) -> None:
        current: Held | None = None
        for whole in runs:
            if committed.objection(whole.run) is None:
                committed.take(whole.run)
                current = whole
                continue
            for held in whole.singles():
                if self._accepts(committed, held):
                    committed.take(held.run)
                    current = held
        if current is not None:
            committed.store()
            run = current.run
            position = run.last_position or run.address.position
            self._snapshots.own[current.segment, position] = _CURRENT
            self._snapshots.committed_at[run.group, run.topic] = run.ended

    def _accepts(self, committed: Committed, held: Held) -> bool:
        run = held.run
        objection = committed.objection(run)
        if objection is None:
            return True
        self._snapshots.own[held.order] = (objection.disposition, objection.code)
        if objection.code is None:
            self._keeper.unused(1)
        else:
            facts = {"group": run.group, "topic": run.topic, "epoch": run.epoch}
            facts |= {"revision": run.revision, **objection.facts}
            self._keeper.reject(self._place_of(held), objection.code, objection.text, **facts)
        return False


def _snapshots_belong(partitions: int, group: str, topic: str, partition: int) -> bool:
    return _key_belongs(partitions, offset_key(group, topic).encode(), partition)


def _key_belongs(partitions: int, key: bytes, partition: int) -> bool:
    """Is ``partition`` right for this key, now or when the topic had fewer ``partitions``?"""
    value = fnv1a64(key)
    most = max(partitions, INTERNAL_PARTITIONS)
    if value % most == partition:
        return True
    # The declared number of partitions is from a file and can be very large. So limit the loop.
    fewest = max(INTERNAL_PARTITIONS, partition + 1)
    counts = range(fewest, min(most, _MOST_PARTITIONS) + 1)
    return any(value % count == partition for count in counts)


def _replayed(held: Held) -> bool:
    return held.replayed
