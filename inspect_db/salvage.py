"""Save every readable record as a line that ``cursus produce --jsonl`` can send again.

Each partition gets a file with its records in the order of their offsets. The file also contains
records that no broker reads: records that follow a damaged part of a file, records in deleted
segments, and records in older formats.

Records of aborted and undecided transactions are saved in a separate file, because a broker hides
them from consumers. If different records have the same offset, the first record is saved in the
main file, and the others are saved in a third file.

The result lists every offset without a record, and the reason: retention, compaction, damage, or
unknown. Nothing is written to the log directory.

The first pass finds the records, and needs 20 bytes of memory for each record. The second pass
reads the records in order.

Source: docs/spec/runbook.md, "Clean bootstrap", step 4; docs/spec/segments.md, section 13.
"""

from __future__ import annotations

import hashlib
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path
from typing import IO, Final, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from cursus import layout
from cursus.findings import FormatError
from cursus.formats import checkpoints, record_lines
from cursus.formats.record import Record
from cursus.formats.record_generations import decode_any
from cursus.layout import FileKind
from cursus.replay.interfaces import Evidence, RecordBatch, SegmentScan, UnreadableError
from cursus.replay.survey.partition_files import SurveyedPartition
from cursus.replay.survey.survey import survey
from inspect_db.failure import Failure
from inspect_db.reading import open_directory

#: ``expired`` means that retention deleted the record, and ``missing`` means that the reason is
#: unknown.
Reason = Literal["expired", "compacted", "damaged", "missing"]
_IN_ORDER: Final[frozenset[Reason]] = frozenset({"expired", "compacted"})
_BROKEN: Final = frozenset({"torn", "damaged", "unreadable"})
_HWM_BYTES: Final = 64
#: Two kinds of records. Each kind is saved in its own directory, which is named after the kind.
_UNDECIDED, _CONFLICTING = "undecided", "conflicting"
_LOGS: Final = frozenset({FileKind.SEGMENT_LOG, FileKind.DELETED_LOG})
_DIRECTORY_MODE, _FILE_MODE = 0o700, 0o600
_LONGEST_NAME: Final = 200
#: Suffix of a file's name until the file is complete.
_UNFINISHED: Final = ".unfinished"


class Gap(msgspec.Struct, frozen=True):
    """Offsets from ``first`` to ``last`` without a saved record, and the reason."""

    first: int
    last: int
    reason: Reason


class Salvaged(msgspec.Struct, frozen=True):
    """The result for one partition.

    ``undecided`` counts the records in ``undecided_file``, which belong to aborted or undecided
    transactions. ``unread_bytes`` is the number of bytes that do not belong to a complete record.
    ``conflicting`` counts the records that have the same offset as another, different record.
    ``skipped`` lists segments that are not regular files, such as symbolic links.
    """

    topic: str
    partition: int
    file: str
    records: int
    undecided: int
    undecided_file: str | None
    markers: int
    gaps: tuple[Gap, ...]
    unread_bytes: int
    conflicting: int = 0
    conflicting_file: str | None = None
    skipped: tuple[str, ...] = ()

    @property
    def lost(self) -> tuple[Gap, ...]:
        """The gaps that neither retention nor compaction explains."""
        return tuple(gap for gap in self.gaps if gap.reason not in _IN_ORDER)

    @property
    def complete(self) -> bool:
        """Were all records saved, except those that retention or compaction removed?"""
        return not (self.unread_bytes or self.skipped or self.lost)


def salvage(log_dir: str, output: str, topic: str | None = None) -> list[Salvaged]:
    """Save the records of ``topic``, or of all application topics. Raises :class:`Failure`.

    ``output`` is the path of a new or empty directory outside the log directory.
    """
    with open_directory(log_dir) as evidence:
        found = survey(evidence)
        wanted = [
            item for item in found.partitions if not item.internal and topic in {None, item.topic}
        ]
        expires = {
            name
            for name, storage in found.topics.topics.items()
            if storage.definition and "delete" in storage.definition.policy.cleanup_policy
        }
        skipped = _skipped(evidence, topic)
        if not wanted and not skipped:
            raise Failure(f"{log_dir} has no records of {topic or 'any application topic'}")
        target = _new_directory(output, evidence.log_dir)
        saved = []
        for item in wanted:
            result = _Partition(evidence, item, item.topic in expires).save(target)
            paths = skipped.pop((item.topic, item.partition), ())
            saved.append(msgspec.structs.replace(result, skipped=tuple(paths)))
        for (name, partition), paths in sorted(skipped.items()):
            file = _file_name(name, partition)
            saved.append(
                Salvaged(name, partition, file, 0, 0, None, 0, (), 0, skipped=tuple(paths))
            )
        return saved


def _skipped(evidence: Evidence, topic: str | None) -> dict[tuple[str, int], list[str]]:
    """Segments that are links, directories or devices, by topic and partition."""
    found: dict[tuple[str, int], list[str]] = {}
    for entry in evidence.entries:
        if entry.kind not in _LOGS or entry.type == "file" or entry.topic == layout.INTERNAL_TOPIC:
            continue
        if entry.topic is not None and topic in {None, entry.topic}:
            found.setdefault((entry.topic, entry.partition or 0), []).append(entry.path)
    return found


