"""Add the records of ``__consumer_offsets`` that only backups still have (``build --history``).

:func:`load_history` has four steps, each with a module:

1. ``backups`` turns the user's paths into a list of backups.
2. ``reading`` checks the segments of each, and decodes those that no other file begins with.
3. ``matching`` decides which backups are copies of this log, and which records each adds.
4. ``tables`` writes these records, what became of each backup, and the gaps that remain.

This happens after the startup check, which therefore sees only the log directory. The files of
backups have negative IDs, and are listed in ``_backup_files`` instead of ``files``.

Source: docs/inspector-reference.md, "History from backups".
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from cursus.console.progress import stage
from cursus.evidence.directory import LogDirectory
from cursus.replay.survey.survey import Survey
from inspect_db.load.backup_history import tables
from inspect_db.load.backup_history.backups import Backup
from inspect_db.load.backup_history.matching import KnownLog
from inspect_db.load.backup_history.reading import BackupReader, is_intact
from inspect_db.load.scan.cache import ScanResults
from inspect_db.load.tables.consumers import AddedRecords
from inspect_db.load.writer import Writer


def load_history(
    writer: Writer,
    backups: Sequence[Backup],
    directory: LogDirectory,
    survey: Survey,
    scans: ScanResults,
    unchanged_ids: Collection[int],
) -> AddedRecords | None:
    """Write the snapshots that ``backups`` add, and return what the tables of groups need.

    ``unchanged_ids`` are the segments of the directory that have at most grown since the build
    that is being updated. Without backups, this only removes what that build had added.
    """
    with BackupReader(writer.connection, unchanged_ids) as reader:
        if not backups:
            tables.load_records(writer, [])
            return None
        internal = (it for it in survey.segments if it.ref.internal and not it.ref.deleted)
        own_scans = [scans.get_report(files).scan for files in internal]
        own_segments = [
            reader.add_own_segment(directory, writer.ids[it.segment.path], it) for it in own_scans
        ]
        with stage("reading backups"):
            copies = [copy for backup in backups if (copy := reader.read(backup))]
    damaged = {it.segment.partition for it in own_scans if not is_intact(it)}
    log = KnownLog(own_segments, damaged)
    matches = log.match(copies)
    tables.load_backups(writer, matches)
    tables.load_gaps(writer, log)
    return tables.load_records(writer, matches)
