"""Encode single records as the JSON lines of a salvage."""

from collections.abc import Iterable
from pathlib import Path

from msgspec import structs

from cursus.formats.record import Record
from cursus.formats.recovery import jsonl
from cursus.formats.segment.later_records import ExtendedRecord
from cursus.replay.changes.storage_state import PartitionKey
from inspect_db.salvage.writing import output


def encode_line(key: PartitionKey, record: Record, offset: int | None) -> bytes:
    """Return the line of a record. ``offset`` is ``None`` if its place in the log is unknown."""
    line = jsonl.RecordLine(
        jsonl.to_json_data(record.payload),
        *key,
        offset,
        jsonl.to_json_data(record.key),
        jsonl.to_json_data(record.event_type),
        record.schema_version,
        record.aggregate_version,
        jsonl.to_json_data(record.metadata),
    )
    if isinstance(record, ExtendedRecord):
        line = structs.replace(
            line,
            event_id=jsonl.to_json_data(record.event_id),
            payload_digest=jsonl.to_json_data(record.payload_digest),
            append_time_ms=record.append_time_ms,
            leader_epoch=record.leader_epoch,
        )
    return jsonl.encode(line)


def write_records(
    target: Path, folder: str, key: PartitionKey, records: Iterable[tuple[Record, int | None]]
) -> None:
    """Write a partition's file in a subdirectory of a salvage, unless there are no records."""
    lines = ((folder, encode_line(key, record, offset)) for record, offset in records)
    output.write(target, output.file_name(*key), lines)
