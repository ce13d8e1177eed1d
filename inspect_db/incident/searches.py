"""Tell the operator where to look for lost data, before the recovery steps give it up."""

from collections.abc import Iterator, Sequence
from functools import cached_property

from cursus import layout
from cursus.replay.losses import find_first_restorable
from cursus.replay.plan import Plan
from cursus.replay.survey import rescued
from inspect_db.check import classification
from inspect_db.check.assessment import Impact
from inspect_db.check.steps import PlannedStep
from inspect_db.incident import (
    later_steps,
    lost_and_found,
    unproven_topics,
    way_out,
)
from inspect_db.incident.damage import Damage
from inspect_db.incident.group_offsets import GroupOffsets
from inspect_db.incident.way_out import CommandContext
from inspect_db.salvage.backups.backfill import may_another_backup_help
from inspect_db.salvage.backups.leftovers import Leftover


class Searches:
    """The places worth a look for one directory. ``plan_on_disk`` has no renames reverted."""

    def __init__(
        self, damage: Damage, offsets: GroupOffsets, context: CommandContext, plan_on_disk: Plan
    ) -> None:
        self._damage = damage
        self._offsets = offsets
        self._context = context
        self._plan_on_disk = plan_on_disk
        self._plan = damage.plan
        self._salvage = damage.salvage

    def ask_for_backups(self, rows: Sequence[Impact]) -> list[PlannedStep]:
        """Return the steps that could reduce the impact in ``rows`` with a backup."""
        return [
            *later_steps.ask_for_snapshots(self._plan),
            *self._suggest_first_backup(rows),
            *unproven_topics.ask_for_confirmation(self._unproven_topics, self._context),
            *self._suggest_another_backup(),
        ]

    @cached_property
    def _unproven_topics(self) -> dict[str, Leftover]:
        """The topics whose lost records a backup has, if the operator confirms that they fit."""
        losses = self._damage.losses.values()
        topics = {it.key[0] for it in losses if it.fill_refusals and it.count_destroyed()}
        return unproven_topics.find_leftovers(self._salvage, topics)

    def suggest_lost_and_found(self, rows: Sequence[Impact]) -> Iterator[PlannedStep]:
        """Yield the step for ``lost+found``, if whole segments are missing."""
        if self._context.is_backup or classification.find_live_archive(self._plan):
            return  # the broker's own directory may have every segment
        if any(item.code in rescued.CODES for item in self._plan_on_disk.findings):
            return  # the broker has seen the deletion
        rows = [
            row
            for row in rows
            if row.topic not in self._unproven_topics and not self._is_past_restoring(row)
        ]
        if lost_and_found.may_have_lost_records(self._damage, rows):
            yield lost_and_found.SEARCH

    def _is_past_restoring(self, row: Impact) -> bool:
        """Has retention passed all that this partition has lost? Then no file can go back."""
        partition = self._plan.partitions.get((row.topic or "", row.partition or 0))
        if partition is None or not self._damage.has_lost_only_start(partition.log.topic):
            return False
        return find_first_restorable(partition.log.removals) == partition.log.log_start

    def _suggest_first_backup(self, rows: Sequence[Impact]) -> Iterator[PlannedStep]:
        """Ask for a backup if the user has passed none, and it could reduce the impact."""
        damage = self._damage
        if live_archive := classification.find_live_archive(self._plan):
            yield PlannedStep("search", live_archive.action)
        elif rows and not self._context.fill_from:
            by_kind = damage.findings_by_kind
            findings = (*by_kind.get("missing", ()), *by_kind.get("damaged_bytes", ()))
            has_lost_commits = layout.INTERNAL_TOPIC in damage.name_suspects(findings)
            loss_rows = (row for row in rows if row.is_loss)
            if has_lost_commits or any(not damage.is_orphan(row.topic) for row in loss_rows):
                yield way_out.SUGGEST_BACKUP

    def _suggest_another_backup(self) -> Iterator[PlannedStep]:
        """Ask for another backup of the first log whose gaps the backups could not fill."""
        # No backup can fill offsets that have expired, or that the broker has given to new records.
        with_reused_offsets = {
            key for key, limit in self._salvage.consumers.positions.limits.items() if limit.proven
        }
        refusals = {
            key: [text for text in loss.fill_refusals if may_another_backup_help(text)]
            for key, loss in self._damage.losses.items()
            if (loss.count_destroyed() or loss.lost_after_end)
            and key not in with_reused_offsets
            and key[0] not in self._unproven_topics
        }
        refusals |= {log.key: log.fill_refusals for log in self._offsets.backfilled_logs}
        for (topic, partition), reasons in refusals.items():
            if reasons:
                step = PlannedStep("search", f"Look for another backup of {topic}/{partition}.")
                yield step.with_notes("after", f"The reason: {reasons[0]}.")
                return
