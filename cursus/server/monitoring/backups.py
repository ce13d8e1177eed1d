"""Watch the folder of ``cursus backup --series``, for the metrics about backups.

The folder is often on a network share, where any call can block for ever. So only one thread
touches it, and nothing waits for that thread: a scrape takes its last result, and a shutdown
leaves it behind. The live copy can be on yet another disk, so it has a thread of its own.
"""

import logging
import os
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from cursus.backup.series.status import SeriesStatus, read_status
from cursus.evidence import live_copy
from cursus.server.background import start_background_thread

log = logging.getLogger(__name__)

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
        #: Whether the folder has an entry for a live copy, and when its last update began, or 0.
        self.live_copy = False, 0.0
        self._folder = folder
        self._readable_until = 0.0
        self._last_problem = ""
        self._unstarted = [(self._watch_live_copy, "live-copy"), (self._watch_folder, "backups")]
        self._stopped = threading.Event()

    @property
    def is_readable(self) -> bool:
        """Has the last read succeeded, and is it recent?"""
        return time.monotonic() < self._readable_until

    def ensure_started(self) -> None:
        """Start the threads, unless they run. At the limit of processes, a later call retries."""
        try:
            while self._unstarted:
                start_background_thread(*self._unstarted[-1])
                self._unstarted.pop()
        except RuntimeError:
            self._log_problem(logging.WARNING, "cannot be read: no thread can start")

    def stop(self) -> None:
        """Tell the threads to end, without waiting for them."""
        self._stopped.set()

    def _watch_folder(self) -> None:
        while not self._stopped.is_set():
            self._readable_until = time.monotonic() + HUNG_SECONDS if self._read_folder() else 0.0
            self._stopped.wait(READ_INTERVAL_SECONDS)

    def _watch_live_copy(self) -> None:
        path = self._folder / live_copy.NAME_IN_SERIES
        while not self._stopped.is_set():
            # A link counts even if its disk is missing. After an error, the time only grows old.
            self.live_copy = (is_expected := os.path.lexists(path)), self.live_copy[1]
            with suppress(OSError, ValueError):
                self.live_copy = is_expected, live_copy.read_update_time(path)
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
