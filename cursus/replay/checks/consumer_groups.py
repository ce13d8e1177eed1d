"""Replay ``__consumer_offsets`` into groups, epochs and committed offsets (step 3 of ``startup``).

The topic has *lifecycle records*, which register a group or delete it (a tombstone), and
*snapshots*, each of which holds all committed offsets of a group in one topic. Every lifecycle
record raises the epoch of its group, and every commit raises the revision. The replay gives each
record a *disposition*, which says what effect it had::

    registration  epoch 1                        lifecycle_superseded
    snapshot      epoch 1  revision 1  {0: 50}   snapshot_fenced_epoch
    tombstone     epoch 2                        lifecycle_superseded
    registration  epoch 3                        lifecycle_current
    snapshot      epoch 3  revision 1  {0: 5}    snapshot_superseded
    snapshot      epoch 3  revision 2  {0: 9}    snapshot_current: the group is at offset 9

These records can be in different partitions, so the replay has two phases. ``visit`` finds the
latest lifecycle record of each group, and only collects the snapshots, in one ``History`` for each
group, topic and epoch. ``finish`` creates the groups, and applies the snapshots of their current
epochs in the order of their revisions.

For speed, snapshots with consecutive revisions arrive packed into one ``Run``, which is split only
if its snapshots need separate treatment. Any other record arrives as an undecoded ``OtherRecord``,
and becomes a ``ConsumerRow``.

A broker stops at the first record that it rejects, but the inspector must show everything. So the
replay continues, and its ``StatusTracker`` keeps both the status that a broker would report and a
finding for each problem. Only *live* records change the state. Records in a *deleted* segment, and
those that are *unreachable* because they follow damage, are only kept for display.

Source: docs/spec/consumer-metadata.md, sections 5 and 6.
"""

from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import Final

from cursus.catalogue.findings import FormatError
from cursus.formats.consumer_offsets import records as consumer_records
from cursus.formats.consumer_offsets.foreign_records import LaterRecord, UnversionedRecord
from cursus.formats.consumer_offsets.keys import (
    INTERNAL_PARTITIONS,
    SNAPSHOT,
    TOMBSTONE,
    offset_key,
)
from cursus.formats.consumer_offsets.records import ConsumerRecord, quote_name
from cursus.formats.fnv1a import fnv1a64
from cursus.layout import MAX_OFFSET, name_sort_key
from cursus.replay.checks.consumer_history import (
    History,
    HistoryKey,
    RecordState,
    StoredRun,
    same_offsets,
)
from cursus.replay.checks.consumer_notes import check_group, check_log_starts, report_orphan_offsets
from cursus.replay.checks.consumer_offsets import CommittedOffsets
from cursus.replay.checks.consumer_state import (
    FAILURE_PREFIX,
    ConsumerResult,
    ConsumerRow,
    GroupState,
    Outcome,
    Snapshots,
    describe_storage_failure,
)
from cursus.replay.checks.consumer_status import RecordLocation, StatusTracker
from cursus.replay.checks.group_lives import GroupLives
from cursus.replay.interfaces import RecordBatch
from cursus.replay.rows.snapshot_runs import ConsumerBatch, OtherRecord, Run

_MAX_KEPT_PAYLOAD_BYTES: Final = 4096
#: Maximum number of partitions to try when checking whether a record is in the right partition.
_MAX_TRIED_PARTITIONS: Final = 10_000
#: Message about a record without a version.
_UNVERSIONED_MESSAGE: Final = "an older build wrote these committed offsets; no broker reads them"
_CURRENT: Final[Outcome] = ("snapshot_current", None)
_DUPLICATE: Final[Outcome] = ("snapshot_duplicate", None)
_CONFLICT: Final[Outcome] = ("rejected", "offset_snapshot_conflict")


