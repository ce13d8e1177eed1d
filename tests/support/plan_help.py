"""Run parts of the startup check with a callback for each batch, for replay and scan tests."""

from collections.abc import Callable, Iterator
from dataclasses import replace

from cursus import layout
from cursus.replay.checks.segments import CheckedLog, check_partition
from cursus.replay.interfaces import Evidence, RecordBatch, RowBatch
from cursus.replay.plan import Plan
from cursus.replay.scan import ScannedSegment, scan_segment
from cursus.replay.startup import judge
from cursus.replay.survey.partition_files import PartitionListing, survey_partition
from cursus.replay.survey.survey import survey


def scanned_log(
    evidence: Evidence,
    topic: str,
    partition: int,
    files: PartitionListing,
    visit: Callable[[RecordBatch], None] | None = None,
    *,
    other_releases: bool = True,
) -> CheckedLog:
    """Scan and check one partition. Call ``visit`` with each batch of its segments."""
    internal = topic == layout.INTERNAL_TOPIC
    names = survey_partition(evidence, topic, partition, files, internal=internal)
    segments = [
        replace(it, ref=replace(it.ref, later_formats=other_releases)) for it in names.segments
    ]
    return check_partition(names, [scan_segment(evidence, item, visit) for item in segments])


def plan_with_records(evidence: Evidence, as_of: int, visit: Callable[[RecordBatch], None]) -> Plan:
    """Run the whole startup check. Call ``visit`` with each batch as it is scanned."""
    names = survey(evidence)

    def scans() -> Iterator[ScannedSegment]:
        for files in names.segments:
            rows: list[RowBatch] = []

            def keep(batch: RecordBatch, rows: list[RowBatch] = rows) -> None:
                visit(batch)
                rows.append(batch.to_rows())

            yield ScannedSegment(scan_segment(evidence, files, keep), rows)

    return judge(evidence, names, scans(), None, as_of)
