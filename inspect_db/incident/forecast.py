"""Predict the *impact*: the records that are still lost or redelivered after the recovery steps.

The steps either keep the directory, or *rebuild* it from its readable records and from backups.
``plan`` is the result of the broker's startup check. An *orphan* is a topic directory that the
manifest does not declare.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property

from cursus.formats.recovery.incomplete_transactions import IncompleteTransaction
from cursus.formats.recovery.salvage_report import PassedRange
from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.check import classification
from inspect_db.check.assessment import Impact
from inspect_db.check.renames import Rename
from inspect_db.incident import (
    applications,
    impact,
)
from inspect_db.incident.damage import Damage
from inspect_db.incident.group_offsets import GroupOffsets
from inspect_db.incident.impact import GroupPosition
from inspect_db.incident.losses import UNKNOWN, Count, Loss
from inspect_db.salvage.consumers.unused_group import is_unused_default_group
from inspect_db.salvage.metadata import definitions
from inspect_db.salvage.reading.problems import predates_manifests


class Forecast:
    """The figures of one directory, whose ``renames`` are reverted in ``damage``."""

    def __init__(self, damage: Damage, offsets: GroupOffsets, renames: Sequence[Rename]) -> None:
        self._damage = damage
        self._offsets = offsets
        self._renames = renames
        self._plan = damage.plan
        self._salvage = damage.salvage
        self._evidence = damage.salvage.evidence
        self._partitions = damage.salvage.partitions_to_save

    def compute_impact(
        self, passed: Sequence[PassedRange], *, rebuilds: bool
    ) -> tuple[Impact, ...]:
        """Return all figures. Groups may have ``passed`` records while their files were renamed."""
        rows = tuple(self._list_rows(rebuilds=rebuilds))
        if passed:
            rows = impact.add_rows((*rows, *impact.make_passed_rows(self._plan, passed)))
        if self._salvage.staleness.affects_any_log:
            rows = tuple(impact.drop_upper_bounds(rows))
        return rows

    def may_lack_records(self) -> bool:
        """Has a declared log lost records, or may it have?"""
        has_loss = any(it.holes or it.lost_after_end for it in self.losses.values())
        return has_loss or any(self._list_uncountable_losses())

    def _list_rows(self, *, rebuilds: bool) -> Iterator[Impact]:
        """Yield the figures of all partitions, groups and aggregates after the recovery steps."""
        positions = (
            self._offsets.predict_if_recovered() if rebuilds else self._offsets.predict_if_kept()
        )
        losses = self._find_remaining_losses(rebuilds=rebuilds)
        renamed = dict(self._count_renamed_records())
        for (topic, number), count in renamed.items():
            if (topic, number) not in losses:
                yield from impact.make_row("recoverable", count, topic=topic, partition=number)
        # Stray copies of topics, such as ``orders.bak``, may have records that the result lacks.
        # The salvage has compared them with the rebuilt logs, and ``damage`` with the present ones.
        topic_copies = (
            self._salvage.topic_copies if rebuilds else self._damage.topic_copies.values()
        )
        for topic_copy in topic_copies:
            yield from impact.make_topic_copy_rows(topic_copy)
        for loss in losses.values():
            changed = self._damage.changed_without_copy[loss.key]
            yield from impact.make_partition_rows(
                loss, renamed.get(loss.key, Count()), rebuilds=rebuilds, changed=changed
            )
        yield from self._compute_group_impact(positions, losses, rebuilds=rebuilds)
        yield from self._count_missing_versions(losses)
        yield from self._list_uncountable_losses()

    @cached_property
    def losses(self) -> dict[PartitionKey, Loss]:
        """The counted losses, without the upper bounds that missing versions contradict."""
        losses = dict(self._damage.losses)
        # A snapshot is synced at once, so it can show events above a checkpoint that lagged.
        for key, versions in self.lost_versions.items():
            if versions and not losses[key].explains_missing_versions(versions):
                losses[key] = replace(losses[key], lost_after_end=UNKNOWN)
        return losses

    def _find_remaining_losses(self, *, rebuilds: bool) -> dict[PartitionKey, Loss]:
        """Return each partition's loss. ``lost_after_end`` holds the uncertain part."""
        losses = dict(self.losses)
        if not rebuilds:  # the steps move the orphans away
            for topic in self._damage.orphan_topics:
                for key, count in self.count_records_by_partition(topic).items():
                    losses[key] = Loss(key, lost_after_end=Count.at_most(count))
        if (
            classification.find_live_archive(self._plan)
            and "damaged_bytes" not in self._damage.findings_by_kind
        ):
            # The input is a tar file of a running broker, which may still have the absent records.
            # So report the certain losses as possible ones.
            for key, loss in self.losses.items():
                possibly_lost = Count.at_least(loss.count_destroyed().low) + loss.lost_after_end
                losses[key] = replace(loss, holes=[], markers=Count(), lost_after_end=possibly_lost)
        return losses

    def list_incomplete_transactions(self, *, rebuilds: bool) -> tuple[IncompleteTransaction, ...]:
        """List the transactions that lack records after the steps."""
        losses = self._find_remaining_losses(rebuilds=rebuilds)
        return self._salvage.list_incomplete_transactions(
            {
                key: "end" if loss.lost_after_end else "offsets"
                for key, loss in losses.items()
                if loss.lost_after_end or loss.holes
            },
            may_lack_others=any(self._list_uncountable_losses()),
        )

    def count_records_by_partition(self, topic: str) -> dict[PartitionKey, int]:
        """Count the records in each partition of a topic."""
        keys = (key for key in self._partitions if key[0] == topic)
        return {key: impact.count_unread(self._plan, key, start=0, loss=None) for key in keys}

    def _count_renamed_records(self) -> Iterator[tuple[PartitionKey, Count]]:
        """Yield the number of records that reverting the renames brings back."""
        if not self._renames:
            return
        prefixes = tuple(f"{item.original}/" for item in self._renames)
        for topic, number in self._partitions:
            partition = self._plan.partitions.get((topic, number))
            if partition is None:
                continue
            scans = [
                scan
                for scan in partition.log.segments
                if f"{scan.segment.path}/".startswith(prefixes)
            ]
            markers = sum(partition.markers.get(scan.segment.path, 0) for scan in scans)
            records = sum(scan.record_count for scan in scans) - markers
            is_damaged = any(scan.end == "damaged" for scan in scans)
            count = Count.at_least(records) if is_damaged else Count.exactly(records)
            yield (topic, number), count

    def _compute_group_impact(
        self,
        positions: Sequence[GroupPosition],
        losses: dict[PartitionKey, Loss],
        *,
        rebuilds: bool,
    ) -> Iterator[Impact]:
        plan, keys = self._plan, self._partitions
        for position in positions:
            if any(position.offsets.values()) or not is_unused_default_group(plan, position.name):
                yield from impact.make_group_rows(position, plan, keys, losses, rebuilds=rebuilds)
        may_lack_groups = (
            self._salvage.consumers.positions.missing_groups_reason
            if rebuilds
            else self._offsets.is_replay_behind()
        )
        # Nothing is known about a lost group, so it may reread everything.
        if may_lack_groups:
            total = sum(
                impact.count_unread(plan, key, start=0, loss=losses.get(key)) for key in keys
            )
            yield from impact.make_row("read_again", Count.at_most(total))

    def _count_missing_versions(self, losses: dict[PartitionKey, Loss]) -> Iterator[Impact]:
        """Yield the lost versions of each aggregate in the event-sourced topics."""
        for key, highest_versions in self.lost_versions.items():
            yield from impact.make_aggregate_rows(losses[key], highest_versions)

    @cached_property
    def lost_versions(self) -> applications.LostVersions:
        """The highest version that each aggregate has lost."""
        return applications.find_lost_versions(self._salvage, self._damage.losses)

    def _list_uncountable_losses(self) -> Iterator[Impact]:
        """Yield rows of unknown size, for topics or log ends that may be lost without a trace."""
        plan = self._plan
        may_lack_partitions = False
        declared_topics = definitions.read_declared_topics(self._evidence, plan)
        if declared_topics is None and not predates_manifests(plan):
            # Only the manifest shows which topics and partitions existed.
            backup_plans = [
                comparison.backup.plan for comparison in self._salvage.backup_comparisons
            ]
            absent_topics = list(
                impact.make_lost_manifest_rows(plan, self._partitions, backup_plans)
            )
            yield from absent_topics
            may_lack_partitions = bool(absent_topics or self._salvage.topics_without_settings)
        if self._salvage.staleness.affects_any_log or may_lack_partitions:
            yield from impact.make_row("possibly_missing", UNKNOWN)
            yield from impact.make_row("never_read", UNKNOWN)
            if any(topic.event_sourcing for topic in plan.manifest.by_name.values()):
                yield from impact.make_row("missing_versions", UNKNOWN)
