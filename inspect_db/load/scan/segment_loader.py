"""Scan one segment and write the results to the database.

The main process and the workers of :mod:`inspect_db.load.scan.pool` each use a
:class:`SegmentLoader`. One scan produces the rows of the records, the digests of the blocks, a
summary, and the data for the startup check (:mod:`inspect_db.load.scan.cache`). That check runs
later, possibly in another process.

The summary has totals, the largest records, and the ranges of consecutive offsets (*runs*). Unlike
a broker, the scan continues after damage, and marks the later batches as not ``reachable``. The
oldest record format stores no offsets, so after a loss they are only ``estimated``, and the record
rows get null instead.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

import apsw
import msgspec
import numpy as np

from cursus.evidence.directory import LogDirectory
from cursus.formats.segment.columns import RecordColumns
from cursus.formats.segment.record_checksums import States
from cursus.formats.segment.text_column import UInt64s
from cursus.replay.changed_records import ChangedRecords, VisitChecks, open_checksums
from cursus.replay.interfaces import Entry, RecordBatch, SegmentScan
from cursus.replay.rows import records as replay_rows
from cursus.replay.scan import SegmentReport, scan_segment
from cursus.replay.survey.partition_files import SegmentFiles
from inspect_db.load.options import BuildOptions
from inspect_db.load.scan.cache import LargeRecord, Summary, encode_rows
from inspect_db.load.scan.digests import Blocks, DigestingDirectory
from inspect_db.load.scan.record_runs import insert_runs
from inspect_db.load.scan.records import RecordHeaders, insert_rows
from inspect_db.offsets.offset_runs import RunCollector

#: For each segment, this many of the largest records are stored.
MAX_LARGEST_RECORDS: Final = 100


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """The state from which the scan of a segment continues after the segment has grown.

    ``known_digests`` has the digests of all bytes that the scan skips. These bytes are the same as
    in the earlier scan.

    ``batches`` is the number of rows that the segment already has in ``_batches``.
    ``recheck_from`` is set if the skipped records must be compared with their checksums again.
    From this position on, the result can differ, so their rows in ``_record_runs`` are replaced.
    """

    scan: SegmentScan
    known_digests: tuple[bytes, ...]
    summary: Summary
    batches: int
    recheck_from: int | None = None


@dataclass(frozen=True, slots=True)
class ScanTask:
    """A segment to scan. If ``resume`` is ``None``, the scan begins at the first byte."""

    file_id: int
    files: SegmentFiles
    entry: Entry
    resume: ResumePoint | None = None
    checksums: Entry | None = None

    @property
    def bytes(self) -> int:
        """The number of bytes to scan."""
        skipped = self.resume.scan.end_position if self.resume is not None else 0
        return self.files.ref.size - skipped


@dataclass(slots=True)
class ScanResult:
    """The result of a scan. ``blocks`` is ``None`` if the segment was not read completely."""

    task: ScanTask
    report: SegmentReport
    summary: Summary
    blocks: Blocks | None


class _Summariser:
    """Computes the summary of one segment."""

    def __init__(self, task: ScanTask) -> None:
        previous = task.resume.summary if task.resume is not None else None
        self._runs = RunCollector(previous.runs if previous else None)
        self._summary = (
            msgspec.structs.replace(previous) if previous else Summary(self._runs.runs())
        )
        self._summary.largest = list(self._summary.largest)
        self._summary.unreachable_sequences = list(self._summary.unreachable_sequences)
        # Compaction causes gaps between sequences, so compacted segments are omitted.
        self._with_sequences = not (task.files.ref.gaps_allowed or task.files.ref.deleted)

    def add_batch(self, batch: RecordBatch, columns: RecordColumns) -> None:
        """Add the records of a batch."""
        summary = self._summary
        summary.records += len(columns)
        summary.bytes += int(columns.length.sum())
        summary.payload_bytes += int(columns.payload.length.sum())
        summary.keyed_count += int(np.count_nonzero(columns.key.length))
        summary.transactional_count += int(np.count_nonzero(columns.transactional_id.length))
        control = columns.control_type.length + columns.transaction_marker.length
        summary.control_count += int(np.count_nonzero(control))
        self._track_largest(columns, estimated=batch.estimated)
        # Brokers of older releases wrote records out of order.
        self._runs.add_batch(
            columns.sort_by_offset() if batch.has_older_format else columns,
            reachable=batch.reachable,
        )
        if self._with_sequences and not batch.reachable:
            summary.unreachable_sequences.append(replay_rows.producer_runs(columns))

    def close(self) -> Summary:
        """Return the summary. Call this method after you have added all records."""
        self._summary.runs = self._runs.runs()
        return self._summary

    def _track_largest(self, columns: RecordColumns, *, estimated: bool) -> None:
        """Remember the largest records. Of records with the same size, prefer the first one."""
        largest, length = self._summary.largest, columns.length
        threshold = largest[-1].length if len(largest) == MAX_LARGEST_RECORDS else -1
        if int(length.max()) <= threshold:
            return
        rows = np.flatnonzero(length > threshold)
        rows = rows[np.argsort(-length[rows], kind="stable")[:MAX_LARGEST_RECORDS]]
        fields: tuple[Any, ...] = (
            length,
            columns.position,
            np.full(len(length), None) if estimated else columns.offset,
            columns.payload.length,
        )
        largest += map(LargeRecord, *(column[rows].tolist() for column in fields))
        largest.sort(key=lambda record: (-record.length, record.position))
        del largest[MAX_LARGEST_RECORDS:]


@dataclass(slots=True)
class SegmentLoader:
    """Scans segments and writes the results to a database.

    ``evidence`` is the open log directory, which computes digests while it is read. ``on_progress``
    is called with the size of each batch. A worker replaces ``connection`` in that callback, to
    continue in a new database file when the current one is large enough.
    """

    connection: apsw.Connection
    evidence: DigestingDirectory
    options: BuildOptions
    headers: RecordHeaders
    on_progress: Callable[[int], None] | None = None
    _next_batch_number: int = 0

    def load(self, task: ScanTask) -> ScanResult:
        """Scan one segment."""
        summariser = _Summariser(task)
        resume = task.resume
        self._next_batch_number = resume.batches if resume is not None else 0
        if resume is not None:
            self.evidence.known_digests = resume.known_digests
        recheck_from = resume.recheck_from if resume is not None else None
        store_runs = self._make_run_writer(task, recheck_from or 0)
        report = scan_segment(
            self.evidence,
            task.files,
            lambda batch: self._store_batch(task, batch, summariser),
            resume.scan if resume is not None else None,
            store_runs if recheck_from is None else None,
        )
        if recheck_from is not None:
            report = self._recheck(report, store_runs)
        return ScanResult(task, report, summariser.close(), self.evidence.blocks)

    def _stores_records(self, task: ScanTask) -> bool:
        records = self.options.records
        return records == "all" or (records == "internal" and task.files.ref.internal)

    def _make_run_writer(self, task: ScanTask, position: int) -> VisitChecks | None:
        """Return the visitor that stores times and checksum states from ``position`` on."""

        def store_runs(batch: RecordBatch, states: States, seconds: UInt64s) -> None:
            if not position or batch.frames().positions[-1] >= position:
                columns = batch.columns()
                insert_runs(self.connection, task.file_id, columns, states, seconds, position)

        return store_runs if self._stores_records(task) else None

    def _recheck(self, report: SegmentReport, on_checks: VisitChecks | None) -> SegmentReport:
        """Compare all records with their checksums. Without rows and digests, that is fast."""
        ref = report.scan.segment
        with open_checksums(self.evidence, ref) as file:
            records = ChangedRecords(file, ref, on_checks=on_checks)
            LogDirectory.scan(self.evidence, ref, records.check)
        scan = replace(report.scan, checked_records=records.checked)
        return replace(report, scan=scan, changed=records.list_findings(scan))

    def _store_batch(self, task: ScanTask, batch: RecordBatch, summariser: _Summariser) -> None:
        if not len(batch):
            return
        columns, options = batch.columns(), self.options
        replay_data = batch.to_rows(aggregates=task.files.is_event_sourced)
        summariser.add_batch(batch, columns)
        if self._stores_records(task):
            insert_rows(
                self.connection,
                self.headers,
                task.file_id,
                batch.segment,
                columns,
                options.payload_bytes,
                estimated=batch.estimated,
            )
        if not replay_data.is_empty:
            self.connection.execute(
                "insert into _batches (file_id, batch, data) values (?, ?, ?)",
                (task.file_id, self._next_batch_number, encode_rows(replay_data)),
            )
            self._next_batch_number += 1
        if self.on_progress is not None:
            self.on_progress(int(columns.length.sum()))
