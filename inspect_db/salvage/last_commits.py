"""Find fallback offsets for the consumer groups whose exact offsets are lost.

``directory`` calls this for the report of a salvage. Offsets never go back, so an earlier commit
redelivers records and skips none. That is only true within one *epoch* of a topic, which a
truncation or a deletion ends. Both also delete the groups of the topic. So a commit belongs to the
topic's present epoch in any of three cases.

First, no deletion of its group can be lost, or none of an older group of the same topic. Second, a
backup has the same log, and knows of no later epoch of the group. Third, the manifest or a log of
the topic was last written before the group's last record.

``positions.lives`` has a ``GroupEpoch`` for each group: its last registration, with the last
readable offsets. ``positions.withheld`` has the last commits that were rejected only because of a
limit or of a backup's later commit. A *limit* is the highest offset of a partition that skips no
record.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import structs

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.formats import timestamps
from cursus.formats.recovery.salvage_report import DatedPositions, SavedGroup
from cursus.formats.topic_pattern import group_reads
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from inspect_db.salvage import definitions
from inspect_db.salvage.comparison import Comparison
from inspect_db.salvage.from_copies import find_backup_offsets
from inspect_db.salvage.offset_limits import Limits, lower_offsets
from inspect_db.salvage.positions import GroupEpoch, Positions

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
    """Return the highest known offsets of the groups whose exact offsets are in doubt."""
    doubted = {item.group for item in positions.groups if item.doubt}
    if not doubted:
        return FallbackOffsets()
    from_backup = find_backup_offsets(plan, doubted, comparisons)
    safe = {item.group: item for item in (from_backup.groups if from_backup else ())}
    # The groups whose fallback comes from the directory's own last readable commit.
    readable = set()
    for group in positions.withheld:
        known = safe[group.group].offsets if group.group in safe else {}
        merged = {
            topic: _merge_highest(known.get(topic, {}), by_partition)
            for topic, by_partition in group.offsets.items()
        }
        # The union differs if the withheld commit is ahead of the backup in any partition.
        if known | merged != known:
            safe[group.group] = structs.replace(group, offsets=known | merged)
            readable.add(group.group)
    proof, used = _EpochProof(evidence, plan, positions.lives, comparisons), []
    unproven: dict[str, SavedGroup] = {}
    for state in (item for item in positions.lives if item.group.group in doubted):
        name, unproven_offsets = state.group.group, {}
        if proof.has_later_epoch(state):
            continue
        for topic, offsets in state.group.offsets.items():
            known = safe[name].offsets if name in safe else {}
            highest = _merge_highest(known.get(topic, {}), offsets)
            if not group_reads(state.group.topic, topic) or highest == known.get(topic, {}):
                continue
            if proof.is_in_present_epoch(state, topic):
                safe[name] = structs.replace(state.group, offsets={**known, topic: highest})
                used.append(state)
            else:
                unproven_offsets[topic] = highest
        if unproven_offsets:
            unproven[name] = structs.replace(state.group, offsets=unproven_offsets)
    groups, risky = _apply_limits(safe, unproven, positions.limits)
    if not groups:
        return FallbackOffsets(None, risky)
    day = _format_day(max(it.last_seen for it in used)) if used else _UNDATED
    dated = from_backup or DatedPositions(plan.log_dir, day, ())
    readable.update(item.group.group for item in used)
    names = tuple(item.group for item in groups if item.group in readable)
    return FallbackOffsets(structs.replace(dated, groups=groups, last_readable=names), risky)


def _apply_limits(
    safe: Mapping[str, SavedGroup], unproven: Mapping[str, SavedGroup], limits: Limits
) -> tuple[tuple[SavedGroup, ...], tuple[SavedGroup, ...]]:
    """Lower the safe offsets to every limit, and the unproven ones to the proven limits."""
    proven = {key: limit for key, limit in limits.items() if limit.proven}
    kept, risky = [], []
    for name in sorted({*safe, *unproven}):
        group = safe.get(name) or structs.replace(unproven[name], offsets={})
        lowered = lower_offsets(group, limits)
        more = unproven[name].offsets if name in unproven else {}
        highest = lower_offsets(structs.replace(group, offsets=group.offsets | more), proven)
        rest = {
            topic: by_partition
            for topic, by_partition in highest.offsets.items()
            if any(by_partition.values()) and by_partition != lowered.offsets.get(topic)
        }
        kept += [lowered] * any(lowered.offsets_by_partition().values())
        risky += [structs.replace(group, offsets=rest)] * bool(rest)
    return tuple(kept), tuple(risky)


def _merge_highest(known: Mapping[int, int], more: Mapping[int, int]) -> dict[int, int]:
    """Return the higher offset of each partition."""
    return {
        **known,
        **{
            partition: offset
            for partition, offset in more.items()
            if offset > known.get(partition, 0)
        },
    }


def _format_day(timestamp: int) -> str:
    return timestamps.canonical(timestamp)[:10] if timestamps.is_writable(timestamp) else _UNDATED


class _EpochProof:
    """Decides whether a group's last readable commit belongs to the present epoch of a topic."""

    def __init__(
        self,
        evidence: Evidence,
        plan: Plan,
        states: Sequence[GroupEpoch],
        comparisons: Sequence[Comparison],
    ) -> None:
        self._evidence, self._plan = evidence, plan
        self._backups = [
            it for it in comparisons if not definitions.doubt_about_offsets(it.copy.plan)
        ]
        #: For each topic, the earliest registration of a group that provably still exists.
        self._since: dict[str, int] = {}
        for state in states:
            if state.is_current and state.registered is not None:
                topic = state.group.topic
                self._since[topic] = min(state.registered, self._since.get(topic, state.registered))
        self._last_write = max(
            self._list_precise_times(self._list_log_paths(layout.INTERNAL_TOPIC)), default=0
        )

    def has_later_epoch(self, state: GroupEpoch) -> bool:
        """Does a backup of the same history have the deletion that the directory has lost?"""
        foreign = {"other", "diverged"}
        same = (it for it in self._backups if it.relation(layout.INTERNAL_TOPIC) not in foreign)
        return any(_shows_epoch_ended(comparison, state) for comparison in same)

    def is_in_present_epoch(self, state: GroupEpoch, topic: str) -> bool:
        """Is it certain that the topic was not truncated or created again after the commit?"""
        if state.is_current or self._since.get(topic, state.last_seen) < state.last_seen:
            return True
        return self._is_confirmed_by_backup(state, topic) or self._is_unchanged_since(
            state.last_seen, topic
        )

    def _is_confirmed_by_backup(self, state: GroupEpoch, topic: str) -> bool:
        same = (it for it in self._backups if topic in it.keys and it.relation(topic) == "same")
        return any(
            comparison.shares_records(topic) and not _shows_epoch_ended(comparison, state)
            for comparison in same
        )

    def _is_unchanged_since(self, timestamp: int, topic: str) -> bool:
        """Was the manifest or a log of the topic last written before ``timestamp``?

        A truncation or a creation writes the manifest, and begins new logs.
        """
        stale = any(item.code in codes_with(Trait.STALE_MANIFEST) for item in self._plan.findings)
        paths = [*self._list_log_paths(topic), *[layout.MANIFEST] * (not stale)]
        commit_ns = timestamp - timestamps.from_unix_ns(0)
        # Times that were set by hand, or come from another clock, can be before the commit itself.
        credible = self._last_write + _TICK_NS >= commit_ns
        return credible and any(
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


def _shows_epoch_ended(comparison: Comparison, state: GroupEpoch) -> bool:
    """Does the backup show that this epoch of the group has ended?"""
    backup_consumers, name = comparison.copy.plan.consumers, state.group.group
    return backup_consumers.highest_epochs.get(name, 0) > state.epoch or (
        backup_consumers.deleted.get(name, 0) >= state.epoch
    )
