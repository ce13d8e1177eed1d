"""The settings, groups and positions that a salvage takes from copies. The newest copy wins."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cmp_to_key, partial
from typing import NamedTuple

from msgspec import structs

from cursus import layout
from cursus.evidence.checksums import has_changed
from cursus.formats.consumer_offsets.keys import DEFAULT_GROUP, TOMBSTONE
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.formats.recovery.salvage_report import DatedPositions, SavedGroup
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.journal_commits import epoch_of_commit
from cursus.replay.plan import Plan
from inspect_db.salvage import definitions
from inspect_db.salvage.comparison import Comparison
from inspect_db.salvage.copies import Copy


class Borrowed(NamedTuple):
    """The settings of a topic, and where they come from."""

    definition: TopicDefinition
    copy: Copy


def newer_definitions(
    plan: Plan,
    own: Mapping[str, TopicDefinition],
    named: Sequence[Comparison],
    staged: Iterable[PartitionKey] = (),
) -> Iterator[tuple[str, Borrowed]]:
    """The topics of the directory for which a copy has the only settings, or a higher revision.

    The journal has records of the partitions in ``staged``, so they count even without a file.
    """
    keys = sorted({*plan.partitions, *staged}) if named else ()
    counts = {topic: partition + 1 for topic, partition in keys}
    copies = [
        each
        for each in newest_first(named)
        if not has_changed(each.copy.plan.findings, layout.MANIFEST)
    ]
    for topic in sorted({*counts, *own} - {layout.INTERNAL_TOPIC}) if named else ():
        having = [each for each in copies if topic in each.copy.plan.manifest.by_name]
        if topic in own:
            same = [each.copy for each in having if _is_same_log(each, topic)]
            newer = [copy for copy in same if _revision(copy, topic) > own[topic].revision]
            best = max(newer, key=partial(_revision, topic=topic), default=None)
        else:
            best = _best_substitute(having, topic)
        if best is not None:
            theirs = best.plan.manifest.by_name[topic]
            count = max(theirs.partitions, counts.get(topic, 0))
            yield topic, Borrowed(replace(theirs, partitions=count), best)


def _best_substitute(having: Sequence[Comparison], topic: str) -> Copy | None:
    """The copy with the latest settings of a topic that has lost its own.

    ``having`` are the copies with this topic, the newest first. Even the settings of an earlier
    life are better than the defaults, which are open to all.
    """
    if not having:
        return None
    # The history comes before the times of the files, because ``cp -r`` resets them.
    best, *others = (it.copy for it in sorted(having, key=partial(_is_foreign, topic=topic)))
    for copy in others:
        is_higher = _revision(copy, topic) > _revision(best, topic)
        if is_higher and _is_same_log(Comparison(best.evidence, best.plan, copy), topic):
            best = copy
    return best


def _revision(copy: Copy, topic: str) -> int:
    return copy.plan.manifest.by_name[topic].revision


def _is_foreign(each: Comparison, topic: str) -> bool:
    """A recovery keeps the records of a topic, but it writes new records about the groups."""
    histories = {each.relation(topic), each.relation(layout.INTERNAL_TOPIC)}
    return bool(histories & {"other", "diverged", "truncated"})


def _is_same_log(each: Comparison, topic: str) -> bool:
    """May revisions be compared? They begin again after a recovery and after a deletion."""
    if each.relation(topic) != "same" or _is_foreign(each, topic):
        return False
    partitions = each.copy.plan.partitions
    has_records = any(partitions[key].log.record_count for key in each.keys.get(topic, ()))
    # An empty topic in an earlier state of the broker may have been deleted since.
    return has_records or not each.is_past


def unknown_groups(
    plan: Plan, own: Sequence[SavedGroup], topics: Collection[str], named: Sequence[Comparison]
) -> Iterator[tuple[Copy, SavedGroup]]:
    """The groups that read one of ``topics`` in a copy, unless a deletion is known."""
    seen = {DEFAULT_GROUP, *(item.group for item in own)}
    # A tombstone after damage is not replayed.
    readable = (row.decoded for row in plan.consumers.others if row.decoded is not None)
    deleted = {
        it.group: it.epoch for it in readable if it.type == TOMBSTONE
    } | plan.consumers.deleted
    for each in newest_first(named):
        theirs = each.copy.plan.consumers
        for group in definitions.replayed_groups(each.copy.plan):
            alive = theirs.groups[group.group].epoch > deleted.get(group.group, 0)
            reads = any(topic_matches(group.topic, topic) for topic in topics)
            if group.group not in seen and alive and reads:
                yield each.copy, group
        seen.update(theirs.groups, theirs.deleted)


def dated_positions(
    plan: Plan, doubted: Collection[str], named: Sequence[Comparison]
) -> DatedPositions | None:
    """The versioned offsets in the same logs, for the groups in ``doubted``."""
    epochs = plan.consumers.highest_epochs
    for each in newest_first(named) if doubted else ():
        theirs, found = each.copy.plan, []
        if theirs.release.age != "current" or definitions.doubt_about_offsets(theirs):
            continue
        for group in definitions.replayed_groups(theirs):
            name = group.group
            if name in doubted and theirs.consumers.groups[name].epoch >= epochs.get(name, 0):
                offsets = {
                    topic: at
                    for topic, at in _raised(
                        plan, group, theirs.consumers.groups[name].epoch
                    ).items()
                    if any(at.values()) and topic in each.keys and each.relation(topic) == "same"
                }
                found += [structs.replace(group, offsets=offsets)] * bool(offsets)
        if found:
            return DatedPositions(each.copy.name, each.copy.date, tuple(found))
    return None


def _raised(plan: Plan, group: SavedGroup, epoch: int) -> dict[str, dict[int, int]]:
    """The offsets of a copy, or the higher ones that the journal proves for this registration."""
    found = {topic: dict(at) for topic, at in group.offsets.items()}
    commits = plan.journal.commits.get(group.group)
    if commits is None or epoch_of_commit(commits.epoch) != epoch:
        return found
    for key, offset in commits.offsets.items():
        if key in plan.partitions and offset <= plan.partitions[key].log.log_end:
            at = found.setdefault(key[0], {})
            at[key[1]] = max(offset, at.get(key[1], 0))
    return found


def newest_first(named: Sequence[Comparison]) -> list[Comparison]:
    """The copy with the longest ``__consumer_offsets``, or between histories the latest one."""
    return sorted(named, key=cmp_to_key(_lead), reverse=True)


def _lead(first: Comparison, second: Comparison) -> int:
    """Positive if the first copy is newer. Times come last, because ``cp -r`` resets them."""
    one, other = first.copy, second.copy
    ours, theirs = (
        sum(
            it.log.next_offset
            for (topic, _), it in copy.plan.partitions.items()
            if topic == layout.INTERNAL_TOPIC
        )
        for copy in (one, other)
    )
    relation = Comparison(one.evidence, one.plan, other).relation(layout.INTERNAL_TOPIC)
    same = relation == "same" and ours != theirs
    return ours - theirs if same else one.changed_ns - other.changed_ns
