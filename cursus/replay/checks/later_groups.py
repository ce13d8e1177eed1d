"""Replay ``__consumer_offsets`` into the groups that a later release would have.

The status and the findings stay those of this broker, which refuses such records. For storage that
it refuses, the groups follow the rules of later releases:

* Registrations, tombstones and snapshots of version 2 count like those of version 1.
* Snapshots without a registration, and offsets without a version, create a group.
* Versions 3 to 7 never move an offset, and transaction markers are skipped.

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
from cursus.replay.checks.consumer_history import Held
from cursus.replay.checks.consumer_offsets import Committed, Objection
from cursus.replay.checks.consumer_state import ConsumerResult, ConsumerRow, GroupState
from cursus.replay.checks.consumer_status import Place
from cursus.replay.checks.transactions import JournalReplay
from cursus.replay.rows.snapshot_runs import Run

#: Reasons to reject a record that do not depend on its version.
_IN_EVERY_RELEASE: Final = frozenset({"lifecycle_conflict", "record_offset_not_increasing"})


@dataclass(slots=True)
class LaterRow:
    """A record of version 2 or later. ``record`` is ``None`` if its members cannot be decoded.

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
        self._later: dict[tuple[str, int], LaterRow] = {}
        #: The partitions of each group that has no partition count. ``None`` allows all.
        self._declared: dict[str, set[tuple[str, int]] | None] = {}

    def _keep_foreign(self, row: ConsumerRow, error: FormatError, payload: bytes) -> None:
        super()._keep_foreign(row, error, payload)
        if row.later is None:
            return
        try:
            record = later_consumer_records.decode(payload)
            found = LaterRow(
                row, payload, record, later_consumer_records.broken_rule(record, row.key)
            )
        except FormatError as other:
            known = row.later.version in later_consumer_records.TYPES
            problem = other.message if known else f"version {row.later.version} is unknown"
            found = LaterRow(row, payload, None, problem)
        self._later[row.path, row.position] = found
        record_2 = found.record if row.later.version == 2 and not found.problem else None
        if record_2 is not None and record_2.type != SNAPSHOT:
            row.decoded = record_2.as_version_1()

    def _decoded(self, row: ConsumerRow, place: Place, payload: bytes) -> ConsumerRecord | None:
        record = super()._decoded(row, place, payload)
        found = self._later.get((row.path, row.position))
        if found is None:
            return record
        self.refused = True
        if found.record is not None and not found.problem and found.record.type == SNAPSHOT:
            self._hold(_run(found.record, place), "live", replayed=True)
        if row.decoded is not None:
            row.record, row.code = row.decoded, None
        return row.decoded

    def _undecodable(self, row: ConsumerRow, place: Place, error: FormatError) -> None:
        """Keep the code of this broker, but do not call a valid later record invalid."""
        found = self._later.get((row.path, row.position))
        if found is None or found.record is None or found.problem:
            super()._undecodable(row, place, error)
            return
        row.disposition, row.code = "rejected", error.code
        record = found.record
        named = f"consumer metadata version {record.version}"
        text = f"the record at offset {row.log_offset} has {named}"
        self._keeper.tell(place, error.code, text, later_format=named)
        self._tell_later(row, place)

    def _groups(self) -> tuple[dict[str, GroupState], dict[str, int]]:
        groups, deleted = super()._groups()
        if not self.refused:
            return groups, deleted
        for name, row in self._lifecycles.items():
            found = self._later.get((row.path, row.position))
            if found is not None and found.record is not None and found.record.type == REGISTRATION:
                found.current = True
                declared = {(item.topic, item.partition) for item in found.record.topic_partitions}
                self._declared[name] = declared
                if len(found.record.topics) == 1 or found.record.topic_pattern:
                    groups[name].partition_count = max(number for _, number in declared) + 1
        topics: dict[str, list[str]] = defaultdict(list)
        for name, topic, epoch in self._snapshots.histories:
            if name not in groups and deleted.get(name, 0) < epoch == self._highest.get(name):
                topics[name].append(topic)
        for name, listed in topics.items():
            groups[name] = GroupState(name, ",".join(sorted(listed)), 0, self._highest[name])
            self._declared[name] = None
            deleted.pop(name, None)
        groups |= self._unversioned_groups()
        return dict(sorted(groups.items(), key=lambda item: name_order(item[0]))), deleted

    def _unversioned_groups(self) -> dict[str, GroupState]:
        offsets: dict[str, dict[str, dict[int, int]]] = defaultdict(dict)
        for row in self._others:
            old = row.unversioned
            if old and old.offsets and row.state == "live" and old.group not in self._highest:
                held = offsets[old.group].setdefault(old.topic, {})
                for item in old.offsets:
                    held[item.partition] = max(item.offset, held.get(item.partition, 0))
        return {
            name: GroupState(name, next(iter(held)), 0, 0, held, dict.fromkeys(held, 0))
            for name, held in offsets.items()
            if len(held) == 1
        }

    def _apply(self, committed: Committed, runs: Iterator[Held]) -> None:
        group = committed.group
        if group.name in self._declared:
            committed = _Listed(group, committed.topic, self._declared[group.name])
        super()._apply(committed, runs)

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
        special = {*self._declared, *(name for name, it in result.groups.items() if not it.epoch)}
        findings = tuple(
            item
            for item in result.findings
            if item.effect == "refuses"
            or item.code == "newer_record_version"
            or item.detail.get("group") not in special
        )
        for kind in (LIFECYCLE, RESERVATIONS):
            self._choose(kind, result.groups)
        values = {item.name: getattr(result, item.name) for item in fields(result)}
        doubt = next(self._doubts(result.groups), None)
        later = tuple(self._later.values())
        return LaterResult(**values | {"findings": findings}, later=later, doubt=doubt)

    def _choose(self, kind: str, groups: Mapping[str, GroupState]) -> None:
        """Mark the record of this type that has the highest revision in each group's epoch."""
        best: dict[str, tuple[LaterRow, GroupRecord]] = {}
        for found in self._later.values():
            record = found.record
            if record is None or record.type != kind or found.problem or found.row.state != "live":
                continue
            group = groups.get(record.group)
            if group is None or group.epoch != record.epoch:
                continue
            held, before = best.get(record.group, (found, record))
            if record.revision >= before.revision:
                same_log = held.row.log_partition == found.row.log_partition
                found.problem = _contradiction(before, record, same_log=same_log)
                if not found.problem:
                    best[record.group] = found, record
        for found, record in best.values():
            registered = record.group in self._lifecycles
            if (
                kind == LIFECYCLE
                and registered
                and record.subscription != groups[record.group].topic
            ):
                found.problem = "its topics differ from those of the registration"
            found.current = not found.problem

    def _doubts(self, groups: Collection[str]) -> Iterator[str]:
        for row in self._others:
            if row.state == "live" and (reason := self._doubt(row, groups)):
                yield f"{row.path} at byte {row.position}: {reason}"
        for (segment, position), (disposition, code) in self._snapshots.own.items():
            if disposition == "rejected":
                yield f"{self._snapshots.segments[segment].path} at byte {position}: {code}"

    def _doubt(self, row: ConsumerRow, groups: Collection[str]) -> str | None:
        found, old = self._later.get((row.path, row.position)), row.unversioned
        if found is not None and row.code not in _IN_EVERY_RELEASE:
            return found.problem
        if old is not None and (old.group in groups or old.group in self._highest):
            return None
        rejected = row.disposition == "rejected" and row.payload != control_record.PAYLOAD
        return row.code if rejected else None


