"""Replay ``__consumer_offsets`` when it contains records of a later upstream release.

This broker reads only records of version 1, and refuses to start on any other. The inspector must
still show the groups and offsets that the later release would load. :class:`LaterReplay` therefore
reports the refusal like its base class, but builds the groups by the later rules. Its subclass in
``writer_groups`` also has the status and the findings of the later release.

Version 1 has three types of records. A *registration* creates a group for one topic, with a
partition count and a new epoch. A *tombstone* deletes the group. A *snapshot* holds its committed
offsets in one topic. Later releases add these versions::

    2      the same three types, but a registration lists partitions of several topics
    3, 7   the offsets of one transaction
    4, 6   LIFECYCLE: the members of a group and their assignments; 6 for cooperative groups
    5      RESERVATIONS: offsets that undecided transactions have reserved

Version 2 is replayed like version 1. Versions 3 to 7 are only checked and listed: the offsets of
transactions are taken from the transaction journal, by ``staged_offsets``. Later releases also
create a group if it has only snapshots, or only commits in the old format without a version.

Source: docs/spec/later-generations.md, section 3.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, fields, replace
from typing import Any, Final

from msgspec import structs

from cursus.catalogue.findings import FormatError
from cursus.formats.consumer_offsets import later_records as later_consumer_records
from cursus.formats.consumer_offsets.keys import REGISTRATION, SNAPSHOT
from cursus.formats.consumer_offsets.later_records import LIFECYCLE, RESERVATIONS, GroupRecord
from cursus.formats.consumer_offsets.records import ConsumerRecord, quote_name
from cursus.formats.segment import control_record
from cursus.layout import MAX_PARTITION, name_sort_key
from cursus.replay.checks.consumer_groups import ConsumerReplay
from cursus.replay.checks.consumer_history import StoredRun
from cursus.replay.checks.consumer_offsets import CommittedOffsets, SnapshotProblem
from cursus.replay.checks.consumer_state import ConsumerResult, ConsumerRow, GroupState
from cursus.replay.checks.consumer_status import RecordLocation
from cursus.replay.rows.snapshot_runs import Run

#: Reasons to reject a record that do not depend on its version.
_IN_EVERY_RELEASE: Final = frozenset({"lifecycle_conflict", "record_offset_not_increasing"})
_ABOUT_ONE_TOPIC: Final = frozenset({"group_topic_missing", "group_partition_count_differs"})
#: The versions of a lifecycle record, by the rebalance protocol of its group.
_EAGER_LIFECYCLE: Final = 4
_COOPERATIVE_LIFECYCLE: Final = 6


@dataclass(slots=True)
class LaterRow:
    """A record of version 2 or later. ``record`` is ``None`` if its fields cannot be decoded.

    ``problem`` says why a later release would not accept it, or that its version is unknown.
    ``is_unknown`` means that the problem is only a member or a version that we do not know.
    ``current`` is true for the registration, lifecycle and reservations that a group now has.
    """

    row: ConsumerRow
    payload: bytes
    record: GroupRecord | None
    problem: str | None
    current: bool = False
    is_unknown: bool = False

    @property
    def valid_record(self) -> GroupRecord | None:
        """The record, if a later release would accept it."""
        return None if self.problem else self.record


@dataclass(frozen=True, slots=True)
class LaterResult(ConsumerResult):
    """The result for a log with later records, or in a directory of a later release.

    ``doubt`` describes the first record that even the later release would reject. If it is set,
    callers must not present the offsets in ``groups`` as exact.
    """

    later: tuple[LaterRow, ...]
    doubt: str | None


class LaterReplay(ConsumerReplay):
    """Like :class:`ConsumerReplay`, and with the same result for storage of this release.

    It extends all five hooks of the base class. Three of them handle a record of a later version,
    which the base class fails to decode: :meth:`keep_undecodable` decodes it after all,
    :meth:`report_undecodable` reports its version, and :meth:`decode_and_check` accepts it.

    The other two apply the later rules at the end. :meth:`build_groups` adds the groups without a
    registration. :meth:`apply_runs` checks snapshots, which are packed into *runs* of consecutive
    revisions, against the partitions that a later registration lists.

    A later record switches ``uses_later_rules`` on. If another file shows a later release, the
    caller sets it before :meth:`finish`.
    """

    def __init__(self, partitions: int) -> None:
        super().__init__(partitions)
        self.uses_later_rules = False
        # The records of later versions, by (path, byte position).
        self._later_rows: dict[tuple[str, int], LaterRow] = {}
        #: The partitions of each group that has no partition count. ``None`` allows all.
        self._allowed_partitions: dict[str, set[tuple[str, int]] | None] = {}

    def keep_undecodable(self, row: ConsumerRow, error: FormatError, payload: bytes) -> None:
        """Also try the decoder for later versions."""
        super().keep_undecodable(row, error, payload)
        # ``row.later`` is the header of a later record, with its version. Others are just invalid.
        if row.later is None:
            return
        try:
            record = later_consumer_records.decode(payload)
            later_row = LaterRow(
                row, payload, record, later_consumer_records.find_violated_rule(record, row.key)
            )
        except FormatError as other:
            is_known_version = row.later.version in later_consumer_records.TYPES
            problem = (
                other.message if is_known_version else f"version {row.later.version} is unknown"
            )
            later_row = LaterRow(row, payload, record=None, problem=problem)
            later_row.is_unknown = other.code == "unknown_field" or not is_known_version
        self._later_rows[row.path, row.position] = later_row
        version_2 = later_row.valid_record if row.later.version == 2 else None
        if version_2 is not None and version_2.type != SNAPSHOT:
            row.decoded = version_2.as_version_1()

    def decode_and_check(
        self, row: ConsumerRow, location: RecordLocation, payload: bytes
    ) -> ConsumerRecord | None:
        """Also accept valid later records. Snapshots are stored here, and not returned."""
        record = super().decode_and_check(row, location, payload)
        later_row = self._later_rows.get((row.path, row.position))
        if later_row is None:
            return record
        self.uses_later_rules = True
        later_record = later_row.valid_record
        if later_record is not None and later_record.type == SNAPSHOT:
            self._store_run(_to_run(later_record, location), "live", replayed=True)
        if row.decoded is not None:
            row.record, row.code = row.decoded, None
        return row.decoded

    def report_undecodable(
        self, row: ConsumerRow, location: RecordLocation, error: FormatError
    ) -> None:
        """Report a valid later record with this broker's error code, but not as invalid."""
        later_row = self._later_rows.get((row.path, row.position))
        if row.payload == control_record.PAYLOAD:
            format_name = "transaction markers in consumer metadata"
            text = f"the record at offset {row.log_offset} is a transaction marker"
        elif later_row is not None and (record := later_row.valid_record):
            format_name = f"consumer metadata version {record.version}"
            text = f"the record at offset {row.log_offset} has {format_name}"
        else:
            super().report_undecodable(row, location, error)
            return
        self._reject_undecodable(row, location, error)
        self._tracker.add_finding(location, error.code, text, later_format=format_name)
        self._report_later_version(row, location)

    def build_groups(self) -> tuple[dict[str, GroupState], dict[str, int]]:
        """Add the groups that a later release creates without a registration."""
        groups, deleted = super().build_groups()
        if not self.uses_later_rules:
            return groups, deleted
        self._apply_later_registrations(groups)
        self._add_unregistered_groups(groups, deleted)
        groups |= self._build_unversioned_groups()
        for kind in (LIFECYCLE, RESERVATIONS):
            self._mark_current(kind, groups)
        return {name: groups[name] for name in sorted(groups, key=name_sort_key)}, deleted

    def _apply_later_registrations(self, groups: Mapping[str, GroupState]) -> None:
        """Note the partitions that a later registration lists in place of a partition count."""
        for name, row in self._defining_rows.items():
            later_row = self._later_rows.get((row.path, row.position))
            if later_row is None:
                continue
            record = later_row.record
            if record is None or record.type != REGISTRATION:
                continue
            later_row.current = True
            partitions = {(item.topic, item.partition) for item in record.topic_partitions}
            self._allowed_partitions[name] = partitions
            # In these two cases, one count can describe the listed partitions.
            if len(record.topics) == 1 or record.topic_pattern:
                groups[name].partition_count = max(number for _, number in partitions) + 1

    def _add_unregistered_groups(
        self, groups: dict[str, GroupState], deleted: dict[str, int]
    ) -> None:
        """Create each missing group that has snapshots of its highest epoch."""
        topics: dict[str, list[str]] = defaultdict(list)
        for name, topic, epoch in self._snapshots.histories:
            deleted_since = deleted.get(name, 0) >= epoch
            if name not in groups and not deleted_since and epoch == self._highest_epochs.get(name):
                topics[name].append(topic)
        for name, group_topics in topics.items():
            groups[name] = GroupState(
                name,
                ",".join(sorted(group_topics)),
                partition_count=0,
                epoch=self._highest_epochs[name],
            )
            self._allowed_partitions[name] = None
            deleted.pop(name, None)

    def _build_unversioned_groups(self) -> dict[str, GroupState]:
        """Create groups from unversioned commits, if a group has them for only one topic."""
        offsets: dict[str, dict[str, dict[int, int]]] = defaultdict(dict)
        for row in self._non_snapshot_rows:
            unversioned = row.unversioned
            if (
                unversioned
                and unversioned.offsets
                and row.state == "live"
                and unversioned.group not in self._highest_epochs
            ):
                committed = offsets[unversioned.group].setdefault(unversioned.topic, {})
                for item in unversioned.offsets:
                    committed[item.partition] = max(item.offset, committed.get(item.partition, 0))
        groups = {}
        for name, by_topic in offsets.items():
            if len(by_topic) == 1:
                (topic,) = by_topic
                groups[name] = GroupState(
                    name, topic, partition_count=0, epoch=0, offsets=by_topic, revisions={topic: 0}
                )
        return groups

    def apply_runs(self, committed: CommittedOffsets, runs: Iterator[StoredRun]) -> None:
        """Apply snapshots. If a group has no partition count, check its list of partitions."""
        group = committed.group
        if group.name in self._allowed_partitions:
            committed = _ListedPartitionOffsets(
                group, committed.topic, self._allowed_partitions[group.name]
            )
        super().apply_runs(committed, runs)

    def finish(
        self,
        *,
        declared: Mapping[str, int] | None = None,
        bounds: Mapping[tuple[str, int], tuple[int, int]] | None = None,
        storage_failure: str | None = None,
    ) -> ConsumerResult:
        """Return a :class:`LaterResult` if anything shows a later release."""
        result = super().finish(declared=declared, bounds=bounds, storage_failure=storage_failure)
        if not (self.uses_later_rules or self._later_rows):
            return result
        # Two findings about a group assume one topic and a partition count. These groups differ.
        exempt_groups = {
            *self._allowed_partitions,
            *(name for name, group in result.groups.items() if not group.epoch),
        }
        findings = tuple(
            item
            for item in result.findings
            if item.code not in _ABOUT_ONE_TOPIC or item.detail["group"] not in exempt_groups
        )
        values: dict[str, Any] = {item.name: getattr(result, item.name) for item in fields(result)}
        values["findings"] = findings
        doubt = next(self._list_uncertainties(result.groups), None)
        return LaterResult(**values, later=tuple(self._later_rows.values()), doubt=doubt)

    def _mark_current(self, kind: str, groups: Mapping[str, GroupState]) -> None:
        """Mark the record of this type that has the highest revision in each group's epoch.

        Only the newest lifecycle record, and the newest reservations, describe a group. A record
        that contradicts an earlier one or the registration gets a ``problem`` instead.
        """
        latest: dict[str, tuple[LaterRow, GroupRecord]] = {}
        for later_row in self._later_rows.values():
            record = later_row.valid_record
            if record is None or record.type != kind or later_row.row.state != "live":
                continue
            group = groups.get(record.group)
            if group is None or group.epoch != record.epoch:
                continue
            previous_row, previous = latest.get(record.group, (later_row, record))
            if record.revision >= previous.revision:
                same_log = previous_row.row.log_partition == later_row.row.log_partition
                later_row.problem = _explain_conflict(previous, record, same_log=same_log)
                if not later_row.problem:
                    latest[record.group] = later_row, record
        for later_row, record in latest.values():
            registered = record.group in self._defining_rows
            if (
                kind == LIFECYCLE
                and registered
                and record.subscription != groups[record.group].topic
            ):
                later_row.problem = "its topics differ from those of the registration"
            later_row.current = not later_row.problem

    def _list_uncertainties(self, groups: Collection[str]) -> Iterator[str]:
        """Describe each rejected record that makes the offsets of the later release uncertain."""
        for row in self._non_snapshot_rows:
            if row.state == "live" and (reason := self._explain_rejection(row, groups)):
                yield f"{row.path} at byte {row.position}: {reason}"
        for (segment, position), (disposition, code) in self._snapshots.individual_outcomes.items():
            if disposition == "rejected":
                yield f"{self._snapshots.segments[segment].path} at byte {position}: {code}"

    def _explain_rejection(self, row: ConsumerRow, groups: Collection[str]) -> str | None:
        """Return why a later release would reject this record, or ``None``."""
        later_row, unversioned = self._later_rows.get((row.path, row.position)), row.unversioned
        if later_row is not None and row.code not in _IN_EVERY_RELEASE:
            return later_row.problem
        # An unversioned commit either has created its group, or is superseded by versioned records.
        if unversioned is not None and (
            unversioned.group in groups or unversioned.group in self._highest_epochs
        ):
            return None
        # Later releases also write transaction markers to this log, which this broker cannot
        # decode.
        is_transaction_marker = row.payload == control_record.PAYLOAD
        rejected = row.disposition in {"rejected", "unknown"} and not is_transaction_marker
        return row.code if rejected else None


