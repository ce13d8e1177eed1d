"""Snapshot a log directory, so that a test can prove that a command did not change it."""

import os
import stat
from pathlib import Path

from cursus import layout


def entries(log_dir: Path, *, times: bool = True) -> dict[str, tuple[object, ...]]:
    """Map each relative path to its mode, mtime and content. Omit the directory's lock file."""
    found: dict[str, tuple[object, ...]] = {}
    for folder, folders, files in os.walk(log_dir):
        for name in [*folders, *files]:
            path = Path(folder, name)
            status = path.lstat()
            where = str(path.relative_to(log_dir))
            if where == layout.LOG_DIR_LOCK:
                continue
            found[where] = (status.st_mode,)
            if stat.S_ISREG(status.st_mode):
                moment = status.st_mtime_ns if times else 0
                content = path.read_bytes() if os.access(path, os.R_OK) else status.st_size
                found[where] = (status.st_mode, moment, content)
            elif stat.S_ISLNK(status.st_mode):
                found[where] = (os.readlink(path),)
    return found
