"""Fill an SQLite database from saved output of ``cursus-storage``, instead of a log directory.

An operator who cannot send the log directory can send the JSON *reports* of that tool: an
*inventory* of topics and segments, and the records of ``__consumer_offsets``.
:mod:`inspect_db.load.build` then calls this module. It replays those records as if they came from a
log, and writes the same tables as for a directory. The ``Judgement`` holds the problems that the
replay found.

Required columns that the reports do not include get placeholders here, which
:mod:`inspect_db.schema.partial` later sets to null. In a row, ``file_id`` is a path, which the
``Writer`` replaces with the file's number.
"""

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
from inspect_db.load.tables.logs import LogOffsets
from inspect_db.load.tables.snapshots import SnapshotLoader
from inspect_db.load.writer import Row, Writer, open_for_writing
from inspect_db.offsets.partition_offsets import NO_LOG, ReadablePrefix
from inspect_db.schema import read_sql_script
from inspect_db.sources.report_replay import Replayed, log_end, replay
from inspect_db.sources.reports import Partition, Reports, Segment

_FILE_PLACEHOLDERS: Final = dict.fromkeys(("ctime_ns", "mode", "device", "inode"), 0)
_PARTITION_PLACEHOLDERS: Final = dict.fromkeys(
    ("next_offset", "unreachable_records", "missing_offsets", "damaged_offsets"), 0
)
# ``ends`` says how a segment ends, and ``seam`` how its offsets follow the previous segment.
_SEGMENT_PLACEHOLDERS: Final = {"ends": "", "seam": ""} | dict.fromkeys(
    (
        *("compacted", "record_bytes", "reachable_bytes", "end_position", "payload_bytes"),
        *("largest_record", "keyed_records", "transactional_records", "control_records"),
    ),
    0,
)


def fill_from_reports(
    reports: Reports, reports_path: str, target: str, temp_path: str, options: BuildOptions
) -> BuildResult:
    """Build a database in the new file ``temp_path``. The caller renames it to ``target``."""
    replayed = replay(reports)
    judgement = Judgement.of_reports(reports_path, replayed.findings, options.as_of)
    segments = {item.path: item for _, part in reports.partitions() for item in part.all_segments}
    paths = sorted({*segments, *(batch.segment.path for batch in replayed.batches)})
    os.close(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    with closing(open_for_writing(temp_path)) as connection:
        create_schema(connection)
        connection.execute("begin")
        writer = Writer(connection, {path: number for number, path in enumerate(paths, 1)})
        writer.insert("files", (_file_row(path, segments.get(path)) for path in paths))
        writer.insert("topics", _topic_rows(reports))
        writer.insert("partitions", (_partition_row(*item) for item in reports.partitions()))
        writer.insert("segments", _segment_rows(reports))
        _load_consumers(writer, reports, replayed)
        load_findings(writer, judgement)
        inventory_error = None if reports.inventory else "it was not among the reports"
        stored_options = replace(options, records="none", payload_bytes=0, hashes=False)
        load_build(
            writer, stored_options, judgement, reports.inventory, inventory_error, changed_count=0
        )
        connection.execute(read_sql_script("load", "totals.sql"))
        connection.execute("commit")
    return BuildResult(
        target, judgement.verdict, records=sum(map(len, replayed.batches)), bytes=0, changed=()
    )


def _file_row(path: str, segment: Segment | None) -> Row:
    name = layout.classify(tuple(path.split("/")), directory=False)
    mtime_ns = segment.modified_unix_nano if segment else 0
    return _FILE_PLACEHOLDERS | {
        "file_id": path,
        "path": path,
        "kind": name.kind.value,
        "class": layout.file_class(name.kind).value,
        "type": "file",
        "topic": name.topic,
        "partition": name.partition,
        "base_offset": name.base,
        "size": segment.size if segment else 0,
        "modified_at": timestamps.from_unix_ns(mtime_ns) if segment else None,
        "mtime_ns": mtime_ns,
        "changed": False,
    }


def _topic_rows(reports: Reports) -> Iterator[Row]:
    partitions = {topic.name: topic.partitions or () for topic in reports.topics or ()}
    # The manifest is the file that declares the topics. Only an inventory can show it to be absent.
    may_have_manifest = reports.declared is not None or not reports.has_inventory
    declared = set(reports.declared or ())
    for name in sorted({*partitions, *declared}):
        yield {
            "topic": name,
            "declared": name in declared if may_have_manifest else None,
            # A declared topic may be live or half truncated, and a report does not show which.
            "state": "undeclared" if may_have_manifest and name not in declared else "unknown",
            "partitions_on_disk": sum(1 for item in partitions.get(name, ()) if item.segments),
            "segments": sum(len(item.all_segments) for item in partitions.get(name, ())),
        }


def _partition_row(topic: str, partition: Partition) -> Row:
    live = partition.segments or ()
    return _PARTITION_PLACEHOLDERS | {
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


def _segment_rows(reports: Reports) -> Iterator[Row]:
    for topic, partition in reports.partitions():
        for item in partition.all_segments:
            yield _SEGMENT_PLACEHOLDERS | {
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
    """Write the groups and offset commits, with the log ends that their lag is computed from.

    Each commit is a *snapshot* of a group's offsets. ``batch.consumers`` has the decoded records of
    one batch, with consecutive snapshots packed into runs. ``replayed.consumers`` has the groups
    that result from all batches.
    """
    if replayed.consumers is None:
        return
    snapshots = SnapshotLoader(writer.connection)
    logs = LogOffsets()
    for batch in replayed.batches:
        # The loader counts a record as readable if its byte position is before the end of the
        # segment's readable prefix. Reports have no positions, so their records were given negative
        # ones. A prefix that ends at 0 therefore includes them all.
        logs.readable_prefixes[batch.segment.path] = ReadablePrefix(bytes=0, records=0, run_count=0)
        if batch.consumers is not None:
            snapshots.insert(
                writer.ids[batch.segment.path],
                batch.segment,
                batch.consumers.runs(),
                readable_end=0,
            )
    for topic, item in reports.partitions():
        if item.segments:
            base = item.segments[0].base_offset
            logs.offsets[topic, item.id] = replace(NO_LOG, base=base, log_end=log_end(item))
    load_consumers(writer, replayed.consumers, logs)
