"""Fill a database: scan the segments, check whether a broker would start, and write the results.

A full build begins with an empty database. An update begins with a copy of the old database, and
removes outdated rows. The next steps are the same for both. All segments without a stored scan are
scanned. Then the startup plan is computed from the scans of all segments, and its tables are
written again.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from typing import Final

import apsw
from msgspec import structs

from cursus.console.progress import stage, tick
from cursus.evidence.confirm import Looks, settled
from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs.location import Location
from cursus.evidence.scan.vectorized import DEFAULT
from cursus.replay.checks.consumer_state import ConsumerResult
from cursus.replay.interfaces import Entry, Evidence, RowBatch, SegmentScan
from cursus.replay.plan import Plan
from cursus.replay.startup import judge
from cursus.replay.survey.survey import Survey, survey
from inspect_db.db.database import APPLICATION_ID, SCHEMA_VERSION
from inspect_db.load.options import BuildOptions, BuildResult, Progress
from inspect_db.load.scan.cache import (
    CachedScan,
    CacheError,
    KnownSegments,
    decode_scan,
    encode_scan,
)
from inspect_db.load.scan.digests import DigestingDirectory
from inspect_db.load.scan.pool import processes, scan_here, scan_shared
from inspect_db.load.scan.segment_loader import Item, ScannedItem
from inspect_db.load.tables.assessment import assess
from inspect_db.load.tables.checkpoints import load_aggregates, load_checkpoints
from inspect_db.load.tables.consumers import load_consumers, replay_all
from inspect_db.load.tables.deprecated import load_runs
from inspect_db.load.tables.files import Content, load_files, stamp
from inspect_db.load.tables.findings import load_build, load_changes, load_findings
from inspect_db.load.tables.logs import judge_logs, load_largest, load_partitions, load_topics
from inspect_db.load.tables.positions import after_startup, proven
from inspect_db.load.tables.producers import load_producers
from inspect_db.load.tables.snapshots import SnapshotLoader
from inspect_db.load.tables.stale_rows import Outdated
from inspect_db.load.tables.stored_inventory import inventory_to_store
from inspect_db.load.tables.transactions import load_transactions
from inspect_db.load.update import (
    NotUpdatable,
    Start,
    check,
    copy_database,
    from_database,
    from_nothing,
)
from inspect_db.load.writer import Writer, open_for_writing, prepare
from inspect_db.offsets.partition_offsets import reached
from inspect_db.schema import schema_scripts, script

#: Errors that can occur if another program has changed the old database.
_SPOILED: Final = (
    CacheError,
    ValueError,
    TypeError,
    AttributeError,
    LookupError,
    ArithmeticError,
    RecursionError,
    apsw.CorruptError,
    apsw.NotADBError,
    apsw.ConstraintError,
    apsw.SQLError,
)
_UNEXPECTED: Final = (
    "note: the update failed, so the whole database is built. Unless another program has changed "
    "the database, this is a bug:"
)
#: Nanoseconds to wait. This is longer than a tick of the kernel's clock (at most 10 ms).
TICK_NS: Final = 20_000_000


def fill(
    log_dir: str | Location,
    target: str,
    unfinished: str,
    options: BuildOptions,
    progress: Progress | None,
    looks: Looks,
) -> BuildResult:
    """Build a database of ``log_dir`` in the file ``unfinished``.

    An update uses the content of the older database at ``target``.
    """
    # Only the owner can read the file, because the database contains broker data.
    os.close(os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    with stage("building"), DigestingDirectory.at(log_dir) as evidence:
        evidence.hashes = options.hashes
        _let_the_clock_tick(evidence.entries)
        full = ""
        if options.update:
            try:
                return _Fill(evidence, target, unfinished, options, progress, looks).update()
            except NotUpdatable as reason:
                full = str(reason)
            except _SPOILED as error:
                full = "the database is damaged"
                if not isinstance(error, CacheError | apsw.Error):
                    logging.getLogger("inspect_db.load.fill").warning(_UNEXPECTED, exc_info=True)
            os.truncate(unfinished, 0)
        result = _Fill(evidence, target, unfinished, options, progress, looks).from_nothing()
        return replace(result, full=full)


@dataclass(slots=True)
class _Fill:
    """One attempt to fill the database. ``_done`` and ``_to_scan`` count bytes of logs."""

    evidence: DigestingDirectory
    target: str
    unfinished: str
    options: BuildOptions
    progress: Progress | None
    looks: Looks
    _done: int = 0
    _to_scan: int = 0

    def from_nothing(self) -> BuildResult:
        """Run a full build."""
        with closing(open_for_writing(self.unfinished)) as connection:
            create_schema(connection)
            names = survey(self.evidence)
            return self._run(connection, names, from_nothing(self.evidence, names))

    def update(self) -> BuildResult:
        """Update a copy of the old database. Raises :class:`NotUpdatable`."""
        check(self.target, self.evidence.log_dir, self.options)
        with (
            copy_database(self.target, self.unfinished),
            closing(open_for_writing(self.unfinished)) as connection,
        ):
            names = survey(self.evidence)
            return self._run(connection, names, from_database(connection, self.evidence, names))

    def _run(self, connection: apsw.Connection, names: Survey, start: Start) -> BuildResult:
        evidence, options = self.evidence, self.options
        writer = Writer(connection, start.ids)
        known = KnownSegments(connection)
        self._to_scan = sum(item.bytes for item in start.items)
        for file_id, files, cached in start.cached:
            known.add(file_id, files, cached.report, cached.summary)
        read_again: set[str] = set()
        snapshots = SnapshotLoader(connection)
        # Close the scan after any error, so that no worker continues after the build.
        with (
            stage("reading", self._to_scan, lambda: self._done),
            closing(self._scan(connection, start)) as scans,
        ):
            for scanned in scans:
                item = scanned.item
                _store_scan(writer, scanned)
                if not read_once(scanned.report.scan):
                    read_again.add(item.entry.path)
                known.add(item.file_id, item.files, scanned.report, scanned.summary)
                if start.outdated is not None:
                    runs = len(item.resume.summary.runs) if item.resume else 0
                    start.outdated.add(scanned.summary.runs, _new_rows(known, item), runs)
                if item.files.ref.internal:
                    _store_snapshots(snapshots, known, scanned)
                blocks = scanned.blocks
                if blocks is not None:
                    start.contents[item.entry.path] = Content(blocks.content, blocks.whole)
        connection.execute("begin")
        rows = known.scans(names.segments)
        judged = judge(evidence, names, rows, options.config, options.as_of)
        judged = settled(judged, evidence, self.looks)
        load_files(writer, evidence, start.contents, hashes=options.hashes)
        consumers = replay_all(names, known, judged.consumers)
        load_plan(writer, evidence, judged, consumers, known, options, start.outdated)
        if evidence.location.topic is None:
            assess(writer, evidence, judged, options.config)
        document, refusal = inventory_to_store(evidence, known)
        changed, appeared = _changed(evidence.location, evidence.entries)
        _doubt_scans(writer, read_again.intersection(changed))
        if evidence.in_use is not False:
            # The build has completely read every file that it kept open. Later changes to these
            # files do not matter.
            changed, appeared = tuple(it for it in changed if not evidence.is_held(it)), ()
        load_changes(writer, changed, appeared, judged)
        load_build(writer, options, judged, document, refusal, len(changed) + len(appeared))
        connection.execute(script("compat", "columns.sql"))
        connection.execute(script("load", "totals.sql"))
        connection.execute("commit")
        _gather_statistics(connection)
        return BuildResult(
            path=self.target,
            verdict=judged.verdict,
            records=sum(summary.records for summary in known.summaries.values()),
            bytes=os.path.getsize(self.unfinished),
            changed=(*changed, *appeared),
            scanned=self._to_scan,
        )

    def _scan(
        self, connection: apsw.Connection, start: Start
    ) -> Generator[ScannedItem, None, None]:
        jobs = processes(self.options, start.items)
        if jobs > 1:
            yield from scan_shared(
                connection,
                self.evidence,
                f"{self.unfinished}.shard",
                self.options,
                start.items,
                jobs,
                self._advanced,
            )
            return
        connection.execute("begin")
        yield from scan_here(connection, self.evidence, self.options, start.items, self._advanced)
        connection.execute("commit")

    def _advanced(self, size: int) -> None:
        self._done += size
        tick()
        if self.progress is not None:
            self.progress(self._done, self._to_scan)


def _store_scan(writer: Writer, scanned: ScannedItem) -> None:
    """Write the result of a scan, but not the rows for its records."""
    if scanned.blocks is None:
        return
    files = scanned.item.files
    writer.insert("_file_blocks", scanned.blocks.rows(files.ref.path))
    cached = CachedScan(
        files.ref, scanned.report, files.index is not None, files.aggregates, scanned.summary
    )
    _insert_scan(writer, cached)


def _insert_scan(writer: Writer, cached: CachedScan) -> None:
    data = encode_scan(cached)
    if data is not None:
        writer.insert("_scans", [{"file_id": cached.files.path, "scan": data}])


def _new_rows(known: KnownSegments, item: Item) -> Iterator[RowBatch]:
    """The batches that the scan of ``item`` has stored."""
    return known.rows(item.file_id, item.files.ref, item.resume.batches if item.resume else 0)


def _store_snapshots(loader: SnapshotLoader, known: KnownSegments, scanned: ScannedItem) -> None:
    """Write the offset snapshots that a scan has found."""
    item, ref = scanned.item, scanned.item.files.ref
    end = reached(scanned.report.scan, scanned.summary.runs).bytes
    # Unlike "begin", this works whether or not the scan has opened a transaction.
    loader.connection.execute("savepoint snapshots")
    for batch in _new_rows(known, item):
        if batch.consumers is not None:
            loader.insert(item.file_id, ref, batch.consumers.runs(), end)
    loader.connection.execute("release snapshots")


def _doubt_scans(writer: Writer, paths: Iterable[str]) -> None:
    """Mark the stored scans of files that may have changed between two reads.

    The next update scans these files again. It needs the old scan to find the outdated rows.
    """
    for path in paths:
        delete = "delete from _scans where file_id = ? returning scan"
        for (scan,) in writer.connection.execute(delete, (writer.ids.get(path),)).fetchall():
            with suppress(CacheError):  # without the old scan, all rows count as outdated
                _insert_scan(writer, structs.replace(decode_scan(scan), doubtful=True))


def create_schema(connection: apsw.Connection) -> None:
    """Create an empty database. It needs no journal, because it is deleted after an error."""
    prepare(connection)
    connection.execute(f"pragma application_id = {APPLICATION_ID}")
    connection.execute(f"pragma user_version = {SCHEMA_VERSION}")
    for _, text in schema_scripts():
        connection.execute(text)


def _gather_statistics(connection: apsw.Connection) -> None:
    """Let SQLite store how many rows a segment, a partition and a group typically have.

    Without these statistics, SQLite reads all records for a query about one partition.
    """
    connection.execute("pragma analysis_limit = 1000")
    connection.execute("analyze")


def load_plan(
    writer: Writer,
    evidence: Evidence,
    judged: Plan,
    consumers: ConsumerResult,
    known: KnownSegments,
    options: BuildOptions,
    outdated: Outdated | None,
) -> None:
    """Write the content of the plan.

    ``consumers`` is the replay of all consumer records.
    """
    summaries = known.summaries
    load_topics(writer, judged)
    logs = judge_logs(evidence, judged, summaries)
    load_partitions(writer, judged, logs, summaries)
    load_largest(writer, summaries)
    groups, doubts = proven(evidence, judged, after_startup(judged, consumers))
    load_consumers(writer, groups, logs, doubts)
    judged = replace(judged, consumers=consumers)
    load_transactions(writer, evidence, judged, summaries, options, outdated)
    load_producers(writer, evidence, judged, known)
    load_checkpoints(writer, judged)
    load_aggregates(writer, evidence, judged)
    load_findings(writer, judged)
    load_runs(writer, judged, known, outdated)


def _changed(
    log_dir: Location, entries: Iterable[Entry]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The files that have changed and the files that have appeared since the build began."""
    with LogDirectory.at(log_dir) as again:
        changed = []
        known = set()
        for entry in entries:
            known.add(entry.path)
            now = again.get(entry.path)
            if entry.type == "file" and (now is None or stamp(now) != stamp(entry)):
                changed.append(entry.path)
        appeared = [entry.path for entry in again.entries if entry.path not in known]
    return tuple(changed), tuple(appeared)


def read_once(scan: SegmentScan) -> bool:
    """Were the records and the digests of this segment read at the same time?

    A column scan reads the file only once, for the records and the digests. A plain scan reads the
    file a second time for the digests. A plain scan is used for small segments, and for the part
    after the last valid record.
    """
    return scan.end == "clean" and scan.segment.size >= DEFAULT.plain_below


def _let_the_clock_tick(entries: Iterable[Entry]) -> None:
    """Wait until another change to a file would give it a new ``ctime``.

    The kernel uses the time of its last tick, so a second change within the same tick is invisible.
    """
    now = time.time_ns()
    # If a clock was set back, some files have times in the future. These times are ignored.
    age = now - max((entry.ctime_ns for entry in entries if entry.ctime_ns <= now), default=0)
    if age < TICK_NS:
        time.sleep((TICK_NS - age) / 1e9)
