"""Step 3: replay ``__consumer_offsets`` into groups, epochs and committed offsets.

The replay has two results. The *status* is what a broker would report. A broker stops at the first
record that it does not accept. The *findings* and *rows* are for the inspector, which also checks
all later records.

When a group is deleted and created again, its epoch increases. Within an epoch, each offset
snapshot of a topic has a higher revision. So the order of the records in the log rarely matters.
Only conflicts between old lifecycle records depend on this order. To find the same conflicts as a
broker, the records must be read in the same order: by partition, then by offset.

Source: docs/spec/consumer-metadata.md, sections 5 and 6.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import Final

from cursus.findings import Finding, FormatError, finding
from cursus.formats import consumer_metadata as cm
from cursus.formats.canonical_json import shorten
from cursus.formats.consumer_evidence import LaterRecord, UnversionedRecord
from cursus.formats.consumer_keys import INTERNAL_PARTITIONS, SNAPSHOT, TOMBSTONE
from cursus.formats.consumer_metadata import ConsumerRecord, quoted
from cursus.formats.fnv1a import fnv1a64
from cursus.formats.terminal import counted
from cursus.formats.topic_pattern import topic_matches
from cursus.layout import INTERNAL_TOPIC, MAX_OFFSET, name_order
from cursus.replay.checks.consumer_state import (
    FAILURE_PREFIX,
    ConsumerResult,
    ConsumerRow,
    Disposition,
    Failure,
    GroupState,
    RecordState,
    RecoveryStatus,
    infrastructure_failure,
)
from cursus.replay.interfaces import RecordBatch, SegmentRef
from cursus.replay.limited import Limit
from cursus.replay.replay_rows import ScannedRecord

_KEPT_PAYLOAD: Final = 4096
#: Maximum number of partitions to try when checking whether a record is in the right partition.
_MOST_PARTITIONS: Final = 10_000
#: Message about a record without a version.
OLD_OFFSETS: Final = "an older build wrote these committed offsets; no broker reads them"
#: Messages of the findings about rejected records. The status of the broker uses the wording of the
#: specification instead.
SENTENCES: Final[Mapping[str, str]] = {
    "record_offset_not_increasing": "offset {found} comes after offset {previous}",
    "record_key_mismatch": 'the payload of the record names group "{group}", but the key of the '
    "record belongs to another group or topic",
    "lifecycle_conflict": 'group "{group}" has two different lifecycle records with epoch {epoch}',
    "offset_snapshot_conflict": 'group "{group}" has two different offset snapshots for topic '
    '"{topic}" with epoch {epoch} and revision {revision}',
    "initial_offset_revision_conflict": 'the registration of group "{group}" and this snapshot '
    'have different offsets for topic "{topic}" under revision {revision}',
    "snapshot_dropped_partition": 'this snapshot lacks partition {partition} of topic "{topic}", '
    'for which group "{group}" had committed an offset',
    "snapshot_offset_regression": 'this snapshot moves group "{group}" back from offset {current} '
    'to offset {recovered} in partition {partition} of topic "{topic}"',
}
#: Log start and log end of each partition that the broker can open.
Bounds = Mapping[tuple[str, int], tuple[int, int]]


class ConsumerReplay:
    """Replays ``__consumer_offsets``.

    Call :meth:`visit` for each batch, in the order in which a broker reads the batches. Then call
    :meth:`finish`.
    """

    def __init__(self, partitions: int) -> None:
        self.partitions = partitions
        self.rows: list[ConsumerRow] = []
        self.findings: list[Finding] = []
        self.status = RecoveryStatus(phase="consumer_metadata_scan")
        self.failure: Failure | None = None
        self._expected: dict[int, int] = {}
        self._first: dict[int, int] = {}
        self._lifecycles: dict[str, ConsumerRow] = {}
        self._snapshots: dict[tuple[str, str, int, int], ConsumerRow] = {}
        self._identity: dict[int, bytes] = {}
        self._historical: dict[tuple[str, str, int], int] = {}
        self._limit = Limit()
        self._hash = cache(fnv1a64)

    # -- scan ----------------------------------------------------------------------

    def visit(self, batch: RecordBatch) -> None:
        """Replay the records of a batch. Records in deleted segments do not change the state."""
        segment = batch.segment
        state: RecordState = "live"
        if segment.deleted:
            state = "deleted"
        elif not batch.reachable:
            state = "unreachable"
        for item in batch:
            row = self._row(segment, item, state)
            self.rows.append(row)
            if state == "live":
                self._scan(row, item)
            else:
                self._look_at(row, item.record.payload)
                if state == "unreachable" and row.code == "unversioned_record":
                    # An older build wrote this record. If its frame also has an old format, the
                    # scan of the segment stopped at this frame. Add a finding that explains why.
                    text = OLD_OFFSETS
                    self._tell(row, "unversioned_record", text, shape=row.form)

    def _row(self, segment: SegmentRef, item: ScannedRecord, state: RecordState) -> ConsumerRow:
        return ConsumerRow(
            path=segment.path,
            position=item.position,
            length=item.length,
            segment_base=segment.base,
            log_partition=segment.partition,
            log_offset=item.record.offset,
            state=state,
            key=item.record.key,
            record=None,
        )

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

    def _scan(self, row: ConsumerRow, item: ScannedRecord) -> None:
        partition, offset = row.log_partition, row.log_offset
        self._first.setdefault(partition, offset)
        expected = self._expected.get(partition, offset)
        if offset < expected:
            self._look_at(row, item.record.payload)
            row.record = None
            self._reject(
                row,
                "record_offset_not_increasing",
                f"internal metadata partition {partition} returned offset {offset} "
                f"before {expected}",
                found=offset,
                previous=expected - 1,
            )
            return
        self._expected[partition] = offset + 1
        self._count("replayed_records")
        payload = item.record.payload
        try:
            record = cm.decode(payload)
        except FormatError as error:
            self._undecodable(row, error, payload)
            return
        if row.key != record.key().encode():
            self._reject(
                row,
                "record_key_mismatch",
                f"internal metadata key mismatch partition={partition} offset={offset}",
                group=record.group,
                expected=record.key(),
            )
            row.payload = payload[:_KEPT_PAYLOAD]
            return
        row.record = row.decoded = record
        if not self._expected_partition(row.key, partition):
            self._tell(
                row, "unexpected_partition", "no partition count assigns this key to this partition"
            )
        if record.type == SNAPSHOT:
            self._snapshot(row, record)
        else:
            self._lifecycle(row, record)
        if offset == MAX_OFFSET:
            self._fail(
                "log_reader_no_progress",
                f"internal metadata reader made no progress partition={partition} offset={offset}",
            )
            self._tell(row, "log_reader_no_progress", None)

    def _undecodable(self, row: ConsumerRow, error: FormatError, payload: bytes) -> None:
        self._keep_foreign(row, error, payload)
        facts = {} if row.form is None else {"shape": row.form}
        row.disposition, row.code = "rejected", error.code
        place = f"partition={row.log_partition} offset={row.log_offset}"
        self._fail(error.code, f"decode internal metadata {place}: {error.message}")
        reason = error.message.removeprefix("decode consumer metadata ")
        text = f"the record at offset {row.log_offset} is not valid: {reason}"
        text = text if row.unversioned is None else OLD_OFFSETS
        self._tell(row, error.code, text, **facts)
        if row.later is not None:
            self._tell(
                row,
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

    def _expected_partition(self, key: bytes, partition: int) -> bool:
        value = self._hash(key)
        most = max(self.partitions, INTERNAL_PARTITIONS)
        if value % most == partition:
            return True
        # The declared number of partitions is from a file and can be very large. So limit the loop.
        fewest = max(INTERNAL_PARTITIONS, partition + 1)
        counts = range(fewest, min(most, _MOST_PARTITIONS) + 1)
        return any(value % count == partition for count in counts)

    # -- candidates ------------------------------------------------------------------

    def _identity_of(self, row: ConsumerRow) -> bytes:
        found = self._identity.get(id(row))
        if found is None:
            assert row.record is not None
            found = self._identity[id(row)] = row.record.identity()
        return found

    def _lifecycle(self, row: ConsumerRow, record: ConsumerRecord) -> None:
        self._count("registration_records")
        held = self._lifecycles.get(record.group)
        if held is None or held.record is None:
            self._lifecycles[record.group] = row
            row.disposition = "lifecycle_current"
        elif record.epoch > held.record.epoch:
            self._orphan(held, "lifecycle_superseded")
            self._lifecycles[record.group] = row
            row.disposition = "lifecycle_current"
        elif record.epoch < held.record.epoch:
            self._orphan(row, "lifecycle_stale")
        elif self._identity_of(row) == self._identity_of(held):
            self._orphan(row, "lifecycle_duplicate")
        else:
            self._reject(
                row,
                "lifecycle_conflict",
                f"conflicting lifecycle records group={record.group} epoch={record.epoch}",
                group=record.group,
                epoch=record.epoch,
            )

    def _snapshot(self, row: ConsumerRow, record: ConsumerRecord) -> None:
        self._count("offset_records")
        identity = (record.group, record.topic, record.epoch, record.revision)
        held = self._snapshots.get(identity)
        if held is None:
            self._snapshots[identity] = row
        elif self._identity_of(row) == self._identity_of(held):
            self._orphan(row, "snapshot_duplicate")
        else:
            self._reject(
                row,
                "offset_snapshot_conflict",
                f"conflicting offset snapshots group={record.group} topic={record.topic} "
                f"epoch={record.epoch} revision={record.revision}",
                group=record.group,
                topic=record.topic,
                epoch=record.epoch,
                revision=record.revision,
            )

    # -- status and findings ---------------------------------------------------------

    def _count(self, counter: str) -> None:
        if self.failure is None:
            setattr(self.status, counter, getattr(self.status, counter) + 1)

    def _orphan(self, row: ConsumerRow, disposition: Disposition) -> None:
        """Mark a record that has no effect, because it is outdated or its group does not exist."""
        self._count("orphan_records")
        row.disposition = disposition

    def _fail(self, code: str, text: str) -> None:
        if self.failure is None:
            self.status.corrupt_records += 1
            self.failure = Failure(code, self.status.phase, text)

    def _reject(self, row: ConsumerRow, code: str, text: str, **facts: object) -> None:
        """Reject a record, and add a finding.

        ``text`` is the failure message in the status of the broker. The finding has the same
        message, unless there is a clearer one for its code.
        """
        self._fail(code, text)
        row.disposition = "rejected"
        row.code = code
        if code in SENTENCES:
            shown = {name: shorten(str(value)) for name, value in facts.items()}
            text = SENTENCES[code].format(**shown)
        self._tell(row, code, text, **facts)

    def _tell(self, row: ConsumerRow, code: str, text: str | None, **facts: object) -> None:
        if not self._limit.admits(code, row.path):
            return
        facts = {"log_partition": row.log_partition, "offset": row.log_offset, **facts}
        self.findings.append(
            finding(
                code,
                row.path,
                position=row.position,
                length=row.length,
                message=text,
                step=3,
                **facts,  # type: ignore[arg-type]
            )
        )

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
        self.status.phase = "group_registration_replay"
        groups, deleted = self._groups()
        self.status.phase = "committed_offset_replay"
        orphans = self._offsets(groups)
        epochs = {name: row.record.epoch for name, row in self._lifecycles.items() if row.record}
        if self.failure is None:
            self.status.phase = "ready"
            self.status.ready = True
            self.status.restored_groups = len(groups)
            self.status.restored_offsets = sum(
                len(offsets) for group in groups.values() for offsets in group.offsets.values()
            )
        else:
            self.status.phase = self.failure.phase
            self.status.failure = FAILURE_PREFIX + self.failure.text
        if storage_failure is not None:
            self.status, self.failure = infrastructure_failure(
                "internal_topic_invalid", storage_failure
            )
        for code, path, more in self._limit.hidden():
            text = f"this file has {more:,} more findings of this kind"
            self.findings.append(finding(code, path, message=text, step=3, repeated=more))
        floors = self._floors()
        self.findings += of_logs(self._first)
        self.findings += of_orphans(orphans, floors)
        for group in groups.values():
            self.findings += of_group(group, declared, bounds or {})
        return ConsumerResult(
            groups=groups,
            epochs=dict(sorted(epochs.items(), key=lambda item: name_order(item[0]))),
            deleted=deleted,
            floors=floors,
            rows=tuple(self.rows),
            status=self.status,
            failure=self.failure,
            findings=tuple(self.findings),
            historical=self._historical,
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
        current: dict[tuple[str, str], ConsumerRow] = {}
        ordered = sorted(
            self._snapshots.items(),
            key=lambda item: (name_order(item[0][0]), name_order(item[0][1]), *item[0][2:]),
        )
        for (name, topic, epoch, _), row in ordered:
            group = groups.get(name)
            if name not in self._lifecycles:
                self._orphan(row, "snapshot_no_lifecycle")
                orphans.add((name, topic))
            elif group is None:
                self._orphan(row, "snapshot_fenced_deleted")
            elif epoch != group.epoch:
                self._orphan(row, "snapshot_fenced_epoch")
            elif self._apply(group, row):
                before = current.get((name, topic))
                if before is not None:
                    before.disposition = "snapshot_superseded"
                current[name, topic] = row
                row.disposition = "snapshot_current"
        return orphans

    def _apply(self, group: GroupState, row: ConsumerRow) -> bool:
        record = row.record
        assert record is not None
        topic, revision = record.topic, record.revision
        facts: dict[str, object] = {
            "group": group.name,
            "topic": topic,
            "epoch": record.epoch,
            "revision": revision,
        }
        if not topic_matches(group.topic, topic):
            text = (
                f"offset snapshot topic {quoted(topic)} does not match "
                f"group {quoted(group.name)} topic {quoted(group.topic)}"
            )
            self._reject(row, "snapshot_topic_mismatch", text, **facts)
            return False
        known = group.revisions.get(topic, 0)
        if revision < known:
            self._orphan(row, "snapshot_stale_revision")
            return False
        for item in record.offsets:
            if item.partition >= group.partition_count:
                text = (
                    f"offset snapshot partition {item.partition} exceeds "
                    f"group {quoted(group.name)} partition count {group.partition_count}"
                )
                facts["partition"] = item.partition
                self._reject(row, "snapshot_partition_out_of_range", text, **facts)
                return False
        now = group.offsets.get(topic, {})
        new = {item.partition: item.offset for item in record.offsets}
        if revision == known:
            if new == now:
                self._orphan(row, "snapshot_equals_initial")
                return False
            text = (
                f"conflicting offset snapshots during replay group={group.name} "
                f"topic={topic} revision={revision}"
            )
            self._reject(row, "initial_offset_revision_conflict", text, **facts)
            return False
        if not self._moves_on(row, now, new, facts):
            return False
        group.offsets[topic] = new
        group.revisions[topic] = revision
        return True

    def _moves_on(
        self,
        row: ConsumerRow,
        now: Mapping[int, int],
        new: Mapping[int, int],
        facts: dict[str, object],
    ) -> bool:
        """Check that no committed offset is removed or lowered.

        The finding names the lowest affected partition.
        """
        for partition in sorted(now):
            where = f"group={facts['group']} topic={facts['topic']} partition={partition}"
            if partition not in new:
                text = f"offset snapshot dropped committed key during replay {where}"
                self._reject(row, "snapshot_dropped_partition", text, **facts, partition=partition)
                return False
            if new[partition] < now[partition]:
                text = (
                    f"offset regression during replay {where} "
                    f"current={now[partition]} recovered={new[partition]}"
                )
                self._reject(
                    row,
                    "snapshot_offset_regression",
                    text,
                    **facts,
                    partition=partition,
                    current=now[partition],
                    recovered=new[partition],
                )
                return False
        return True

    def _floors(self) -> dict[str, int]:
        highest: dict[str, int] = {}
        for row in self.rows:
            if row.state == "live" and row.record is not None:
                name = row.record.group
                highest[name] = max(highest.get(name, 0), row.record.epoch)
        return {name: epoch + 1 for name, epoch in highest.items()}


# -- findings about the replayed groups --------------------------------------------------


def of_logs(first_offsets: Mapping[int, int]) -> Iterator[Finding]:
    """Report partitions of the internal topic that do not begin at offset 0."""
    for partition, offset in sorted(first_offsets.items()):
        if offset > 0:
            yield _note(
                "log_starts_at",
                f"partition {partition} begins at offset {offset}",
                partition=partition,
                offset=offset,
            )


def of_orphans(orphans: Iterable[tuple[str, str]], floors: Mapping[str, int]) -> Iterator[Finding]:
    """Report committed offsets of groups without a registration.

    ``orphans`` contains pairs of group and topic.
    """
    for name, topic in sorted(orphans, key=lambda pair: tuple(map(name_order, pair))):
        yield _note(
            "offsets_without_registration",
            f"group {quoted(name)} has committed offsets for topic {quoted(topic)} but no "
            "registration, so the broker does not load the group when it starts. If the group is "
            f"registered again below epoch {floors[name]}, these old offsets return",
            group=name,
            topic=topic,
            floor=floors[name],
        )


def of_group(
    group: GroupState, declared: Mapping[str, int] | None, bounds: Bounds
) -> Iterator[Finding]:
    """Compare a group with the manifest and the logs.

    ``declared`` contains the number of partitions of each topic.
    """
    if declared is not None and "*" not in group.topic and "?" not in group.topic:
        yield from _topic(group, declared.get(group.topic))
    for topic in sorted(group.offsets, key=name_order):
        for partition, offset in sorted(group.offsets[topic].items()):
            start, end = bounds.get((topic, partition), (offset, offset))
            if start <= offset <= end:
                continue
            yield _note(
                "committed_offset_out_of_range",
                f"group {quoted(group.name)} committed offset {offset} in partition "
                f"{partition} of topic {quoted(topic)}, whose log "
                + (f"begins at {start}" if offset < start else f"ends at {end}"),
                group=group.name,
                topic=topic,
                partition=partition,
                offset=offset,
                log_start=start,
                log_end=end,
            )


def _topic(group: GroupState, count: int | None) -> Iterator[Finding]:
    if count is None:
        yield _note(
            "group_topic_missing",
            f"group {quoted(group.name)} consumes topic {quoted(group.topic)}, which the "
            "manifest does not declare",
            group=group.name,
            topic=group.topic,
        )
    elif count != group.partition_count:
        yield _note(
            "group_partition_count_differs",
            f"group {quoted(group.name)} was registered for "
            f"{counted(group.partition_count, 'partition')} of topic {quoted(group.topic)}, "
            f"which now has {count:,}",
            group=group.name,
            topic=group.topic,
            registered=group.partition_count,
            declared=count,
        )


def _note(code: str, text: str, **facts: object) -> Finding:
    return finding(code, INTERNAL_TOPIC, message=text, step=3, **facts)  # type: ignore[arg-type]
