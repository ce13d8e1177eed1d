"""Apply the snapshots of a live group to its committed offsets, in the order of their revisions.

Source: docs/spec/consumer-metadata.md, section 5.5.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import le

from cursus.formats.consumer_offsets.records import quoted
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.checks.consumer_state import Disposition, GroupState
from cursus.replay.rows.snapshot_runs import Run


@dataclass(frozen=True, slots=True)
class Objection:
    """Why a snapshot has no effect. If a broker rejects it, ``code`` and ``text`` say why."""

    disposition: Disposition
    code: str | None = None
    text: str = ""
    facts: dict[str, int] = field(default_factory=dict)


class Committed:
    """The committed offsets of a group in one topic, while its snapshots are applied."""

    def __init__(self, group: GroupState, topic: str) -> None:
        self.group = group
        self.topic = topic
        self.revision = group.revisions.get(topic, 0)
        initial = group.offsets.get(topic, {})
        self.partitions: Sequence[int] = list(initial)
        self.offsets = list(initial.values())
        self._matches = topic_matches(group.topic, topic)

    def take(self, run: Run) -> None:
        """Apply all snapshots of a run."""
        self.revision, self.partitions, self.offsets = run.last_revision, run.partitions, run.last

    def store(self) -> None:
        """Write the offsets and their revision to the group."""
        self.group.offsets[self.topic] = dict(zip(self.partitions, self.offsets, strict=True))
        self.group.revisions[self.topic] = self.revision

    def objection(self, run: Run) -> Objection | None:
        """Check the first snapshot of a run. If it can be applied, so can all the others."""
        group, topic = self.group, self.topic
        if not self._matches:
            text = (
                f"offset snapshot topic {quoted(topic)} does not match "
                f"group {quoted(group.name)} topic {quoted(group.topic)}"
            )
            return Objection("rejected", "snapshot_topic_mismatch", text)
        if run.revision < self.revision:
            return Objection("snapshot_stale_revision")
        if run.partitions[-1] >= group.partition_count:
            partition = next(it for it in run.partitions if it >= group.partition_count)
            text = (
                f"offset snapshot partition {partition} exceeds "
                f"group {quoted(group.name)} partition count {group.partition_count}"
            )
            facts = {"partition": partition}
            return Objection("rejected", "snapshot_partition_out_of_range", text, facts)
        if run.revision > self.revision:
            return self._goes_back(run)
        if run.first == self.offsets and list(run.partitions) == list(self.partitions):
            return Objection("snapshot_equals_initial")
        text = (
            f"conflicting offset snapshots during replay group={group.name} "
            f"topic={topic} revision={run.revision}"
        )
        return Objection("rejected", "initial_offset_revision_conflict", text)

    def _goes_back(self, run: Run) -> Objection | None:
        """Find the lowest partition whose committed offset is removed or lowered."""
        if not self.offsets or (
            run.partitions == self.partitions and all(map(le, self.offsets, run.first))
        ):
            return None
        new = dict(zip(run.partitions, run.first, strict=True))
        for partition, current in zip(self.partitions, self.offsets, strict=True):
            recovered = new.get(partition)
            if recovered is not None and recovered >= current:
                continue
            where = f"group={self.group.name} topic={self.topic} partition={partition}"
            facts = {"partition": partition}
            if recovered is None:
                text = f"offset snapshot dropped committed key during replay {where}"
                return Objection("rejected", "snapshot_dropped_partition", text, facts)
            text = (
                f"offset regression during replay {where} current={current} recovered={recovered}"
            )
            facts |= {"current": current, "recovered": recovered}
            return Objection("rejected", "snapshot_offset_regression", text, facts)
        return None
