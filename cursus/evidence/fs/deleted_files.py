"""List the deleted files that the broker of a log directory still has open, from ``/proc``."""

import os
import stat
import time
from contextlib import suppress
from typing import Final, NamedTuple

from cursus import layout
from cursus.evidence.fs.lock_probe import find_lock_holder

_DELETED: Final = " (deleted)"
#: A broker that has compacted its journal closes the old file within this time.
_CONFIRM_SECONDS: Final = 0.5


class DeletedFile(NamedTuple):
    """``path`` is the former one, relative to the log directory. ``source`` still reads it."""

    path: str
    source: str
    size: int


def list_deleted_files(log_dir: str) -> list[DeletedFile] | None:
    """Return ``None`` if the broker's process is hidden, as from another account or container."""
    try:
        lock = os.lstat(os.path.join(log_dir, layout.LOG_DIR_LOCK))
        if (pid := find_lock_holder(lock)) is None or pid <= 0:
            return None
        if not (first := _list_in_process(pid, lock)):
            return []
        time.sleep(_CONFIRM_SECONDS)
        return sorted(file for key, file in _list_in_process(pid, lock).items() if key in first)
    except OSError:
        return None


def _list_in_process(pid: int, lock: os.stat_result) -> dict[tuple[str, int], DeletedFile]:
    """Return the files by their descriptors and inodes."""
    folder = f"/proc/{pid}/fd"
    deleted = []
    log_dir = None  # as the broker sees it, which differs in a container
    for source in (f"{folder}/{name}" for name in os.listdir(folder)):
        with suppress(FileNotFoundError):  # it has been closed
            target = os.readlink(source)
            if target.endswith(layout.LOG_DIR_LOCK) and os.path.samestat(os.stat(source), lock):
                log_dir = target.removesuffix(layout.LOG_DIR_LOCK)
            # Reads and backups also keep files open that the broker itself has deleted.
            elif target.endswith(_DELETED) and os.lstat(source).st_mode & stat.S_IWUSR:
                deleted.append((target.removesuffix(_DELETED), source, os.stat(source)))
    if log_dir is None:
        raise ProcessLookupError(f"process {pid} does not have the lock open")
    files = {}
    for target, source, status in deleted:
        path = target.removeprefix(log_dir)
        if layout.classify(tuple(path.split("/")), directory=False).kind in layout.APPENDED_KINDS:
            files[source, status.st_ino] = DeletedFile(path, source, status.st_size)
    return files
