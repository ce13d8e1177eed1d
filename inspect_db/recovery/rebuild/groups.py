"""Plan the consumer groups of a rebuilt directory, and the records that bring them about.

``group_history`` gives the state that the kept records of ``__consumer_offsets`` leave, and the
salvage the offsets from which each group skips nothing. The rebuild appends the difference::

    the same offsets              nothing
    higher offsets                a snapshot with the next revision
    the registration is lost      a registration with the epoch of the group's snapshots
    lower offsets, or a conflict  a tombstone, a registration with a new epoch, and snapshots
    the group must not exist      a tombstone

A broker refuses to start if an offset goes back within one epoch.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from msgspec import structs

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats.consumer_offsets import keys
from cursus.formats.consumer_offsets import records as consumer_records
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.formats.metadata.journal import StagedOffset
from cursus.formats.record import Record
from cursus.formats.recovery.expectations import Expectations
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.formats.topic_pattern import is_pattern, topic_matches
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.consumer_state import GroupState
from cursus.replay.cross_checks import report_lost_commits
from cursus.replay.plan import Plan
from inspect_db.failure import Failure
from inspect_db.recovery.rebuild.definitions import Topics
from inspect_db.recovery.rebuild.group_history import read_group_history
from inspect_db.recovery.rebuild.logs import LogPlan
from inspect_db.salvage.consumers.unused_group import is_unused_default_group
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.reused_offsets import avoid_reused_offsets

_Offsets = Mapping[str, Mapping[int, int]]


@dataclass(frozen=True)
class GroupPlan:
    """A group of the new directory. ``repeats`` is the reason why it may get records again."""

    name: str
    topic: str
    partitions: int
    epoch: int
    offsets: dict[str, dict[int, int]]
    repeats: str | None


class Groups:
    """The ``planned`` groups by name, and the records to append to each internal partition.

    ``left_out`` describes the groups that cannot be kept. ``now`` is the time of new records.
    """

    def __init__(
        self,
        directory: DirectorySalvage,
        topics: Topics,
        logs: Mapping[PartitionKey, LogPlan],
        expected: Expectations,
        now: int,
    ) -> None:
        self._directory, self._topics, self._logs, self._now = directory, topics, logs, now
        self.history = read_group_history(directory, topics.internal.partitions)
        self.planned: dict[str, GroupPlan] = {}
        self.appended: dict[int, list[Record]] = defaultdict(list)
        self.left_out: list[str] = []
        consumers = self.history.consumers
        self._stored_epochs = consumers.highest_epochs
        self._used_epochs = self._collect_used_epochs()
        #: The groups that are not exactly as a broker has left them.
        self._changed = {
            it.detail["group"] for it in report_lost_commits(directory.plan.journal, consumers)
        }
        given = (SavedGroup(it.group, it.topic, {}, it.partitions or 0) for it in expected.groups)
        wanted = {it.group: it for it in (*given, *directory.list_groups_to_restore())}
        for name in sorted({*wanted, *self._stored_epochs}):
            if name in wanted and self._can_exist(wanted[name]):
                self._plan_group(self._fit_to_logs(wanted[name]))
            elif consumers.deleted.get(name, 0) < self._stored_epochs.get(name, 0):
                self._begin_epoch(keys.TOMBSTONE, name)

    def _collect_used_epochs(self) -> dict[str, int]:
        """Return the highest epoch that any file shows of each group, so that none is reused."""
        commits = self._directory.plan.journal.commits
        sources = (
            self._stored_epochs,
            {name: it.epoch for name, it in commits.items()},
            *(it.backup.plan.consumers.highest_epochs for it in self._directory.backup_comparisons),
        )
        return dict(sorted(pair for epochs in sources for pair in epochs.items()))  # the last wins

    def _can_exist(self, group: SavedGroup) -> bool:
        if self._topics.emptied & {group.topic, *group.offsets}:
            return False  # a truncation deletes the groups of its topic
        has_topic = is_pattern(group.topic) or group.topic in self._topics.by_name
        if not (has_topic or keys.is_default_group(group.group)):
            self.left_out.append(f"group {group.group}, because its topic {group.topic} is gone")
        return has_topic

    def _fit_to_logs(self, group: SavedGroup) -> SavedGroup:
        """Keep the offsets above 0 that count records of the new logs, and that skip none."""
        group = avoid_reused_offsets(self._directory, group)
        offsets: dict[str, dict[int, int]] = defaultdict(dict)
        reason = group.inexact_reason
        for (topic, partition), offset in sorted(_flatten(group.offsets).items()):
            log = self._logs.get((topic, partition))
            if log is None or not topic_matches(group.topic, topic):
                continue
            # The records of an unfinished commit, and all new ones, follow the end and any jump.
            end = max([log.salvaged_log.end, *(it.last + 1 for it in log.losses)])
            if topic in self._topics.renewed:
                offset = 0
                reason = reason or f'the files of "{topic}" may be from before a truncation'
            elif offset > end:
                offset = end
                reason = reason or f"it had committed an offset beyond the end of {topic}"
            if offset:
                offsets[topic][partition] = offset
        return structs.replace(group, offsets=dict(offsets), inexact_reason=reason)

    def _plan_group(self, wanted: SavedGroup) -> None:
        name, count = wanted.group, self._count_partitions(wanted)
        state = self._find_last_epoch(wanted, count)
        if state is None or not self._can_continue(state, wanted):
            if name in self.history.consumers.groups or state is not None:
                self._begin_epoch(keys.TOMBSTONE, name)
            epoch = self._begin_epoch(keys.REGISTRATION, name, wanted.topic, count)
            state = GroupState(name, wanted.topic, count, epoch)
        elif self.history.consumers.epochs.get(name) != state.epoch:
            self._append(keys.REGISTRATION, name, state.epoch, state.topic, partition_count=count)
        for topic, offsets in wanted.offsets.items():
            stored = state.offsets.get(topic, {})
            if not offsets.items() <= stored.items():
                items = tuple(keys.OffsetItem(*it) for it in (stored | offsets).items())
                revision = state.revisions.get(topic, 0) + 1
                self._append(
                    keys.SNAPSHOT, name, state.epoch, topic, revision=revision, offsets=items
                )
        self.planned[name] = GroupPlan(
            name,
            state.topic,
            state.partition_count,
            state.epoch,
            wanted.offsets,
            wanted.inexact_reason,
        )

    def _count_partitions(self, group: SavedGroup) -> int:
        """Return the number of partitions for a new registration."""
        topics = self._topics.by_name
        if not is_pattern(group.topic):
            return topics[group.topic].partitions
        matching = (it.partitions for it in topics.values() if topic_matches(group.topic, it.name))
        needed = (partition + 1 for _, partition in group.offsets_by_partition())
        return max([group.partitions or max(matching, default=1), *needed])

    def _find_last_epoch(self, group: SavedGroup, count: int) -> GroupState | None:
        """Return the state that the kept records give a group, even without its registration."""
        consumers, name = self.history.consumers, group.group
        epoch = self._stored_epochs.get(name, 0)
        if epoch == consumers.epochs.get(name, 0):
            return consumers.groups.get(name)
        return self.history.replay_without_registration(GroupState(name, group.topic, count, epoch))

    def _can_continue(self, state: GroupState, wanted: SavedGroup) -> bool:
        """Can snapshots alone take the group from this state to the wanted one?"""
        commits = self._directory.plan.journal.commits.get(state.name)
        has_lost_later_epoch = commits is not None and commits.epoch > state.epoch
        if has_lost_later_epoch or state.name in self.history.conflicting:
            return False
        offsets = _flatten(wanted.offsets)
        goes_back = any(it > offsets.get(key, 0) for key, it in _flatten(state.offsets).items())
        has_partitions = all(partition < state.partition_count for _, partition in offsets)
        return state.topic == wanted.topic and has_partitions and not goes_back

    def _begin_epoch(self, kind: str, name: str, topic: str = "", partitions: int = 0) -> int:
        """Append a registration or a tombstone with a new epoch, and return that."""
        if kind == keys.TOMBSTONE and (stored := self.history.consumers.groups.get(name)):
            topic = stored.topic
        epoch = self._used_epochs[name] = self._used_epochs.get(name, 0) + 1
        self._append(kind, name, epoch, topic, partition_count=partitions)
        return epoch

    def _append(
        self,
        kind: str,
        name: str,
        epoch: int,
        topic: str,
        *,
        partition_count: int = 0,
        revision: int = 0,
        offsets: tuple[keys.OffsetItem, ...] = (),
    ) -> None:
        if max(epoch, revision) > layout.MAX_OFFSET:
            raise Failure(
                f"the group {name} cannot be rebuilt, because it needs a new epoch or revision, "
                "and has the highest possible one. `inspect-db salvage` can still save the records"
            )
        record = ConsumerRecord(
            kind, name, epoch, topic, partition_count, revision, offsets, timestamp=self._now
        )
        try:
            payload = consumer_records.encode(record)
        except FormatError as error:
            raise Failure(f"the group {name} cannot be stored: {error.message}") from None
        partition = keys.partition_of(record.key(), self._topics.internal.partitions)
        self.appended[partition].append(Record(key=record.key().encode(), payload=payload))
        self._changed.add(name)

    def may_be_used(self, group: GroupPlan) -> bool:
        """Is it an application's group? Damage to its topic may hide that a default group is."""
        may_have_lost_commits = group.repeats is not None and self.history.keeps is not None
        is_unused = is_unused_default_group(self._directory.plan, group.name)
        return bool(group.offsets) or may_have_lost_commits or not is_unused

    def accounts_for(self, commit: StagedOffset, *, was_stored: bool) -> bool:
        """Can the journal keep this commit, without a startup check reporting it as lost?"""
        if was_stored and self.history.keeps is None and commit.group not in self._changed:
            return True
        if (group := self.planned.get(commit.group)) is None:
            return False
        offset = group.offsets.get(commit.topic, {}).get(commit.partition, 0)
        return commit.registration_epoch <= group.epoch and commit.offset <= offset

    def list_differences(self, plan: Plan) -> Iterator[str]:
        """Yield each way in which the groups of the written directory differ from the plan."""
        found = plan.consumers.groups
        for name in sorted(found.keys() ^ self.planned.keys()):
            yield f"the group {name} is {'left over' if name in found else 'missing'}"
        for name in sorted(found.keys() & self.planned.keys()):
            state, group = found[name], self.planned[name]
            registration = state.topic, state.partition_count, state.epoch
            if registration != (group.topic, group.partitions, group.epoch):
                yield f"{layout.INTERNAL_TOPIC} has another registration of the group {name}"
            if _flatten(state.offsets) != _flatten(group.offsets):
                yield f"the group {name} does not have its offsets"


def _flatten(offsets: _Offsets) -> dict[PartitionKey, int]:
    """Return the offsets above 0, by topic and partition."""
    return {
        (topic, partition): offset
        for topic, by_partition in offsets.items()
        for partition, offset in by_partition.items()
        if offset
    }
