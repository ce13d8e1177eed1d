"""Write the producers of each partition, with their last and missing sequence numbers.

:mod:`inspect_db.load.pipeline` calls this module with the plan, the result of the startup check.

A *run* is a range of consecutive sequences of one producer and epoch. The ``effective`` state of a
producer is the one after startup. ``gaps_allowed`` marks a compacted segment.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import pairwise

import numpy as np

from cursus.formats.metadata.checkpoints import ProducerCheckpoint, ProducerEntry
from cursus.replay.checks.producers import ProducerIndex, ProducerState
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Partition, Plan
from cursus.replay.rows.records import ProducerRuns
from inspect_db.load.scan.cache import ScanResults
from inspect_db.load.tables.sequences import Table, mark_group_starts, unite_sequences
from inspect_db.load.writer import Row, Writer


def load_producers(writer: Writer, evidence: Evidence, plan: Plan, segments: ScanResults) -> None:
    """Write the producers of every partition, and the gaps in their sequences."""
    writer.insert(
        "producers",
        (
            row
            for partition in plan.partitions.values()
            if partition.is_opened_by_broker
            for row in _producer_rows(partition.producers)
        ),
    )
    writer.insert("producer_gaps", _gap_rows(evidence, plan, segments))


def _producer_rows(state: ProducerState) -> Iterator[Row]:
    stored = state.checkpoint.producers if state.checkpoint else {}
    sources = {"log": state.from_log, "checkpoint": stored, "effective": state.effective}
    for producer in sorted({*state.from_log, *stored, *state.effective}):
        row: dict[str, object] = {
            "topic": state.topic,
            "partition": state.partition,
            "producer": producer,
        }
        for source, entries in sources.items():
            if entry := entries.get(producer):
                row |= {f"{source}_epoch": entry.epoch, f"{source}_sequence": entry.sequence}
        yield row


def _gap_rows(evidence: Evidence, plan: Plan, segments: ScanResults) -> Iterator[Row]:
    find_complete = cache(partial(_find_complete_producers, plan, segments))
    for (topic, number), partition in plan.partitions.items():
        log = partition.log
        has_markers = plan.topics.topics[topic].partitions[number].markers
        if log.was_compacted if log.lost_offsets else has_markers:
            continue  # compaction causes gaps in the sequences
        names, ranges = unite_sequences(_all_runs(partition, segments))
        if not ranges:
            continue
        checkpoint = _read_checkpoint(evidence, partition)
        for gap in _find_gaps(names, ranges, checkpoint.producers if checkpoint else {}):
            may_be_elsewhere = plan.release.is_judged_by_writer and gap["offset_after"] is not None
            producer = gap["producer"], gap["producer_epoch"]
            if not (may_be_elsewhere and producer in find_complete(topic)):
                yield {"topic": topic, "partition": number, **gap}


def _find_complete_producers(plan: Plan, segments: ScanResults, topic: str) -> set[object]:
    """The producers and epochs for which the topic as a whole has each number exactly once.

    If upstream's broker chooses the partitions, a producer's numbers are spread over all of them.
    """
    spans: dict[object, list[tuple[int, int]]] = defaultdict(list)
    for partition in (it for it in plan.partitions.values() if it.log.topic == topic):
        names, ranges = unite_sequences(_all_runs(partition, segments))
        columns = ("producer", "epoch", "first_sequence", "last_sequence") if ranges else ()
        for code, epoch, first, last in zip(*(ranges[it].tolist() for it in columns), strict=True):
            spans[names[code], epoch].append((first, last))
    return {
        producer
        for producer, found in spans.items()
        if all(last + 1 == first for (_, last), (first, _) in pairwise(sorted(found)))
    }


def _all_runs(partition: Partition, segments: ScanResults) -> Iterator[ProducerRuns]:
    """The runs of sequences in the live segments, also after damage."""
    for scan in partition.log.segments:
        if not scan.segment.gaps_allowed:
            yield from segments.producer_runs(scan.segment)
            yield from segments.summaries[scan.segment.path].unreachable_sequences


def _read_checkpoint(evidence: Evidence, partition: Partition) -> ProducerCheckpoint | None:
    """The producer checkpoint of a partition.

    It is read even if the broker does not open the partition.
    """
    if partition.is_opened_by_broker:
        return partition.producers.checkpoint
    log = partition.log
    # The startup check has skipped this checkpoint. ``finish`` on an empty index just reads it.
    return ProducerIndex(log.topic, log.partition).finish(evidence, log, openable=False).checkpoint


def _find_gaps(
    names: Sequence[bytes], ranges: Table, checkpoint: Mapping[str, ProducerEntry]
) -> Iterator[Row]:
    """Yield the gaps between the ``ranges`` of sequences that a log has.

    ``ranges`` maps column names to arrays, and is sorted by producer, epoch and sequence. Its
    ``producer`` column holds indexes into ``names``. The ranges 1-4 and 8-9 of one producer and
    epoch give the gap 5-7. If the checkpoint has sequence 12 for that epoch, 10-12 is a gap too.
    """
    producer, epoch, last_sequence = ranges["producer"], ranges["epoch"], ranges["last_sequence"]

    def make_gap_row(row: int, last_missing: int, offset_after: int | None) -> Row:
        return {
            "producer": names[producer.item(row)],
            "producer_epoch": epoch.item(row),
            "first_missing": last_sequence.item(row) + 1,
            "last_missing": last_missing,
            "offset_before": ranges["last_offset"].item(row),
            "offset_after": offset_after,
        }

    # A range is the last of its producer and epoch if the next row is the first of another.
    is_last_range = np.roll(mark_group_starts(ranges), -1)
    for row in map(int, np.flatnonzero(~is_last_range)):
        yield make_gap_row(
            row, ranges["first_sequence"].item(row + 1) - 1, ranges["first_offset"].item(row + 1)
        )
    entries = [checkpoint.get(name.decode("utf-8", "surrogateescape")) for name in names]
    checkpoint_epochs = np.array([stored.epoch if stored else -1 for stored in entries], np.int64)
    for row in np.flatnonzero(is_last_range & (epoch == checkpoint_epochs[producer])).tolist():
        entry = entries[producer.item(row)]
        if entry and entry.sequence > last_sequence.item(row):
            yield make_gap_row(row, entry.sequence, offset_after=None)
