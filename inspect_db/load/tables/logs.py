"""Write the tables of topics, partitions and segments, and of removed or damaged offsets.

:mod:`inspect_db.load.pipeline` calls this module with the plan, the result of the startup check. A
record is *reachable* if a broker can read it, because no error precedes it in its segment.

A segment is *live* unless it is marked as deleted, and a partition is live if a broker opens it at
startup. ``gaps_allowed`` marks a compacted segment. The column ``seam`` says how the offsets of a
segment follow those of the previous one. ``hwm`` is the high watermark.

In a row, ``file_id`` is a path, which the ``Writer`` replaces with the file's number.
"""

import heapq
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.formats import timestamps
from cursus.formats.metadata.log_start import Removal
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.replay.changed_records import RECORD_CHANGED, find_changed_frames
from cursus.replay.changes.storage_state import PartitionKey
from cursus.replay.checks.checkpoints import check_hwm
from cursus.replay.checks.log_start import explain_start
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import Evidence, SegmentScan
from cursus.replay.partial import is_incremental
from cursus.replay.plan import Partition, Plan
from cursus.replay.survey.topics import TopicStorage
from inspect_db.load.scan.cache import Summary
from inspect_db.load.scan.segment_loader import MAX_LARGEST_RECORDS
from inspect_db.load.writer import Row, Writer
from inspect_db.offsets.partition_offsets import (
    LiveSegment,
    PartitionOffsets,
    ReadablePrefix,
    analyse_offsets,
    find_readable_prefix,
)

#: The value of the column ``seam`` for each finding about the boundary between two segments.
_BOUNDARY_BY_CODE: Final = {
    "segment_offsets_gap": "gap",
    "segment_offsets_overlap": "overlap",
    "segment_first_offset_mismatch": "misnamed",
}


def load_topics(writer: Writer, plan: Plan) -> None:
    """Write the topics that are in the manifest or have a directory."""
    definitions, storage = plan.manifest.by_name, plan.topics.topics
    has_manifest = plan.manifest.definitions is not None
    # A manifest of a later upstream release has additional topic settings.
    later_definitions = plan.manifest.later.topics if plan.manifest.later else {}
    has_retention_time = bool(plan.manifest.later and plan.manifest.later.retention_time)
    writer.insert(
        "topics",
        (
            {
                **_topic_row(
                    topic, definitions.get(topic), storage.get(topic), has_manifest=has_manifest
                ),
                **(later_definitions[topic].additions() if topic in later_definitions else {}),
                "retention_time": (has_retention_time and topic in later_definitions) or None,
            }
            for topic in sorted({*definitions, *storage})
        ),
    )


def _topic_row(
    topic: str,
    definition: TopicDefinition | None,
    storage: TopicStorage | None,
    *,
    has_manifest: bool,
) -> Row:
    partitions = storage.partitions if storage is not None else {}
    on_disk = {number for number, files in partitions.items() if files.logs}
    declared = definition.partitions if definition is not None else 0
    declared_on_disk = sum(1 for number in on_disk if number < declared)
    row: dict[str, object] = {
        "topic": topic,
        "declared": definition is not None if has_manifest else None,
        "state": _topic_state(storage, has_manifest=has_manifest, declared=definition is not None),
        "partitions_on_disk": len(on_disk),
        "missing_partitions": declared - declared_on_disk if has_manifest else None,
        "undeclared_partitions": len(on_disk) - declared_on_disk if has_manifest else None,
        "segments": sum(len(files.logs) + len(files.deleted) for files in partitions.values()),
        # The topic's last completed truncation, according to the marker file in its directory.
        "marker_epoch": storage.marker_epoch if storage is not None else None,
    }
    if definition is not None:
        policy = definition.policy
        row |= {
            "declared_partitions": declared,
            "lifecycle_epoch": definition.lifecycle_epoch,
            "revision": definition.revision,
            "replication_factor": definition.replication_factor,
            "idempotent": definition.idempotent,
            "event_sourcing": definition.event_sourcing,
            "cleanup_policy": policy.cleanup_policy,
            "partitioner": policy.partitioner,
            "auth_policy": policy.auth_policy,
            "retention_hours": policy.retention_hours,
            "retention_bytes": policy.retention_bytes,
            "read_acl": _encode_principals(policy.read_acl),
            "write_acl": _encode_principals(policy.write_acl),
            "min_in_sync_replicas": policy.min_in_sync_replicas,
        }
    return row


def _encode_principals(principals: tuple[str, ...]) -> str:
    """Encode an access list as JSON. A lone surrogate becomes an escape, which SQLite can store."""
    return json.dumps(principals, ensure_ascii=False).encode(errors="backslashreplace").decode()


def _topic_state(storage: TopicStorage | None, *, has_manifest: bool, declared: bool) -> str:
    if not has_manifest:
        return "unknown"
    if not declared:
        return "undeclared"
    return storage.state if storage is not None else "live"


