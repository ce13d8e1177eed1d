"""Decode one file of a log directory record by record, for ``inspect-db dump``.

The file name determines the kind of file, unless ``--as`` sets it. :func:`dump` passes a
:class:`Row` for each record, and a ``Finding`` for each problem, to a callback. A broker stops at
the first damage in a segment. The dump continues, and marks the following records as unreachable.
Only regular files are opened, and only for reading.

Most files can be decoded alone. But the checks of a segment depend on its neighbours: whether it
is the active one, and whether compaction explains gaps. So the dump looks at the other files of
the directory, and describes the segment to the scanner in a ``SegmentRef``.

It also reads the formats of older and later releases of upstream Cursus, the original broker.

Each line of ``--jsonl`` is an object with ``position``, ``length``, ``type``, ``reachable``, and
the fields of that type. Bytes that are not UTF-8 are written as ``{"hex": "…"}``. A line of type
``finding`` has the same fields as in ``verdict --json``. The ``offset`` of a record is null if it
is unknown, as in release 0.1.0 after a loss. A record that does not match its checksum also has
``"changed": true``.
"""

import json
import os
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import Finding, FormatError, finding
from cursus.console.display import decode_start, keep_mark, mark_payload, safe_text
from cursus.console.terminal import format_quantity
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.fs.files import EvidenceFile, names_in, open_file
from cursus.evidence.fs.lock_probe import is_path_in_use
from cursus.evidence.scan.vectorized import scan_segment
from cursus.formats import timestamps
from cursus.formats.consumer_offsets import later_records as later_consumer_records
from cursus.formats.consumer_offsets import records as consumer_metadata
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json.schema import to_json_object
from cursus.formats.metadata import aggregate_files, checkpoints, later_manifest, later_snapshots
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.metadata.journal import Transaction
from cursus.formats.record import MAX_RECORD_BYTES, OLDER_MAX_RECORD_BYTES, Record, decode
from cursus.formats.segment import compaction_marker, offset_index, older_records
from cursus.formats.segment.record_checksums import CHANGED, ChecksumFile, States
from cursus.formats.segment.text_column import UInt64s
from cursus.formats.zero_tail import find_unwritten_blocks, is_unwritten_append
from cursus.layout import DECODED_KINDS, FileKind
from cursus.replay import startup
from cursus.replay.changed_records import ChangedRecords
from cursus.replay.checks.journal_scan import JournalFrame, scan_journal
from cursus.replay.checks.transactions import report_scan_problem
from cursus.replay.interfaces import RecordBatch, SegmentRef, SegmentScan
from cursus.replay.losses import is_marked_tail
from cursus.replay.survey.numbered import assign_base_offsets
from inspect_db.db.record_reader import read_fully
from inspect_db.failure import Failure
from inspect_db.load.scan.record_runs import apply_later_formats
from inspect_db.values import to_sql_time

#: Maximum size in bytes of files that are read all at once, such as checkpoints.
MAX_WHOLE_FILE: Final = 256 << 20
_MAX_SHOWN_BYTES: Final = 60
#: Snapshots are this many levels below the log directory, and no file is deeper.
_MAX_DEPTH: Final = 3
#: The profiles of ``scan_journal``, which select the versions that it accepts.
_CURRENT_JOURNAL_VERSIONS: Final = "A"
_ALSO_LATER_JOURNAL_VERSIONS: Final = "B"

#: The kind whose format a deleted or temporary file has.
_FORMAT_OF_KIND: Final = {
    FileKind.DELETED_LOG: FileKind.SEGMENT_LOG,
    FileKind.DELETED_INDEX: FileKind.SEGMENT_INDEX,
    FileKind.TOPIC_MANIFEST_TEMP: FileKind.TOPIC_MANIFEST,
    FileKind.JOURNAL_COMPACTION_TEMP: FileKind.JOURNAL,
    FileKind.HWM_TEMP: FileKind.HWM,
    FileKind.AGGREGATE_SNAPSHOTS_TEMP: FileKind.AGGREGATE_SNAPSHOTS,
    FileKind.PRODUCERS_TEMP: FileKind.PRODUCERS,
    FileKind.LIFECYCLE_EPOCH_TEMP: FileKind.LIFECYCLE_EPOCH,
}


