"""Read the list of restores of a directory, in order to carry it into another one."""

import os

from cursus import layout
from cursus.evidence.fs.files import open_file
from cursus.formats.recovery.restore_history import MAX_BYTES


def read_restore_history(log_dir: str) -> bytes:
    """Return the content of the file. It only informs, so an unreadable one counts as empty."""
    try:
        with open_file(os.path.join(log_dir, layout.RESTORE_HISTORY)) as file:
            return file.pread(min(file.size, MAX_BYTES), 0)
    except OSError:
        return b""