@dataclass(frozen=True, slots=True)
class LogOffsets:
    """The combined result for all segments of a directory.

    ``offsets`` has the offsets of each partition, and ``hwm`` has the high watermark from its
    checkpoint. ``readable_prefixes`` maps the path of each segment to the part that a broker can
    read.
    """

    offsets: dict[PartitionKey, PartitionOffsets] = field(default_factory=dict)
    hwm: dict[PartitionKey, int | None] = field(default_factory=dict)
    readable_prefixes: dict[str, ReadablePrefix] = field(default_factory=dict)


def compute_log_offsets(
    evidence: Evidence, plan: Plan, summaries: Mapping[str, Summary]
) -> LogOffsets:
    """Find the missing, unreachable, damaged and corrupt offsets of each partition.

    ``summaries`` maps the path of each segment to its summary.

    An offset is *missing* if no file has it, *unreachable* if its record follows damage,
    *damaged* if its own bytes cannot be decoded, and *corrupt* if they do not match their checksum.
    """
    logs = LogOffsets()
    for key, partition in plan.partitions.items():
        log, hwm = partition.log, partition.hwm
        if not partition.is_opened_by_broker:
            # The broker does not open this partition, but its checkpoint may be readable.
            hwm = check_hwm(evidence, log, openable=False)
        logs.hwm[key] = hwm.written
        live = [LiveSegment.of(scan, summaries[scan.segment.path].runs) for scan in log.segments]
        logs.readable_prefixes.update((item.scan.segment.path, item.readable) for item in live)
        logs.offsets[key] = analyse_offsets(
            live,
            lost=[(it.first, it.end - 1) for it in _list_removals(plan, log) if it.cause == "lost"],
            hwm=hwm.written,
            changed=_list_changed_offsets(evidence, log),
        )
    return logs


def _list_changed_offsets(evidence: Evidence, log: CheckedLog) -> set[int]:
    """Return the offsets of all records that do not match their checksums."""
    offsets = set(log.changed_offsets)
    # Findings name only the first changed records of a file, so such a file is read again.
    abridged = {
        item.path
        for item in log.findings
        if item.code == RECORD_CHANGED and "repeated" in item.detail
    }
    for scan in log.segments:
        if scan.segment.path in abridged:
            _, frames = find_changed_frames(evidence, scan.segment)
            offsets.update(frame.offset for frame in frames)
    return offsets


def _list_removals(plan: Plan, log: CheckedLog) -> tuple[Removal, ...]:
    """Return why the offsets before the start of a log are gone."""
    if is_incremental(plan):  # an earlier archive can have the first segments
        return explain_start(None, log.log_start)
    # The oldest releases named segments by a counter instead of an offset, and had no retention.
    if log.segments and log.segments[0].segment.number is not None:
        return explain_start(None, log.log_start, is_exempt=True)
    return log.removals


def load_partitions(
    writer: Writer, plan: Plan, logs: LogOffsets, summaries: Mapping[str, Summary]
) -> None:
    """Write partitions, their segments, and the offsets that consumers do not receive."""
    writer.insert(
        "partitions",
        (_partition_row(key, part, logs, summaries) for key, part in plan.partitions.items()),
    )
    writer.insert(
        "segments",
        (
            row
            for partition in plan.partitions.values()
            for row in _segment_rows(partition.log, logs, summaries)
        ),
    )
    writer.insert(
        "damage",
        (
            {
                "topic": topic,
                "partition": partition,
                "kind": kind,
                "first_offset": first,
                "last_offset": last,
                "records": last - first + 1,
            }
            for (topic, partition), offsets in logs.offsets.items()
            for kind, first, last in offsets.damage
        ),
    )
    writer.insert(
        "removals",
        (
            {
                "topic": topic,
                "partition": number,
                "first_offset": it.first,
                "last_offset": it.end - 1,
                "cause": it.cause,
                "removed_at": it.removed_at and timestamps.from_datetime(it.removed_at),
                "exceeded_limit": it.limit,
            }
            for (topic, number), partition in plan.partitions.items()
            for it in _list_removals(plan, partition.log)
        ),
    )


def _partition_row(
    key: PartitionKey, partition: Partition, logs: LogOffsets, summaries: Mapping[str, Summary]
) -> Row:
    log, offsets = partition.log, logs.offsets[key]
    paths = [scan.segment.path for scan in log.segments]
    reachable = sum(logs.readable_prefixes[path].records for path in paths)
    start = log.first_offset
    if start is None:
        start = log.segments[-1].segment.base if log.segments else 0
    return {
        "topic": log.topic,
        "partition": log.partition,
        "base_offset": offsets.base,
        "log_start": start,
        "log_end": offsets.log_end,
        "next_offset": log.next_offset,
        "hwm_checkpoint": logs.hwm[key],
        "hwm_effective": partition.hwm.effective,
        "live_segments": len(log.segments),
        "deleted_segments": len(log.deleted),
        "live_records": reachable,
        "unreachable_records": sum(summaries[path].records for path in paths) - reachable,
        "missing_offsets": offsets.count("missing"),
        "damaged_offsets": offsets.count("damaged") + offsets.count("corrupt"),
        # The byte at which a starting broker truncates a torn tail.
        "cut_position": log.torn_tail.position if log.torn_tail else None,
        "readable": log.readable,
        # Counted from offset 0, and without control records.
        "data_records": offsets.count_unread(0),
        "unreachable_data_records": offsets.count_unreachable(0),
    }


