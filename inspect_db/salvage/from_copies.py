"""The settings, groups and positions that a salvage takes from copies. The newest copy wins."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cmp_to_key
from typing import Final, NamedTuple

from msgspec import structs

from cursus import layout
from cursus.evidence.checksums import has_changed
from cursus.formats.consumer_keys import TOMBSTONE
from cursus.formats.salvage_report import DatedPositions, SavedGroup
from cursus.formats.topic_manifest import TopicDefinition
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.plan import Plan
from inspect_db.salvage import definitions
from inspect_db.salvage.comparison import Comparison
from inspect_db.salvage.copies import Copy

#: A broker registers this group by itself.
_DEFAULT_GROUP: Final = "default-group"


class Borrowed(NamedTuple):
    """The settings of a topic, and where they come from."""

    definition: TopicDefinition
    copy: Copy


def newer_definitions(
    plan: Plan, own: Mapping[str, TopicDefinition], named: Sequence[Comparison]
) -> Iterator[tuple[str, Borrowed]]:
    """The topics of the directory for which a copy has the only settings, or a higher revision."""
    counts = {topic: partition + 1 for topic, partition in plan.partitions} if named else {}
    for topic in sorted({*counts, *own} - {layout.INTERNAL_TOPIC}) if named else ():
        found, revision = None, own[topic].revision if topic in own else 0
        for each in _newest_first(named):
            theirs = each.copy.plan.manifest.by_name.get(topic)
            if theirs is None or theirs.revision <= revision:
                continue
            if has_changed(each.copy.plan.findings, layout.MANIFEST):
                continue
            # Even those of an earlier life are better than the defaults, which are open to all.
            if topic not in own or each.relation(topic) == "same":
                count = max(theirs.partitions, counts.get(topic, 0))
                found, revision = (
                    Borrowed(replace(theirs, partitions=count), each.copy),
                    theirs.revision,
                )
        if found is not None:
            yield topic, found


def unknown_groups(
    plan: Plan, own: Sequence[SavedGroup], topics: Collection[str], named: Sequence[Comparison]
) -> Iterator[tuple[Copy, SavedGroup]]:
    """The groups that read one of ``topics`` in a copy, unless a deletion is known."""
    seen = {_DEFAULT_GROUP, *(item.group for item in own)}
    # A tombstone after damage is not replayed.
    readable = (row.decoded for row in plan.consumers.others if row.decoded is not None)
    deleted = {
        it.group: it.epoch for it in readable if it.type == TOMBSTONE
    } | plan.consumers.deleted
    for each in _newest_first(named):
        theirs = each.copy.plan.consumers
        for group in definitions.replayed_groups(each.copy.plan):
            alive = theirs.groups[group.group].epoch > deleted.get(group.group, 0)
            reads = any(topic_matches(group.topic, topic) for topic in topics)
            if group.group not in seen and alive and reads:
                yield each.copy, group
        seen.update(theirs.groups, theirs.deleted)


def dated_positions(
    plan: Plan, groups: Sequence[SavedGroup], named: Sequence[Comparison]
) -> DatedPositions | None:
    """The versioned offsets in the same logs, for those ``groups`` that have a doubt."""
    doubted = {item.group for item in groups if item.doubt}
    epochs = plan.consumers.highest_epochs
    for each in _newest_first(named) if doubted else ():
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
    for key, offset in commits.offsets.items() if commits and commits.epoch == epoch else ():
        if key in plan.partitions and offset <= plan.partitions[key].log.log_end:
            at = found.setdefault(key[0], {})
            at[key[1]] = max(offset, at.get(key[1], 0))
    return found


def _newest_first(named: Sequence[Comparison]) -> list[Comparison]:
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
