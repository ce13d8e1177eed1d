"""Write the tables of checkpoints and aggregates, and compare checkpoints with the logs.

:mod:`inspect_db.load.pipeline` calls this module with the plan, the result of the startup check. An
*aggregate* is the stream of events of one key in an event-sourcing topic.

A partition is *live* if a broker opens it at startup. ``hwm`` is its high watermark: ``written`` in
the checkpoint, and ``effective`` after startup. The *lifecycle epoch* of a topic changes when it is
truncated; ``marker_epoch`` is the value in the topic's own file.
"""

from collections.abc import Iterable, Iterator

from cursus import layout
from cursus.layout import FileKind
from cursus.replay.interfaces import Evidence
from cursus.replay.plan import Plan
from inspect_db.check.aggregate_gaps import PartitionGaps, find_gaps
from inspect_db.load.writer import Row, Writer
from inspect_db.values import to_sql_difference


def load_checkpoints(writer: Writer, plan: Plan) -> None:
    """Write the checkpoints."""
    writer.insert(
        "checkpoints",
        (
            # The writer converts the path to the ID of the file.
            row | {"file_id": row["path"]}
            for row in (*_partition_checkpoints(plan), *_topic_checkpoints(writer, plan))
        ),
    )


def _partition_checkpoints(plan: Plan) -> Iterator[dict[str, object]]:
    """Yield two rows for each live partition: its high watermark and its producer checkpoint."""
    for partition in plan.partitions.values():
        if not partition.is_opened_by_broker:
            continue
        hwm, producers = partition.hwm, partition.producers
        common = {"topic": hwm.topic, "partition": hwm.partition}
        yield {
            **common,
            "path": hwm.path,
            "kind": "hwm",
            "present": hwm.present,
            **_comparison_columns(hwm.written, hwm.effective),
        }
        checkpoint = producers.checkpoint
        yield {
            **common,
            "path": producers.path,
            "kind": "producers",
            "present": producers.present,
            "form": checkpoint.form if checkpoint else None,
            # The log offset that the checkpoint covers. Only format version 4 stores it.
            "stored": checkpoint.covered_offset if checkpoint else None,
        }


def _topic_checkpoints(writer: Writer, plan: Plan) -> Iterator[dict[str, object]]:
    """Yield rows that compare each topic's lifecycle epoch file with the manifest."""
    definitions = plan.manifest.by_name
    for topic in plan.topics.topics.values():
        path = layout.topic_file(topic.name, layout.LIFECYCLE_EPOCH)
        if path not in writer.ids and topic.marker_epoch is None:
            continue
        definition = definitions.get(topic.name)
        yield {
            "path": path,
            "kind": "lifecycle_epoch",
            "topic": topic.name,
            "present": path in writer.ids,
            **_comparison_columns(
                topic.marker_epoch, definition.lifecycle_epoch if definition else None
            ),
        }


def _comparison_columns(stored: int | None, actual: int | None) -> Row:
    """Return the columns that compare a value in a checkpoint with the actual value."""
    if stored is None or actual is None:
        return {"stored": stored, "actual": actual}
    return {"stored": stored, "actual": actual, "difference": to_sql_difference(stored, actual)}


def load_aggregates(writer: Writer, evidence: Evidence, plan: Plan) -> None:
    """Write the aggregates of event-sourcing topics, their gaps, and their snapshots."""
    indexes = [item.aggregates for item in plan.partitions.values() if item.is_opened_by_broker]
    # The startup check stops at damage. ``find_gaps`` reads past it, so where it has a result for a
    # partition, its highest ``versions`` replace those of the startup check.
    with_gaps = {(item.topic, item.partition): item for item in find_gaps(evidence, plan)}
    writer.insert(
        "aggregates",
        (
            {"topic": item.topic, "partition": item.partition, "key": key, "version": version}
            for item in indexes
            for key, version in with_gaps.get((item.topic, item.partition), item).versions.items()
        ),
    )
    writer.insert("aggregate_gaps", _gap_rows(with_gaps.values()))
    writer.insert(
        "aggregate_snapshots",
        (
            {
                "topic": item.topic,
                "partition": item.partition,
                "key": row.key,
                "version": row.version,
                "payload_bytes": row.payload_bytes,
                "current": row.current,
                # Later releases keep their snapshots in other files.
                "file_id": row.later_path
                or layout.aggregate_path(item.topic, item.partition, FileKind.AGGREGATE_SNAPSHOTS),
                "position": row.position,
                "length": row.length,
            }
            for item in indexes
            for row in item.snapshots
        ),
    )


def _gap_rows(with_gaps: Iterable[PartitionGaps]) -> Iterator[Row]:
    gaps = ((item, gap) for item in with_gaps for gap in item.gaps)
    for number, (item, gap) in enumerate(gaps, 1):
        yield {
            "gap_id": number,
            "topic": item.topic,
            "partition": item.partition,
            "key": gap.key,
            # The version that should have come next, and the one that follows the gap.
            "expected": gap.first,
            "found": min(gap.last + 1, layout.MAX_OFFSET),
            "file_id": gap.path,
            "position": gap.position,
        }