class ConsumerReplay:
    """Replays ``__consumer_offsets``.

    Call :meth:`visit` for each batch, in the order in which a broker reads the batches. Then call
    :meth:`finish`.

    A subclass can extend :meth:`finish` and five *hooks*, and overrides no private method. The
    hooks are the last methods of this class. Only the replay calls them, in this order::

        visit
            decode_and_check        for a live record that is not part of a run
                keep_undecodable    if it cannot be decoded; also for records that are only shown
                report_undecodable  after that, to add the findings
        finish
            build_groups            once
            apply_runs              for the snapshots of each existing group and topic

    ``visit`` calls no hook for a run of snapshots, so a subclass does not slow down the usual case.
    A hook may use the private fields and helper methods of this class.
    """

    def __init__(self, partitions: int) -> None:
        self.partitions = partitions
        self._tracker = StatusTracker()
        # The rows of all records that are not valid snapshots.
        self._non_snapshot_rows: list[ConsumerRow] = []
        self._snapshots = Snapshots()
        self._live_records = 0
        self._next_offsets: dict[int, int] = {}
        self._first_offsets: dict[int, int] = {}
        # For each group, the registration or tombstone with the highest epoch.
        self._defining_rows: dict[str, ConsumerRow] = {}
        self._highest_epochs: dict[str, int] = {}
        # The highest offset of each (group, topic, partition) in records of older builds.
        self._unversioned_offsets: dict[tuple[str, str, int], int] = {}
        self._migrated_records: tuple[ConsumerRecord, ...] = ()
        # Do the snapshots of (group, topic) belong in this partition of the internal topic?
        self._is_right_partition = cache(partial(_snapshots_belong, partitions))

    # -- scan ----------------------------------------------------------------------

    def visit(self, batch: RecordBatch) -> None:
        """Replay the records of a batch. Records in deleted segments do not change the state."""
        segment = batch.segment
        records = batch.to_rows(aggregates=False).consumers
        if records is None or not len(batch):
            return
        segments = self._snapshots.segments
        if not segments or segments[-1].path != segment.path:
            segments.append(segment)
        if segment.deleted or not batch.reachable:
            self._keep_unapplied(records, "deleted" if segment.deleted else "unreachable")
            return
        partition = segment.partition
        self._first_offsets.setdefault(partition, records.first_offset)
        expected = self._next_offsets.get(partition, 0)
        in_order = records.ascending and expected <= records.first_offset
        # The usual case is that whole runs can be stored. A run is split if its records may need
        # findings of their own: for a wrong order, the highest possible offset, or a wrong
        # partition.
        can_keep_runs = in_order and records.last_offset < MAX_OFFSET
        runs_to_split: list[Run] = []
        for run in records.runs():
            if can_keep_runs and self._is_right_partition(run.group, run.topic, partition):
                self._store_run(run, "live", replayed=True)
            else:
                runs_to_split.append(run)
        for item in records.in_file_order(runs_to_split):
            self._replay_record(item)
        if in_order:
            self._next_offsets[partition] = records.last_offset + 1
        self._live_records += len(batch)

    def _locate(self, item: Run | OtherRecord) -> RecordLocation:
        """Return the location of a record of the current batch."""
        segments = self._snapshots.segments
        return RecordLocation(len(segments) - 1, segments[-1], self._live_records, item.address)

    def _store_run(self, run: Run, state: RecordState, *, replayed: bool) -> StoredRun:
        """Add a run to the history of its group, topic and epoch, for :meth:`finish`.

        With ``replayed=False``, the run is only kept for display, and is never applied.
        """
        snapshots = self._snapshots
        history_key = (run.group, run.topic, run.epoch)
        history = snapshots.histories.get(history_key)
        if history is None:
            history = snapshots.histories[history_key] = History()
        stored = StoredRun(run, len(snapshots.segments) - 1, self._live_records, state, replayed)
        history.add(stored)
        if replayed:
            self._note_epoch(run.group, run.epoch)
        return stored

    def _note_epoch(self, group: str, epoch: int) -> None:
        if epoch > self._highest_epochs.get(group, 0):
            self._highest_epochs[group] = epoch

    def _add_row(self, item: OtherRecord, state: RecordState) -> ConsumerRow:
        row = ConsumerRow.at(self._snapshots.segments[-1], item.address, state, item.key)
        self._non_snapshot_rows.append(row)
        return row

    def _keep_unapplied(self, records: ConsumerBatch, state: RecordState) -> None:
        """Keep the records of a batch for the inspector, without applying them."""
        for run in records.runs():
            self._store_run(run, state, replayed=False)
        for item in records.others:
            row = self._add_row(item, state)
            self._decode_only(row, item.payload)
            if state == "unreachable" and row.code == "unversioned_record":
                # An older build wrote this record. If its frame also has an old format, the
                # scan of the segment stopped at this frame. Add a finding that explains why.
                self._tracker.add_finding(
                    self._locate(item), row.code, _UNVERSIONED_MESSAGE, shape=row.form
                )

    def _decode_only(self, row: ConsumerRow, payload: bytes) -> None:
        """Decode a record without applying it or adding a finding.

        This is for records that are only displayed. Those that count go to
        :meth:`decode_and_check`.
        """
        try:
            row.record = consumer_records.decode(payload)
        except FormatError as error:
            row.code = error.code
            self.keep_undecodable(row, error, payload)
            return
        if row.key == row.record.key().encode():
            row.decoded = row.record
        else:
            row.payload = payload[:_MAX_KEPT_PAYLOAD_BYTES]

    def _replay_record(self, item: Run | OtherRecord) -> None:
        """Replay a single record."""
        location = self._locate(item)
        partition, offset = location.segment.partition, item.address.offset
        expected = self._next_offsets.get(partition, offset)
        if offset < expected:
            self._reject_out_of_order(item, location, expected)
            return
        self._next_offsets[partition] = offset + 1
        if isinstance(item, Run):
            if not self._is_right_partition(item.group, item.topic, partition):
                self._report_wrong_partition(location)
            self._store_run(item, "live", replayed=True)
        else:
            row = self._add_row(item, "live")
            record = self.decode_and_check(row, location, item.payload)
            if record is None:
                return
            if not _key_belongs(self.partitions, row.key, partition):
                self._report_wrong_partition(location)
            self._apply_lifecycle(row, location, record)
        # A broker cannot advance past the highest possible offset, so its replay fails here.
        if offset == MAX_OFFSET:
            text = (
                f"internal metadata reader made no progress partition={partition} offset={offset}"
            )
            self._tracker.note_failure(location, "log_reader_no_progress", text)
            self._tracker.add_finding(location, "log_reader_no_progress", text=None)

    def _reject_out_of_order(
        self, item: Run | OtherRecord, location: RecordLocation, expected: int
    ) -> None:
        """Reject a record whose offset in the log is below ``expected``."""
        code, offset = "record_offset_not_increasing", item.address.offset
        if isinstance(item, Run):
            stored = self._store_run(item, "live", replayed=False)
            self._snapshots.individual_outcomes[stored.order] = ("rejected", code)
        else:
            row = self._add_row(item, "live")
            self._decode_only(row, item.payload)
            row.record, row.disposition, row.code = None, "rejected", code
        partition = location.segment.partition
        text = f"internal metadata partition {partition} returned offset {offset} before {expected}"
        self._tracker.reject(location, code, text, found=offset, previous=expected - 1)

    def _reject_undecodable(
        self, row: ConsumerRow, location: RecordLocation, error: FormatError
    ) -> None:
        row.disposition, row.code = "rejected", error.code
        text = f"decode internal metadata {row.place}: {error.message}"
        self._tracker.note_failure(location, error.code, text)

    def _report_later_version(self, row: ConsumerRow, location: RecordLocation) -> None:
        if row.later is not None:
            self._tracker.add_finding(
                location,
                "newer_record_version",
                f"a later release wrote this record: version {row.later.version}, "
                f"type {quote_name(row.later.type)}",
                version=row.later.version,
                type=row.later.type,
                group=row.later.group,
            )

    def _report_wrong_partition(self, location: RecordLocation) -> None:
        text = "no partition count assigns this key to this partition"
        self._tracker.add_finding(location, "unexpected_partition", text)

    # -- lifecycle -------------------------------------------------------------------

    def _apply_lifecycle(
        self, row: ConsumerRow, location: RecordLocation, record: ConsumerRecord
    ) -> None:
        """Apply a registration or a tombstone. The one with the highest epoch wins."""
        self._tracker.count_lifecycle(location)
        self._note_epoch(record.group, record.epoch)
        previous = self._defining_rows.get(record.group)
        if previous is None or previous.record is None:
            self._defining_rows[record.group] = row
            row.disposition = "lifecycle_current"
            return
        if record.epoch > previous.record.epoch:
            self._defining_rows[record.group] = row
            previous.disposition, row.disposition = "lifecycle_superseded", "lifecycle_current"
        elif record.epoch < previous.record.epoch:
            row.disposition = "lifecycle_stale"
        elif record.encode_without_timestamp() == previous.record.encode_without_timestamp():
            row.disposition = "lifecycle_duplicate"
        else:
            row.disposition, row.code = "rejected", "lifecycle_conflict"
            text = f"conflicting lifecycle records group={record.group} epoch={record.epoch}"
            self._tracker.reject(location, row.code, text, group=record.group, epoch=record.epoch)
            return
        # One of the two records now has no effect. The status counts such records as orphans.
        self._tracker.count_orphan(location)

    def add_migrated_records(self, records: tuple[ConsumerRecord, ...]) -> None:
        """After the last batch, add lifecycle records that an older release kept in a file."""
        self._migrated_records = records
        for record in records:
            previous = self._defining_rows.get(record.group)
            if previous is None or previous.record is None or previous.record.epoch < record.epoch:
                self._note_epoch(record.group, record.epoch)
                # The record is in no log, so its row has no location.
                self._defining_rows[record.group] = ConsumerRow(
                    path="",
                    position=0,
                    length=0,
                    segment_base=0,
                    log_partition=0,
                    log_offset=0,
                    state="live",
                    key=b"",
                    record=record,
                )

    def _locate_run(self, stored: StoredRun) -> RecordLocation:
        segment = self._snapshots.segments[stored.segment_index]
        return RecordLocation(
            stored.segment_index, segment, stored.records_before_batch, stored.run.address
        )

    def _check_repeated_revisions(self) -> None:
        """Mark duplicate and conflicting snapshots of one revision. The first one read counts."""
        outcomes = self._snapshots.individual_outcomes
        conflicts: list[tuple[RecordLocation, HistoryKey, int]] = []
        for history_key, history in self._snapshots.histories.items():
            if history.ascending:
                continue  # no revision is repeated
            for first, *repeats in history.by_revision(_was_replayed):
                for stored in repeats:
                    if same_offsets(stored.run, first.run):
                        outcomes[stored.order] = _DUPLICATE
                        self._tracker.count_orphan(self._locate_run(stored))
                    else:
                        outcomes[stored.order] = _CONFLICT
                        conflicts.append(
                            (self._locate_run(stored), history_key, stored.run.revision)
                        )
        conflicts.sort(key=lambda conflict: conflict[0].sort_key())
        for location, (group, topic, epoch), revision in conflicts:
            facts = {"group": group, "topic": topic, "epoch": epoch, "revision": revision}
            description = " ".join(f"{fact}={value}" for fact, value in facts.items())
            self._tracker.reject(
                location,
                "offset_snapshot_conflict",
                f"conflicting offset snapshots {description}",
                **facts,
            )

    # -- the result --------------------------------------------------------------------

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
        tracker = self._tracker
        self._check_repeated_revisions()
        tracker.end_scan(self._live_records)
        status = tracker.status
        status.phase = "group_registration_replay"
        groups, deleted = self.build_groups()
        status.phase = "committed_offset_replay"
        orphans = self._apply_snapshots(groups)
        epochs = {name: row.record.epoch for name, row in self._defining_rows.items() if row.record}
        failure = tracker.failure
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
            status, failure = describe_storage_failure("internal_topic_invalid", storage_failure)
        # The lowest epoch that a new registration of each group may use.
        next_epochs = {name: epoch + 1 for name, epoch in self._highest_epochs.items()}
        findings = [
            *tracker.list_findings(),
            *check_log_starts(self._first_offsets),
            *report_orphan_offsets(orphans, next_epochs),
        ]
        superseded = self._find_superseded(groups)
        readable = (row.decoded for row in self._non_snapshot_rows if row.state != "deleted")
        lifecycle_records = (it for it in readable if it and it.type != SNAPSHOT)
        for group in groups.values():
            if group.name not in superseded:
                findings += check_group(group, declared, bounds or {})
        return ConsumerResult(
            groups=groups,
            epochs=dict(sorted(epochs.items(), key=lambda item: name_sort_key(item[0]))),
            deleted=deleted,
            next_epochs=next_epochs,
            non_snapshot_rows=tuple(self._non_snapshot_rows),
            snapshots=self._snapshots,
            lives=GroupLives(lifecycle_records, self._snapshots.histories),
            status=status,
            failure=failure,
            findings=tuple(findings),
            unversioned_offsets=self._unversioned_offsets,
            migrated_records=self._migrated_records,
            superseded=superseded,
        )

    def _find_superseded(self, groups: Mapping[str, GroupState]) -> frozenset[str]:
        """Return the groups that an unreachable record deletes or registers again."""
        records = (row.decoded for row in self._non_snapshot_rows if row.state == "unreachable")
        return frozenset(
            record.group
            for record in records
            if record is not None
            and record.group in groups
            and record.epoch > groups[record.group].epoch
        )

    def _apply_snapshots(self, groups: dict[str, GroupState]) -> set[tuple[str, str]]:
        """Apply the snapshots in order. Returns each (group, topic) without a lifecycle record."""
        orphans: set[tuple[str, str]] = set()
        snapshots = self._snapshots
        for key in sorted(snapshots.histories, key=_history_order):
            name, topic, epoch = key
            group = groups.get(name)
            # Of several snapshots with the same revision, only the first counts.
            runs = (
                same_revision[0]
                for same_revision in snapshots.histories[key].by_revision(_was_replayed)
            )
            if group is not None and epoch == group.epoch:
                snapshots.default_dispositions[key] = "snapshot_superseded"
                self.apply_runs(CommittedOffsets(group, topic), runs)
                continue
            count = sum(stored.run.count for stored in runs)
            self._tracker.count_unused(count)
            if name in self._defining_rows:  # the group was registered again, or deleted
                snapshots.default_dispositions[key] = (
                    "snapshot_fenced_epoch" if group else "snapshot_fenced_deleted"
                )
            else:
                snapshots.default_dispositions[key] = "snapshot_no_lifecycle"
                if count:
                    orphans.add((name, topic))
        return orphans

    def _check_snapshot(self, committed: CommittedOffsets, stored: StoredRun) -> bool:
        """Check a single snapshot. If it cannot be applied, record why and return False."""
        run = stored.run
        problem = committed.find_problem(run)
        if problem is None:
            return True
        self._snapshots.individual_outcomes[stored.order] = (problem.disposition, problem.code)
        if problem.code is None:
            self._tracker.count_unused(1)
        else:
            facts = {"group": run.group, "topic": run.topic, "epoch": run.epoch}
            facts |= {"revision": run.revision, **problem.facts}
            self._tracker.reject(self._locate_run(stored), problem.code, problem.text, **facts)
        return False

    # -- hooks for subclasses ----------------------------------------------------------

    def decode_and_check(
        self, row: ConsumerRow, location: RecordLocation, payload: bytes
    ) -> ConsumerRecord | None:
        """Decode a record and check its key. Returns ``None`` if a broker rejects the record.

        This hook gets each live record that is in order and not part of a ``Run``. The record that
        it returns is applied as a registration or a tombstone.
        """
        try:
            record = consumer_records.decode(payload)
        except FormatError as error:
            self.keep_undecodable(row, error, payload)
            self.report_undecodable(row, location, error)
            return None
        if row.key != record.key().encode():
            row.disposition, row.code = "rejected", "record_key_mismatch"
            row.payload = payload[:_MAX_KEPT_PAYLOAD_BYTES]
            text = f"internal metadata key mismatch {row.place}"
            self._tracker.reject(
                location, row.code, text, group=record.group, expected=record.key()
            )
            return None
        row.record = row.decoded = record
        return record

    def keep_undecodable(self, row: ConsumerRow, error: FormatError, payload: bytes) -> None:
        """Keep what can be read from a record that this release cannot decode.

        The decoder's error carries the content if another release of upstream Cursus wrote the
        record: a ``later`` one, or an older one whose records were ``unversioned``.

        This hook also gets the records that are only displayed, so it must not add a finding or
        change a group.
        """
        row.payload = payload[:_MAX_KEPT_PAYLOAD_BYTES]
        later, unversioned = error.detail.get("later"), error.detail.get("unversioned")
        if isinstance(later, LaterRecord):
            row.later = later
        if isinstance(unversioned, UnversionedRecord):
            row.unversioned = unversioned
            for item in unversioned.offsets:
                key = (unversioned.group, unversioned.topic, item.partition)
                self._unversioned_offsets[key] = max(
                    self._unversioned_offsets.get(key, 0), item.offset
                )

    def report_undecodable(
        self, row: ConsumerRow, location: RecordLocation, error: FormatError
    ) -> None:
        """Reject a live record that cannot be decoded, and add its findings.

        This hook runs after :meth:`keep_undecodable`.
        """
        facts = {} if row.form is None else {"shape": row.form}
        self._reject_undecodable(row, location, error)
        reason = error.message.removeprefix("decode consumer metadata ")
        text = f"the record at offset {row.log_offset} is not valid: {reason}"
        text = text if row.unversioned is None else _UNVERSIONED_MESSAGE
        self._tracker.add_finding(location, error.code, text, **facts)
        self._report_later_version(row, location)

    def build_groups(self) -> tuple[dict[str, GroupState], dict[str, int]]:
        """Return the existing groups, and the epoch of each deleted group.

        This hook runs once, before any snapshot is applied. Only the groups that it returns get
        offsets from snapshots.
        """
        groups: dict[str, GroupState] = {}
        deleted: dict[str, int] = {}
        for name in sorted(self._defining_rows, key=name_sort_key):
            record = self._defining_rows[name].record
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

    def apply_runs(self, committed: CommittedOffsets, runs: Iterator[StoredRun]) -> None:
        """Apply the valid snapshots of ``runs``, and mark the last one as current.

        This hook runs once for each group and topic with snapshots of the group's current epoch.
        The runs are in the order of their revisions, and ``committed`` decides which are valid.
        """
        current: StoredRun | None = None
        for stored in runs:
            if committed.find_problem(stored.run) is None:
                committed.apply(stored.run)
                current = stored
                continue
            for single in stored.split_into_snapshots():
                if self._check_snapshot(committed, single):
                    committed.apply(single.run)
                    current = single
        if current is not None:
            committed.store()
            run = current.run
            position = run.last_position or run.address.position
            self._snapshots.individual_outcomes[current.segment_index, position] = _CURRENT
            self._snapshots.committed_at[run.group, run.topic] = run.ended


def _snapshots_belong(partitions: int, group: str, topic: str, partition: int) -> bool:
    return _key_belongs(partitions, offset_key(group, topic).encode(), partition)


def _key_belongs(partitions: int, key: bytes, partition: int) -> bool:
    """Is ``partition`` right for this key, now or when the topic had fewer ``partitions``?"""
    key_hash = fnv1a64(key)
    current_count = max(partitions, INTERNAL_PARTITIONS)
    if key_hash % current_count == partition:
        return True
    # The declared number of partitions is from a file and can be very large. So limit the loop.
    lowest_count = max(INTERNAL_PARTITIONS, partition + 1)
    counts = range(lowest_count, min(current_count, _MAX_TRIED_PARTITIONS) + 1)
    return any(key_hash % count == partition for count in counts)


def _history_order(key: HistoryKey) -> tuple[bytes, bytes, int]:
    group, topic, epoch = key
    return name_sort_key(group), name_sort_key(topic), epoch


def _was_replayed(stored: StoredRun) -> bool:
    return stored.replayed
