"""Find out which parts of an older database are still valid, for ``build --update``.

Scanning the segments is the slow part of a build, so a database stores the result of each scan.
:func:`plan_update` compares the old database with the open log directory (``evidence``), and puts
each segment that ``survey`` lists in one of three classes::

    unchanged       its stored scan and its rows are reused
    only appended   its rows are kept, and the scan resumes where the old one ended
    anything else   its rows are deleted, and it is scanned from the start

A file counts as unchanged if its type, device, inode, size, modification time and change time are
the same. Programs cannot set the change time. A file with the same size but other differences, for
example a copy or a restored backup, also counts as unchanged if its digests are the same. Segments
that have changed, or whose index or checksum file has, are scanned again.

Most other tables are emptied. :mod:`inspect_db.load.pipeline` fills them again from all scans, old
and new, so an update has the same result as a full build. There are two exceptions. The tables of
incidents and recovery steps (``ASSESSED``) stay until their loader finds that their inputs have
changed. In the tables with a row for each transaction, only the rows that may have changed are
written again (``LowestEpochs``).

Source: docs/design.md, principle 9.
"""

import os
import shutil
import threading
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, Final, cast

import apsw

from cursus import __version__
from cursus.evidence.directory import LogDirectory
from cursus.formats.segment.record_checksums import SLOT
from cursus.replay.index_check import index_prefix
from cursus.replay.interfaces import Entry
from cursus.replay.scan import digest_of_entries
from cursus.replay.survey.partition_files import SegmentFiles
from cursus.replay.survey.survey import Survey
from inspect_db.db.database import (
    DatabaseFileError,
    database_version,
    open_database,
)
from inspect_db.load.options import BuildOptions, config_text
from inspect_db.load.publish.additions import read_objects
from inspect_db.load.publish.database_files import sync_file
from inspect_db.load.scan.cache import CachedScan, CacheError, decode_scan
from inspect_db.load.scan.digests import BlockDigester, digest_up_to, read_blocks
from inspect_db.load.scan.segment_loader import ResumePoint, ScanTask
from inspect_db.load.tables.assessment import TABLES as ASSESSED
from inspect_db.load.tables.files import FileDigests
from inspect_db.load.tables.stale_rows import LowestEpochs
from inspect_db.migrations import SCHEMA_VERSION
from inspect_db.schema import empty_database
from inspect_db.values import (
    SqlName,
    SqlNumber,
    from_name,
    from_number,
    from_number_or_none,
    to_sql_number,
)

#: Tables with the results of scans. An update keeps the rows of unchanged segments in these tables.
SCAN_TABLES: Final = (
    *("_record_rows", "_later_records", "_record_runs", "_consumer_records", "_base_offsets"),
    *("_batches", "_scans", "_file_blocks"),
)
#: If a segment has grown, its rows in these tables are replaced.
_TABLES_REPLACED_ON_GROWTH: Final = ("_scans", "_file_blocks")
#: Tables that an update does not empty at its start.
_KEPT_TABLES: Final = {
    *(*SCAN_TABLES, "files", "_record_headers", "_histories", *ASSESSED),
    *("_backup_files", "_backup_scans"),
}
#: If more than this share of a database would be replaced, a new build is faster.
_MAX_CHANGED_SHARE: Final = 0.5
#: Finding unused record headers reads every record row. An update does so only if the discarded
#: transactional records are more than this share of all records.
_HEADER_CLEANUP_SHARE: Final = 0.001
_DIGEST_THREADS: Final = 2


class NotUpdatable(Exception):
    """The old database cannot be updated. The message says why."""


