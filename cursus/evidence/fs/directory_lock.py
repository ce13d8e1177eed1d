"""Lock a directory of backups. A lock file would need free space and the right owner."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
lazy import fcntl  # the inspector imports this module on Windows too


@contextmanager
def lock_folder(folder: Path, *, shared: bool = False) -> Iterator[None]:
    """Hold the lock of a directory. Raises ``BlockingIOError`` if somebody else has it."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)
