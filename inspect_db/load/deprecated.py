"""Load the two tables of schema 2 that no view can replace if a build omits the records."""

from __future__ import annotations

from dataclasses import asdict

from cursus.replay.plan import Plan
from inspect_db.load.writer import Writer

_PRODUCER_RUN = (
    *("producer", "epoch", "first_sequence", "last_sequence", "first_offset", "last_offset"),
    *("records", "gaps", "duplicates"),
)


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
    writer.insert(
        "producer_runs",
        (
            {"topic": topic, "partition": number}
            | {column: getattr(run, column) for column in _PRODUCER_RUN}
            for (topic, number), partition in judged.partitions.items()
            if partition.live
            for run in partition.producers.runs
        ),
    )