@dataclass(slots=True)
class ScanPlan:
    """What a build starts with: the IDs of files, the known results, and the segments to scan.

    ``outdated_rows`` is ``None`` if the database has no rows of transactions to keep.

    ``known_digests`` has the digests of the files that need not be read again. ``reused_scans`` has
    the file ID, files and stored scan of each unchanged segment.
    """

    ids: dict[str, int]
    known_digests: dict[str, FileDigests] = field(default_factory=dict)
    reused_scans: list[tuple[int, SegmentFiles, CachedScan]] = field(default_factory=list)
    tasks: list[ScanTask] = field(default_factory=list)
    outdated_rows: LowestEpochs | None = None

    def kept_ids(self) -> set[int]:
        """The IDs of the segments whose old rows are still valid."""
        grown = {task.file_id for task in self.tasks if task.resume is not None}
        return grown | {file_id for file_id, _, _ in self.reused_scans}


def plan_full_build(evidence: LogDirectory, survey: Survey) -> ScanPlan:
    """Prepare a full build, which scans every segment."""
    ids = {entry.path: number for number, entry in enumerate(evidence.entries, 1)}
    scan_plan = ScanPlan(ids)
    for files in survey.segments:
        scan_plan.tasks.append(_scan_task(evidence, ids, files))
    scan_plan.tasks.sort(key=lambda task: task.file_id)
    return scan_plan


def _scan_task(evidence: LogDirectory, ids: dict[str, int], files: SegmentFiles) -> ScanTask:
    entry = evidence.get(files.ref.path)
    assert entry is not None
    return ScanTask(ids[entry.path], files, entry, checksums=evidence.get(files.ref.checksums_path))


@contextmanager
def copy_database(target: str, temp_path: str) -> Iterator[None]:
    """Copy the old database, so that the block can change the copy.

    If the file system supports it, the copy shares disk blocks with the old database. Most of the
    copy will not change, so a thread writes it to disk while the block runs.
    """
    with open(target, "rb") as source, open(temp_path, "r+b") as copy:
        remaining = os.fstat(source.fileno()).st_size
        try:
            while remaining:
                copied = os.copy_file_range(source.fileno(), copy.fileno(), remaining)
                if not copied:
                    break
                remaining -= copied
        except OSError, AttributeError:  # only Linux has ``copy_file_range``
            source.seek(0)
            copy.seek(0)
            copy.truncate()
            shutil.copyfileobj(source, copy, 1 << 20)
    with ThreadPoolExecutor(1) as threads:
        sync = threads.submit(sync_file, temp_path)
        yield
    sync.result()  # Linux reports a failed write only once, so a later fsync would succeed


def check_updatable(target: str, log_dir: str, options: BuildOptions) -> None:
    """Check that the old database was built from this directory with these options.

    Raises :class:`NotUpdatable`.
    """
    if not os.path.exists(target) or not os.path.getsize(target):
        raise NotUpdatable("there is no database yet")
    if database_version(target) != SCHEMA_VERSION:  # opening it would first migrate a copy
        raise NotUpdatable("the database is of another version")
    try:
        connection = open_database(target)
    except DatabaseFileError:
        raise NotUpdatable("the database cannot be read") from None
    try:
        row = connection.execute(
            "select schema_version, tool_version, log_dir, records, payload_bytes, hashed, "
            "config from build"
        ).fetchone()
        same_schema = read_objects(connection) == _read_current_objects()
    except apsw.Error:
        raise NotUpdatable("the database cannot be read") from None
    finally:
        connection.close()
    if not same_schema:
        raise NotUpdatable("the database has other tables than this program makes")
    if row is None:
        raise NotUpdatable("the database is incomplete")
    schema, tool, directory, records, payload_bytes, hashed, config = cast(tuple[Any, ...], row)
    if schema != SCHEMA_VERSION:
        raise NotUpdatable("the database is of another version")
    if tool != __version__:
        # Another version may report different problems, but an update would reuse the old results.
        raise NotUpdatable("the database was made by another version of this program")
    if from_name(directory) != log_dir:
        raise NotUpdatable("the database is of another directory")
    if (records, payload_bytes, bool(hashed)) != (
        options.records,
        options.payload_bytes,
        options.hashes,
    ):
        raise NotUpdatable("the database was made with other options")
    if config != config_text(options):
        raise NotUpdatable("the database was made with another configuration")


