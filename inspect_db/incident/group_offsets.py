"""Predict where each consumer group continues, if a damaged directory is kept or recovered.

Suppose that ``__consumer_offsets`` (the *offsets topic*) has lost its end. A broker would load
offset 80 for a group, although a backup shows a commit of 100. A new directory gets 100. If the
directory of an upstream broker is kept instead, its operator gets a command that *resets* the group
to 100, which spares it 20 redelivered records. ``rebuild_choice`` compares both cases.

A group's offsets can come from three sources:

* *Replayed* offsets are those that a broker would load from this directory.
* *Salvaged* offsets (``salvage.consumers``) also use the records after damage, and those that are
  *backfilled* from backups. They are exact, unless the group has an ``inexact_reason``.
* *Fallback* offsets serve the groups with a doubt. They are from an earlier commit, so they
  redeliver records but skip none.

No offset is exact if the directory mixes files from different times (``has_mixed_ages``).
"""

from collections.abc import Iterable
from dataclasses import replace
from functools import cached_property

from cursus import layout
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.incident.damage import Damage
from inspect_db.incident.impact import GroupPosition
from inspect_db.salvage.metadata import definitions
from inspect_db.salvage.metadata.later_release import is_left_out
from inspect_db.salvage.reading.log import Log
from inspect_db.salvage.reused_offsets import avoid_reused_offsets

OffsetsByGroup = dict[str, dict[PartitionKey, int]]


