"""Sort the records and snapshots of one partition into files, and account for every offset.

The first pass finds the stretches of each segment. The second pass reads them in the order of their
offsets.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import repeat
from pathlib import Path
from typing import Final

import numpy as np
from msgspec import structs

from cursus import layout
from cursus.findings import FormatError
from cursus.formats import checkpoints, later_snapshots, record_lines
from cursus.formats.later_records import ExtendedRecord, checksum_matches
from cursus.formats.record import Record
from cursus.formats.salvage_report import Salvaged
from cursus.formats.terminal import counted
from cursus.formats.topic_manifest import TopicDefinition
from cursus.layout import FileKind
from cursus.replay.checks.aggregates import AggregateIndex, SnapshotRow
from cursus.replay.interfaces import Evidence, UnreadableError
from cursus.replay.limited import listed
from cursus.replay.plan import Plan
from cursus.replay.survey.partition_files import SurveyedPartition
from inspect_db.salvage import output, stretches
from inspect_db.salvage.frames import Segment, apart, read
from inspect_db.salvage.gaps import Gaps
from inspect_db.salvage.problems import has_no_manifest, known_ends
from inspect_db.salvage.stretches import NO_STRETCHES, Stretch, Stretches
from inspect_db.salvage.transactions import Decisions, Journal

#: The folders of a salvage.
_GOOD, _UNDECIDED, _CONFLICTING, _DOUBTFUL = "", "undecided", "conflicting", "doubtful"
_SNAPSHOTS, _DOUBTFUL_SNAPSHOTS = "snapshots", "doubtful-snapshots"
_FOLDERS: Final = {"committed": _GOOD, "undecided": _UNDECIDED, "doubtful": _DOUBTFUL}
_Lines = Iterator[tuple[str, bytes]]


class PartitionSalvage:
    """Saves one partition. If ``trusted`` is false, all records of its log are doubtful."""

    def __init__(
        self,
        evidence: Evidence,
        plan: Plan,
        journal: Journal,
        files: SurveyedPartition,
        definition: TopicDefinition | None,
        *,
        trusted: bool,
    ) -> None:
        self._evidence, self._plan, self._files = evidence, plan, files
        key = (files.topic, files.partition)
        self._checked = plan.partitions.get(key)
        self._older = bool(self._checked and self._checked.log.layouts)
        self._name = output.file_name(*key)
        self._problems: dict[str, None] = {}
        self._markers = self._from_journal = self._from_deleted = 0
        #: The highest epoch and sequence of each producer, and version of each aggregate.
        self._producers: dict[bytes, tuple[int, int]] = {}
        self._versions: dict[bytes, int] = {}
        hwm = self._high_watermark()
        self._segments = [
            Segment(evidence, item.ref, number, hwm, older=self._older)
            for number, item in enumerate(files.segments)
        ]
        rows = np.concatenate([self._stretches(hwm, deleted=deleted) for deleted in (False, True)])
        self._doubtful = rows[rows["doubtful"]]
        self._good = rows = self._in_order(rows[~rows["doubtful"]])
        self._trusted = trusted
        markers = (record for _, record in self._read(rows[rows["marker"]]))
        self._decisions = Decisions(journal, key, markers)
        gaps = Gaps(self._segments, files.files, definition, undefined=has_no_manifest(plan))
        ends = (offset + 1 for offset in stretches.last_offsets(rows[-1:]).tolist())
        self._end = max([hwm, *gaps.bases, *ends])
        self._gaps = tuple(gaps.among(rows, self._end))
        for base in sorted(gaps.vanished):
            name = layout.segment_log(files.partition, base)
            self._problem(f"only an index or a compaction marker is left of {name}")

    def save(self, target: Path) -> Salvaged:
        """Write the files of this partition."""
        counts, digests = output.write(target, self._name, self._lines())
        paths = {folder: f"{folder}/{self._name}" for folder in counts}
        if count := counts[_DOUBTFUL_SNAPSHOTS]:
            self._problem(
                f"{counted(count, 'snapshot')} may be damaged or newer than the saved events: "
                f"{paths[_DOUBTFUL_SNAPSHOTS]}"
            )
        self._check_log()
        return Salvaged(
            topic=self._files.topic,
            partition=self._files.partition,
            file=self._name,
            records=counts[_GOOD],
            undecided=counts[_UNDECIDED],
            undecided_file=paths.get(_UNDECIDED),
            markers=self._markers,
            gaps=self._gaps,
            unread_bytes=sum(item.unread_bytes for item in self._segments),
            conflicting=counts[_CONFLICTING],
            conflicting_file=paths.get(_CONFLICTING),
            from_journal=self._from_journal,
            repaired=tuple(offset for item in self._segments for offset in item.repaired),
            doubtful=counts[_DOUBTFUL],
            doubtful_file=paths.get(_DOUBTFUL),
            undecoded=sum(item.undecoded for item in self._segments),
            snapshots=counts[_SNAPSHOTS],
            snapshots_file=paths.get(_SNAPSHOTS),
            problems=tuple(self._problems),
            sha256=digests.get(_GOOD),
            snapshots_sha256=digests.get(_SNAPSHOTS),
            from_deleted=self._from_deleted,
        )

    # -- stretches -------------------------------------------------------------------------

    def _stretches(self, hwm: int, *, deleted: bool) -> Stretches:
        """The stretches of the live or of the deleted segments, in the order of the files."""
        segments = [item for item in self._segments if item.ref.deleted == deleted]
        rows = np.concatenate([NO_STRETCHES, *(item.frames for item in segments)])
        if self._older and segments:
            sound = ~rows["doubtful"]
            end = max(hwm, *(item.ref.base for item in self._segments))
            rows["doubtful"][sound] = stretches.astray(rows[sound], segments[0].ref.base, end)
        return rows

    def _in_order(self, rows: Stretches) -> Stretches:
        """Sort by offset. Among records with the same offset, those of live segments are first."""
        rows = rows[np.argsort(rows["offset"], kind="stable")]
        shared = stretches.overlapping(rows) & (rows["size"] > 1)
        if not shared.any():
            return rows
        rows = np.concatenate([rows[~shared], apart(self._evidence, self._segments, rows[shared])])
        return rows[np.lexsort((rows["position"], rows["segment"], rows["offset"]))]

    # -- lines -----------------------------------------------------------------------------

    def _lines(self) -> _Lines:
        yield from self._log_lines()
        for row, record in self._read(self._doubtful):
            if record.is_control:
                self._problem("a transaction marker may be damaged")
            else:
                yield _DOUBTFUL, self._line(record, None if row.estimated else record.offset)
        yield from self._journal_lines()
        yield from self._snapshot_lines()

    def _log_lines(self) -> _Lines:
        """The records of the log. Of several identical copies, only one is included."""
        first, others = Record(offset=-1), set[Record]()
        deleted = [item.ref.deleted for item in self._segments]
        for row, record in self._read(self._good):
            if record.offset != first.offset:
                first = record
                others.clear()
            elif record == first or record in others:
                continue
            else:
                others.add(record)
                if not deleted[row.segment]:
                    self._problem("the log has different records with the same offset")
            folder = _GOOD
            self._note(record)
            if record.is_control:
                self._markers += 1
                continue
            if others:
                folder = _CONFLICTING
            elif not self._trusted:
                folder = _DOUBTFUL
            elif record.transactional_id or record.transaction_state:
                folder = _FOLDERS[self._decisions.outcome(record)]
            if deleted[row.segment] and folder == _GOOD:
                self._from_deleted += 1
            yield folder, self._line(record, None if row.estimated else record.offset)

    def _journal_lines(self) -> _Lines:
        for record in self._decisions.due(self._end):
            self._note(record)
            if not record.is_control:
                self._from_journal += 1
                yield _GOOD, self._line(record, record.offset)
        if self._trusted and (not self._gaps or any(gap.is_loss for gap in self._gaps)):
            # Their place in the log is unknown. At its end, they could replace newer values.
            for record in self._decisions.gone():
                self._problem("the journal has committed records that the log has lost")
                yield _DOUBTFUL, self._line(record, None)
        for record in self._decisions.unwritten():
            self._problem("it is unknown where a later release would write a decided commit")
            yield _DOUBTFUL, self._line(record, None)

    def _snapshot_lines(self) -> _Lines:
        """The snapshots in the order of their files. A broker serves the last one of each key."""
        key, checked = (self._files.topic, self._files.partition), self._checked
        if checked is None:
            return
        found = checked.aggregates
        if not checked.live:
            found = AggregateIndex(*key).finish(self._evidence, checked.log, openable=False)
        path = layout.aggregate_path(*key, FileKind.AGGREGATE_SNAPSHOTS)
        yield from self._plain_snapshots(path, [it for it in found.snapshots if not it.later_path])
        for path in layout.later_snapshot_paths(*key):
            rows = [row for row in found.snapshots if row.later_path == path]
            yield from self._later_snapshots(path, rows)

    def _later_snapshots(self, path: str, rows: Sequence[SnapshotRow]) -> _Lines:
        """``rows`` are the snapshots with a right checksum."""
        entry = self._evidence.get(path)
        if entry is None or not entry.size:
            return
        if unread := entry.size - len(later_snapshots.MAGIC) - sum(row.length for row in rows):
            self._problem(
                f"no valid snapshot can be read from {counted(abs(unread), 'byte')} of {path}"
            )
        if not rows:
            return
        with self._evidence.open(path) as source:
            for row in rows:
                data = source.pread(row.length, row.position)
                payload = data[
                    row.payload_position - row.position : -later_snapshots.CHECKSUM_BYTES
                ]
                yield self._snapshot(row, payload, sound=checksum_matches(data))

    def _plain_snapshots(self, path: str, rows: Sequence[SnapshotRow]) -> _Lines:
        entry = self._evidence.get(path)
        if entry is None:
            return
        # Zeros read as snapshots without a key or a version, and can begin in the snapshot before.
        size = sum(row.length for row in rows)
        sound = next((row.position for row in rows if not (row.key and row.version)), size)
        if sound != entry.size:
            self._problem(f"the snapshots in {path} cannot be read from byte {sound} on")
        if not size:
            return
        with self._evidence.open(path) as source:
            for row in (row for row in rows if row.key):
                end = row.position + row.length
                payload = source.pread(row.payload_bytes, end - row.payload_bytes)
                zeroed = end > sound or (end == sound != entry.size and not any(payload[-1:]))
                yield self._snapshot(row, payload, sound=not zeroed)

    def _snapshot(self, row: SnapshotRow, payload: bytes, *, sound: bool) -> tuple[str, bytes]:
        # The first releases with aggregates stored neither the key nor the version of an event.
        unstored = self._older and not self._versions
        ahead = row.version > self._versions.get(row.key, self._end if unstored else 0)
        good = self._trusted and sound and len(payload) == row.payload_bytes and not ahead
        record = Record(key=row.key, aggregate_version=row.version, payload=payload)
        return _SNAPSHOTS if good else _DOUBTFUL_SNAPSHOTS, self._line(record, None)

    def _read(self, rows: Stretches) -> Iterator[tuple[Stretch, Record]]:
        for row, records in read(self._evidence, self._segments, rows):
            yield from zip(repeat(row), records)

    def _line(self, record: Record, offset: int | None) -> bytes:
        line = record_lines.RecordLine(
            record_lines.data(record.payload),
            self._files.topic,
            self._files.partition,
            offset,
            record_lines.data(record.key),
            record_lines.data(record.event_type),
            record.schema_version,
            record.aggregate_version,
            record_lines.data(record.metadata),
        )
        if isinstance(record, ExtendedRecord):
            line = structs.replace(
                line,
                event_id=record_lines.data(record.event_id),
                payload_digest=record_lines.data(record.payload_digest),
                append_time_ms=record.append_time_ms,
                leader_epoch=record.leader_epoch,
            )
        return record_lines.encode(line)

    # -- signs of a loss -------------------------------------------------------------------

    def _problem(self, text: str) -> None:
        self._problems[f"{self._files.topic} partition {self._files.partition}: {text}"] = None

    def _note(self, record: Record) -> None:
        if record.sequence:
            now = (record.epoch, record.sequence)
            if now > self._producers.get(record.producer_id, (0, 0)):
                self._producers[record.producer_id] = now
        if record.aggregate_version and record.aggregate_version > self._versions.get(
            record.key, 0
        ):
            self._versions[record.key] = record.aggregate_version

    def _high_watermark(self) -> int:
        path = layout.topic_file(self._files.topic, layout.hwm(self._files.partition))
        if self._evidence.get(path) is None:
            return 0
        try:
            return checkpoints.decode_any_hwm(
                self._evidence.read(path, checkpoints.MAX_NUMBER_BYTES)
            )
        except (FormatError, UnreadableError):
            return 0

    def _check_log(self) -> None:
        """Compare other files with the records. The startup check omits this for a damaged log."""
        for segment in self._segments:
            if segment.scan.end == "unreadable":
                self._problem(f"{segment.ref.path}: {segment.scan.findings[-1].message}")
        if count := self._decisions.unresolved:
            self._problem(f"neither a marker nor the journal decides {counted(count, 'record')}")
        if self._decisions.lacks_records():
            self._problem("the log lacks records of a commit that the journal has decided")
        if count := int(self._good["size"][self._good["estimated"]].sum()):
            self._problem(
                f"records are lost, so {counted(count, 'later record')} can be saved only without "
                "an offset; this format numbers records by their position"
            )
        if count or any(segment.undecoded for segment in self._segments):
            return
        ends = known_ends(self._evidence, self._plan, self._files)
        source, end = max(ends, key=lambda item: item[1], default=("", 0))
        if end > self._end:
            self._problem(f"the log ends at offset {self._end}, but {source} implies {end}")
        elif not any(gap.is_loss for gap in self._gaps) and (ahead := self._producers_ahead()):
            self._problem(f"the log lacks the last records of the producers {listed(ahead)}")

    def _producers_ahead(self) -> list[str]:
        checkpoint = self._checked.producers.checkpoint if self._checked else None
        if checkpoint is None or any(gap.reason == "compacted" for gap in self._gaps):
            return []
        ahead = []
        for name, stored in checkpoint.producers.items():
            last = self._producers.get(name.encode("utf-8", "surrogateescape"))
            expired = last is None and bool(self._gaps)
            if (
                stored.sequence
                and not expired
                and (stored.epoch, stored.sequence) > (last or (0, 0))
            ):
                ahead.append(name)
        return ahead