class _ListedPartitionOffsets(CommittedOffsets):
    """The offsets of a group that lists its partitions, or of a group without a registration."""

    def __init__(
        self, group: GroupState, topic: str, allowed_partitions: set[tuple[str, int]] | None
    ) -> None:
        # The wildcard and the highest count disable the base class's checks of topic and partition.
        # The copy shares its dictionaries of offsets and revisions, so ``group`` is still updated.
        super().__init__(replace(group, topic="*", partition_count=MAX_PARTITION + 1), topic)
        self._allowed_partitions = allowed_partitions

    def find_problem(self, run: Run) -> SnapshotProblem | None:
        if self._allowed_partitions is not None and run.revision >= self.revision:
            for partition in run.partitions:
                if (self.topic, partition) not in self._allowed_partitions:
                    text = (
                        f"group {quote_name(self.group.name)} does not list partition {partition} "
                        f"of topic {quote_name(self.topic)}"
                    )
                    return SnapshotProblem("rejected", "snapshot_partition_out_of_range", text)
        return super().find_problem(run)


def _to_run(record: GroupRecord, location: RecordLocation) -> Run:
    """Convert a snapshot of a later version to a run of one snapshot."""
    items = record.as_version_1().offsets
    offsets, partitions = [item.offset for item in items], [item.partition for item in items]
    # A run omits the list of partitions if they are 0, 1, 2 and so on.
    sparse = None if partitions[-1] == len(partitions) - 1 else partitions
    return Run(
        record.group,
        record.topic,
        record.epoch,
        record.revision,
        location.address,
        record.timestamp,
        offsets,
        sparse,
    )


def _explain_conflict(previous: GroupRecord, record: GroupRecord, *, same_log: bool) -> str | None:
    """Say why ``record`` cannot replace ``previous``, whose revision is not higher."""
    is_downgrade = (previous.version, record.version) == (_COOPERATIVE_LIFECYCLE, _EAGER_LIFECYCLE)
    if is_downgrade:
        return "version 4 follows version 6 in the same epoch"
    # Upstream lets an eager lifecycle record overwrite its revision within one partition of the
    # log.
    may_overwrite = record.version == _EAGER_LIFECYCLE and same_log
    if record.revision > previous.revision or may_overwrite:
        return None
    if _without_times(previous) == _without_times(record):
        return None
    return "another record has the same revision and a different content"


def _without_times(record: GroupRecord) -> GroupRecord:
    """Clear the fields that do not count when two records are compared."""
    lifecycle = record.lifecycle
    if lifecycle is not None and record.version == _EAGER_LIFECYCLE and not lifecycle.members:
        lifecycle = structs.replace(lifecycle, last_activity="", last_rebalance="", members=None)
    return structs.replace(record, timestamp="", lifecycle=lifecycle)