class GroupOffsets:
    """The consumer offsets of one damaged directory. Each result is computed when it is needed."""

    def __init__(self, damage: Damage, *, has_backups: bool) -> None:
        self._damage = damage
        self._salvage = damage.salvage
        self._plan = damage.plan
        self._has_backups = has_backups

    def predict_if_recovered(self) -> list[GroupPosition]:
        """Return where each group continues after a recovery into a new directory."""
        salvage = self._salvage
        positions = {
            it.group: self._predict_recovered(it) for it in salvage.consumers.positions.groups
        }
        for group in salvage.list_groups_to_restore() if salvage.keeps_offsets else ():
            if (lowered := avoid_reused_offsets(salvage, group)).offsets != group.offsets:
                positions[group.group] = GroupPosition.from_saved(lowered, exact=False)
        return list(positions.values())

    def _predict_recovered(self, group: SavedGroup) -> GroupPosition:
        if is_left_out(group.topic):
            return GroupPosition(group.group, group.topic, offsets={}, exact=False)
        is_exact = not (group.inexact_reason or self._salvage.staleness.has_mixed_ages)
        fallback = self._fallback_positions.get(group.group)
        return fallback or GroupPosition.from_saved(group, exact=is_exact)

    def does_recovery_lose_offsets(self) -> bool:
        """May a group continue earlier after a recovery than in this directory?"""
        inexact = (it.name for it in self.predict_if_recovered() if not it.exact)
        return any(any(self._replayed_offsets.get(name, {}).values()) for name in inexact)

    def predict_if_kept(self) -> list[GroupPosition]:
        """Return where each group continues in this directory, after the ``offset_resets``."""
        positions = dict(self.replayed_positions)
        if self.is_replay_behind():
            for group in self._salvage.consumers.positions.groups:
                # A group that the broker does not load begins again.
                from_start = GroupPosition(group.group, group.topic, offsets={}, exact=False)
                positions.setdefault(group.group, from_start)
        for name, offsets in self.offset_resets.items():
            if old := positions.get(name):
                positions[name] = replace(old, offsets={**old.offsets, **offsets}, exact=False)
            else:
                topic, _ = next(iter(offsets))
                positions[name] = GroupPosition(name, topic, offsets, exact=False)
        return list(positions.values())

    def is_replay_behind(self) -> bool:
        """May a broker start without the last commit of some group?"""
        may_lack_commits = self._damage.is_offsets_topic_suspect or self._backup_has_later_commits
        return may_lack_commits and self._backfilled_offsets != self._replayed_offsets

    def are_corrected_by_backups(self) -> bool:
        """Do backups give exact offsets for all groups, which differ from the replayed ones?"""
        backfilled = self._backfilled_offsets
        return backfilled is not None and backfilled != self._replayed_offsets

    @cached_property
    def replayed_positions(self) -> dict[str, GroupPosition]:
        """The groups as a broker would start with them."""
        # The replayed offsets are exact, unless commits may be missing. In that case, a group is
        # exact only if the salvage has reached the same offsets.
        exact_offsets = self._replayed_offsets
        if self.is_replay_behind():
            exact_offsets = _index_offsets(
                it for it in self._salvage.consumers.positions.groups if not it.inexact_reason
            )
        positions = {}
        for group in definitions.list_replayed_groups(self._plan):
            is_confirmed = exact_offsets.get(group.group) == group.offsets_by_partition()
            is_exact = is_confirmed and not self._salvage.staleness.has_mixed_ages
            positions[group.group] = GroupPosition.from_saved(group, exact=is_exact)
        return positions

    @cached_property
    def offset_resets(self) -> OffsetsByGroup:
        """The offsets to commit if the directory is kept: proven, and above the replayed ones."""
        if not self.is_replay_behind():
            return {}
        resets: OffsetsByGroup = {}
        for name, offsets in self._proven_offsets.items():
            if name not in self.replayed_positions and len({topic for topic, _ in offsets}) > 1:
                continue  # it would need a new registration, but its topic pattern is unknown
            # Move a group that had read beyond a log to its end, as a recovery would. That is
            # unsafe while a broker runs, because the last records may be new and unread.
            recovered = {} if self._plan.in_use else self._recovered_offsets.get(name, {})
            targets = offsets | self._plan.log_ends_before(recovered)
            for key, offset in targets.items():
                if self._get_replayed_offset(name, key) < offset <= self._get_served_log_end(key):
                    resets.setdefault(name, {})[key] = offset
        return resets

    def count_spared_records(self) -> int:
        """Return an upper bound of the redeliveries that the ``offset_resets`` avoid."""
        return sum(
            offset - self._get_replayed_offset(name, key)
            for name, offsets in self.offset_resets.items()
            for key, offset in offsets.items()
        )

    def find_short_topics(self) -> list[str]:
        """Return the topics in which a reset is risky, because a log ends before a known commit.

        A broker may have given the lost offsets to new records, which the reset would skip.
        """
        all_offsets = (*self._proven_offsets.values(), *self._replayed_offsets.values())
        short_topics = self._salvage.consumers.find_topics_ending_before(all_offsets)
        reset_topics = {topic for offsets in self.offset_resets.values() for topic, _ in offsets}
        return [topic for topic in short_topics if topic in reset_topics]

    @cached_property
    def backfilled_logs(self) -> list[Log]:
        """The logs of the offsets topic, if it has a loss that backups may fill."""
        if not (self._has_backups and self._damage.is_offsets_topic_suspect):
            return []
        keys = (key for key in self._plan.partitions if key[0] == layout.INTERNAL_TOPIC)
        return [self._salvage.read_log(key) for key in keys]

    def _get_replayed_offset(self, group: str, key: PartitionKey) -> int:
        return self._replayed_offsets.get(group, {}).get(key, 0)

    def _get_served_log_end(self, key: PartitionKey) -> int:
        topic, _ = key
        if key not in self._plan.partitions or topic in self._damage.orphan_topics:
            return 0
        return self._plan.partitions[key].first_new_offset

    @cached_property
    def _replayed_offsets(self) -> OffsetsByGroup:
        return _index_offsets(definitions.list_replayed_groups(self._plan))

    @cached_property
    def _fallback_positions(self) -> dict[str, GroupPosition]:
        fallback = self._salvage.consumers.fallback_offsets.safe
        groups = fallback.groups if fallback else ()
        return {group.group: GroupPosition.from_saved(group, exact=False) for group in groups}

    @cached_property
    def _backup_has_later_commits(self) -> bool:
        return bool(self._salvage.backup_comparisons) and any(
            offset > self._get_replayed_offset(name, key)
            for name, position in self._fallback_positions.items()
            for key, offset in position.offsets.items()
        )

    @cached_property
    def _backfilled_offsets(self) -> OffsetsByGroup | None:
        """The salvaged offsets, if records of backups make them all exact, or else ``None``."""
        if not any(log.filled_ranges for log in self.backfilled_logs):
            return None
        positions = self._salvage.consumers.positions
        if positions.missing_groups_reason or any(
            group.inexact_reason for group in positions.groups
        ):
            return None
        return _index_offsets(positions.groups)

    @cached_property
    def _recovered_offsets(self) -> OffsetsByGroup:
        """The fallback offsets, and the exact ones of the groups that a broker would not load."""
        exact_groups = (
            it for it in self._salvage.consumers.positions.groups if not it.inexact_reason
        )
        offsets = _index_offsets(
            it for it in exact_groups if it.group not in self.replayed_positions
        )
        return offsets | {name: dict(it.offsets) for name, it in self._fallback_positions.items()}

    @cached_property
    def _proven_offsets(self) -> OffsetsByGroup:
        """The highest offsets that a recovery would restore, or that the journal has."""
        proven = {name: dict(offsets) for name, offsets in self._recovered_offsets.items()}
        for name, commits in self._plan.journal.commits.items():
            # Use a transaction's offsets only if they belong to the group's current registration.
            if commits.are_valid_for(name, self._plan.consumers):
                offsets = proven.setdefault(name, {})
                for key, offset in commits.offsets.items():
                    if offset > offsets.get(key, 0):
                        offsets[key] = offset
        # If a log was rolled back and written again, its records above the limit are new. An old
        # commit above the limit would skip them.
        for key, limit in self._salvage.consumers.positions.limits.items():
            for offsets in proven.values():
                if key in offsets:
                    offsets[key] = min(offsets[key], limit.offset)
        return proven


def _index_offsets(groups: Iterable[SavedGroup]) -> OffsetsByGroup:
    return {group.group: group.offsets_by_partition() for group in groups}