@cache
def _read_current_objects() -> dict[tuple[str, str], str]:
    with empty_database() as empty:
        return read_objects(empty)


def plan_update(connection: apsw.Connection, evidence: LogDirectory, survey: Survey) -> ScanPlan:
    """Delete outdated rows from ``connection``, which is a copy of the old database.

    Raises :class:`NotUpdatable` if more than half of the logs must be scanned again.
    """
    old = _OldDatabase(connection, evidence)
    scan_plan = old.plan_scans(survey)
    total_bytes = sum(entry.size for entry in evidence.entries if entry.path in old.segment_paths)
    if sum(task.bytes for task in scan_plan.tasks) > _MAX_CHANGED_SHARE * total_bytes:
        raise NotUpdatable("more than half of it has changed")
    scan_plan.outdated_rows = old.find_outdated(scan_plan)
    kept_tables = (
        _KEPT_TABLES
        if scan_plan.outdated_rows is None
        else {*_KEPT_TABLES, "transaction_partitions"}
    )
    connection.execute("begin")
    old.delete_outdated_scans(scan_plan.tasks, scan_plan.ids.values())
    _drop_unused_headers(connection, scan_plan)
    for (table,) in connection.execute(
        "select name from sqlite_schema where type = 'table' and name not like 'sqlite_%'"
    ).fetchall():
        if table not in kept_tables:
            connection.execute(f"delete from {table}")
    connection.execute("delete from files")
    connection.execute("commit")
    return scan_plan


def _drop_unused_headers(connection: apsw.Connection, scan_plan: ScanPlan) -> None:
    """Delete the record headers that no record uses, if there may be many.

    A header is a row with the field values that many records share, such as producer and epoch.
    Each transaction has headers of its own, which would otherwise stay after retention.
    """
    kept_ids = scan_plan.kept_ids()
    discarded = records = 0
    rows = connection.execute("select file_id, transactional_records, records from segments")
    for file_id, transactional, count in cast(Iterable[tuple[int, int, int]], rows):
        if file_id not in kept_ids:
            discarded += transactional
        records += count
    if discarded > _HEADER_CLEANUP_SHARE * records:
        connection.execute(
            "delete from _record_headers "
            "where header_id not in (select header_id from _record_rows)"
        )


@dataclass(frozen=True, slots=True)
class _OldFile:
    """A file in the old database.

    ``stamp`` is its type, device, inode, size, modification time and change time.
    """

    file_id: int
    stamp: tuple[object, ...]
    type: str
    size: int
    changed_during_build: bool
    digests: FileDigests


