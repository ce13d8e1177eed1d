"""Load the two tables of schema 2 that no view can replace if a build omits the records."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from functools import partial

from msgspec import structs

from cursus.replay.plan import Partition, Plan
from cursus.replay.replay_rows import ProducerRuns
from inspect_db.load.producer_runs import whole_runs
from inspect_db.load.scan_cache import KnownSegments
from inspect_db.load.writer import Writer


def load_runs(writer: Writer, judged: Plan) -> None:
    """Write ``unreachable_runs`` and ``producer_runs``."""
    writer.insert(
        "unreachable_runs",
        (
            {"file_id": scan.segment.path} | asdict(run)
            for partition in judged.partitions.values()
            for scan in (*partition.log.segments, *partition.log.deleted)
            for run in scan.unreachable
        ),
    )
    for (topic, number), partition in judged.partitions.items():
        if partition.producers.from_log:
            runs = whole_runs(partial(_stored_runs, writer, partition))
            place = {"topic": topic, "partition": number}
            writer.insert("producer_runs", (structs.asdict(run) | place for run in runs))


def _stored_runs(writer: Writer, partition: Partition) -> Iterator[ProducerRuns]:
    known = KnownSegments(writer.connection)
    for scan in partition.log.segments:
        for batch in known.rows(writer.ids[scan.segment.path], scan.segment):
            yield batch.producers
