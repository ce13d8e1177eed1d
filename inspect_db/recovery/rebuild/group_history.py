"""Find the records of ``__consumer_offsets`` that a rebuild keeps, and the groups that they give.

A broker stops at the first damage, whereas a rebuild also keeps what follows it, and what backups
supply. So the salvaged records are replayed by the broker's own rules, and those that it would
reject are left out. That topic cannot hold a loss record, so they leave gaps, as compaction does.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import batched, groupby
from typing import Final

from cursus import layout
from cursus.catalogue import Trait, codes_with
from cursus.formats.record import Record
from cursus.replay.batches import Batch
from cursus.replay.checks.consumer_groups import ConsumerReplay
from cursus.replay.checks.consumer_offsets import CommittedOffsets
from cursus.replay.checks.consumer_state import ConsumerResult, GroupState
from cursus.replay.interfaces import SegmentRef
from cursus.replay.rows.records import ScannedRecord
from inspect_db.salvage.directory import DirectorySalvage
from inspect_db.salvage.metadata.definitions import find_doubt_about_offsets
from inspect_db.salvage.reading.log import Log

_BATCH_RECORDS: Final = 10_000


@dataclass(frozen=True)
class GroupHistory:
    """The replay of the salvaged records. ``keeps`` is ``None`` if the topic is intact.

    The records of the ``conflicting`` groups contradict each other.
    """

    consumers: ConsumerResult
    keeps: Callable[[Record], bool] | None = None
    conflicting: frozenset[object] = frozenset()

    def replay_without_registration(self, group: GroupState) -> GroupState | None:
        """Apply the snapshots of an epoch to its empty ``group``. ``None`` if one does not fit."""
        for (name, topic, epoch), history in self.consumers.snapshots.histories.items():
            if (name, epoch) == (group.name, group.epoch):
                committed = CommittedOffsets(group, topic)
                for stored, *_ in history.by_revision(lambda it: it.replayed):
                    if committed.find_problem(stored.run):
                        return None
                    committed.apply(stored.run)
                committed.store()
        return group


def read_group_history(directory: DirectorySalvage, partitions: int) -> GroupHistory:
    """Replay the topic as the salvage has it, unless the startup check has seen just that."""
    logs = [directory.read_log((layout.INTERNAL_TOPIC, number)) for number in range(partitions)]
    plan = directory.plan
    doubt = find_doubt_about_offsets(plan, {layout.INTERNAL_TOPIC})
    if not (doubt or directory.consumers.doubt_about_commits or any(map(_is_changed, logs))):
        return GroupHistory(plan.consumers)
    replay = ConsumerReplay(partitions)
    for batch in (batch for log in logs for batch in _read_batches(log)):
        replay.visit(batch)
    result = replay.finish()
    segments, outcomes = result.snapshots.segments, result.snapshots.individual_outcomes
    rejected = {
        *((it.log_partition, it.log_offset) for it in result.non_snapshot_rows if it.code),
        *((segments[n].partition, offset) for (n, offset), (_, code) in outcomes.items() if code),
    }
    conflicts = (it for it in result.findings if it.code in codes_with(Trait.GROUP_CONFLICT))
    return GroupHistory(
        result,
        keeps=lambda record: (record.partition, record.offset) not in rejected,
        conflicting=frozenset(it.detail.get("group") for it in conflicts),
    )


def _is_changed(log: Log) -> bool:
    """Does the salvage take other records from this log than a broker reads?"""
    has_deleted_segment = any(it.ref.deleted for it in log.own_segments)
    return bool(
        log.filled_ranges or log.changed or len(log.doubtful_extents) or has_deleted_segment
    )


def _read_batches(log: Log) -> Iterator[Batch]:
    """Present a log as one segment, in which the position of each record is its offset."""
    topic, partition = log.key
    path = layout.topic_file(topic, layout.segment_log(partition, 0))
    segment = SegmentRef(
        path, topic, partition, 0, 0, active=False, deleted=False, gaps_allowed=True, internal=True
    )
    records = (record for _, record in log.read_records(log.trusted_extents))
    distinct = (next(versions) for _, versions in groupby(records, key=lambda it: it.offset))
    for some in batched(distinct, _BATCH_RECORDS, strict=False):
        yield Batch(segment, [ScannedRecord(it.offset, 1, it) for it in some], reachable=True)
