"""Decide whether to keep a damaged directory, or to *rebuild* it from its readable records.

In the current formats, a rebuild keeps all offsets and costs applications nothing, so it is the
answer to every loss, and ``cursus repair`` makes it. Other storage gets new offsets from
``inspect-db recover``, so it is kept if a broker starts and a rebuild brings back nothing more.

``plan`` is the result of the broker's startup check. An *orphan* is a topic directory that the
manifest does not declare.
"""

from functools import cached_property

from cursus.catalogue import Trait, codes_with
from cursus.catalogue.findings import Finding
from cursus.replay.checks.aggregate_starts import START_MISSING
from cursus.replay.later_start import erases_records
from cursus.replay.losses import select_damage
from cursus.replay.plan import Plan
from cursus.replay.suspects import (
    collect_names,
    find_involved_parts,
)
from inspect_db.check import classification
from inspect_db.check.foreign_journal import find_disowned_journal
from inspect_db.incident import (
    snapshot_repair,
)
from inspect_db.incident.damage import Damage
from inspect_db.incident.forecast import Forecast
from inspect_db.incident.group_offsets import GroupOffsets
from inspect_db.incident.way_out import CommandContext


class RebuildChoice:
    """The choice for one directory. Renames are reverted in ``damage``, not in ``plan_on_disk``."""

    def __init__(
        self,
        damage: Damage,
        offsets: GroupOffsets,
        forecast: Forecast,
        context: CommandContext,
        plan_on_disk: Plan,
        *,
        has_renames: bool,
    ) -> None:
        self._damage = damage
        self._offsets = offsets
        self._forecast = forecast
        self._context = context
        self._plan_on_disk = plan_on_disk
        self._has_renames = has_renames
        self._plan = damage.plan
        self._salvage = damage.salvage
        self._is_for_upstream = damage.plan.release.is_judged_by_writer

    def rebuilds(self) -> bool:
        """Do the steps build a new directory?"""
        return self._is_rebuild_needed() or self._does_rebuild_cure()

    def does_broker_refuse(self) -> bool:
        """Does a broker still refuse to start after the steps for single files?"""
        return any(item.effect == "refuses" for item in self._remaining_faults)

    def _does_rebuild_cure(self) -> bool:
        """Would a start leave a loss or an alarm behind, which a rebuild with its offsets ends?"""
        damage = self._damage
        if not self._salvage.keeps_offsets or classification.find_live_archive(self._plan):
            return False  # the broker's own directory may have all that a live archive lacks
        # A start cuts off a torn snapshot, and keeps the earlier ones, which a rebuild would doubt.
        faults = [it for it in self._remaining_faults if it.code != "snapshot_record_torn"]
        return bool(
            select_damage(faults)
            or self._forecast.may_lack_records()
            or self._are_groups_or_snapshots_damaged()
            or classification.is_manifest_outdated(damage.findings_by_kind)
            or any(it.hwm.continues_at for it in self._plan.partitions.values())
            or (self._has_renames and self._plan.in_use)  # the broker may still take those names
        )

    def _are_groups_or_snapshots_damaged(self) -> bool:
        return self._offsets.is_replay_behind() or snapshot_repair.has_damage(self._damage)

    @cached_property
    def _remaining_faults(self) -> list[Finding]:
        return [item for item in self._damage.faults if not self._is_repaired_in_place(item)]

    def _is_rebuild_needed(self) -> bool:
        """Is a new directory the only way to start, or does it bring back more than this one?"""
        damage = self._damage
        if self._plan.release.age == "older":
            return True  # this broker cannot read the format
        if any(map(erases_records, damage.faults)):
            return True  # a start would destroy what a salvage can still read
        if snapshot_repair.has_irreplaceable_damage(damage):
            return True
        if self._context.is_backup and select_damage(self._plan_on_disk.findings):
            return True  # a backup must stay as it is
        if any(loss.backup_records for loss in damage.losses.values()):
            return True  # backups or the journal have lost records, and no log is patched
        if self._salvage.scrub.repaired:
            return True  # backups replace corrupt records, perhaps those of consumer offsets
        if find_disowned_journal(self._plan.findings):
            return True  # a broker would believe it
        if self._salvage.staleness.skips:
            return True  # only a rebuild lowers an offset
        if self._do_backups_add_groups():
            return True
        if self._offsets.are_corrected_by_backups():
            return True
        if damage.orphan_topics and classification.is_manifest_outdated(damage.findings_by_kind):
            return True  # they are newer than the manifest, so a restore must bring them back
        if self.does_broker_refuse():
            return True
        if self._is_for_upstream and (
            self._offsets.does_recovery_lose_offsets() or damage.count_blocked_events()
        ):
            return False  # a start keeps these, so a recovery is the operator's decision
        if self.find_breaking_fault():
            return True
        if not damage.list_groups_ahead():
            return False
        # A group that is ahead of its log skips new records. A rebuild corrects that, but it costs
        # more if other groups then lose their offsets. So rebuild only if every group without exact
        # offsets still has an intact last commit to fall back on.
        positions = self._salvage.consumers.positions
        groups_in_doubt = [group for group in positions.groups if group.inexact_reason]
        return len(groups_in_doubt) == len(positions.rejected_commits)

    def find_breaking_fault(self) -> Finding | None:
        """Return a fault that makes consumers fail until the directory is recovered."""
        # A recovery cannot bring back the first events of an aggregate.
        codes = codes_with(Trait.BREAKS_CONSUMERS) - {START_MISSING}
        return next((item for item in self._remaining_faults if item.code in codes), None)

    def _do_backups_add_groups(self) -> bool:
        """Do backups have lost groups? Upstream's other groups must not lose their offsets."""
        if not (self._damage.is_offsets_topic_suspect and self._salvage.consumers.from_backups):
            return False
        groups = self._salvage.consumers.positions.groups
        return not (self._is_for_upstream and any(it.inexact_reason for it in groups))

    def _is_repaired_in_place(self, fault: Finding) -> bool:
        """Does the fault disappear when orphans and undeclared empty logs are removed?"""
        topics = collect_names(find_involved_parts([fault], self._plan))
        is_about_orphan = not topics.isdisjoint(self._damage.orphan_topics)
        return is_about_orphan or fault.path in self._damage.undeclared_logs
