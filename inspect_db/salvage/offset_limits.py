"""Find the offsets that a group must not pass, because it may have read other records there.

A committed offset counts records of one history. If a topic's directory was put back from a backup,
the offset is still exact, but it can point into other records:

* The directory is from before a truncation, and the group has read the records after it.
* The broker has given the lost offsets to new records, and a later backup has the old ones.

The same happens if ``__consumer_offsets`` was put back from before a truncation.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec import structs

from cursus import layout
from cursus.formats.recovery.salvage_report import SavedGroup
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.plan import Plan
from inspect_db.salvage.comparison import Comparison


class Limit(NamedTuple):
    """A higher offset may skip records. Without ``proven``, the log may also be the right one."""

    offset: int
    reason: str
    proven: bool


Limits = Mapping[PartitionKey, Limit]


def find_limits(plan: Plan, named: Sequence[Comparison]) -> Limits:
    """The lowest limit of each partition that has one."""
    found = dict(_limit_epochs(plan, named))
    for each in named:
        for key, limit in _limit_histories(plan, each):
            found[key] = min(limit, found.get(key, limit))
    return found


def lower_offsets(group: SavedGroup, limits: Limits) -> SavedGroup:
    """The group with each offset at or below its limit."""
    offsets = {topic: dict(at) for topic, at in group.offsets.items()}
    for (topic, partition), offset in group.offsets_by_partition().items():
        if limit := limits.get((topic, partition)):
            offsets[topic][partition] = min(offset, limit.offset)
    return structs.replace(group, offsets=offsets)


def explain_excess(group: SavedGroup, limits: Limits) -> str | None:
    """The reason for the first limit that the group has passed, or ``None``."""
    offsets = group.offsets_by_partition().items()
    passed = (limits[key] for key, to in offsets if key in limits and to > limits[key].offset)
    return next((limit.reason for limit in passed), None)


def find_unsure_epochs(plan: Plan, named: Sequence[Comparison]) -> Iterator[str]:
    """The topics whose directory may be from before a truncation.

    Such a directory looks like one that has lost its lifecycle marker, unless a backup of the
    present epoch has the same records.
    """
    for topic in plan.topics.topics.values():
        if not (topic.directory and topic.definition and topic.state == "reset_pending"):
            continue
        if topic.definition.lifecycle_epoch not in _epochs_in_backups(topic.name, named):
            yield topic.name


def _epochs_in_backups(topic: str, named: Sequence[Comparison]) -> set[int]:
    """The lifecycle epochs under which backups have the records of a topic."""
    return {each.epochs(topic)[1] for each in named if each.shares_records(topic)}


def _limit_epochs(plan: Plan, named: Sequence[Comparison]) -> Iterator[tuple[PartitionKey, Limit]]:
    for topic in find_unsure_epochs(plan, named):
        reason = f'the directory of "{topic}" may be from an earlier epoch, before a truncation'
        limit = Limit(0, reason, proven=bool(_epochs_in_backups(topic, named)))
        yield from ((key, limit) for key in plan.partitions if key[0] == topic)


def _limit_histories(plan: Plan, each: Comparison) -> Iterator[tuple[PartitionKey, Limit]]:
    """A directory is put back as a whole, so one partition that differs limits all of its topic."""
    theirs, parted = each.copy.plan.partitions, _find_partings(plan, each)
    reasons = {
        topic: f"{each.copy.label} has other records of {topic}/{number} from offset {first} on"
        for (topic, number), first in sorted(parted.items(), reverse=True)
    }
    for key in (key for key in plan.partitions if key[0] in reasons):
        # Nothing shows whether the records after the end of the backup are old or new.
        end = theirs[key].log.log_end if key in theirs else 0
        yield key, Limit(parted.get(key, end), reasons[key[0]], proven=True)


def _find_partings(plan: Plan, each: Comparison) -> dict[PartitionKey, int]:
    """The first offsets that differ, where the groups may have read the records of the backup.

    A recovery, a restore of the whole directory and the deletion of a topic also give offsets to
    other records, but they do not keep the old commits.
    """
    commits = each.relation(layout.INTERNAL_TOPIC)
    if commits in {"other", "diverged"}:
        return {}
    theirs = each.copy.plan
    ended = _find_ended(theirs, plan)
    read: set[str] = set()
    still_read: set[str] = set()
    for name, group in theirs.consumers.groups.items():
        read.update({group.topic, *group.offsets})
        still_read.update(() if name in ended else {group.topic, *group.offsets})
    found: dict[PartitionKey, int] = {}
    for topic in sorted(each.keys.keys() - {layout.INTERNAL_TOPIC} - (read - still_read)):
        if each.relation(topic) != "other" or (commits == "same" and topic in still_read):
            keys = filter(plan.partitions.__contains__, each.keys[topic])
            found |= {key: first for key in keys if (first := each.parted_at(key)) is not None}
    return found


def _find_ended(earlier: Plan, later: Plan) -> set[str]:
    """The groups of ``earlier`` whose deletion ``later`` shows."""
    highest, deleted = later.consumers.highest_epochs, later.consumers.deleted
    return {
        name
        for name, group in earlier.consumers.groups.items()
        if highest.get(name, 0) > group.epoch or deleted.get(name, 0) >= group.epoch
    }


def find_skips(plan: Plan, named: Sequence[Comparison]) -> dict[PartitionKey, str]:
    """The logs in which a backup proves that a group skips records, each with a sentence.

    The directory has the commit with which the group had passed other records in the backup.
    """
    found: dict[PartitionKey, str] = {}
    for each in filter(lambda it: _continues_commits(plan, it), named):
        for (topic, partition), first in _find_partings(plan, each).items():
            for theirs in each.copy.plan.consumers.groups.values():
                ours = plan.consumers.groups.get(theirs.name)
                if ours is None or ours.epoch != theirs.epoch:
                    continue
                read, now = (it.offsets.get(topic, {}).get(partition, 0) for it in (theirs, ours))
                # A single record that differs at the end can also be damage in the backup.
                if first + 1 < read <= now:
                    found[topic, partition] = (
                        f"{topic}/{partition} has other records than {each.copy.label} from offset "
                        f'{first} on. Group "{ours.name}" had read those of the backup up to '
                        f"offset {read}, so it skips the new ones"
                    )
    return found


def find_ended_groups(plan: Plan, named: Sequence[Comparison]) -> dict[str, str]:
    """The groups that skip records because their deletion is lost, each with a sentence.

    A truncation deletes the groups of its topic. If ``__consumer_offsets`` is from before it and
    the topic is not, only a later backup shows that the offsets belong to other records.
    """
    found: dict[str, str] = {}
    for each in named:
        theirs = each.copy.plan.consumers
        for name in sorted(_find_ended(plan, each.copy.plan)):
            later = theirs.groups[name].offsets if name in theirs.groups else {}
            for topic, offsets in plan.consumers.groups[name].offsets.items():
                is_ahead = any(to > later.get(topic, {}).get(at, 0) for at, to in offsets.items())
                relations = map(each.relation, (layout.INTERNAL_TOPIC, topic))
                if is_ahead and set(relations) == {"same"} and each.shares_records(topic):
                    found[name] = (
                        f'{each.copy.label} shows that group "{name}" was deleted, as by a '
                        f'truncation of "{topic}", so its old offsets skip records'
                    )
    return found


def _continues_commits(plan: Plan, each: Comparison) -> bool:
    """A compaction since the backup may have removed the commits that differ."""
    logs = (it.log for key, it in plan.partitions.items() if key[0] == layout.INTERNAL_TOPIC)
    theirs = each.copy.evidence
    compacted = (scan.segment for log in logs for scan in log.segments if scan.segment.gaps_allowed)
    unchanged = all((it := theirs.get(ours.path)) and it.size == ours.size for ours in compacted)
    return unchanged and each.relation(layout.INTERNAL_TOPIC) == "same"
