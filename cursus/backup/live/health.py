"""Tell from the directory of a live copy whether its updates go on. This takes no lock."""

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from cursus.backup.copy_files import BackupError
from cursus.backup.live.state import read_document, write_document
from cursus.evidence.live_copy import read_update_time
from cursus.storage.disk.durable import Durable

#: Has the seconds after which the copy is stale, if that is not the default.
_MAX_AGE: Final = "max-age.json"
#: The alert ``CursusLiveCopyOverdue`` fires at the same age.
_DEFAULT_MAX_AGE_SECONDS: Final = 600.0


def is_stale(copy: Path) -> bool:
    """Is the next update overdue, or has none finished? Raises ``OSError``."""
    # After the clock was set back, the next update would have replaced a time in the future.
    return abs(time.time() - read_update_time(copy)) > _read_max_age(copy)


def record_interval(disk: Durable, copy: Path, seconds: float) -> None:
    """Keep a copy with a long interval from looking stale between two updates.

    Call this only after an update, because a new copy needs an empty directory.
    """
    max_age = max(2.0 * seconds, _DEFAULT_MAX_AGE_SECONDS)
    if max_age != _read_max_age(copy):
        with suppress(OSError):  # the next update tries again
            write_document(disk, copy / _MAX_AGE, max_age)


def _read_max_age(copy: Path) -> float:
    try:
        return read_document(copy / _MAX_AGE, float)
    except OSError, BackupError:  # the file is no reason to doubt the copy
        return _DEFAULT_MAX_AGE_SECONDS
