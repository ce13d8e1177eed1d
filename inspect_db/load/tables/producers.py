"""Load the producers of each partition, with their last and missing sequence numbers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from cursus.formats.metadata.checkpoints import ProducerCheckpoint, ProducerEntry
from cursus.replay.checks.producers import ProducerIndex, ProducerState
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Partition, Plan
from cursus.replay.rows.records import ProducerRuns
from inspect_db.load.scan.cache import KnownSegments
from inspect_db.load.tables.sequences import Table, mark_heads, unite_sequences
from inspect_db.load.writer import Row, Writer


def load_producers(writer: Writer, evidence: Evidence, judged: Plan, known: KnownSegments) -> None:
    """Write the producers of every partition, and the gaps in their sequences."""
    writer.insert(
        "producers",
        (
            row
            for partition in judged.partitions.values()
            if partition.live
            for row in _producers(partition.producers)
        ),
    )
    writer.insert("producer_gaps", _gaps(evidence, judged, known))


def _producers(state: ProducerState) -> Iterator[Row]:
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


def _gaps(evidence: Evidence, judged: Plan, known: KnownSegments) -> Iterator[Row]:
    for (topic, number), partition in judged.partitions.items():
        if judged.topics.topics[topic].partitions[number].markers:
            continue  # compaction causes gaps in the sequences
        names, ranges = unite_sequences(_all_runs(partition, known))
        if not ranges:
            continue
        checkpoint = _checkpoint(evidence, partition)
        for gap in _between(names, ranges, checkpoint.producers if checkpoint else {}):
            yield {"topic": topic, "partition": number, **gap}


def _all_runs(partition: Partition, known: KnownSegments) -> Iterator[ProducerRuns]:
    """The runs of sequences in the live segments, also after damage."""
    for scan in partition.log.segments:
        if not scan.segment.gaps_allowed:
            yield from known.producer_runs(scan.segment)
            yield from known.summaries[scan.segment.path].unreachable_sequences


def _checkpoint(evidence: Evidence, partition: Partition) -> ProducerCheckpoint | None:
    """The producer checkpoint of a partition.

    It is read even if the broker does not open the partition.
    """
    if partition.live:
        return partition.producers.checkpoint
    log = partition.log
    return ProducerIndex(log.topic, log.partition).finish(evidence, log, openable=False).checkpoint


def _between(
    names: Sequence[bytes], ranges: Table, stored: Mapping[str, ProducerEntry]
) -> Iterator[Row]:
    """The sequences between ``ranges``, and those after them that the checkpoint has ``stored``."""
    producer, epoch, last = ranges["producer"], ranges["epoch"], ranges["last_sequence"]

    def gap(at: int, last_missing: int, offset_after: int | None) -> Row:
        return {
            "producer": names[producer.item(at)],
            "producer_epoch": epoch.item(at),
            "first_missing": last.item(at) + 1,
            "last_missing": last_missing,
            "offset_before": ranges["last_offset"].item(at),
            "offset_after": offset_after,
        }

    tails = np.roll(mark_heads(ranges), -1)
    for at in map(int, np.flatnonzero(~tails)):
        yield gap(
            at, ranges["first_sequence"].item(at + 1) - 1, ranges["first_offset"].item(at + 1)
        )
    entries = [stored.get(name.decode("utf-8", "surrogateescape")) for name in names]
    epochs = np.array([it.epoch if it else -1 for it in entries], np.int64)
    for at in np.flatnonzero(tails & (epoch == epochs[producer])).tolist():
        entry = entries[producer.item(at)]
        if entry and entry.sequence > last.item(at):
            yield gap(at, entry.sequence, None)
