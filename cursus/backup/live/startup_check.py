"""Check that a broker would start on a new side of a live copy, as ``cursus replace`` requires.

The whole startup check would read every record at each update. So this module runs its checks of
the names, the markers and the high watermarks, but continues each scan of a log and of the journal
where that of the last update has ended. A side keeps these places in ``scans.json``. Without that
file, everything is read once.
"""

import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec

from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.backup.live.rules import RefusedError
from cursus.backup.live.state import CopiedFile, read_document
from cursus.catalogue.findings import Finding
from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs.files import DIRECTORY_FLAGS
from cursus.replay import startup
from cursus.replay.checks.checkpoints import check_hwm
from cursus.replay.checks.journal_scan import scan_journal
from cursus.replay.checks.segments import check_partition
from cursus.replay.checks.transactions import report_scan_problem
from cursus.replay.interfaces import SegmentScan
from cursus.replay.scan import SegmentReport, scan_segment
from cursus.replay.survey.partition_files import SegmentFiles
from cursus.replay.survey.survey import survey
from cursus.replay.verdict_text import format_location
from cursus.replay.verdicts import may_stop_startup

SCANS: Final = "scans.json"


class ScannedPart(msgspec.Struct, frozen=True, array_like=True):
    """The valid beginning of a log or of the journal, up to ``end_position``.

    It holds while the scanned files have these ``origins`` (see ``CopiedFile``).
    """

    origins: tuple[int, ...]
    end_position: int = 0
    first_offset: int | None = None
    last_offset: int | None = None
    record_count: int = 0


Scans = dict[str, ScannedPart]


def read_scans(side: Path) -> Scans:
    """Return the scans of a side, or none if they cannot be read."""
    try:
        return read_document(side / SCANS, Scans)
    except OSError, BackupError:
        return {}


def require_startable(backup: Path, files: Mapping[str, CopiedFile], earlier: Scans) -> Scans:
    """Return the scans of the ``files`` in ``backup``. Raises :class:`RefusedError`."""
    descriptor = os.open(backup, DIRECTORY_FLAGS)
    # ``LogDirectory.at`` would pin the side, which the update has locked.
    with LogDirectory(str(backup), descriptor, holds_lock=True) as directory:
        check = _Check(directory, files, earlier)
        if cause := next(filter(may_stop_startup, check.run()), None):
            place = format_location(cause, length=False)
            why = cause.message.rstrip(".")
            raise RefusedError(f"no broker would start on the log directory: {place}: {why}")
    return check.scans


class _Check:
    """One run, which fills ``scans``."""

    def __init__(
        self, directory: LogDirectory, files: Mapping[str, CopiedFile], earlier: Scans
    ) -> None:
        self._directory, self._files, self._earlier = directory, files, earlier
        self.scans: Scans = {}

    def run(self) -> Iterator[Finding]:
        directory = self._directory
        listing = survey(directory)
        yield from listing.manifest.findings
        yield from listing.topics.findings
        has_changed_commit = False
        for partition in listing.partitions:
            if partition.is_opened_by_broker:
                yield from partition.findings
                reports = [self._scan_log(it) for it in partition.segments]
                log = check_partition(partition, reports)
                yield from log.findings
                yield from check_hwm(directory, log, openable=bool(reports)).findings
                has_changed_commit |= any(it.changed for it in reports)
        yield from self._scan_journal()
        # Only the replay of all groups shows whether such a record stops a broker.
        if has_changed_commit:
            yield from startup.plan(directory).findings

    def _find_scanned_part(self, path: str, *other_paths: str) -> ScannedPart:
        origins = tuple(self._files[it].origin for it in (path, *other_paths) if it in self._files)
        part = self._earlier.get(path)
        is_valid = part and part.origins == origins and part.end_position <= self._files[path].size
        return part if part and is_valid else ScannedPart(origins)

    def _scan_log(self, files: SegmentFiles) -> SegmentReport:
        ref = files.ref
        # A changed record stops a broker only in the internal topic, so only its checksums count.
        checksums = [ref.checksums_path] if ref.internal else []
        part = self._find_scanned_part(ref.path, *checksums)
        known = SegmentScan(
            segment=ref,
            end="clean",
            end_position=part.end_position,
            first_offset=part.first_offset,
            last_offset=part.last_offset,
            record_count=part.record_count,
            expected_next=ref.base if part.last_offset is None else part.last_offset + 1,
            findings=(),
        )
        if part.end_position == ref.size:
            report = SegmentReport(known)
        elif ref.internal:
            # A broker rebuilds an index, so none is read.
            report = scan_segment(self._directory, replace(files, index=None), resume_from=known)
        else:
            report = SegmentReport(self._directory.scan(ref, resume_from=known))
        scan = report.scan
        self.scans[ref.path] = ScannedPart(
            origins=part.origins,
            end_position=scan.end_position,
            first_offset=scan.first_offset,
            last_offset=scan.last_offset,
            record_count=scan.record_count,
        )
        return report

    def _scan_journal(self) -> Iterator[Finding]:
        if layout.JOURNAL not in self._files:
            return
        part = self._find_scanned_part(layout.JOURNAL)
        with self._directory.open(layout.JOURNAL) as file:
            scan = scan_journal(file, file.size, summarize_finished=True, start=part.end_position)
        if scan.problem:
            yield report_scan_problem(scan)
        self.scans[layout.JOURNAL] = ScannedPart(part.origins, scan.end)
