"""Replay ``__consumer_offsets`` when it contains records of a later upstream release.

This broker reads only records of version 1. ``startup`` uses :class:`LaterReplay` for every
directory, so that the inspector can also show the groups that the later release would load.

The status and the findings stay those of this broker, which refuses such records. For storage that
it refuses, the groups follow the rules of later releases:

* Registrations, tombstones and snapshots of version 2 count like those of version 1.
* Snapshots without a registration, and offsets without a version, create a group.
* Versions 3 to 7 never move an offset, and transaction markers are skipped.

A *registration* creates a group with a new *epoch*, and a *tombstone* deletes it. A *snapshot*
holds its committed offsets in one topic, and a *run* is a series of snapshots. A *row* describes
one record, which is *live* if a broker reads it. *Lifecycle* and *reservations* are two record
types of later releases. In the inherited ``_lifecycles``, however, are the registrations and
tombstones.

Source: docs/spec/later-generations.md, section 3.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, fields, replace
from typing import Final

from msgspec import structs

from cursus.findings import FormatError
from cursus.formats.consumer_offsets import later_records as later_consumer_records
from cursus.formats.consumer_offsets.keys import REGISTRATION, SNAPSHOT
from cursus.formats.consumer_offsets.later_records import LIFECYCLE, RESERVATIONS, GroupRecord
from cursus.formats.consumer_offsets.records import ConsumerRecord, quoted
from cursus.formats.segment import control_record
from cursus.layout import MAX_PARTITION, name_order
from cursus.replay.checks.consumer_groups import ConsumerReplay
from cursus.replay.checks.consumer_history import StoredRun
from cursus.replay.checks.consumer_offsets import CommittedOffsets, SnapshotProblem
from cursus.replay.checks.consumer_state import ConsumerResult, ConsumerRow, GroupState
from cursus.replay.checks.consumer_status import RecordLocation
from cursus.replay.checks.transactions import JournalReplay
from cursus.replay.rows.snapshot_runs import Run

#: Reasons to reject a record that do not depend on its version.
_IN_EVERY_RELEASE: Final = frozenset({"lifecycle_conflict", "record_offset_not_increasing"})


@dataclass(slots=True)
class LaterRow:
    """A record of version 2 or later. ``record`` is ``None`` if its fields cannot be decoded.

    ``problem`` says why a later release would not accept it, or that its version is unknown.
    ``current`` is true for the registration, lifecycle and reservations that a group now has.
    """

    row: ConsumerRow
    payload: bytes
    record: GroupRecord | None
    problem: str | None
    current: bool = False


@dataclass(frozen=True, slots=True)
class LaterResult(ConsumerResult):
    """The result for a log with later records, or in a directory of a later release.

    ``doubt`` is the first reason why the offsets of that release may differ from ``groups``.
    """

    later: tuple[LaterRow, ...]
    doubt: str | None


class LaterReplay(ConsumerReplay):
    """Like :class:`ConsumerReplay`, and with the same result for storage of this release.

    Set ``refused`` before :meth:`finish` if this broker refuses the directory for a later format.
    """

    def __init__(self, partitions: int) -> None:
        super().__init__(partitions)
        self.refused = False
        # The records of later versions, by (path, byte position).
        self._later: dict[tuple[str, int], LaterRow] = {}
        #: The partitions of each group that has no partition count. ``None`` allows all.
        self._declared: dict[str, set[tuple[str, int]] | None] = {}

    def _keep_undecodable(self, row: ConsumerRow, error: FormatError, payload: bytes) -> None:
        super()._keep_undecodable(row, error, payload)
        if row.later is None:
            return
        try:
            record = later_consumer_records.decode(payload)
            later_row = LaterRow(
                row, payload, record, later_consumer_records.find_violated_rule(record, row.key)
            )
        except FormatError as other:
            known = row.later.version in later_consumer_records.TYPES
            problem = other.message if known else f"version {row.later.version} is unknown"
            later_row = LaterRow(row, payload, None, problem)
        self._later[row.path, row.position] = later_row
        version_2 = later_row.record if row.later.version == 2 and not later_row.problem else None
        if version_2 is not None and version_2.type != SNAPSHOT:
            row.decoded = version_2.as_version_1()

    def _decode_checked(
        self, row: ConsumerRow, location: RecordLocation, payload: bytes
    ) -> ConsumerRecord | None:
        record = super()._decode_checked(row, location, payload)
        later_row = self._later.get((row.path, row.position))
        if later_row is None:
            return record
        self.refused = True
        if (
            later_row.record is not None
            and not later_row.problem
            and later_row.record.type == SNAPSHOT
        ):
            self._store_run(_to_run(later_row.record, location), "live", replayed=True)
        if row.decoded is not None:
            row.record, row.code = row.decoded, None
        return row.decoded

    def _report_undecodable(
        self, row: ConsumerRow, location: RecordLocation, error: FormatError
    ) -> None:
        """Keep the code of this broker, but do not call a valid later record invalid."""
        later_row = self._later.get((row.path, row.position))
        if later_row is None or later_row.record is None or later_row.problem:
            super()._report_undecodable(row, location, error)
            return
        row.disposition, row.code = "rejected", error.code
        record = later_row.record
        format_name = f"consumer metadata version {record.version}"
        text = f"the record at offset {row.log_offset} has {format_name}"
        self._tracker.add_finding(location, error.code, text, later_format=format_name)
        self._report_later_version(row, location)

    def _build_groups(self) -> tuple[dict[str, GroupState], dict[str, int]]:
        """Add the groups that a later release creates without a registration."""
        groups, deleted = super()._build_groups()
        if not self.refused:
            return groups, deleted
        for name, row in self._lifecycles.items():
            later_row = self._later.get((row.path, row.position))
            if (
                later_row is not None
                and later_row.record is not None
                and later_row.record.type == REGISTRATION
            ):
                later_row.current = True
                declared = {
                    (item.topic, item.partition) for item in later_row.record.topic_partitions
                }
                self._declared[name] = declared
                if len(later_row.record.topics) == 1 or later_row.record.topic_pattern:
                    groups[name].partition_count = max(number for _, number in declared) + 1
        topics: dict[str, list[str]] = defaultdict(list)
        for name, topic, epoch in self._snapshots.histories:
            # Unregistered, with snapshots of its highest epoch, and not deleted since.
            if name not in groups and deleted.get(name, 0) < epoch == self._highest.get(name):
                topics[name].append(topic)
        for name, group_topics in topics.items():
            groups[name] = GroupState(name, ",".join(sorted(group_topics)), 0, self._highest[name])
            self._declared[name] = None
            deleted.pop(name, None)
        groups |= self._build_unversioned_groups()
        return dict(sorted(groups.items(), key=lambda item: name_order(item[0]))), deleted

    def _build_unversioned_groups(self) -> dict[str, GroupState]:
        """Create groups from unversioned commits, if a group has them for only one topic."""
        offsets: dict[str, dict[str, dict[int, int]]] = defaultdict(dict)
        for row in self._others:
            unversioned = row.unversioned
            if (
                unversioned
                and unversioned.offsets
                and row.state == "live"
                and unversioned.group not in self._highest
            ):
                committed = offsets[unversioned.group].setdefault(unversioned.topic, {})
                for item in unversioned.offsets:
                    committed[item.partition] = max(item.offset, committed.get(item.partition, 0))
        return {
            name: GroupState(
                name, next(iter(committed)), 0, 0, committed, dict.fromkeys(committed, 0)
            )
            for name, committed in offsets.items()
            if len(committed) == 1
        }

    def _apply_runs(self, committed: CommittedOffsets, runs: Iterator[StoredRun]) -> None:
        group = committed.group
        if group.name in self._declared:
            committed = _ListedPartitionOffsets(group, committed.topic, self._declared[group.name])
        super()._apply_runs(committed, runs)

    def finish(
        self,
        *,
        declared: Mapping[str, int] | None = None,
        bounds: Mapping[tuple[str, int], tuple[int, int]] | None = None,
        storage_failure: str | None = None,
    ) -> ConsumerResult:
        """Return a :class:`LaterResult` if anything shows a later release."""
        result = super().finish(declared=declared, bounds=bounds, storage_failure=storage_failure)
        if not (self.refused or self._later):
            return result
        # These notes assume one topic and a partition count.
        exempt_groups = {
            *self._declared,
            *(name for name, group in result.groups.items() if not group.epoch),
        }
        findings = tuple(
            item
            for item in result.findings
            if item.effect == "refuses"
            or item.code == "newer_record_version"
            or item.detail.get("group") not in exempt_groups
        )
        for kind in (LIFECYCLE, RESERVATIONS):
            self._mark_current(kind, result.groups)
        values = {item.name: getattr(result, item.name) for item in fields(result)}
        doubt = next(self._list_uncertainties(result.groups), None)
        later = tuple(self._later.values())
        return LaterResult(**values | {"findings": findings}, later=later, doubt=doubt)

    def _mark_current(self, kind: str, groups: Mapping[str, GroupState]) -> None:
        """Mark the record of this type that has the highest revision in each group's epoch."""
        best: dict[str, tuple[LaterRow, GroupRecord]] = {}
        for later_row in self._later.values():
            record = later_row.record
            if (
                record is None
                or record.type != kind
                or later_row.problem
                or later_row.row.state != "live"
            ):
                continue
            group = groups.get(record.group)
            if group is None or group.epoch != record.epoch:
                continue
            previous_row, previous = best.get(record.group, (later_row, record))
            if record.revision >= previous.revision:
                same_log = previous_row.row.log_partition == later_row.row.log_partition
                later_row.problem = _explain_conflict(previous, record, same_log=same_log)
                if not later_row.problem:
                    best[record.group] = later_row, record
        for later_row, record in best.values():
            registered = record.group in self._lifecycles
            if (
                kind == LIFECYCLE
                and registered
                and record.subscription != groups[record.group].topic
            ):
                later_row.problem = "its topics differ from those of the registration"
            later_row.current = not later_row.problem

    def _list_uncertainties(self, groups: Collection[str]) -> Iterator[str]:
        """Describe each rejected record that makes the offsets of the later release uncertain."""
        for row in self._others:
            if row.state == "live" and (reason := self._explain_rejection(row, groups)):
                yield f"{row.path} at byte {row.position}: {reason}"
        # ``own`` has the outcomes of snapshots that differ from the rest of their group.
        for (segment, position), (disposition, code) in self._snapshots.own.items():
            if disposition == "rejected":
                yield f"{self._snapshots.segments[segment].path} at byte {position}: {code}"

    def _explain_rejection(self, row: ConsumerRow, groups: Collection[str]) -> str | None:
        """Return why a later release would reject this record, or ``None``."""
        later_row, unversioned = self._later.get((row.path, row.position)), row.unversioned
        if later_row is not None and row.code not in _IN_EVERY_RELEASE:
            return later_row.problem
        if unversioned is not None and (
            unversioned.group in groups or unversioned.group in self._highest
        ):
            return None
        rejected = row.disposition == "rejected" and row.payload != control_record.PAYLOAD
        return row.code if rejected else None


