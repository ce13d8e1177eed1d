"""The inventory of a log directory, as ``cursus-storage`` prints it.

An inventory lists topics, partitions, segments, the decoded records of ``__consumer_offsets``, and
problems. It does not compare the topics with the manifest, and does not show whether the broker
would start. ``cursus.replay`` does both.

The output must match that of the same tool in upstream Cursus, the original Go broker, word for
word. So this module scans the segments through ``evidence``, the read-only view of the directory,
and translates what the scan finds into upstream's messages (:data:`PROBLEM_TEXTS`). For example, a
log that ends inside a record gives a :class:`Problem` with the message "truncated record payload".
Problems are sorted by path and message, and duplicates are kept. If a file cannot be read at all,
there is no inventory, but an :class:`InventoryError`.

There is one difference from upstream (docs/spec/README.md, decision 2): complete records can be up
to 64 MiB long, instead of 16 MiB. For an unfinished record above 16 MiB, the message is still
"invalid record length".

Source: docs/spec/manifest.md, sections 3.2 and 8.2 to 8.8.
"""

import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Final

from cursus import layout
from cursus.catalogue.findings import FormatError
from cursus.formats.consumer_offsets import records as consumer_metadata
from cursus.formats.consumer_offsets.records import ConsumerRecord
from cursus.formats.metadata import checkpoints
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.record import MAX_RECORD_BYTES, OLDER_MAX_RECORD_BYTES, decode
from cursus.formats.segment import compaction_marker
from cursus.layout import FileKind
from cursus.replay.checks.segments import find_gap_or_overlap
from cursus.replay.interfaces import (
    Entry,
    Evidence,
    RecordBatch,
    SegmentRef,
    SegmentScan,
    UnreadableError,
    Visit,
)
from cursus.replay.losses import has_bad_blocks
from cursus.replay.rows.snapshot_runs import ConsumerBatch, Run
from cursus.replay.survey.partition_files import segment_ref
from cursus.replay.survey.topics import find_unreadable_entries

#: Upstream's messages for each of our error codes (docs/spec/manifest.md, section 8.4). ``{tail}``
#: stands for the text of the underlying error.
PROBLEM_TEXTS: Final[Mapping[str, tuple[str, ...]]] = {
    "topic_entry_symlink": ("topic storage entry is a symbolic link",),
    "segment_name_not_canonical": ("non-canonical partition log name",),
    "not_regular_file": ("partition log is not a regular file",),
    "segment_id_out_of_range": ("partition or segment offset is out of range",),
    "torn_record_length": (
        "truncated record length",
        "truncated consumer metadata record length at byte {position}",
    ),
    "record_length_invalid": (
        "invalid record length {length}",
        "invalid consumer metadata record length {length} at byte {position}",
    ),
    "torn_record_body": (
        "truncated record payload",
        "truncated consumer metadata payload at byte {position}",
    ),
    "unsupported_record_format": (
        "invalid record: {tail}",
        "invalid consumer metadata disk record at byte {position}: {tail}",
    ),
    "record_identity_mismatch": ("record topic or partition does not match its path",),
    "segment_first_offset_mismatch": ("first offset {first} does not match segment base {base}",),
    "record_offset_not_contiguous": ("record offsets are not strictly contiguous",),
    "segment_offsets_overlap": ("segment offsets overlap or regress",),
    "segment_offsets_gap": ("segment offsets are not contiguous",),
    "compaction_marker_invalid": (
        "current compaction marker is not a regular file",
        "current compaction marker has invalid content",
        "read current compaction marker: {tail}",
    ),
    "hwm_checkpoint_invalid": ("invalid HWM checkpoint",),
    "hwm_checkpoint_ahead_of_log": ("HWM is ahead of log end",),
    "unversioned_record": (
        "legacy consumer metadata payload at record offset {offset}; clean bootstrap required",
    ),
    "invalid_json": ("invalid consumer metadata payload at record offset {offset}: {tail}",),
}
# Indexes into the messages of a code: for an invalid frame, and for an invalid compaction marker.
_GENERAL_TEXT, _CONSUMER_METADATA_TEXT = range(2)
_MARKER_NOT_A_FILE, _MARKER_WRONG_CONTENT, _MARKER_UNREADABLE = range(3)
#: The message of upstream Cursus for a record that it cannot decode.
_UNSUPPORTED_FORMAT: Final = "unsupported disk message format: clean bootstrap required"
#: Codes of findings about valid frames. The messages of these findings contain no values.
_VALID_FRAME_CODES: Final = frozenset({"record_identity_mismatch", "record_offset_not_contiguous"})