class _Listed(Committed):
    """The offsets of a group that lists its partitions, or of a group without a registration."""

    def __init__(
        self, group: GroupState, topic: str, declared: set[tuple[str, int]] | None
    ) -> None:
        # The copy shares the offsets and revisions of the group.
        super().__init__(replace(group, topic="*", partition_count=MAX_PARTITION + 1), topic)
        self._declared = declared

    def objection(self, run: Run) -> Objection | None:
        if self._declared is not None and run.revision >= self.revision:
            for partition in run.partitions:
                if (self.topic, partition) not in self._declared:
                    text = (
                        f"group {quoted(self.group.name)} does not list partition {partition} "
                        f"of topic {quoted(self.topic)}"
                    )
                    return Objection("rejected", "snapshot_partition_out_of_range", text)
        return super().objection(run)


def _run(record: GroupRecord, place: Place) -> Run:
    items = record.as_version_1().offsets
    offsets, partitions = [it.offset for it in items], [it.partition for it in items]
    sparse = None if partitions[-1] == len(partitions) - 1 else partitions
    name = (record.group, record.topic, record.epoch, record.revision)
    return Run(*name, place.address, record.timestamp, offsets, sparse)


def _contradiction(before: GroupRecord, record: GroupRecord, *, same_log: bool) -> str | None:
    """Say why ``record`` cannot replace ``before``, whose revision is not higher."""
    if (before.version, record.version) == (6, 4):
        return "version 4 follows version 6 in the same epoch"
    if record.revision > before.revision or (record.version == 4 and same_log):
        return None
    if _without_times(before) == _without_times(record):
        return None
    return "another record has the same revision and a different content"


def _without_times(record: GroupRecord) -> GroupRecord:
    life = record.lifecycle
    if life is not None and record.version == 4 and not life.members:
        life = structs.replace(life, last_activity="", last_rebalance="", members=None)
    return structs.replace(record, timestamp="", lifecycle=life)


def served(
    result: ConsumerResult, journal: JournalReplay, states: Collection[str] = ("committed",)
) -> ConsumerResult:
    """Raise the offsets of a later release to those that transactions in these states hold."""
    return with_staged(result, journal, states) if isinstance(result, LaterResult) else result


def with_staged(
    result: ConsumerResult, journal: JournalReplay, states: Collection[str]
) -> ConsumerResult:
    """Raise the offsets of the groups to those that transactions in these states hold."""
    groups = {
        name: replace(
            group,
            offsets={topic: dict(held) for topic, held in group.offsets.items()},
            revisions=dict(group.revisions),
        )
        for name, group in result.groups.items()
    }
    for state in journal.transactions.values():
        for item in state.offsets if state.state in states and not state.expired else ():
            group = groups.get(item.group)
            if group is not None and group.epoch == item.registration_epoch:
                group.revisions.setdefault(item.topic, 0)
                held = group.offsets.setdefault(item.topic, {})
                held[item.partition] = max(item.offset, held.get(item.partition, 0))
    return replace(result, groups=groups)
