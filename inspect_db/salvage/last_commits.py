"""Where a group can continue if its exact offsets are lost.

Offsets never go back, so an earlier commit repeats records and skips none. That is only true in one
*life* of a topic, which a truncation or a deletion ends. Both also delete the groups of the topic.
So a commit belongs to the present life if

* no deletion of its group can be lost, or none of an older group of the same topic,
* a copy has the same log, and knows of no later life of the group, or
* the manifest or a log of the topic was last written before the group's last record.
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
from inspect_db.salvage.from_copies import dated_positions
from inspect_db.salvage.offset_limits import Limits, lower_offsets
from inspect_db.salvage.positions import Life, Positions

_UNDATED: Final = "undated"
_SECOND_NS: Final = 1_000_000_000
#: The clock that stamps files is up to one tick of the kernel behind.
_TICK_NS: Final = 20_000_000


class Earlier(NamedTuple):
    """``safe`` skips no record. ``unproven`` has the commits that may be of an earlier life."""

    safe: DatedPositions | None = None
    unproven: tuple[SavedGroup, ...] = ()


def find_earlier(
    evidence: Evidence, plan: Plan, positions: Positions, named: Sequence[Comparison]
) -> Earlier:
    """The highest known offsets of the groups that have a doubt."""
    doubted = {item.group for item in positions.groups if item.doubt}
    if not doubted:
        return Earlier()
    copied = dated_positions(plan, doubted, named)
    safe = {item.group: item for item in (copied.groups if copied else ())}
    readable = set()
    for group in positions.withheld:
        known = safe[group.group].offsets if group.group in safe else {}
        merged = {topic: _merge(known.get(topic, {}), at) for topic, at in group.offsets.items()}
        if known | merged != known:
            safe[group.group] = structs.replace(group, offsets=known | merged)
            readable.add(group.group)
    proof, used = _Proof(evidence, plan, positions.lives, named), []
    unproven: dict[str, SavedGroup] = {}
    for life in (item for item in positions.lives if item.group.group in doubted):
        name, rest = life.group.group, {}
        if proof.has_later_life(life):
            continue
        for topic, offsets in life.group.offsets.items():
            known = safe[name].offsets if name in safe else {}
            highest = _merge(known.get(topic, {}), offsets)
            if not group_reads(life.group.topic, topic) or highest == known.get(topic, {}):
                continue
            if proof.is_present(life, topic):
                safe[name] = structs.replace(life.group, offsets={**known, topic: highest})
                used.append(life)
            else:
                rest[topic] = highest
        if rest:
            unproven[name] = structs.replace(life.group, offsets=rest)
    groups, risky = _apply_limits(safe, unproven, positions.limits)
    if not groups:
        return Earlier(None, risky)
    day = _day(max(it.last_seen for it in used)) if used else _UNDATED
    found = copied or DatedPositions(plan.log_dir, day, ())
    readable.update(item.group.group for item in used)
    names = tuple(item.group for item in groups if item.group in readable)
    return Earlier(structs.replace(found, groups=groups, last_readable=names), risky)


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
            topic: at
            for topic, at in highest.offsets.items()
            if any(at.values()) and at != lowered.offsets.get(topic)
        }
        kept += [lowered] * any(lowered.offsets_by_partition().values())
        risky += [structs.replace(group, offsets=rest)] * bool(rest)
    return tuple(kept), tuple(risky)


def _merge(known: Mapping[int, int], more: Mapping[int, int]) -> dict[int, int]:
    return {**known, **{at: to for at, to in more.items() if to > known.get(at, 0)}}


def _day(moment: int) -> str:
    return timestamps.canonical(moment)[:10] if timestamps.is_writable(moment) else _UNDATED


class _Proof:
    def __init__(
        self, evidence: Evidence, plan: Plan, lives: Sequence[Life], named: Sequence[Comparison]
    ) -> None:
        self._evidence, self._plan = evidence, plan
        self._copies = [it for it in named if not definitions.doubt_about_offsets(it.copy.plan)]
        #: For each topic, the earliest registration of a group that provably still exists.
        self._since: dict[str, int] = {}
        for life in lives:
            if life.goes_on and life.registered is not None:
                topic = life.group.topic
                self._since[topic] = min(life.registered, self._since.get(topic, life.registered))
        self._last_write = max(self._times(self._logs(layout.INTERNAL_TOPIC)), default=0)

    def has_later_life(self, life: Life) -> bool:
        """Does a copy of the same history have the deletion that the directory has lost?"""
        foreign = {"other", "diverged"}
        same = (it for it in self._copies if it.relation(layout.INTERNAL_TOPIC) not in foreign)
        return any(_is_after(each, life) for each in same)

    def is_present(self, life: Life, topic: str) -> bool:
        """Is it certain that the topic was not truncated or created again after the commit?"""
        if life.goes_on or self._since.get(topic, life.last_seen) < life.last_seen:
            return True
        return self._is_in_a_copy(life, topic) or self._is_unchanged_since(life.last_seen, topic)

    def _is_in_a_copy(self, life: Life, topic: str) -> bool:
        same = (it for it in self._copies if topic in it.keys and it.relation(topic) == "same")
        return any(each.shares_records(topic) and not _is_after(each, life) for each in same)

    def _is_unchanged_since(self, moment: int, topic: str) -> bool:
        """A truncation and a creation write the manifest, and begin new logs."""
        stale = any(item.code in codes_with(Trait.STALE_MANIFEST) for item in self._plan.findings)
        paths = [*self._logs(topic), *[layout.MANIFEST] * (not stale)]
        then = moment - timestamps.from_unix_ns(0)
        # Times that were set by hand, or come from another clock, can be before the commit itself.
        credible = self._last_write + _TICK_NS >= then
        return credible and any(time + _TICK_NS < then for time in self._times(paths))

    def _logs(self, topic: str) -> Iterator[str]:
        logs = (item.log for key, item in self._plan.partitions.items() if key[0] == topic)
        return (scan.segment.path for log in logs for scan in log.segments)

    def _times(self, paths: Iterable[str]) -> Iterator[int]:
        """Whole seconds prove nothing, because archives round them, and zip has no time zone."""
        entries = filter(None, map(self._evidence.get, paths))
        return (entry.mtime_ns for entry in entries if entry.mtime_ns % _SECOND_NS)


def _is_after(each: Comparison, life: Life) -> bool:
    theirs, name = each.copy.plan.consumers, life.group.group
    return theirs.highest_epochs.get(name, 0) > life.epoch or (
        theirs.deleted.get(name, 0) >= life.epoch
    )