class InventoryError(Exception):
    """The inventory cannot be taken.

    ``code`` is ``manifest_absent``, ``manifest_unreadable``, ``manifest_not_regular_file``, a code
    of the manifest decoder, ``hwm_unreadable``, ``segment_unreadable`` or
    ``topic_directory_unreadable``.

    Source: docs/spec/manifest.md, sections 3 and 8.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


@dataclass(frozen=True, slots=True)
class Problem:
    """A message about an entry. ``path`` is relative to the log directory."""

    path: str
    message: str
    #: The key in :data:`PROBLEM_TEXTS`, if it is known.
    code: str = field(default="", compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Segment:
    """One segment. Without records, its offsets and ``record_count`` are 0.

    ``state`` is ``deleted`` if retention has renamed the file for deletion. Every other segment is
    *live*, for which upstream prints the state ``active``. The field ``active`` is different: it is
    True only for the last live segment, to which a broker appends.
    """

    base_offset: int
    path: str
    size: int
    modified_unix_nano: int
    state: str
    active: bool
    first_offset: int
    last_offset: int
    record_count: int


@dataclass(frozen=True, slots=True)
class Partition:
    """One partition. ``log_end`` is the offset after the last record of its live segments."""

    id: int
    segments: tuple[Segment, ...]
    deleted_segments: tuple[Segment, ...]
    log_start: int
    log_end: int
    hwm: int | None


@dataclass(frozen=True, slots=True)
class Topic:
    """A directory with logs. The manifest may or may not declare the topic."""

    name: str
    partitions: tuple[Partition, ...]


@dataclass(frozen=True, slots=True)
class ConsumerEntry:
    """A decoded record of ``__consumer_offsets``, and where it was found."""

    segment_state: str
    log_partition: int
    segment_base: int
    record_offset: int
    record: ConsumerRecord


@dataclass(frozen=True, slots=True)
class Inventory:
    """The contents of a log directory (docs/spec/manifest.md, section 8.2).

    ``in_use`` is not part of the document and is never compared.
    """

    manifest_present: bool
    manifest_topics: tuple[str, ...]
    topics: tuple[Topic, ...]
    consumer_metadata_records: tuple[ConsumerEntry, ...]
    problems: tuple[Problem, ...]
    definitions: tuple[topic_manifest.TopicDefinition, ...] = ()
    in_use: bool | None = field(default=None, compare=False)

    @property
    def topic_names(self) -> tuple[str, ...]:
        """The names of all :attr:`topics`."""
        return tuple(topic.name for topic in self.topics)


#: A function that can be called like ``Evidence.scan``, and returns the same type of result.
ScanSegment = Callable[[SegmentRef, Visit | None], SegmentScan]
_Markers = dict[str, list[Entry]]


def take_inventory(
    evidence: Evidence, scan: ScanSegment | None = None, *, with_records: bool = True
) -> Inventory:
    """Take the inventory of a log directory. Raises :class:`InventoryError`.

    If the caller already has the scan results, ``scan`` is a function that returns them. Without
    ``with_records``, the inventory lists no consumer records, but it still has their problems.
    """
    unreadable = find_unreadable_entries(evidence)
    if message := unreadable.get(layout.MANIFEST):
        raise InventoryError("manifest_unreadable", f"{layout.MANIFEST}: {message}")
    definitions = _read_manifest(evidence)
    collector = _Collector(evidence, scan or evidence.scan, with_records=with_records)
    topics = collector.read_topics(unreadable)
    return Inventory(
        manifest_present=definitions is not None,
        manifest_topics=tuple(item.name for item in definitions or ()),
        topics=topics,
        consumer_metadata_records=collector.list_consumer_records(),
        problems=collector.list_problems(),
        definitions=definitions or (),
        in_use=evidence.in_use,
    )


def _read_manifest(evidence: Evidence) -> tuple[topic_manifest.TopicDefinition, ...] | None:
    entry = evidence.get(layout.MANIFEST)
    if entry is None:
        return None
    if entry.type != "file":
        raise InventoryError(
            "manifest_not_regular_file",
            f"{layout.MANIFEST} is a {entry.type}, not a regular file",
        )
    if entry.size > topic_manifest.MAX_BYTES:
        raise InventoryError(
            "manifest_too_large",
            f"{layout.MANIFEST} has {entry.size} bytes; the limit is {topic_manifest.MAX_BYTES}",
        )
    try:
        data = evidence.read(layout.MANIFEST, topic_manifest.MAX_BYTES)
        return topic_manifest.decode(data).definitions
    except UnreadableError as error:
        raise InventoryError("manifest_unreadable", f"{layout.MANIFEST}: {error}") from None
    except FormatError as error:
        if error.code == "manifest_version_unsupported":  # use the message of upstream Cursus
            raise InventoryError(error.code, error.message) from None
        where = "" if error.position is None else f" byte {error.position}:"
        raise InventoryError(error.code, f"{layout.MANIFEST}:{where} {error.message}") from None


class _Collector:
    """Reads the topic directories and collects their contents."""

    def __init__(self, evidence: Evidence, scan: ScanSegment, *, with_records: bool) -> None:
        self._with_records = with_records
        self.evidence = evidence
        self._scan = scan
        self._problems: Counter[Problem] = Counter()
        self._consumer_entries: list[ConsumerEntry] = []

    def add_problem(
        self, path: str, code: str, variant: int = _GENERAL_TEXT, **values: object
    ) -> None:
        """Record a problem. ``variant`` selects one of the code's :data:`PROBLEM_TEXTS`."""
        self._problems[Problem(path, PROBLEM_TEXTS[code][variant].format(**values), code)] += 1

    def list_problems(self) -> tuple[Problem, ...]:
        ordered = sorted(
            self._problems,
            key=lambda item: (os.fsencode(item.path), layout.name_sort_key(item.message)),
        )
        return tuple(item for item in ordered for _ in range(self._problems[item]))

    def list_consumer_records(self) -> tuple[ConsumerEntry, ...]:
        return in_inventory_order(self._consumer_entries)

    def read_topics(self, unreadable: Mapping[str, str]) -> tuple[Topic, ...]:
        topics = []
        for path, message in unreadable.items():
            if self._is_required(path):
                raise InventoryError("topic_directory_unreadable", f"{path}: {message}")
        for entry in self.evidence.children(""):
            name = entry.path
            if name == layout.RAFT or not layout.is_topic_name(name):
                continue
            if entry.type == "symlink":
                self.add_problem(name, "topic_entry_symlink")
            elif entry.type == "directory" and (topic := self._read_topic(name)) is not None:
                topics.append(topic)
        return tuple(topics)

    def _is_required(self, path: str) -> bool:
        """Is the unreadable entry at ``path`` a topic directory, or directly inside one?"""
        parts = path.split("/")
        if parts[0] == layout.RAFT or not layout.is_topic_name(parts[0]):
            return False
        return len(parts) == 1 or (len(parts) == 2 and self.evidence.get(path) is None)

    def _read_topic(self, name: str) -> Topic | None:
        live: dict[int, list[Entry]] = defaultdict(list)
        deleted: dict[int, list[Entry]] = defaultdict(list)
        has_logs = False
        for entry in self.evidence.children(name):
            if entry.kind is FileKind.NONCANONICAL_LOG:
                has_logs = True
                self.add_problem(entry.path, "segment_name_not_canonical")
            elif entry.kind in {FileKind.SEGMENT_LOG, FileKind.DELETED_LOG}:
                has_logs = True
                partition, base = entry.partition or 0, entry.base or 0
                if entry.type != "file":
                    self.add_problem(entry.path, "not_regular_file")
                elif partition > layout.MAX_PARTITION or base > layout.MAX_OFFSET:
                    self.add_problem(entry.path, "segment_id_out_of_range")
                else:
                    logs = live if entry.kind is FileKind.SEGMENT_LOG else deleted
                    logs[partition].append(entry)
        if not has_logs:
            return None
        markers = self._find_markers(name)
        partitions = (
            self._read_partition(name, number, live[number], deleted[number], markers)
            for number in sorted({*live, *deleted})
        )
        return Topic(name, tuple(partitions))

    def _find_markers(self, topic: str) -> _Markers:
        """Map the name of each log to its possible compaction markers, sorted by marker name."""
        markers: _Markers = {}
        for entry in self.evidence.children(topic):
            log_name = layout.log_of_marker(entry.path)
            if log_name is not None:
                markers.setdefault(log_name, []).append(entry)
        return markers

    def _read_partition(
        self,
        topic: str,
        partition: int,
        live: Sequence[Entry],
        deleted: Sequence[Entry],
        markers: _Markers,
    ) -> Partition:
        scans = [self._scan_segment(entry, markers, active=entry is live[-1]) for entry in live]
        deleted_scans = [self._scan_segment(entry, markers, active=False) for entry in deleted]
        start, end = self._check_boundaries(scans)
        path = layout.topic_file(topic, layout.hwm_file_name(partition))
        hwm = self._read_hwm(path)
        if hwm is not None and scans and hwm > end:
            self.add_problem(path, "hwm_checkpoint_ahead_of_log")
        segments = tuple(map(_describe_segment, live, scans))
        return Partition(
            id=partition,
            segments=segments,
            deleted_segments=tuple(map(_describe_segment, deleted, deleted_scans)),
            log_start=start,
            log_end=end,
            hwm=hwm,
        )

    def _check_boundaries(self, scans: Sequence[SegmentScan]) -> tuple[int, int]:
        """Check the offsets between live segments. Returns the start and end of the log.

        Source: docs/spec/manifest.md, section 8.3, items 5 and 6.
        """
        log_start = 0
        last_offset: int | None = None
        gaps_allowed = False
        for scan in scans:
            ref, first_offset = scan.segment, scan.first_offset
            gaps_allowed |= ref.gaps_allowed
            if last_offset is None:
                log_start = ref.base if first_offset is None else first_offset
            elif first_offset is not None and (
                code := find_gap_or_overlap(last_offset, first_offset, gaps=gaps_allowed)
            ):
                self.add_problem(ref.path, code)
            if first_offset is not None:
                last_offset, gaps_allowed = scan.last_offset, ref.gaps_allowed
        log_end = log_start if last_offset is None else min(last_offset + 1, layout.MAX_OFFSET)
        return log_start, log_end

    def _has_valid_marker(self, log: Entry, markers: Sequence[Entry]) -> bool:
        """Does this log have a valid compaction marker for its current size?

        Compaction leaves such a file beside a log, to permit gaps in its offsets. An invalid marker
        is recorded as a problem.
        """
        for entry in markers:
            if layout.is_misspelt_marker(entry.path):
                self.add_problem(entry.path, "compaction_marker_invalid", _MARKER_WRONG_CONTENT)
                return False
            if layout.parse_marker_size(entry.path, log.path) != log.size:
                continue
            if entry.type != "file":
                self.add_problem(log.path, "compaction_marker_invalid", _MARKER_NOT_A_FILE)
                return False
            try:
                data = self.evidence.read(entry.path, compaction_marker.SIZE)
            except UnreadableError as error:
                self.add_problem(
                    log.path, "compaction_marker_invalid", _MARKER_UNREADABLE, tail=error
                )
                return False
            valid = compaction_marker.is_valid(data)
            if not valid:
                self.add_problem(log.path, "compaction_marker_invalid", _MARKER_WRONG_CONTENT)
            return valid
        return False

    def _scan_segment(self, entry: Entry, markers: _Markers, *, active: bool) -> SegmentScan:
        """Scan a segment, and report its problems."""
        is_compacted = self._has_valid_marker(entry, markers.get(entry.path, ()))
        ref = segment_ref(self.evidence, entry, active=active, gaps=is_compacted and not active)
        # Stop at the first record of an older release, without reading the rest of the file.
        ref = replace(ref, skips_older=True)
        scan = self._scan(ref, self._decode_consumer_records if ref.internal else None)
        if scan.end == "unreadable" or any(map(has_bad_blocks, scan.findings)):
            reason = scan.findings[-1].message if scan.findings else "cannot be read"
            raise InventoryError("segment_unreadable", f"{entry.path}: {reason}")
        self._report_record_problems(scan)
        if scan.end not in {"clean", "in_progress"}:
            self._report_bad_tail(scan)
        return scan

    def _report_record_problems(self, scan: SegmentScan) -> None:
        """Report the problems found in valid frames (docs/spec/manifest.md, section 8.3)."""
        for item in scan.findings:
            if item.code in _VALID_FRAME_CODES:
                count = item.detail.get("repeated", 1)
                (text,) = PROBLEM_TEXTS[item.code]
                self._problems[Problem(item.path, text)] += count if isinstance(count, int) else 1
            elif item.code == "segment_first_offset_mismatch" and not scan.segment.gaps_allowed:
                first, base = item.detail["found"], item.detail["base"]
                self.add_problem(item.path, item.code, first=first, base=base)

    def _report_bad_tail(self, scan: SegmentScan) -> None:
        """Report the problem that the scan found after the last valid frame.

        A frame is a 4-byte length and a record. The invalid one is read again here, to classify it
        by upstream's rules. Upstream reads ``__consumer_offsets`` twice, once as a log and once for
        its content, so a problem there gets two messages.
        """
        ref, position = scan.segment, scan.end_position
        remaining = ref.size - position
        data = b""
        try:
            with self.evidence.open(ref.path) as source:
                length = int.from_bytes(source.pread(4, position), "big")
                if remaining < 4:
                    code = "torn_record_length"
                elif not 0 < length <= MAX_RECORD_BYTES:
                    code = "record_length_invalid"
                elif length + 4 > remaining:
                    # If the length exceeds the older limit, upstream Cursus does not read the
                    # record.
                    within_older_limit = length <= OLDER_MAX_RECORD_BYTES
                    code = "torn_record_body" if within_older_limit else "record_length_invalid"
                else:
                    code = "unsupported_record_format"
                    data = source.pread(length, position + 4)
        except OSError as error:
            raise InventoryError("segment_unreadable", f"{ref.path}: {error}") from None
        tail = _describe_decode_error(data) if data else ""
        variants = (_GENERAL_TEXT, _CONSUMER_METADATA_TEXT) if ref.internal else (_GENERAL_TEXT,)
        for variant in variants:
            self.add_problem(ref.path, code, variant, length=length, position=position, tail=tail)

    def _decode_consumer_records(self, batch: RecordBatch) -> None:
        """Decode the payloads of ``__consumer_offsets`` (docs/spec/manifest.md, section 8.6)."""
        ref = batch.segment
        # Records that follow damage are not ``reachable``, and are not listed.
        records = batch.to_rows(aggregates=False).consumers if batch.reachable else None
        if records is None:
            return
        state = "deleted" if ref.deleted else "active"
        for offset, decoded in decoded_records(records, snapshots=self._with_records):
            if isinstance(decoded, ConsumerRecord):
                if self._with_records:
                    self._consumer_entries.append(
                        ConsumerEntry(state, ref.partition, ref.base, offset, decoded)
                    )
            elif decoded.code == "unversioned_record":
                self.add_problem(ref.path, "unversioned_record", offset=offset)
            else:
                self.add_problem(ref.path, "invalid_json", offset=offset, tail=decoded.message)

    def _read_hwm(self, path: str) -> int | None:
        entry = self.evidence.get(path)
        if entry is None:
            return None
        if entry.type != "file":
            raise InventoryError("hwm_unreadable", f"{path} is a {entry.type}, not a regular file")
        try:
            return checkpoints.decode_hwm(self.evidence.read(path, checkpoints.MAX_NUMBER_BYTES))
        except UnreadableError as error:
            raise InventoryError("hwm_unreadable", f"{path}: {error}") from None
        except FormatError:
            self.add_problem(path, "hwm_checkpoint_invalid")
            return None


