"""Say what a loss means for applications, in the steps of the verdict and of ``recover``.

Applications derive state from records: an *aggregate* from the events of one key, a table from the
last value of each key in a compacted topic, and a *projection*, which is a database of their own
with the offsets that it has read. A loss changes that state without any error.

Each sentence has only a few names, and they are not escaped.
"""

import heapq
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from cursus.console.display import shorten
from cursus.console.terminal import format_quantity
from cursus.formats.recovery.salvage_report import Report
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.finding_limits import format_names
from inspect_db.check import aggregate_gaps
from inspect_db.check.classification import locate_changed_records
from inspect_db.check.transaction_text import advise_on_incomplete
from inspect_db.incident.losses import Loss, count_loss
from inspect_db.salvage import DirectorySalvage

REBUILD_PROJECTIONS: Final = (
    "If an application stores its own offsets, first rebuild its state, or it may skip records."
)
REUSED_VERSIONS: Final = (
    "New events reuse those versions, so rebuild projections that store versions."
)
KEEP_LATER_EVENTS: Final = (
    "Each aggregate then ends at its first gap. To keep later events, first read "
    '"Keep the events after a lost one" in docs/salvage.md.'
)
_SHOWN: Final = 3
Losses = Mapping[PartitionKey, Loss]
#: The highest version that each aggregate has lost, by partition and key.
LostVersions = Mapping[PartitionKey, Mapping[bytes, int]]


class _Rollback(NamedTuple):
    topic: str
    key: bytes
    old_version: int
    new_version: int


def find_lost_versions(salvage: DirectorySalvage, keys: Collection[PartitionKey]) -> LostVersions:
    """Find the versions that any file shows, and that the logs of these partitions lack."""
    versions = {}
    changed = locate_changed_records(salvage.plan)  # their keys and versions prove nothing
    for result in aggregate_gaps.find_gaps(salvage.evidence, salvage.plan, changed) if keys else ():
        if (key := (result.topic, result.partition)) in keys:
            gaps = sorted(result.gaps, key=lambda gap: gap.last)
            # Zeroed bytes can overwrite the end of a key, which then looks like another aggregate.
            versions[key] = {gap.key: gap.last for gap in gaps if not gap.key.endswith(b"\0")}
    return versions


def list_notes(
    salvage: DirectorySalvage,
    losses: Losses,
    lost_versions: LostVersions,
    *,
    rebuilds: bool,
    may_lack_others: bool,
) -> Iterator[str]:
    """Yield the verdict's sentences. ``may_lack_others``: any log may have lost its end."""
    if rebuilds and salvage.keeps_offsets:
        changes_offsets = _has_reused_offsets(salvage)
    else:
        reuses_ends = may_lack_others or any(_has_lost_end(salvage, it) for it in losses.values())
        changes_offsets = reuses_ends or (rebuilds and _is_renumbered(salvage, losses))
    if changes_offsets:
        yield REBUILD_PROJECTIONS
    yield from _describe_aggregates(salvage, losses, lost_versions, rebuilds=rebuilds)
    if not rebuilds:
        yield from _describe_lost_first_events(salvage, losses)
    yield from _describe_compacted_topics(salvage, losses)
    yield from _describe_reused_offsets(salvage, losses, rebuilds=rebuilds)


def list_notes_from_report(
    salvage: DirectorySalvage, report: Report, salvage_dir: str
) -> Iterator[str]:
    """Yield the sentences for a recovery. Only damaged logs with such state are read again."""
    has_unsent = report.losses or any(
        it.gaps or it.markers or it.undecided for it in report.partitions
    )
    if _has_reused_offsets(salvage) if salvage.keeps_offsets else has_unsent:
        yield REBUILD_PROJECTIONS
    losses = {
        key: count_loss(salvage, key, commits={}, stale=key[0] in salvage.staleness.topics)
        for key in ((item.topic, item.partition) for item in report.losses)
        if _has_aggregates(salvage, key) or _is_compacted(salvage, key)
    }
    lost_versions = find_lost_versions(salvage, losses)
    yield from _describe_aggregates(salvage, losses, lost_versions, rebuilds=True)
    yield from _describe_compacted_topics(salvage, losses)
    keys = ((it.topic, it.partition) for it in report.losses)
    yield from _describe_reused_offsets(salvage, keys, rebuilds=True)
    yield from advise_on_incomplete(report.incomplete_transactions, salvage_dir)


def _describe_reused_offsets(
    salvage: DirectorySalvage, keys: Iterable[PartitionKey], *, rebuilds: bool
) -> Iterator[str]:
    """Name the groups that are past a place where new records have replaced lost ones."""
    offset = "offset" if salvage.keeps_offsets else "old offset"
    consequence = "it has skipped as many new ones, and must not process the lost ones again"
    if rebuilds and salvage.keeps_offsets:
        consequence = "it had skipped new ones, so the repair sends it back to that offset"
    for key in keys:
        if (start := salvage.commit_history.find_reused_offset(key)) is None:
            continue
        groups = salvage.consumers.positions.groups
        if names := [it.group for it in groups if it.offsets_by_partition().get(key, 0) > start]:
            yield (
                f"New records have taken the lost offsets of {shorten(key[0])}/{key[1]}, from "
                f"{offset} {start} on. If {format_names(names)} had already read the lost records, "
                f"{consequence}."
            )


def _has_reused_offsets(salvage: DirectorySalvage) -> bool:
    """Has a broker already given the offsets of lost records to new ones?"""
    limits = salvage.consumers.positions.limits.values()
    return bool(salvage.staleness.skips) or any(it.proven for it in limits)