class DumpError(Failure):
    """The file cannot be dumped. The message is one line for the user."""


@dataclass(frozen=True, slots=True)
class Row:
    """A decoded part of the file. ``reachable`` is true if a broker would read it."""

    position: int
    length: int
    type: str
    values: Mapping[str, Any]
    reachable: bool = True

    def json(self) -> dict[str, Any]:
        """Return the object that ``--jsonl`` prints for this row."""
        head = {
            "position": self.position,
            "length": self.length,
            "type": self.type,
            "reachable": self.reachable,
        }
        return head | {name: to_json_value(value) for name, value in self.values.items()}

    def line(self) -> str:
        """Return the line that a terminal shows for this row. Empty and zero values are omitted."""
        mark = " " if self.reachable else "!"
        parts = [f"{self.position:>12}{mark} {self.length:>8}  {self.type}"]
        for name, value in self.values.items():
            if value in ("", b"", None) or (value == 0 and name not in _ALWAYS_SHOWN):
                continue
            parts.append(f"{name}={_format_value(name, value)}")
        return " ".join(parts)


#: These fields are shown even if they are zero.
_ALWAYS_SHOWN: Final = {"offset", "partition", "value", "version", "epoch"}


def to_json_value(value: Any) -> Any:
    """Convert a value to types that JSON supports."""
    if isinstance(value, bytes):
        try:
            return value.decode("utf-8")
        except UnicodeDecodeError:
            return {"hex": value.hex()}
    if isinstance(value, canonical_json.Number):
        return str(value)
    if isinstance(value, Mapping):
        return {str(name): to_json_value(item) for name, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [to_json_value(item) for item in value]
    return value


def _format_value(name: str, value: Any) -> str:
    if isinstance(value, bytes):
        tail = f"… ({len(value)} bytes)" if len(value) > _MAX_SHOWN_BYTES else ""
        start = decode_start(value, _MAX_SHOWN_BYTES)
        if name == "payload" and "\\" in start:
            start = keep_mark(mark_payload(value), start)
        return f'"{safe_text(start)}"{tail}'
    if isinstance(value, str):
        return safe_text(value, _MAX_SHOWN_BYTES)
    if isinstance(value, (Mapping, list, tuple)):
        text = canonical_json.encode_compact(to_json_value(value)).decode(
            "utf-8", "surrogateescape"
        )
        return safe_text(text, 400)
    return str(value)


Emit = Callable[[Row | Finding], None]


def detect_file_kind(path: Path) -> tuple[FileKind, layout.ParsedName]:
    """Derive the kind of a file from its name and the name of its directory.

    Raises :class:`DumpError` if the name does not belong to a file that can be decoded.
    """
    if os.path.isdir(path):
        raise DumpError(f"{path} is a directory; name one file in it")
    absolute = Path(os.path.abspath(path))
    name, parent = absolute.name, absolute.parent
    for parts in ((parent.parent.name, parent.name, name), (parent.name, name), (name,)):
        classified = layout.classify(parts, directory=False)
        kind = _FORMAT_OF_KIND.get(classified.kind, classified.kind)
        if kind is FileKind.NONCANONICAL_LOG and layout.parse_numbered_segment(name):
            kind = FileKind.SEGMENT_LOG
        if kind in DECODED_KINDS:
            return kind, classified
        if kind is FileKind.START_RECORD:
            raise DumpError(f"{path} needs no decoding, because its first line is JSON")
        if kind in layout.HISTORY_KINDS:
            raise DumpError(
                f"{path} needs no decoding, because each line is JSON. The table `operations` of a "
                "database has the same lines"
            )
        if kind is FileKind.SEGMENT_CHECKSUMS:
            raise DumpError(
                f"{path} has only the checksums of a segment. To see which records do not match "
                f"them, dump {path.with_suffix('.log').name}"
            )
    if layout.is_earliest_log(name):
        raise DumpError(f"{path}: an older release wrote this log, in a format that is not known")
    known = ", ".join(kind.value for kind in DECODED_KINDS)
    raise DumpError(
        f"{path}: the name does not say what this file is; use --as with one of {known}"
    )


def dump(
    path: Path, emit: Emit, *, kind: FileKind | None = None, start: int = 0, strict: bool = False
) -> int:
    """Decode ``path`` and pass rows and findings to ``emit``. Return the number of problems.

    Rows that begin before byte ``start`` are omitted. With ``strict``, everything after the first
    damaged part of the file is omitted. Raises :class:`DumpError`, for example if there is nothing
    to show.
    """
    if not os.path.lexists(path):
        raise DumpError(f"{path} does not exist")
    kind_is_explicit = kind is not None
    if kind is None:
        kind, name = detect_file_kind(path)
    else:
        name = layout.classify((path.absolute().parent.name, path.name), directory=False)
    problems = rows = 0
    is_after_change = False
    last_position: int | None = None

    def filter_and_emit(item: Row | Finding) -> None:
        nonlocal problems, rows, last_position, is_after_change
        if isinstance(item, Finding):
            if item.severity != "info":
                problems += 1
        else:
            last_position = item.position
            if last_position < start or (strict and (is_after_change or not item.reachable)):
                return
            is_after_change |= "changed" in item.values
            rows += 1
        emit(item)

    with _open(path) as source:
        if start and start >= source.size:
            raise DumpError(f"{path} has only {format_quantity(source.size, 'byte')}")
        if torn := _find_marked_tail(source, path, kind):
            source.size = torn.position or 0
        if kind is FileKind.SEGMENT_LOG:
            _dump_segment(source, path, name, filter_and_emit)
        elif kind is FileKind.JOURNAL:
            _dump_journal(source, path, filter_and_emit)
        else:
            _dump_whole_file(source, path, kind, filter_and_emit)
        if torn:
            filter_and_emit(replace(torn, path=path.name))
        # A valid checkpoint or index may have no entries.
        needs_rows = kind in {FileKind.SEGMENT_LOG, FileKind.JOURNAL}
        may_be_wrong_kind = kind_is_explicit and problems > 0
        decoded_nothing = source.size > 0 and last_position is None
        if decoded_nothing and not strict and (needs_rows or may_be_wrong_kind):
            raise DumpError(f"{path}: nothing in this file can be read as {kind.value}")
        if start and not (rows or torn):
            raise DumpError(
                f"{path}: nothing begins after byte {last_position}; use --from {last_position}"
            )
    return problems


def _open(path: Path) -> EvidenceFile:
    try:
        return open_file(str(path))
    except (OSError, ValueError) as error:
        raise DumpError(f"{path}: {getattr(error, 'strerror', None) or error}") from None


def _find_marked_tail(source: EvidenceFile, path: Path, kind: FileKind) -> Finding | None:
    """Return the finding of the verdict if it removes blocks that were never written.

    Any other file can overrule the mark, so the whole log directory is checked if there is one.
    """
    with suppress(OSError, LogDirectoryError):
        if kind not in layout.APPENDED_KINDS or source.written_size() == source.size:
            return None
        path = path.resolve()
        for log_dir in path.parents[:_MAX_DEPTH]:
            if (log_dir / layout.MANIFEST).exists() or (log_dir / layout.INTERNAL_TOPIC).exists():
                with LogDirectory.at(str(log_dir)) as evidence:
                    marked = filter(is_marked_tail, startup.plan(evidence).findings)
                return next((item for item in marked if log_dir / item.path == path), None)
    return None


# -- kinds ---------------------------------------------------------------------------


def _dump_segment(source: EvidenceFile, path: Path, name: layout.ParsedName, emit: Emit) -> None:
    ref = _adapt_to_older_format(source, path, _build_segment_ref(path, name, source.size))
    if name.base is None or not layout.is_topic_name(ref.topic):
        ref = _identify_by_first_record(source, ref)

    def visit(batch: RecordBatch, states: States, seconds: UInt64s) -> None:
        states, seconds = apply_later_formats(batch.columns(), states, seconds)
        for item, state, second in zip(batch, states.tolist(), seconds.tolist(), strict=True):
            values = _record_values(item.record)
            values["appended_at"] = _format_second(second)
            if state == CHANGED:
                values = {"changed": True} | values
            if batch.estimated:
                values["offset"] = None
            if ref.internal:
                values |= _decode_consumer_record(item.record)
            emit(Row(item.position, item.length, "record", values, batch.reachable))

    with ExitStack() as stack:
        checksums = None
        if name.kind is FileKind.SEGMENT_LOG:
            with suppress(DumpError):  # the records are then unchecked
                file_name = layout.segment_checksums(ref.partition, ref.base)
                file = stack.enter_context(_open(path.with_name(file_name)))
                checksums = ChecksumFile(file.pread, file.size, ref.base, ref.size)
        changes = ChangedRecords(checksums, ref, on_checks=visit)
        scan = scan_segment(source, ref, changes.check)
    for item in (*changes.list_findings(scan), *scan.findings):
        emit(_explain_possible_tail(source, item, is_log=True) if ref.active else item)


@lru_cache(maxsize=1)
def _format_second(second: int) -> str | None:
    return to_sql_time(timestamps.from_unix_ns(second * timestamps.SECOND)) if second else None


def _explain_possible_tail(source: EvidenceFile, item: Finding, *, is_log: bool = False) -> Finding:
    """Refer to the verdict if only other files can show whether this is damage or a torn tail."""
    if item.effect != "refuses" or item.position is None:
        return item
    tail = (source.pread, item.position, source.size)
    is_zeros = is_unwritten_append(*tail) or (is_log and find_unwritten_blocks(*tail))
    if not (is_zeros or item.code == "internal_metadata_tail_truncated"):
        return item
    return replace(
        item,
        message=f"{item.message}. A power cut can leave this, and a broker then repairs it",
        action="Run `inspect-db verdict` on the log directory. Only its other files show whether "
        "these bytes were ever durable.",
    )


def _build_segment_ref(path: Path, name: layout.ParsedName, size: int) -> SegmentRef:
    """Describe a segment, using the other files in its directory.

    With this description, a scan gives the same result as the scan that the verdict is based on.
    """
    topic = name.topic or path.absolute().parent.name
    deleted = name.kind is FileKind.DELETED_LOG
    next_base = None if deleted or name.base is None else _find_next_base(path, name)
    marker = path.with_name(layout.compaction_marker(path.name, size))
    # A renamed segment may come from a compacted log, which has gaps.
    gaps_allowed = name.base is None or (not deleted and marker.is_file())
    return SegmentRef(
        path=path.name,
        topic=topic,
        partition=name.partition or 0,
        base=name.base or 0,
        size=size,
        active=next_base is None and not deleted,
        deleted=deleted,
        gaps_allowed=gaps_allowed,
        internal=topic == layout.INTERNAL_TOPIC,
        in_use=is_path_in_use(str(path.absolute().parent.parent)),
        following=next_base,
        later_formats=True,
    )


def _identify_by_first_record(source: EvidenceFile, ref: SegmentRef) -> SegmentRef:
    """Find the partition of a file whose path does not show it, as in ``lost+found``."""
    length = min(int.from_bytes(source.pread(4, 0), "big"), MAX_RECORD_BYTES, source.size)
    try:
        first = decode(read_fully(source, length, 4))
    except FormatError:
        return ref  # the scan reports why
    return replace(ref, topic=os.fsdecode(first.topic), partition=first.partition)


def _adapt_to_older_format(source: EvidenceFile, path: Path, ref: SegmentRef) -> SegmentRef:
    """Complete the description of a segment if an older release wrote it.

    Old segments are named by a running number (0, 1, 2) instead of a base offset. In the oldest
    layout, ``A``, the records have no usable offsets either, so they must be counted from the start
    of the partition. If that is impossible, ``estimated`` is set, and the dump shows no offsets.
    """
    head = source.pread(8, 0)
    # Current records begin with this magic, after their 4-byte length.
    if head[4:7] == b"CDM":
        return ref
    length = min(int.from_bytes(head[:4], "big"), OLDER_MAX_RECORD_BYTES)
    stores_offsets = True
    if decoded := older_records.decode_for_any_partition(read_fully(source, length, 4)):
        older_layout, first_record = decoded
        stores_offsets = older_layout != older_records.A
        # Older records are recognised by their topic and partition, and the directory may have been
        # renamed.
        ref = replace(ref, topic=first_record.topic.decode(), partition=first_record.partition)
    numbered = layout.parse_numbered_segment(path.name)
    if numbered is None:
        # Without the segment's number, offsets that are not stored cannot be counted either.
        return ref if stores_offsets else replace(ref, number=0, estimated=True)
    partition, number = numbered
    ref = replace(ref, partition=partition, number=number, gaps_allowed=False)
    return _with_base_offset(path, ref)


def _with_base_offset(path: Path, ref: SegmentRef) -> SegmentRef:
    """Return ``ref`` with its base offset, for a segment whose name has only a running number.

    The offset follows from the earlier numbered segments of the partition. The one with the highest
    number is the active segment, unless the partition also has a log with a current name.
    """
    refs = [ref]
    continues_in_current_format = False
    with suppress(PermissionError):
        for name in names_in(str(path.absolute().parent)):
            if name == layout.segment_log(ref.partition, 0):
                continues_in_current_format = True
            elif name != path.name and (numbered := layout.parse_numbered_segment(name)):
                partition, number = numbered
                sibling = path.with_name(name)
                if partition == ref.partition and sibling.is_file():
                    refs.append(replace(ref, path=name, number=number, size=sibling.stat().st_size))
    refs.sort(key=lambda item: item.number or 0)
    active_ref = None if continues_in_current_format else refs[-1]
    refs = [replace(item, active=item is active_ref) for item in refs]

    def scan_file(other: SegmentRef) -> SegmentScan:
        with _open(path.with_name(other.path)) as source:
            return scan_segment(source, other)

    return next(item for item in assign_base_offsets(refs, scan_file) if item.path == ref.path)


def _find_next_base(path: Path, name: layout.ParsedName) -> int | None:
    """The base offset of the next live segment, or ``None`` if no such segment is known."""
    try:
        names = names_in(str(path.absolute().parent))
    except PermissionError:
        return None
    classified = (
        layout.classify((name.topic or "topic", other), directory=False) for other in names
    )
    bases = [
        item.base
        for item in classified
        if item.kind is FileKind.SEGMENT_LOG and item.partition == name.partition
    ]
    return min((base for base in bases if base and base > (name.base or 0)), default=None)


def _record_values(record: Record) -> dict[str, Any]:
    order = ["offset", "topic", "partition"]
    names = order + [name for name in record.__struct_fields__ if name not in order]
    values = {name: getattr(record, name) for name in names if name != "payload"}
    return values | {"payload": record.payload}


def _decode_later_consumer_record(stored: Record) -> dict[str, Any]:
    """Decode a consumer record of versions 2 to 7. Return no values for any other record."""
    try:
        record = later_consumer_records.decode(stored.payload)
    except FormatError:
        return {}
    problem = later_consumer_records.find_violated_rule(record, stored.key)
    return {"consumer": json.loads(stored.payload), "consumer_problem": problem}


def _decode_consumer_record(stored: Record) -> dict[str, Any]:
    try:
        record = consumer_metadata.decode(stored.payload)
    except FormatError as error:
        refusal = {"consumer_code": error.code, "consumer_message": error.message}
        return refusal | _decode_later_consumer_record(stored)
    return {
        "consumer": {
            "type": record.type,
            "group": record.group,
            "epoch": record.epoch,
            "topic": record.topic,
            "partition_count": record.partition_count,
            "revision": record.revision,
            "offsets": {str(item.partition): item.offset for item in record.offsets},
        }
    }


def _dump_journal(source: EvidenceFile, path: Path, emit: Emit) -> None:
    scan = scan_journal(source, source.size, _CURRENT_JOURNAL_VERSIONS)
    if scan.problem is not None and scan.problem.code == "journal_version_unsupported":
        emit(replace(report_scan_problem(scan), path=path.name))
        scan = scan_journal(source, source.size, _ALSO_LATER_JOURNAL_VERSIONS)
    transactions_by_last_frame = {
        position: scan.latest[name] for name, position in scan.positions.items()
    }
    # No broker reads the frames after damage.
    for frame in (*scan.frames, *scan.frames_after_damage):
        emit(_build_frame_row(frame, transactions_by_last_frame.get(frame.position)))
    if scan.problem is not None:
        emit(_explain_possible_tail(source, replace(report_scan_problem(scan), path=path.name)))


def _build_frame_row(frame: JournalFrame, state: Transaction | None) -> Row:
    """Create the row of a journal frame.

    If this is the last frame of a transaction, ``state`` is the transaction. The row then includes
    the records of the transaction, because they may exist only in this frame.
    """
    values: dict[str, Any] = {
        "version": frame.version,
        "kind": frame.kind,
        "transactional_id": frame.transactional_id,
        "state": frame.state,
        "epoch": frame.epoch,
        "revision": frame.revision,
        "updated_at": _format_timestamp(frame.updated_at),
    }
    if state is not None and state.messages:
        values["records"] = [
            {
                "topic": item.topic,
                "partition": item.partition,
                "key": item.message.key,
                "payload": item.message.payload,
            }
            for item in state.messages
        ]
    return Row(frame.position, frame.length, "frame", values, reachable=not frame.after_damage)


def _format_timestamp(value: int) -> str:
    try:
        return timestamps.format_rfc3339(value)
    except ValueError:
        return str(value)


def _dump_whole_file(source: EvidenceFile, path: Path, kind: FileKind, emit: Emit) -> None:
    if source.size > MAX_WHOLE_FILE:
        raise DumpError(
            f"{path} has {source.size:,} bytes, which is too much for this kind of file"
        )
    data = read_fully(source, source.size, 0)
    try:
        _READERS[kind](data, path, emit)
    except FormatError as error:
        emit(_make_finding(error.code, path, error.position, error.message))


def _make_finding(code: str, path: Path, position: int | None, message: str) -> Finding:
    if code not in FINDINGS:  # this code belongs to a parser error, not to a finding
        return finding("file_unreadable", path.name, position=position, message=message)
    return finding(code, path.name, position=position, message=message)


def _dump_index(data: bytes, path: Path, emit: Emit) -> None:
    prefix = offset_index.decode_valid_prefix(data)
    size = offset_index.ENTRY_BYTES
    for index, (offset, position) in enumerate(zip(prefix.offsets, prefix.positions, strict=True)):
        emit(Row(index * size, size, "index_entry", {"offset": offset, "log_position": position}))
    if prefix.disorder_position is not None:
        text = "the offsets do not ascend here, so this entry and all later ones are ignored"
        emit(_make_finding("index_entry_not_increasing", path, prefix.disorder_position, text))
    if prefix.stray_byte_position is not None:
        text = "there are bytes after the last entry"
        emit(_make_finding("index_stray_entry", path, prefix.stray_byte_position, text))
    if len(data) % size:
        text = f"its size of {len(data):,} bytes is not a multiple of {size}"
        emit(_make_finding("index_size_unaligned", path, len(data) - len(data) % size, text))


def _dump_manifest(data: bytes, path: Path, emit: Emit) -> None:
    if topic_manifest.describe_later_format(data):
        later = later_manifest.decode(data)
        head = {"version": later.version, "retention_time": later.retention_time}
        emit(Row(0, len(data), "manifest", head))
        topics = [(topic.definition, topic.additions()) for topic in later.topics.values()]
    else:
        topics = [(item, {}) for item in topic_manifest.decode(data).definitions]
    for item, additions in topics:
        policy = to_json_object(item.policy, topic_manifest.POLICY)
        values = {
            "name": item.name,
            "revision": item.revision,
            "lifecycle_epoch": item.lifecycle_epoch,
            "partitions": item.partitions,
            "replication_factor": item.replication_factor,
            "idempotent": item.idempotent,
            "event_sourcing": item.event_sourcing,
            "policy": policy,
        }
        emit(Row(0, len(data), "topic", values | additions))


def _dump_hwm(data: bytes, path: Path, emit: Emit) -> None:
    emit(Row(0, len(data), "high_watermark", {"value": checkpoints.decode_any_hwm(data)}))


def _dump_lifecycle_epoch(data: bytes, path: Path, emit: Emit) -> None:
    value = checkpoints.decode_lifecycle_epoch(data)
    emit(Row(0, len(data), "lifecycle_epoch", {"value": value}))


def _dump_producers(data: bytes, path: Path, emit: Emit) -> None:
    checkpoint = checkpoints.decode_producers(data)
    for name, entry in checkpoint.producers.items():
        values = {"producer": name, "epoch": entry.epoch, "sequence": entry.sequence}
        if entry.offset is not None:
            values["offset"] = entry.offset
        emit(Row(0, len(data), "producer", values | {"form": checkpoint.form}))


def _dump_marker(data: bytes, path: Path, emit: Emit) -> None:
    emit(Row(0, len(data), "compaction_marker", {"content": data[:64]}))
    if not compaction_marker.is_valid(data):
        text = f"the compaction marker does not hold its {compaction_marker.SIZE} bytes"
        emit(_make_finding("compaction_marker_invalid", path, 0, text))


def _dump_aggregate_index(data: bytes, path: Path, emit: Emit) -> None:
    entries, end = aggregate_files.decode_index(data)
    size = aggregate_files.INDEX_ENTRY_BYTES
    for index, entry in enumerate(entries):
        values = {
            "key_hash": f"{entry.key_hash:016x}",
            "version": entry.version,
            "offset": entry.offset,
            "log_position": entry.position,
        }
        emit(Row(index * size, size, "aggregate_index_entry", values))
    _emit_unfinished_tail(data, end, emit)


def _dump_aggregate_keys(data: bytes, path: Path, emit: Emit) -> None:
    keys, end = aggregate_files.decode_keys(data)
    for key in keys:
        values = {"key_hash": f"{key.key_hash:016x}", "key": key.key}
        # An 8-byte hash and a 2-byte length precede the key.
        emit(Row(key.position, 10 + len(key.key), "aggregate_key", values))
    _emit_unfinished_tail(data, end, emit)


def _dump_aggregate_snapshots(data: bytes, path: Path, emit: Emit) -> None:
    snapshots, end = aggregate_files.decode_snapshots(data)
    zeros_from = len(data.rstrip(b"\0"))
    for item in snapshots:
        if item.position >= zeros_from:  # zeros decode as snapshots without a key
            end = item.position
            break
        values = {"key": item.key, "version": item.version, "payload": item.payload}
        emit(Row(item.position, item.length, "aggregate_snapshot", values))
    _emit_unfinished_tail(data, end, emit)


def _dump_later_snapshots(data: bytes, path: Path, emit: Emit) -> None:
    snapshots = later_snapshots.read(
        lambda position, length: data[position : position + length], len(data)
    )
    for item in snapshots:
        if isinstance(item, FormatError):
            emit(_make_finding(item.code, path, item.position, item.message))
        else:
            values = {"key": item.key, "version": item.version, "payload": item.payload}
            emit(Row(item.position, item.length, "aggregate_snapshot", values))


def _emit_unfinished_tail(data: bytes, end: int, emit: Emit) -> None:
    """Emit a row for the bytes after the last complete entry, if there are any."""
    if end < len(data):
        emit(
            Row(
                end, len(data) - end, "unfinished", {"bytes": data[end : end + 64]}, reachable=False
            )
        )


_READERS: Final[Mapping[FileKind, Callable[[bytes, Path, Emit], None]]] = {
    FileKind.SEGMENT_INDEX: _dump_index,
    FileKind.TOPIC_MANIFEST: _dump_manifest,
    FileKind.HWM: _dump_hwm,
    FileKind.LIFECYCLE_EPOCH: _dump_lifecycle_epoch,
    FileKind.PRODUCERS: _dump_producers,
    FileKind.COMPACTION_MARKER: _dump_marker,
    FileKind.AGGREGATE_INDEX: _dump_aggregate_index,
    FileKind.AGGREGATE_KEYS: _dump_aggregate_keys,
    FileKind.AGGREGATE_SNAPSHOTS: _dump_aggregate_snapshots,
    FileKind.AGGREGATE_SNAPSHOTS_V2: _dump_later_snapshots,
}