def decoded_records(
    records: ConsumerBatch, *, snapshots: bool = True
) -> Iterator[tuple[int, ConsumerRecord | FormatError]]:
    """Yield each record's offset and content, or the error from decoding it.

    A *snapshot* is a record with the committed offsets of a group. The batch stores valid ones in
    compressed *runs*, and ``snapshots=False`` omits them.
    """
    for item in records.in_file_order(records.runs() if snapshots else ()):
        try:
            record = (
                item.record() if isinstance(item, Run) else consumer_metadata.decode(item.payload)
            )
        except FormatError as error:
            yield item.address.offset, error
        else:
            yield item.address.offset, record


def in_inventory_order(entries: Iterable[ConsumerEntry]) -> tuple[ConsumerEntry, ...]:
    """Sort records as an inventory lists them."""
    sort_key = attrgetter("segment_state", "log_partition", "segment_base", "record_offset")
    return tuple(sorted(entries, key=sort_key))


def _describe_decode_error(data: bytes) -> str:
    """Return upstream's message for a record that cannot be decoded."""
    try:
        decode(data)
    except FormatError as error:
        return _UNSUPPORTED_FORMAT if error.code == "unsupported_record_format" else error.message
    return "the record changed while it was being read"


def _describe_segment(entry: Entry, scan: SegmentScan) -> Segment:
    return Segment(
        base_offset=scan.segment.base,
        path=entry.path,
        size=entry.size,
        modified_unix_nano=entry.mtime_ns,
        state="deleted" if scan.segment.deleted else "active",
        active=scan.segment.active,
        first_offset=scan.first_offset or 0,
        last_offset=scan.last_offset or 0,
        record_count=scan.record_count,
    )
