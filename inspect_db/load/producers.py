"""Load the producers of each partition, with their last and missing sequence numbers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from cursus.formats.checkpoints import ProducerCheckpoint
from cursus.replay.checks.producers import ProducerIndex, ProducerState
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Partition, Plan
from inspect_db.load.offset_runs import SequenceRun
from inspect_db.load.scan_cache import Summary
from inspect_db.load.writer import Row, Writer


def load_producers(
    writer: Writer, evidence: Evidence, judged: Plan, summaries: Mapping[str, Summary]
) -> None:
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
    writer.insert("producer_gaps", _gaps(evidence, judged, summaries))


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


def _gaps(evidence: Evidence, judged: Plan, summaries: Mapping[str, Summary]) -> Iterator[Row]:
    for (topic, number), partition in judged.partitions.items():
        if judged.topics.topics[topic].partitions[number].markers:
            continue  # compaction causes gaps in the sequences
        runs: dict[tuple[bytes, int], list[SequenceRun]] = {}
        for scan in partition.log.segments:
            for run in summaries[scan.segment.path].sequences:
                runs.setdefault((run.producer, run.epoch), []).append(run)
        if not runs:
            continue
        checkpoint = _checkpoint(evidence, partition)
        stored = checkpoint.producers if checkpoint else {}
        for (producer, epoch), found in runs.items():
            entry = stored.get(producer.decode("utf-8", "surrogateescape"))
            known = entry.sequence if entry and entry.epoch == epoch else 0
            for gap in _between(found, known):
                yield {
                    "topic": topic,
                    "partition": number,
                    "producer": producer,
                    "producer_epoch": epoch,
                    **gap,
                }


def _checkpoint(evidence: Evidence, partition: Partition) -> ProducerCheckpoint | None:
    """The producer checkpoint of a partition.

    It is read even if the broker does not open the partition.
    """
    if partition.live:
        return partition.producers.checkpoint
    log = partition.log
    return ProducerIndex(log.topic, log.partition).finish(evidence, log, openable=False).checkpoint


def _between(runs: Iterable[SequenceRun], known: int) -> Iterator[Row]:
    """The missing sequence numbers of one producer and epoch.

    ``known`` is the last sequence number in the checkpoint, or 0 if there is none.
    """
    ordered = sorted(runs, key=lambda run: (run.first, run.first_offset))
    last, offset = ordered[0].last, ordered[0].last_offset
    for run in ordered[1:]:
        if run.first > last + 1:
            yield _gap(last + 1, run.first - 1, offset, run.first_offset)
        if run.last > last:
            last, offset = run.last, run.last_offset
        elif run.last == last:
            offset = min(offset, run.last_offset)
    if known > last:
        yield _gap(last + 1, known, offset, None)


def _gap(first: int, last: int, before: int, after: int | None) -> Row:
    return {
        "first_missing": first,
        "last_missing": last,
        "offset_before": before,
        "offset_after": after,
    }