def _segment_rows(
    log: CheckedLog, logs: LogOffsets, summaries: Mapping[str, Summary]
) -> Iterator[Row]:
    previous: SegmentScan | None = None
    previous_unknown = False
    boundary_findings = {item.path: item for item in log.findings if item.code in _BOUNDARY_BY_CODE}
    for scan in log.segments:
        path = scan.segment.path
        seam = _classify_boundary(scan, previous, previous_unknown, boundary_findings.get(path))
        yield {
            **_segment_row(scan, summaries[path], logs.readable_prefixes[path]),
            "seam": seam,
            "previous_last": previous.last_offset if previous else None,
        }
        if scan.end == "unreadable" or seam == "misnamed":
            previous, previous_unknown = None, True
        elif scan.last_offset is not None:
            previous, previous_unknown = scan, False
    for scan in log.deleted:
        summary = summaries[scan.segment.path]
        readable = find_readable_prefix(scan, summary.runs)
        yield _segment_row(scan, summary, readable) | {"seam": "deleted"}


def _segment_row(
    scan: SegmentScan, summary: Summary, readable: ReadablePrefix
) -> dict[str, object]:
    ref = scan.segment
    return {
        "file_id": ref.path,
        "topic": ref.topic,
        "partition": ref.partition,
        "base_offset": ref.base,
        "state": "deleted" if ref.deleted else "live",
        "active": ref.active,
        "compacted": ref.gaps_allowed,
        "size": ref.size,
        "first_offset": scan.first_offset,
        "last_offset": scan.last_offset,
        "records": summary.records,
        "record_bytes": summary.bytes,
        "reachable_records": readable.records,
        "reachable_bytes": readable.bytes,
        "ends": scan.end,
        "end_position": scan.end_position,
        "payload_bytes": summary.payload_bytes,
        "largest_record": summary.largest[0].length if summary.largest else 0,
        "keyed_records": summary.keyed_count,
        "transactional_records": summary.transactional_count,
        "control_records": summary.control_count,
    }


def _classify_boundary(
    scan: SegmentScan, previous: SegmentScan | None, previous_unknown: bool, finding: Finding | None
) -> str:
    """Return the column ``seam``: how a segment's offsets follow those of ``previous``.

    ``previous`` is the last earlier segment with records. It is ``None`` at the start of the log,
    and after an unreadable or misnamed segment (``previous_unknown``). The startup check reports a
    faulty boundary as a ``finding``. So any other jump in offsets is due to damage or compaction.
    """
    if finding is not None:
        return _BOUNDARY_BY_CODE[finding.code]
    if scan.end == "unreadable" and scan.first_offset is None:
        return "unknown"
    if scan.first_offset is None:
        return "empty"
    if previous is None or previous.last_offset is None:
        return "unknown" if previous_unknown else "first"
    # An older release (``layouts`` is set) stored records out of order. Its first and last offsets
    # need not meet, so without a finding or a compaction, the boundary counts as contiguous.
    unordered = scan.layouts and previous.end == "clean" and not previous.segment.gaps_allowed
    continues = scan.first_offset == previous.last_offset + 1
    if continues or (unordered and not scan.segment.gaps_allowed):
        return "contiguous"
    return "damaged" if previous.end == "damaged" else "compacted"


def load_largest(writer: Writer, summaries: Mapping[str, Summary]) -> None:
    """Write the largest records. Records of equal size are sorted by path and position."""
    # The first three items are the sort key.
    largest = heapq.nsmallest(
        MAX_LARGEST_RECORDS,
        (
            (-item.length, path.encode("utf-8", "surrogateescape"), item.position, path, item)
            for path, summary in summaries.items()
            for item in summary.largest
        ),
        key=lambda row: row[:3],
    )
    rows = []
    for rank, (_, _, _, path, item) in enumerate(largest, 1):
        name = layout.classify(tuple(path.split("/")), directory=False)
        rows.append(
            {
                "rank": rank,
                "topic": name.topic,
                "partition": name.partition,
                "record_offset": item.offset,
                "length": item.length,
                "payload_bytes": item.payload,
                "file_id": path,
                "position": item.position,
            }
        )
    writer.insert("largest_records", rows)