class _OldDatabase:
    """Compares the files of the old database with the log directory."""

    def __init__(self, connection: apsw.Connection, evidence: LogDirectory) -> None:
        self.connection = connection
        self.evidence = evidence
        self.files = dict(self._read_files())
        self.scans = {
            int(str(file_id)): scan
            for file_id, scan in connection.execute("select file_id, scan from _scans")
        }
        # Filled by ``plan_scans``.
        self.segment_paths: set[str] = set()
        self._unchanged_by_path: dict[str, bool] = {}
        self._open_lock = threading.Lock()  # the evidence caches its open directories

    def _read_files(self) -> Iterable[tuple[str, _OldFile]]:
        for row in self.connection.execute(
            "select file_id, path, type, device, inode, size, mtime_ns, ctime_ns, changed, "
            "content, sha256 from files"
        ):
            file_id, path, kind, device, inode, size, mtime, ctime, changed, *digests = cast(
                tuple[Any, ...], row
            )
            stamp = (kind, *map(from_number_or_none, (device, inode)), size, mtime, ctime)
            content = FileDigests.from_columns(*digests)
            yield (
                from_name(path),
                _OldFile(
                    file_id=file_id,
                    stamp=stamp,
                    type=kind,
                    size=size,
                    changed_during_build=bool(changed),
                    digests=content,
                ),
            )

    def plan_scans(self, survey: Survey) -> ScanPlan:
        """Decide for each segment whether its stored scan is reused, continued or replaced."""
        next_id = max((file.file_id for file in self.files.values()), default=0) + 1
        ids: dict[str, int] = {}
        for entry in self.evidence.entries:
            old_file = self.files.get(entry.path)
            if old_file:
                ids[entry.path] = old_file.file_id
            else:
                ids[entry.path] = next_id
                next_id += 1
        scan_plan = ScanPlan(ids)
        grown: list[tuple[CachedScan, ScanTask]] = []
        for files in survey.segments:
            self.segment_paths.add(files.ref.path)
            task = _scan_task(self.evidence, ids, files)
            old = self.files.get(files.ref.path)
            cached = self._load_scan(old.file_id) if old else None
            # A stored scan is doubtful if its file changed while it was read.
            if cached is None or cached.changed_while_read:
                scan_plan.tasks.append(task)
            elif self._is_scan_valid(cached, task):
                scan_plan.reused_scans.append((task.file_id, files, cached))
            elif self._may_resume(cached, task):
                grown.append((cached, task))
            else:
                scan_plan.tasks.append(task)
        scan_plan.tasks += self._add_resume_points(grown)
        scan_plan.tasks.sort(key=lambda task: task.file_id)
        scanned = {task.entry.path for task in scan_plan.tasks}
        for entry in self.evidence.entries:
            if entry.path not in scanned and entry.type == "file" and self._is_unchanged(entry):
                content = self.files[entry.path].digests
                if content != FileDigests():  # the digests are empty if the file was unreadable
                    scan_plan.known_digests[entry.path] = content
        return scan_plan

    def find_outdated(self, scan_plan: ScanPlan) -> LowestEpochs | None:
        """Find the transactions whose rows came from data that may be gone.

        These are the ones that occur in a discarded scan or in the old transaction journal. Return
        ``None`` if the old database cannot tell. All their rows are then written again.
        """
        rows = self.connection.execute("select file_id, records from segments").fetchall()
        record_counts = dict(cast(list[tuple[int, int]], rows))
        kept_ids = scan_plan.kept_ids()
        if not kept_ids <= record_counts.keys():
            return None
        outdated = LowestEpochs()
        for file_id, records in record_counts.items():
            if records and file_id not in kept_ids:
                cached = self._load_scan(file_id)
                if cached is None:
                    return None
                outdated.add_runs(cached.summary.runs)
        for transactional_id, epoch in self.connection.execute(
            "select transactional_id, producer_epoch from transactions"
        ):
            outdated.add(cast(SqlName, transactional_id), from_number(cast(SqlNumber, epoch)))
        return outdated

    def _load_scan(self, file_id: int) -> CachedScan | None:
        scan = self.scans.get(file_id)
        try:
            return decode_scan(scan) if scan is not None else None
        except CacheError:
            return None

    def _is_scan_valid(self, cached: CachedScan, task: ScanTask) -> bool:
        """Are the files of the segment unchanged, and does :func:`is_scan_reusable` hold?"""
        return (
            is_scan_reusable(cached, task.files)
            and self._is_unchanged(task.entry)
            and (task.files.index is None or self._is_unchanged(task.files.index))
            and self._has_same_checksums(task)
        )

    def _has_same_checksums(self, task: ScanTask) -> bool:
        """Is the checksum file of the segment unchanged, or still absent?"""
        old = self.files.get(task.files.ref.checksums_path)
        if old is None or task.checksums is None:
            return old is None and task.checksums is None
        # Without a digest, the last build could not read the file.
        return old.digests.content is not None and self._is_unchanged(task.checksums)

    def _find_recheck_position(self, cached: CachedScan, task: ScanTask) -> int | None:
        """Return the ``recheck_from`` of a grown segment's :class:`ResumePoint`."""
        if cached.report.changed:
            return 0  # the limit of findings applies to the old and the new ones together
        if self._has_same_checksums(task):
            return None
        old = self.files.get(task.files.ref.checksums_path)
        if old is None or task.checksums is None or self._verify_prefix(task.checksums, 0) is None:
            return 0
        # A running broker writes a slot after its record, so the last ones may have been absent.
        slots = old.size // SLOT.size
        if slots >= cached.report.scan.record_count and not old.changed_during_build:
            return None
        last_settled = self.connection.execute(
            "select last_position from _record_runs where file_id = ? and checksum "
            "and last_offset < ? order by last_position desc limit 1",
            (task.file_id, to_sql_number(task.files.ref.base + slots)),
        ).get
        return 0 if last_settled is None else int(last_settled) + 1

    def _may_resume(self, cached: CachedScan, task: ScanTask) -> bool:
        """Has the segment grown, with its old index entries intact, and does ``can_resume`` hold?

        The slow comparison of its old bytes is left to :meth:`_add_resume_points`.
        """
        files, entry = task.files, task.entry
        # If the file changed during the last build, that build has marked its scan as doubtful.
        if entry.size <= self.files[entry.path].size or not can_resume(cached, files):
            return False
        return files.index is None or self._index_only_grew(cached, files.index)

    def _add_resume_points(
        self, grown: Sequence[tuple[CachedScan, ScanTask]]
    ) -> Iterator[ScanTask]:
        """Add the point from which to continue to each segment that only had records appended."""
        rechecks = {it.file_id: self._find_recheck_position(cached, it) for cached, it in grown}
        # Most of the time of a small update goes into the digests, which do not hold the GIL.
        threads = ThreadPoolExecutor(_DIGEST_THREADS)
        try:
            digests = [
                threads.submit(self._verify_prefix, task.entry, cached.report.scan.end_position)
                for cached, task in grown
            ]
            for (cached, task), result in zip(grown, digests, strict=True):
                prefix_digests = result.result()
                if prefix_digests is None:
                    yield task
                    continue
                ((batches,),) = self.connection.execute(
                    "select coalesce(max(batch), -1) + 1 from _batches where file_id = ?",
                    (task.file_id,),
                ).fetchall()
                point = ResumePoint(
                    cached.report.scan,
                    prefix_digests,
                    cached.summary,
                    int(str(batches)),
                    rechecks[task.file_id],
                )
                yield replace(task, resume=point)
        finally:
            threads.shutdown(cancel_futures=True)

    def _index_only_grew(self, cached: CachedScan, index: Entry) -> bool:
        """Are the index entries before the end of the last scan unchanged?"""
        verified_index = cached.report.compared  # the index entries that matched the log
        end = cached.report.scan.end_position
        prefix = index_prefix(self.evidence, index)
        if (
            verified_index is None
            or prefix is None
            or len(prefix.positions) < verified_index.entries
        ):
            return False
        if bisect_left(prefix.positions, end) != verified_index.entries:
            return False
        return digest_of_entries(prefix, verified_index.entries) == verified_index.digest

    def _verify_prefix(self, entry: Entry, end: int) -> tuple[bytes, ...] | None:
        """The digests of all bytes before ``end``, or ``None`` if the old bytes have changed."""
        old = self.files[entry.path]
        if old.digests.content is None:
            return None
        digester = BlockDigester(whole=False)
        try:
            with self._open_lock:
                source = self.evidence.open(entry.path)
            with source:
                if not digest_up_to(source, end, digester):
                    return None
                prefix_digests = digester.prefix_digests()
                if not digest_up_to(source, old.size, digester):
                    return None
        except OSError:
            return None
        return prefix_digests if digester.close().content == old.digests.content else None

    def _is_unchanged(self, entry: Entry) -> bool:
        unchanged = self._unchanged_by_path.get(entry.path)
        if unchanged is None:
            unchanged = self._unchanged_by_path[entry.path] = self._compare_file(entry)
        return unchanged

    def _compare_file(self, entry: Entry) -> bool:
        """Return whether a file is unchanged, by its metadata or else by its digests."""
        old = self.files.get(entry.path)
        if old is None or (old.changed_during_build and entry.path not in self.segment_paths):
            return False  # the digest of the file may not match its rows
        times = (to_sql_number(entry.mtime_ns), to_sql_number(entry.ctime_ns))
        stamp = (entry.type, entry.dev, entry.ino, entry.size, *times)
        if stamp == old.stamp and not old.changed_during_build:
            return True
        if entry.type != "file" or old.type != "file" or entry.size != old.size:
            return False
        if old.digests.content is None:
            return False
        blocks = read_blocks(self.evidence, entry, whole=False)
        return blocks is not None and blocks.content == old.digests.content

    def delete_outdated_scans(self, tasks: Sequence[ScanTask], ids: Iterable[int]) -> None:
        """Delete outdated scan results. ``ids`` are the IDs of all files that still exist."""
        grown = {task.file_id for task in tasks if task.resume is not None}
        not_rescanned = {*ids} - {task.file_id for task in tasks}
        unchanged = {
            self.files[path].file_id
            for path, same in self._unchanged_by_path.items()
            if same and path in self.files
        }
        for file in self.files.values():
            if file.file_id in not_rescanned and file.file_id in unchanged:
                continue
            # If a segment has grown, the rows of its old records are still valid.
            for table in SCAN_TABLES if file.file_id not in grown else _TABLES_REPLACED_ON_GROWTH:
                self.connection.execute(f"delete from {table} where file_id = ?", (file.file_id,))
        for task in tasks:
            if task.resume is not None and task.resume.recheck_from is not None:
                self.connection.execute(
                    "delete from _record_runs where file_id = ? and last_position >= ?",
                    (task.file_id, task.resume.recheck_from),
                )


