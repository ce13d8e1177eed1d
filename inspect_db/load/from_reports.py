"""Fill a database from the JSON reports of ``cursus-storage``.

Columns that the reports lack get placeholders here. :mod:`inspect_db.schema.partial` clears them.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from typing import Final

from cursus import layout
from cursus.formats import timestamps
from inspect_db.check.judgement import Judgement
from inspect_db.load.options import BuildOptions, BuildResult
from inspect_db.load.pipeline import create_schema
from inspect_db.load.tables.consumers import load_consumers
from inspect_db.load.tables.findings import load_build, load_findings
from inspect_db.load.tables.logs import Logs
from inspect_db.load.tables.snapshots import SnapshotLoader
from inspect_db.load.writer import Row, Writer, open_for_writing
from inspect_db.offsets.partition_offsets import NO_LOG, Reached
from inspect_db.schema import script
from inspect_db.sources.report_replay import Replayed, log_end, replay
from inspect_db.sources.reports import Partition, Reports, Segment

_OF_FILES: Final = dict.fromkeys(("ctime_ns", "mode", "device", "inode"), 0)
_OF_PARTITIONS: Final = dict.fromkeys(
    ("next_offset", "unreachable_records", "missing_offsets", "damaged_offsets"), 0
)
_OF_SEGMENTS: Final = {"ends": "", "seam": ""} | dict.fromkeys(
    (
        *("compacted", "record_bytes", "reachable_bytes", "end_position", "payload_bytes"),
        *("largest_record", "keyed_records", "transactional_records", "control_records"),
    ),
    0,
)


def fill_from_reports(
    reports: Reports, name: str, target: str, unfinished: str, options: BuildOptions
) -> BuildResult:
    """Build a database in the new file ``unfinished``. ``name`` is what the user has named."""
    replayed = replay(reports)
    judged = Judgement.of_reports(name, replayed.findings, options.as_of)
    segments = {item.path: item for _, part in reports.partitions() for item in part.all_segments}
    paths = sorted({*segments, *(batch.segment.path for batch in replayed.batches)})
    os.close(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    with closing(open_for_writing(unfinished)) as connection:
        create_schema(connection)
        connection.execute("begin")
        writer = Writer(connection, {path: number for number, path in enumerate(paths, 1)})
        writer.insert("files", (_file(path, segments.get(path)) for path in paths))
        writer.insert("topics", _topics(reports))
        writer.insert("partitions", (_partition(*item) for item in reports.partitions()))
        writer.insert("segments", _segments(reports))
        _load_consumers(writer, reports, replayed)
        load_findings(writer, judged)
        refusal = None if reports.inventory else "it was not among the reports"
        stored = replace(options, records="none", payload_bytes=0, hashes=False)
        load_build(writer, stored, judged, reports.inventory, refusal, 0)
        connection.execute(script("compat", "columns.sql"))
        connection.execute(script("load", "totals.sql"))
        connection.execute("commit")
    return BuildResult(target, judged.verdict, sum(map(len, replayed.batches)), 0, ())


def _file(path: str, segment: Segment | None) -> Row:
    name = layout.classify(tuple(path.split("/")), directory=False)
    moment = segment.modified_unix_nano if segment else 0
    return _OF_FILES | {
        "file_id": path,
        "path": path,
        "kind": name.kind.value,
        "class": layout.file_class(name.kind).value,
        "type": "file",
        "topic": name.topic,
        "partition": name.partition,
        "base_offset": name.base,
        "size": segment.size if segment else 0,
        "modified_at": timestamps.from_unix_ns(moment) if segment else None,
        "mtime_ns": moment,
        "changed": False,
    }


def _topics(reports: Reports) -> Iterator[Row]:
    parts = {topic.name: topic.partitions or () for topic in reports.topics or ()}
    known = reports.declared is not None or not reports.has_inventory
    declared = set(reports.declared or ())
    for name in sorted({*parts, *declared}):
        yield {
            "topic": name,
            "declared": name in declared if known else None,
            # A report does not show an unfinished truncation.
            "state": "undeclared" if known and name not in declared else "unknown",
            "partitions_on_disk": sum(1 for item in parts.get(name, ()) if item.segments),
            "segments": sum(len(item.all_segments) for item in parts.get(name, ())),
        }


def _partition(topic: str, partition: Partition) -> Row:
    live = partition.segments or ()
    return _OF_PARTITIONS | {
        "topic": topic,
        "partition": partition.id,
        "base_offset": live[0].base_offset if live else None,
        "log_start": partition.log_start,
        "log_end": log_end(partition),
        "hwm_checkpoint": partition.hwm,
        "live_segments": len(live),
        "deleted_segments": len(partition.deleted_segments or ()),
        "live_records": sum(item.record_count for item in live),
        "readable": True,  # otherwise, there would be no report
    }


def _segments(reports: Reports) -> Iterator[Row]:
    for topic, partition in reports.partitions():
        for item in partition.all_segments:
            yield _OF_SEGMENTS | {
                "file_id": item.path,
                "topic": topic,
                "partition": partition.id,
                "base_offset": item.base_offset,
                "state": "deleted" if item.state == "deleted" else "live",
                "active": item.active,
                "size": item.size,
                "first_offset": item.first_offset if item.record_count else None,
                "last_offset": item.last_offset if item.record_count else None,
                "records": item.record_count,
                "reachable_records": item.record_count,
            }


def _load_consumers(writer: Writer, reports: Reports, replayed: Replayed) -> None:
    if replayed.consumers is None:
        return
    snapshots = SnapshotLoader(writer.connection)
    logs = Logs()
    for batch in replayed.batches:
        # All positions are negative, so they are before byte 0.
        logs.reached[batch.segment.path] = Reached(0, 0, 0)
        if batch.consumers is not None:
            snapshots.insert(
                writer.ids[batch.segment.path], batch.segment, batch.consumers.runs(), 0
            )
    for topic, item in reports.partitions():
        if item.segments:
            base = item.segments[0].base_offset
            logs.offsets[topic, item.id] = replace(NO_LOG, base=base, log_end=log_end(item))
    load_consumers(writer, replayed.consumers, logs)