class _ListedPartitionOffsets(CommittedOffsets):
    """The offsets of a group that lists its partitions, or of a group without a registration."""

    def __init__(
        self, group: GroupState, topic: str, declared: set[tuple[str, int]] | None
    ) -> None:
        # The copy shares the offsets and revisions of the group.
        super().__init__(replace(group, topic="*", partition_count=MAX_PARTITION + 1), topic)
        self._declared = declared

    def find_problem(self, run: Run) -> SnapshotProblem | None:
        if self._declared is not None and run.revision >= self.revision:
            for partition in run.partitions:
                if (self.topic, partition) not in self._declared:
                    text = (
                        f"group {quoted(self.group.name)} does not list partition {partition} "
                        f"of topic {quoted(self.topic)}"
                    )
                    return SnapshotProblem("rejected", "snapshot_partition_out_of_range", text)
        return super().find_problem(run)


def _to_run(record: GroupRecord, location: RecordLocation) -> Run:
    """Convert a snapshot of a later version to a run of one snapshot."""
    items = record.as_version_1().offsets
    offsets, partitions = [item.offset for item in items], [item.partition for item in items]
    # A run omits the list of partitions if they are 0, 1, 2 and so on.
    sparse = None if partitions[-1] == len(partitions) - 1 else partitions
    name = (record.group, record.topic, record.epoch, record.revision)
    return Run(*name, location.address, record.timestamp, offsets, sparse)


