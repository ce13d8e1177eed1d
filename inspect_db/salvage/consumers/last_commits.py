"""Find fallback offsets for the consumer groups whose exact offsets are lost.

If a group's last commit, say 120, is lost, it can resume at an earlier one, say 100. That
redelivers 20 records and skips none. But if the topic was truncated or created again in between, it
has begun a new *epoch* at offset 0, and resuming at 100 skips 100 new records.

Both events also delete the topic's groups. So an earlier commit is *safe* in any of these cases:

* The readable records prove that the group was not deleted since, or that another group of the
  topic, registered before the commit, still exists.
* A backup has the same log, and shows no deletion of the group.
* The manifest or a log of the topic was last modified before the group's last record was written.

Any other commit is *unproven*, and the operator decides whether to use it.

Groups have epochs of their own: a ``GroupEpoch`` lasts from one registration of a group to its
growth or deletion.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import structs

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.formats import timestamps
from cursus.formats.recovery.salvage_report import DatedPositions, SavedGroup
from cursus.formats.topic_pattern import is_subscribed_to
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from inspect_db.salvage.backups.comparison import Comparison
from inspect_db.salvage.backups.from_copies import find_backup_offsets
from inspect_db.salvage.backups.offset_limits import Limits, lower_offsets
from inspect_db.salvage.consumers.positions import GroupEpoch, Positions
from inspect_db.salvage.metadata import definitions

_UNDATED: Final = "undated"
_SECOND_NS: Final = 1_000_000_000
#: The clock that stamps files is up to one tick of the kernel behind.
_TICK_NS: Final = 20_000_000


class FallbackOffsets(NamedTuple):
    """Fallback offsets. ``safe`` skips no record; ``unproven`` may be from an earlier epoch."""

    safe: DatedPositions | None = None
    unproven: tuple[SavedGroup, ...] = ()


def find_fallback_offsets(
    evidence: Evidence, plan: Plan, positions: Positions, comparisons: Sequence[Comparison]
) -> FallbackOffsets:
    """Return the highest known offsets of the groups whose exact offsets are in doubt.

    The result starts with a backup's offsets, which the directory's own readable commits then
    raise. ``evidence`` reads the directory's files, and ``plan`` holds what the broker's startup
    check has found in them.

    ``positions`` has what could be read from the damaged ``__consumer_offsets``: the groups, each
    with an ``inexact_reason`` if its offsets may not be the latest, and the last readable epoch of
    each group.
    """
    doubted = {item.group for item in positions.groups if item.inexact_reason}
    if not doubted:
        return FallbackOffsets()
    from_backup = find_backup_offsets(plan, doubted, comparisons)
    safe = {item.group: item for item in (from_backup.groups if from_backup else ())}
    groups_with_own_commit = _add_rejected_commits(safe, positions.rejected_commits)
    proof = _EpochProof(evidence, plan, positions.last_epochs, comparisons)
    candidates = [
        group_epoch for group_epoch in positions.last_epochs if group_epoch.group.group in doubted
    ]
    proven_epochs, unproven = _add_last_readable_commits(safe, candidates, proof)
    groups_with_own_commit.update(group_epoch.group.group for group_epoch in proven_epochs)

    safe_groups, unproven_groups = _apply_limits(safe, unproven, positions.limits)
    if not safe_groups:
        return FallbackOffsets(unproven=unproven_groups)
    # Label the result for the operator: with the backup and its date if one was used, and otherwise
    # with this directory. ``last_readable`` names the groups that use a commit of this directory.
    day = _format_day(max(it.last_seen for it in proven_epochs)) if proven_epochs else _UNDATED
    origin = from_backup or DatedPositions(plan.log_dir, day, groups=())
    names = tuple(item.group for item in safe_groups if item.group in groups_with_own_commit)
    return FallbackOffsets(
        safe=structs.replace(origin, groups=safe_groups, last_readable=names),
        unproven=unproven_groups,
    )


def _add_rejected_commits(safe: dict[str, SavedGroup], commits: Iterable[SavedGroup]) -> set[str]:
    """Raise ``safe`` to the commits that are intact, but were rejected as not exact.

    Such a commit is older than one in a backup, or so high that :func:`_apply_limits` will lower
    it. Returns the names of the groups whose offsets have risen.
    """
    raised_groups = set()
    for group in commits:
        old_offsets = safe[group.group].offsets if group.group in safe else {}
        new_offsets = dict(old_offsets)
        for topic, offsets in group.offsets.items():
            new_offsets[topic] = _merge_highest(old_offsets.get(topic, {}), offsets)
        if new_offsets != old_offsets:
            safe[group.group] = structs.replace(group, offsets=new_offsets)
            raised_groups.add(group.group)
    return raised_groups


def _add_last_readable_commits(
    safe: dict[str, SavedGroup], group_epochs: Iterable[GroupEpoch], proof: _EpochProof
) -> tuple[list[GroupEpoch], dict[str, SavedGroup]]:
    """Raise ``safe`` to the last readable commits that belong to their topic's present epoch.

    Returns the group epochs that were used, and the unproven offsets by group name.
    """
    proven_epochs = []
    unproven = {}
    for group_epoch in group_epochs:
        if proof.has_later_epoch(group_epoch):
            continue
        name = group_epoch.group.group
        unproven_offsets = {}
        for topic, offsets in group_epoch.group.offsets.items():
            safe_offsets = safe[name].offsets if name in safe else {}
            highest = _merge_highest(safe_offsets.get(topic, {}), offsets)
            is_higher = highest != safe_offsets.get(topic, {})
            if not (is_higher and is_subscribed_to(group_epoch.group.topic, topic)):
                continue
            if proof.is_in_present_epoch(group_epoch, topic):
                safe[name] = structs.replace(
                    group_epoch.group, offsets={**safe_offsets, topic: highest}
                )
                proven_epochs.append(group_epoch)
            else:
                unproven_offsets[topic] = highest
        if unproven_offsets:
            unproven[name] = structs.replace(group_epoch.group, offsets=unproven_offsets)
    return proven_epochs, unproven


def _apply_limits(
    safe: Mapping[str, SavedGroup], unproven: Mapping[str, SavedGroup], limits: Limits
) -> tuple[tuple[SavedGroup, ...], tuple[SavedGroup, ...]]:
    """Return the safe and the unproven groups, lowered to the limits of their partitions.

    Above its *limit*, a partition may have reused offsets for new records. Safe offsets obey every
    limit, and unproven ones only those that a backup proves. A topic's unproven offsets are listed
    only if they then differ from its safe ones.
    """
    proven_limits = {key: limit for key, limit in limits.items() if limit.proven}
    safe_groups, unproven_groups = [], []
    for name in sorted({*safe, *unproven}):
        group = safe.get(name) or structs.replace(unproven[name], offsets={})
        lowered = lower_offsets(group, limits)
        unproven_offsets = unproven[name].offsets if name in unproven else {}
        highest = lower_offsets(
            structs.replace(group, offsets=group.offsets | unproven_offsets), proven_limits
        )
        beyond_safe = {
            topic: by_partition
            for topic, by_partition in highest.offsets.items()
            if any(by_partition.values()) and by_partition != lowered.offsets.get(topic)
        }
        if any(lowered.offsets_by_partition().values()):
            safe_groups.append(lowered)
        if beyond_safe:
            unproven_groups.append(structs.replace(group, offsets=beyond_safe))
    return tuple(safe_groups), tuple(unproven_groups)


def _merge_highest(first: Mapping[int, int], second: Mapping[int, int]) -> dict[int, int]:
    """Return the higher offset of each partition."""
    highest = dict(first)
    for partition, offset in second.items():
        if offset > first.get(partition, 0):
            highest[partition] = offset
    return highest


def _format_day(timestamp: int) -> str:
    return (
        timestamps.format_rfc3339(timestamp)[:10] if timestamps.is_writable(timestamp) else _UNDATED
    )


class _EpochProof:
    """Decides whether a group's last readable commit belongs to the present epoch of a topic."""

    def __init__(
        self,
        evidence: Evidence,
        plan: Plan,
        group_epochs: Sequence[GroupEpoch],
        comparisons: Sequence[Comparison],
    ) -> None:
        self._evidence, self._plan = evidence, plan
        self._backups = [
            it for it in comparisons if not definitions.find_doubt_about_offsets(it.backup.plan)
        ]
        #: For each topic, the earliest registration of a group that provably still exists.
        self._oldest_registration: dict[str, int] = {}
        for group_epoch in group_epochs:
            if group_epoch.is_current and group_epoch.registered is not None:
                topic = group_epoch.group.topic
                self._oldest_registration[topic] = min(
                    group_epoch.registered,
                    self._oldest_registration.get(topic, group_epoch.registered),
                )
        self._offsets_topic_mtime_ns = max(
            self._list_precise_times(self._list_log_paths(layout.INTERNAL_TOPIC)), default=0
        )

    def has_later_epoch(self, group_epoch: GroupEpoch) -> bool:
        """Does a backup of the same history have the deletion that the directory has lost?"""
        # These relations mean that the backup has other records at the same offsets.
        foreign = {"other", "diverged"}
        matching_backups = (
            it for it in self._backups if it.find_relation(layout.INTERNAL_TOPIC) not in foreign
        )
        return any(_shows_epoch_ended(comparison, group_epoch) for comparison in matching_backups)

    def is_in_present_epoch(self, group_epoch: GroupEpoch, topic: str) -> bool:
        """Is it certain that the topic was not truncated or created again after the commit?

        ``last_seen`` is the time of the group's last readable record. ``is_current`` means that the
        group provably was not deleted since.
        """
        last_seen = group_epoch.last_seen
        has_older_live_group = self._oldest_registration.get(topic, last_seen) < last_seen
        return (
            group_epoch.is_current
            or has_older_live_group
            or self._is_confirmed_by_backup(group_epoch, topic)
            or self._is_unchanged_since(last_seen, topic)
        )

    def _is_confirmed_by_backup(self, group_epoch: GroupEpoch, topic: str) -> bool:
        matching_backups = (
            it
            for it in self._backups
            if topic in it.backup_partitions and it.find_relation(topic) == "same"
        )
        return any(
            comparison.shares_records(topic) and not _shows_epoch_ended(comparison, group_epoch)
            for comparison in matching_backups
        )

    def _is_unchanged_since(self, timestamp: int, topic: str) -> bool:
        """Was the manifest or a log of the topic last written before ``timestamp``?

        A truncation or a creation writes the manifest, and begins new logs.
        """
        is_manifest_stale = any(
            item.code in codes_with(Trait.STALE_MANIFEST) for item in self._plan.findings
        )
        paths = list(self._list_log_paths(topic))
        if not is_manifest_stale:
            paths.append(layout.MANIFEST)
        commit_ns = timestamp - timestamps.from_unix_ns(0)
        # Times that were set by hand, or come from another clock, can be before the commit itself.
        are_times_credible = self._offsets_topic_mtime_ns + _TICK_NS >= commit_ns
        return are_times_credible and any(
            time + _TICK_NS < commit_ns for time in self._list_precise_times(paths)
        )

    def _list_log_paths(self, topic: str) -> Iterator[str]:
        logs = (item.log for key, item in self._plan.partitions.items() if key[0] == topic)
        return (scan.segment.path for log in logs for scan in log.segments)

    def _list_precise_times(self, paths: Iterable[str]) -> Iterator[int]:
        """Yield the modification times of those files that have them in fractions of a second.

        Whole seconds prove nothing, because archives round them, and zip has no time zone.
        """
        entries = filter(None, map(self._evidence.get, paths))
        return (entry.mtime_ns for entry in entries if entry.mtime_ns % _SECOND_NS)


def _shows_epoch_ended(comparison: Comparison, group_epoch: GroupEpoch) -> bool:
    """Does the backup show that the group may have been deleted after this epoch?"""
    backup_consumers, name = comparison.backup.plan.consumers, group_epoch.group.group
    latest = backup_consumers.highest_epochs.get(name, 0)
    has_registered_again = backup_consumers.lives.find_first_epoch(name, latest) > group_epoch.epoch
    return has_registered_again or backup_consumers.deleted.get(name, 0) >= group_epoch.epoch