def _has_lost_end(salvage: DirectorySalvage, loss: Loss) -> bool:
    """May new records get offsets that earlier records have had?"""
    partition = salvage.plan.partitions.get(loss.key)
    end = partition.log.log_end if partition else 0
    return bool(loss.lost_after_end or loss.count_hole_offsets(end))


def _is_renumbered(salvage: DirectorySalvage, losses: Losses) -> bool:
    """Has any log an offset whose record a recovery does not send?"""
    for key in salvage.partitions_to_save:
        if loss := losses.get(key):
            if loss.blocked_events or loss.salvaged_records != loss.end:
                return True
        elif (item := salvage.plan.partitions.get(key)) and (
            item.transactions.has_records or item.log.record_count != item.log.log_end
        ):
            return True
    return False


def _has_aggregates(salvage: DirectorySalvage, key: PartitionKey) -> bool:
    partition = salvage.plan.partitions.get(key)
    topic = salvage.settings_of_topics.get(key[0]) or (partition and partition.aggregates)
    return bool(topic and topic.event_sourcing) and salvage.plan.release.age != "older"


def _is_compacted(salvage: DirectorySalvage, key: PartitionKey) -> bool:
    topic = salvage.settings_of_topics.get(key[0])
    return topic is not None and "compact" in topic.policy.cleanup_policy


def _describe_aggregates(
    salvage: DirectorySalvage, losses: Losses, lost_versions: LostVersions, *, rebuilds: bool
) -> Iterator[str]:
    """Name the aggregates that go back furthest, and count the others."""
    yield from _describe_overtaken_aggregates(losses)
    rollbacks: list[_Rollback] = []
    uncertain_topics = set()
    for key, loss in losses.items():
        if _has_aggregates(salvage, key):
            lost = lost_versions.get(key, {})
            rollbacks += _find_rollbacks(loss, lost, rebuilds=rebuilds)
            # The last event of an aggregate can be lost without a trace.
            explained = sum(loss.count_missing_versions(lost).values())
            if loss.lost_after_end or explained < (loss.count_destroyed().high or 0):
                uncertain_topics.add(key[0])
    for item in heapq.nsmallest(
        _SHOWN, rollbacks, key=lambda it: (it.new_version - it.old_version, it)
    ):
        yield (
            f'The aggregate "{shorten(os.fsdecode(item.key))}" of "{shorten(item.topic)}" '
            f"goes back from version {item.old_version} to {item.new_version}."
        )
    if (more := len(rollbacks) - _SHOWN) > 0:
        yield (
            f"The same happens to {format_quantity(more, 'more aggregate')}: "
            "`inspect-db verdict --all` lists those that lack versions in the old directory."
        )
    if uncertain_topics:
        yield (
            f"{'Other aggregates' if rollbacks else 'Aggregates'} of "
            f"{format_names(sorted(uncertain_topics))} may go back to an earlier version."
        )
    if rollbacks or uncertain_topics:
        yield REUSED_VERSIONS


def _describe_overtaken_aggregates(losses: Losses) -> Iterator[str]:
    """Name the aggregates that have continued without their lost events."""
    names_by_topic: dict[str, list[str]] = {}
    for (topic, _), loss in losses.items():
        if loss.overtaken_aggregates:
            names_by_topic.setdefault(topic, []).extend(loss.overtaken_aggregates)
    for topic, names in sorted(names_by_topic.items()):
        yield (
            f'New events of {format_names(sorted(names))} in "{shorten(topic)}" have taken the '
            "versions of lost events, so those cannot be put back. The state of these "
            "aggregates lacks the lost events until the application appends them again."
        )


def _find_rollbacks(
    loss: Loss, lost_versions: Mapping[bytes, int], *, rebuilds: bool
) -> Iterator[_Rollback]:
    for key in {*loss.versions, *lost_versions}:
        _, highest_readable = loss.versions.get(key, (0, 0))
        old_version = max(highest_readable, lost_versions.get(key, 0))
        new_version = loss.restored_versions.get(key, 0) if rebuilds else highest_readable
        if new_version < old_version:
            yield _Rollback(loss.key[0], key, old_version, new_version)


def _describe_lost_first_events(salvage: DirectorySalvage, losses: Losses) -> Iterator[str]:
    """Name the aggregates that a kept log serves from a version above 1."""
    names_by_topic: dict[str, list[str]] = {}
    for (topic, _), loss in losses.items():
        if _has_aggregates(salvage, loss.key):
            for key in loss.versions:
                if not loss.restored_versions.get(key):
                    names_by_topic.setdefault(topic, []).append(os.fsdecode(key))
    for topic, names in sorted(names_by_topic.items()):
        yield (
            f"The first events of the {'aggregate' if len(names) == 1 else 'aggregates'} "
            f'{format_names(sorted(names))} of "{shorten(topic)}" are lost.'
        )


def _describe_compacted_topics(salvage: DirectorySalvage, losses: Losses) -> Iterator[str]:
    """Name only the topics, because the keys of lost records are unknown."""
    topics = {
        key[0]
        for key, loss in losses.items()
        if _is_compacted(salvage, key) and (loss.holes or loss.lost_after_end)
    }
    topics.update(item.topic for item in salvage.scrub.lost_keys if not item.restored)
    if topics:
        yield (
            f"Keys of the compacted {'topic' if len(topics) == 1 else 'topics'} "
            f"{format_names(sorted(topics))} may have an older value again, or none. "
            "Send their current values again."
        )