def _explain_conflict(before: GroupRecord, record: GroupRecord, *, same_log: bool) -> str | None:
    """Say why ``record`` cannot replace ``before``, whose revision is not higher."""
    if (before.version, record.version) == (6, 4):
        return "version 4 follows version 6 in the same epoch"
    if record.revision > before.revision or (record.version == 4 and same_log):
        return None
    if _without_times(before) == _without_times(record):
        return None
    return "another record has the same revision and a different content"


def _without_times(record: GroupRecord) -> GroupRecord:
    """Clear the fields that do not count when two records are compared."""
    lifecycle = record.lifecycle
    if lifecycle is not None and record.version == 4 and not lifecycle.members:
        lifecycle = structs.replace(lifecycle, last_activity="", last_rebalance="", members=None)
    return structs.replace(record, timestamp="", lifecycle=lifecycle)


def apply_transactional_offsets(
    result: ConsumerResult, journal: JournalReplay, states: Collection[str] = ("committed",)
) -> ConsumerResult:
    """Return the offsets that a later release would serve.

    Such a release also counts the offsets of transactions in ``states``. A result of this release
    is returned unchanged.
    """
    return (
        with_staged_offsets(result, journal, states) if isinstance(result, LaterResult) else result
    )


def with_staged_offsets(
    result: ConsumerResult, journal: JournalReplay, states: Collection[str]
) -> ConsumerResult:
    """Raise the offsets of the groups to those that transactions in these states hold."""
    groups = {
        name: replace(
            group,
            offsets={topic: dict(offsets) for topic, offsets in group.offsets.items()},
            revisions=dict(group.revisions),
        )
        for name, group in result.groups.items()
    }
    for state in journal.transactions.values():
        for item in state.offsets if state.state in states and not state.expired else ():
            group = groups.get(item.group)
            if group is not None and group.epoch == item.registration_epoch:
                group.revisions.setdefault(item.topic, 0)
                offsets = group.offsets.setdefault(item.topic, {})
                offsets[item.partition] = max(item.offset, offsets.get(item.partition, 0))
    return replace(result, groups=groups)