def can_resume(cached: CachedScan, files: SegmentFiles) -> bool:
    """Can a scan continue after the last valid record of the earlier scan?

    Only the active segment grows. Problems at its end are checked again. If there are problems
    before its end, the whole segment must be scanned again, so that these problems are reported.
    """
    scan, old_ref = cached.report.scan, cached.segment
    findings_only_at_end = all(finding.position == scan.end_position for finding in scan.findings)
    identity = (old_ref.topic, old_ref.partition, old_ref.base, old_ref.internal, old_ref.deleted)
    ref = files.ref
    return (
        old_ref.active
        and not old_ref.deleted
        and scan.end in {"clean", "torn", "in_progress"}
        and findings_only_at_end
        and ref.marked_tail is None  # it may begin before the end of the earlier scan
        and not scan.unreachable  # records after damage
        and not scan.layouts  # record formats of older releases
        and not cached.report.index  # findings about the offset index
        and cached.has_index == (files.index is not None)
        and (cached.has_events or not files.is_event_sourced)
        and not old_ref.gaps_allowed  # compacted
        and identity == (ref.topic, ref.partition, ref.base, ref.internal, ref.deleted)
    )


def is_scan_reusable(cached: CachedScan, files: SegmentFiles) -> bool:
    """Would a scan of the same bytes have the same result?

    The result can also depend on whether a newer segment exists, whether there is a compaction
    marker, and whether a broker is writing. This matters only if the segment had findings. A clean
    segment remains clean when a newer segment follows it.
    """
    ref, old_ref = files.ref, cached.segment
    if cached.has_index != (files.index is not None) or (
        files.is_event_sourced and not cached.has_events
    ):
        return False
    if ref == old_ref:
        return True
    scan = cached.report.scan
    is_clean = scan.end == "clean" and not scan.findings and not cached.report.index
    context = ("active", "in_use", "gaps_allowed", "following")
    in_new_context = replace(old_ref, **{name: getattr(ref, name) for name in context})
    return is_clean and ref == in_new_context and (ref.gaps_allowed or not old_ref.gaps_allowed)
