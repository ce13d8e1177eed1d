"""Check the offset snapshots of an existing group, and apply them to its committed offsets.

Each commit writes a *snapshot* to ``__consumer_offsets``: all offsets of the group in one topic,
with a revision number. For speed, snapshots with consecutive revisions whose offsets never decrease
are handled together, as a *run*. For example, for ``run.partitions`` 0 and 1::

    revision 4   [10, 20]   run.revision, run.first
    revision 5   [12, 20]
    revision 6   [12, 25]   run.last_revision, run.last

``consumer_groups`` takes the runs in revision order. It calls ``find_problem`` to check the first
snapshot of a run, and ``apply`` to jump to the last one. At the end, it calls ``store``.

Source: docs/spec/consumer-metadata.md, section 5.5.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import le

from cursus.formats.consumer_offsets.records import quote_name
from cursus.formats.topic_pattern import topic_matches
from cursus.replay.checks.consumer_state import Disposition, GroupState
from cursus.replay.rows.snapshot_runs import Run


@dataclass(frozen=True, slots=True)
class SnapshotProblem:
    """Why a snapshot has no effect.

    ``disposition`` says what a broker does with it. A stale or repeated snapshot is just skipped. A
    ``rejected`` one is an error, which ``code``, ``text`` and the numbers in ``facts`` describe.
    """

    disposition: Disposition
    code: str | None = None
    text: str = ""
    facts: dict[str, int] = field(default_factory=dict)


class CommittedOffsets:
    """The committed offsets of a group in one topic, while its snapshots are applied."""

    def __init__(self, group: GroupState, topic: str) -> None:
        self.group = group
        self.topic = topic
        self.revision = group.revisions.get(topic, 0)
        initial = group.offsets.get(topic, {})
        self.partitions: Sequence[int] = list(initial)
        self.offsets = list(initial.values())
        self._is_subscribed = topic_matches(group.topic, topic)

    def apply(self, run: Run) -> None:
        """Apply all snapshots of a run."""
        self.revision, self.partitions, self.offsets = run.last_revision, run.partitions, run.last

    def store(self) -> None:
        """Write the offsets and their revision to the group."""
        self.group.offsets[self.topic] = dict(zip(self.partitions, self.offsets, strict=True))
        self.group.revisions[self.topic] = self.revision

    def find_problem(self, run: Run) -> SnapshotProblem | None:
        """Return why the first snapshot of a run cannot be applied, or ``None``.

        If the first snapshot can be applied, so can all the others.
        """
        group, topic = self.group, self.topic
        if not self._is_subscribed:
            text = (
                f"offset snapshot topic {quote_name(topic)} does not match "
                f"group {quote_name(group.name)} topic {quote_name(group.topic)}"
            )
            return SnapshotProblem("rejected", "snapshot_topic_mismatch", text)
        if run.revision < self.revision:
            return SnapshotProblem("snapshot_stale_revision")
        if run.partitions[-1] >= group.partition_count:
            partition = next(number for number in run.partitions if number >= group.partition_count)
            text = (
                f"offset snapshot partition {partition} exceeds "
                f"group {quote_name(group.name)} partition count {group.partition_count}"
            )
            facts = {"partition": partition}
            return SnapshotProblem("rejected", "snapshot_partition_out_of_range", text, facts)
        if run.revision > self.revision:
            return self._find_regression(run)
        # The snapshot repeats the current revision, so it must have the same offsets.
        if run.first == self.offsets and list(run.partitions) == list(self.partitions):
            return SnapshotProblem("snapshot_equals_initial")
        text = (
            f"conflicting offset snapshots during replay group={group.name} "
            f"topic={topic} revision={run.revision}"
        )
        return SnapshotProblem("rejected", "initial_offset_revision_conflict", text)

    def _find_regression(self, run: Run) -> SnapshotProblem | None:
        """Find the lowest partition whose committed offset is removed or lowered."""
        if not self.offsets:
            return None
        # The usual case: the same partitions, and no offset has decreased.
        if run.partitions == self.partitions and all(map(le, self.offsets, run.first)):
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
                return SnapshotProblem("rejected", "snapshot_dropped_partition", text, facts)
            text = (
                f"offset regression during replay {where} current={current} recovered={recovered}"
            )
            facts |= {"current": current, "recovered": recovered}
            return SnapshotProblem("rejected", "snapshot_offset_regression", text, facts)
        return None
