"""Watch the folder of ``cursus backup --series``, for the metrics about backups.

The folder is often on a network share, where any call can block for ever. So only one thread
touches it, and nothing waits for that thread: a scrape takes its last result, and a shutdown
leaves it behind.
"""

from __future__ import annotations

import logging
import threading
import time
from pathlib import Path
from typing import Final

from cursus.backup.series.status import SeriesStatus, read_status
from cursus.server.background import start_background_thread

log = logging.getLogger("cursus.server.backups")

#: Seconds between two reads of the folder.
READ_INTERVAL_SECONDS = 10.0
#: The folder counts as hung if no read has ended for this many seconds.
HUNG_SECONDS = 60.0
_NO_BACKUPS: Final = SeriesStatus(result=None, last_good_time=None)


class BackupWatcher:
    """Reads the status of a series of backups in the background."""

    def __init__(self, folder: Path) -> None:
        #: The result of the last read that has succeeded. It stays while the folder is unreadable.
        self.status: SeriesStatus | None = None
        self._folder = folder
        self._readable_until = 0.0
        self._last_problem = ""
        self._has_thread = False
        self._stopped = threading.Event()

    @property
    def is_readable(self) -> bool:
        """Has the last read succeeded, and is it recent?"""
        return time.monotonic() < self._readable_until

    def ensure_started(self) -> None:
        """Start the thread, unless it runs. At the limit of processes, a later call tries again."""
        if not self._has_thread:
            try:
                start_background_thread(self._watch_folder, "backups")
            except RuntimeError:
                self._log_problem(logging.WARNING, "cannot be read: no thread can start")
            else:
                self._has_thread = True

    def stop(self) -> None:
        """Tell the thread to end, without waiting for it."""
        self._stopped.set()

    def _watch_folder(self) -> None:
        while not self._stopped.is_set():
            self._readable_until = time.monotonic() + HUNG_SECONDS if self._read_folder() else 0.0
            self._stopped.wait(READ_INTERVAL_SECONDS)

    def _read_folder(self) -> bool:
        """Update ``status``, and return whether that was possible."""
        try:
            self.status = read_status(self._folder, time.time())
        except FileNotFoundError:
            # A new server may not have it yet. Later, the alert about overdue backups fires.
            self.status = _NO_BACKUPS
            self._log_problem(logging.INFO, "does not exist, so the metrics show no backup")
        except (OSError, ValueError) as error:  # the latter for a path with a NUL
            self._log_problem(logging.WARNING, f"cannot be read: {error}")
            return False
        else:
            self._last_problem = ""
        return True

    def _log_problem(self, level: int, problem: str) -> None:
        """Log a problem once, however long it lasts."""
        if problem != self._last_problem:
            self._last_problem = problem
            log.log(level, "backup_series_dir %s %s", self._folder, problem)