def _new_directory(output: str, log_dir: str) -> Path:
    """Create the output directory. It must be empty and outside the log directory."""
    target, evidence = Path(output).resolve(), Path(log_dir).resolve()
    if target == evidence or evidence in target.parents:
        raise Failure(f"{output} is inside the log directory, and nothing may be written there")
    try:
        target.mkdir(_DIRECTORY_MODE, parents=True, exist_ok=True)
        if any(target.iterdir()):
            raise Failure(f"{output} is not empty")
    except OSError as error:
        raise Failure(f"{output}: {error.strerror}") from error
    return target


class _Partition:
    """Finds and saves the records of one partition."""

    def __init__(self, evidence: Evidence, surveyed: SurveyedPartition, expires: bool) -> None:
        self._evidence = evidence
        self._expires = expires
        self._surveyed = surveyed
        self._offsets: list[NDArray[np.uint64]] = []
        self._places: list[NDArray[np.uint64]] = []
        self._lengths: list[NDArray[np.uint32]] = []
        self._scans: list[SegmentScan] = []
        #: For each transactional ID and epoch: the offset of each marker, and whether it is a
        #: commit.
        self._decisions: dict[tuple[bytes, int], list[tuple[int, bool]]] = {}

    def save(self, target: Path) -> Salvaged:
        """Write the files of this partition."""
        for number, segment in enumerate(self._surveyed.segments):
            self._number = number
            self._scans.append(self._evidence.scan(segment.ref, self._visit))
        offsets, places, lengths = self._in_order()
        topic, partition = self._surveyed.topic, self._surveyed.partition
        name = _file_name(topic, partition)
        paths = {"record": name} | {kind: f"{kind}/{name}" for kind in (_UNDECIDED, _CONFLICTING)}
        counts = self._write(target, paths, self._records(offsets, places, lengths))
        return Salvaged(
            topic,
            partition,
            name,
            counts["record"],
            counts[_UNDECIDED],
            paths[_UNDECIDED] if counts[_UNDECIDED] else None,
            counts["marker"],
            tuple(self._gaps(offsets)),
            sum(self._unread(scan) for scan in self._scans),
            counts[_CONFLICTING],
            paths[_CONFLICTING] if counts[_CONFLICTING] else None,
        )

    def _write(
        self, target: Path, paths: Mapping[str, str], records: Iterable[tuple[str, Record]]
    ) -> Counter[str]:
        """Write the records of each kind to a separate file, and count them.

        A file gets its final name only when it is complete. So a file from an interrupted run
        cannot be mistaken for a complete one.
        """
        topic, partition = self._surveyed.topic, self._surveyed.partition
        counts: Counter[str] = Counter()
        files: dict[str, IO[bytes]] = {}
        with ExitStack() as stack:
            for kind, record in records:
                counts[kind] += 1
                if kind == "marker":
                    continue
                if kind not in files:
                    path = target / (paths[kind] + _UNFINISHED)
                    path.parent.mkdir(_DIRECTORY_MODE, exist_ok=True)
                    files[kind] = stack.enter_context(_new_file(path))
                files[kind].write(_line(topic, partition, record))
            for file in files.values():
                file.flush()
                os.fsync(file.fileno())
        for kind in files:
            os.rename(target / (paths[kind] + _UNFINISHED), target / paths[kind])
        return counts

    # -- first pass ------------------------------------------------------------------------

    def _visit(self, batch: RecordBatch) -> None:
        columns = batch.columns()
        self._offsets.append(columns.offset.astype(np.uint64))
        self._places.append(
            columns.position.astype(np.uint64) | np.uint64(self._number << _SEGMENT_SHIFT)
        )
        self._lengths.append(columns.length.astype(np.uint32))
        for row in np.flatnonzero(columns.transaction_marker.present).tolist():
            key = (columns.transactional_id.at(row), int(columns.epoch[row]))
            commits = columns.transaction_marker.at(row) == b"commit"
            self._decisions.setdefault(key, []).append((int(columns.offset[row]), commits))

    def _in_order(self) -> tuple[NDArray[np.uint64], NDArray[np.uint64], NDArray[np.uint32]]:
        """The offset, place and length of every record, in ascending order of the offsets.

        Records with the same offset are in the order of their segments. Live segments come before
        deleted segments.
        """
        if not self._offsets:
            return np.empty(0, np.uint64), np.empty(0, np.uint64), np.empty(0, np.uint32)
        offsets = np.concatenate(self._offsets)
        order = np.argsort(offsets, kind="stable")
        places, lengths = np.concatenate(self._places), np.concatenate(self._lengths)
        return offsets[order], places[order], lengths[order]

    # -- second pass -----------------------------------------------------------------------

    def _records(
        self,
        offsets: NDArray[np.uint64],
        places: NDArray[np.uint64],
        lengths: NDArray[np.uint32],
    ) -> Iterator[tuple[str, Record]]:
        """Yield the kind of each record, and the record.

        The kind is ``record``, ``undecided``, ``conflicting`` or ``marker``. If there are several
        identical copies of a record, only one copy is included.
        """
        topic = os.fsencode(self._surveyed.topic)
        current, seen = -1, set[bytes]()
        for offset, data in zip(offsets.tolist(), self._read(places, lengths), strict=True):
            if offset != current:
                current, seen = offset, set()
            elif data in seen:
                continue
            seen.add(data)
            try:
                record = decode_any(data, topic, self._surveyed.partition).record
            except FormatError as error:
                raise Failure(f"a record changed while it was being read: {error}") from error
            if record is not None:
                kind = self._kind(record)
                yield kind if len(seen) == 1 or kind == "marker" else _CONFLICTING, record

    def _read(self, places: NDArray[np.uint64], lengths: NDArray[np.uint32]) -> Iterator[bytes]:
        """Yield the bytes of each record, without the length prefix.

        Only one file is open at a time, because a partition can have thousands of segments.
        """
        frames = zip(places.tolist(), lengths.tolist(), strict=True)
        for number, run in groupby(frames, key=lambda frame: frame[0] >> _SEGMENT_SHIFT):
            with self._evidence.open(self._surveyed.segments[number].ref.path) as source:
                for place, length in run:
                    yield source.pread(length, place & _POSITION)[4:]

    def _kind(self, record: Record) -> str:
        if record.transaction_marker or record.control_type:
            return "marker"
        if not record.transactional_id:
            return "record"
        decisions = self._decisions.get((record.transactional_id, record.epoch), ())
        # Deleted segments are scanned last, so the markers are not in the order of their offsets.
        later = [(offset, commits) for offset, commits in decisions if offset > record.offset]
        _, committed = min(later, key=lambda marker: marker[0], default=(None, False))
        return "record" if committed else "undecided"

    # -- accounting ------------------------------------------------------------------------

    def _gaps(self, offsets: NDArray[np.uint64]) -> Iterator[Gap]:
        """Offsets between 0 and the end of the log that have no record."""
        end = self._end()
        if len(offsets):
            first, last = int(offsets[0]), int(offsets[-1]) + 1
            breaks = np.flatnonzero(offsets[1:] - offsets[:-1] > 1).tolist()
            inner = [(int(offsets[at]) + 1, int(offsets[at + 1])) for at in breaks]
            ranges = [(0, first), *inner, (last, end)]
        else:
            ranges = [(0, end)]
        for start, stop in ranges:
            yield from self._explained(start, stop)

    def _end(self) -> int:
        """The log end offset, from the high watermark checkpoint and the names of the segments."""
        path = layout.topic_file(self._surveyed.topic, layout.hwm(self._surveyed.partition))
        found = max((scan.segment.base for scan in self._scans), default=0)
        try:
            return max(found, checkpoints.decode_hwm(self._evidence.read(path, _HWM_BYTES)))
        except (FormatError, UnreadableError):
            return found

    def _explained(self, start: int, stop: int) -> Iterator[Gap]:
        """Find out why offsets are missing.

        The reason depends on the segment that should contain these offsets.
        """
        live = sorted(
            (scan for scan in self._scans if not scan.segment.deleted),
            key=lambda scan: scan.segment.base,
        )
        while start < stop:
            holders = [scan for scan in live if scan.segment.base <= start]
            following = [scan.segment.base for scan in live if scan.segment.base > start]
            border = min([stop, *following])
            reason: Reason = "missing" if holders or not self._expires else "expired"
            if holders and holders[-1].segment.gaps_allowed:
                reason = "compacted"
            elif holders and holders[-1].end in _BROKEN:
                reason = "damaged"
            yield Gap(start, border - 1, reason)
            start = border

    @staticmethod
    def _unread(scan: SegmentScan) -> int:
        """The number of bytes that do not belong to any record."""
        read = sum(run.length for run in scan.unreachable)
        return scan.segment.size - scan.end_position - read if scan.end in _BROKEN else 0


#: A place is one integer that combines the number of a segment and a position in that segment.
_SEGMENT_SHIFT: Final = 40
_POSITION: Final = (1 << _SEGMENT_SHIFT) - 1


def _file_name(topic: str, partition: int) -> str:
    """The name of a partition's file.

    If the topic name is too long for a file name, a digest of the topic name is used instead. This
    also applies to a topic name that begins with a dot, because ``*.jsonl`` does not match hidden
    files.
    """
    if len(topic) > _LONGEST_NAME or topic.startswith("."):
        topic = f"topic-{hashlib.sha256(os.fsencode(topic)).hexdigest()[:32]}"
    return f"{topic}-{partition}.jsonl"


def _new_file(path: Path) -> IO[bytes]:
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    return os.fdopen(os.open(path, flags, _FILE_MODE), "wb", buffering=1 << 20)


def _line(topic: str, partition: int, record: Record) -> bytes:
    return record_lines.encode(
        record_lines.RecordLine(
            record_lines.data(record.payload),
            topic,
            partition,
            record.offset,
            record_lines.data(record.key),
            record_lines.data(record.event_type),
            record.schema_version,
            record.aggregate_version,
            record_lines.data(record.metadata),
        )
    )
