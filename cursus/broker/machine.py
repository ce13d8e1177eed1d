"""The interface between a broker and the machine on which it runs.

The runtime does not open files or read the clock directly. It receives the file system
(``cursus.storage.disk.durable``), a function that opens a directory for inspection without changing
it, the locks and the time. :func:`this_machine` returns the real machine. The crash tests supply a
simulated machine with files in memory, and run the same startup code.
"""

import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from typing import Final

from cursus.evidence.directory import LogDirectory
from cursus.evidence.live_copy import refuse_live_copy
from cursus.formats import timestamps
from cursus.formats.timestamps import MonotonicClock, UnixClock
from cursus.replay.interfaces import Evidence
from cursus.storage.compaction_child import compact_in_a_child
from cursus.storage.disk.durable import FileSystem, real_file_system
from cursus.storage.disk.locks import HeldLock, TakeLock, lock_log_directory, lock_partition
from cursus.storage.log.compaction import compact_copies
from cursus.storage.log.partition_log import Compactor

_FILES: Final = real_file_system()


@dataclass(frozen=True, slots=True)
class Machine:
    """The file system, locks and clocks that a broker uses.

    ``evidence`` opens a directory for reading, and may only be called while the directory is
    locked. ``lock_partition`` is ``None`` if no other process can use the files. ``now_ns`` returns
    nanoseconds since 1970, and can go backwards. ``ticks_ns`` returns nanoseconds of a clock that
    never goes backwards, for measuring intervals. ``compact`` copies closed segments without their
    superseded records.
    """

    files: FileSystem
    make_log_dir: Callable[[str], None]
    lock_log_dir: Callable[[str], HeldLock]
    lock_partition: TakeLock | None
    evidence: Callable[[str], AbstractContextManager[Evidence]]
    now_ns: UnixClock
    ticks_ns: MonotonicClock = time.monotonic_ns
    compact: Compactor = compact_copies

    def moment(self) -> int:
        """Return the time in nanoseconds since 0001-01-01T00:00:00Z."""
        return timestamps.from_unix_ns(self.now_ns())


def this_machine(files: FileSystem | None = None) -> Machine:
    """Return the machine that this process runs on.

    ``files`` replaces its file system.
    """
    return Machine(
        files=real_file_system() if files is None else files,
        make_log_dir=_make_log_dir,
        lock_log_dir=lock_log_directory,
        lock_partition=lock_partition,
        # A broker accepts a symbolic link as its directory (docs/spec/manifest.md, section 3.2),
        # but ``LogDirectory`` does not.
        evidence=lambda log_dir: LogDirectory.at(os.path.realpath(log_dir), holds_lock=True),
        now_ns=time.time_ns,
        compact=compact_in_a_child if files is None else compact_copies,
    )


def _make_log_dir(log_dir: str) -> None:
    """Create ``log_dir`` and its parents with mode 0750 if they are missing.

    This also syncs the parent directories. Otherwise, a power loss could remove the new directory
    and the acknowledged data in it. Raises ``LogDirectoryError`` for a live copy, because even the
    lock file would end its updates.

    Source: docs/spec/broker.md, section 2.1.
    """
    if not log_dir.strip():
        raise ValueError("log_dir is empty")
    refuse_live_copy(log_dir)
    missing = []
    path = os.path.abspath(log_dir)
    while _FILES.status(path) is None:
        missing.append(path)
        path = os.path.dirname(path)
    for directory in reversed(missing):
        # Another process may have created the directory. The lock decides which process can use it.
        with suppress(FileExistsError):
            _FILES.make_directory(directory)
    # The syncs come last, so that a broker can lock the directory and report their failure.
    for directory in reversed(missing):
        _FILES.sync_directory(os.path.dirname(directory))
