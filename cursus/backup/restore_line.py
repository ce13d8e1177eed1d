"""Record in a log directory that ``cursus replace`` has installed it, and from which source."""

import os
from datetime import UTC, datetime

from cursus import layout
from cursus.backup.trees import Listing
from cursus.evidence import recovery_report
from cursus.evidence.live_copy import name_current_backup
from cursus.evidence.restores import read_restore_history
from cursus.formats.recovery import restore_history


def read_clock() -> datetime:
    """Return the time of the restore. A test that simulates time replaces this function."""
    return datetime.now(UTC)


def extend_history(source: str, entries: Listing, archive: str) -> bytes:
    """Return the restores of ``source``, whose files are ``entries``, followed by this one."""
    now = read_clock()
    is_recovery = os.path.lexists(recovery_report.report_path(source))
    restore = restore_history.Restore(
        restored_at=now,
        went_back_to=None if is_recovery else _find_last_write(entries, now),
        source=name_current_backup(source),
        archive=archive if _has_data(archive) else None,
    )
    return restore_history.append(read_restore_history(source), restore)


def _find_last_write(entries: Listing, now: datetime) -> datetime:
    """Round up, because a tar file keeps only the seconds of a file's time."""
    logs = [it for path, it in entries.items() if layout.is_log_name(path)]
    second = max(it.st_mtime_ns for it in logs or entries.values()) // 10**9 + 1
    return datetime.fromtimestamp(max(second, 0), UTC) if second < now.timestamp() else now


def _has_data(archive: str) -> bool:
    """A broker may have started on the emptied directory, but it then left only empty logs."""
    return any(
        layout.is_log_name(name) and os.lstat(os.path.join(folder, name)).st_size
        for folder, _, names in os.walk(archive)
        for name in names
    )
