"""Append to the history of operations (``cursus.formats.history``).

The history only informs, so a failure is logged and never raised. The file is opened for each
append, because somebody may have deleted, replaced or linked it since the last one.

Source: docs/spec/segments.md, section 27.
"""

import errno
import logging
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from cursus import layout
from cursus.console.display import safe_text
from cursus.formats import history
from cursus.formats.history import Operation
from cursus.storage.disk.durable import FileSystem, WritableFile, copy_owner, discard
from cursus.storage.disk.free_space import FreeSpaceGuard
from cursus.storage.disk.in_place import open_to_change, open_to_sync
from cursus.storage.errors import reason

_logger = logging.getLogger(__name__)


class HistoryFile:
    """The history of ``log_dir``. The caller holds its lock, and makes one call at a time.

    A copy of the file keeps the reserve of ``space``, or else leaves as much space as it takes.
    """

    def __init__(self, fs: FileSystem, log_dir: str, space: FreeSpaceGuard | None = None) -> None:
        self._fs, self._log_dir, self._space = fs, log_dir, space
        self._path = os.path.join(log_dir, layout.RESTORE_HISTORY)
        self._temporary = os.path.join(log_dir, layout.RESTORE_HISTORY_TEMP)
        self._has_unsynced_lines = self._has_unsynced_name = False
        #: The size after the last complete append, which saves the next one a read.
        self._own_end = 0
        #: The warning about the last failure, or ``None`` if a later line has been synced.
        self.problem: str | None = None

    def append(self, operations: Iterable[Operation], *, is_durable: bool = True) -> None:
        """Add lines. Without ``is_durable``, later lines or :meth:`sync` make them durable."""
        if not (lines := history.encode(operations)):
            return
        with self._logging_failure():
            status = self._fs.status(self._path)
            if status is not None and status.type != "file":
                raise OSError(errno.EINVAL, "it is not a regular file")
            if status is not None and status.size + len(lines) >= history.MAX_BYTES:
                self._rewrite(lines)
            else:
                with self._open() if status else self._create(self._path) as file:
                    file.append(b"\n" + lines if self._has_torn_tail(file.size) else lines)
                self._has_unsynced_lines, self._own_end = True, file.size
            if is_durable:
                self._sync()
                self.problem = None

    def sync(self) -> None:
        """Make all lines durable."""
        with self._logging_failure(), suppress(FileNotFoundError):
            self._sync()

    def _sync(self) -> None:
        if self._has_unsynced_lines:
            with open_to_sync(self._fs, self._path) as file:
                file.fsync()
            self._has_unsynced_lines = False
        if self._has_unsynced_name:
            self._fs.sync_directory(self._log_dir)
            self._has_unsynced_name = False

    def _open(self) -> WritableFile:
        return open_to_change(self._fs, self._path, space=self._space)

    def _create(self, path: str) -> WritableFile:
        """Create a file. A tool that runs as root gives it to the owner of the other files."""
        file = self._fs.create(path)
        self._has_unsynced_name = True
        copy_owner(file, os.path.join(self._log_dir, layout.MANIFEST), self._log_dir)
        return file

    def _has_torn_tail(self, size: int) -> bool:
        if size in {0, self._own_end}:
            return False
        with self._fs.open_read(self._path) as file:
            return file.pread(1, size - 1) != b"\n"

    def _rewrite(self, lines: bytes) -> None:
        """Replace the full file atomically, without its oldest lines."""
        fs, size = self._fs, history.MAX_BYTES
        space = self._space or FreeSpaceGuard(fs, self._log_dir, time.time_ns, size, 0)
        discard(fs, self._temporary)
        try:
            with space.copy_lock, fs.open_read(self._path) as old:
                space.require_for_copy(size)  # a full disk would fail the writes of partitions
                with self._create(self._temporary) as new:
                    new.append(history.extend(old.pread(min(old.size, size), 0), lines))
                    new.fsync()
            fs.rename(self._temporary, self._path)
        finally:
            discard(fs, self._temporary)

    @contextmanager
    def _logging_failure(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            problem = f"operations are not recorded in {safe_text(self._path)}: {reason(error)}"
            if self.problem is None:
                _logger.warning("%s", problem)
            self.problem = problem
