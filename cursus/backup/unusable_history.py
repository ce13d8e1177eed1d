"""Keep a history of operations that cannot be archived from stopping ``cursus replace``."""

import logging
import os
from contextlib import suppress

from cursus import layout
from cursus.console.display import safe_text
from cursus.evidence.ownership import Ownership
from cursus.formats.history import MAX_BYTES
from cursus.replay.interfaces import Evidence, UnreadableError
from cursus.storage.disk.durable import Durable

_logger = logging.getLogger(__name__)


def exclude(directory: Evidence, classified: Ownership) -> bool:
    """If the history is unreadable or no regular file, classify it as ignored, and return true."""
    if (entry := directory.get(layout.RESTORE_HISTORY)) is None:
        return False
    if entry.type == "file":
        with suppress(UnreadableError):
            directory.read(entry.path, MAX_BYTES)
            return False
    classified.broker_paths.discard(entry.path)
    classified.foreign.pop(entry.path, None)
    classified.ignored.append(entry.path)
    return True


def set_aside(disk: Durable, log_dir: str, archive: str) -> None:
    """Free its name. Only a rename can keep what cannot be read, so on another mount it is lost."""
    path, target = os.path.join(log_dir, layout.RESTORE_HISTORY), f"{archive}-history"
    try:
        disk.rename(path, target)
        outcome = f"moved to {target}"
    except OSError:
        disk.unlink(path)
        outcome = "deleted"
    _logger.warning("%s", safe_text(f"{path} cannot be read, so it was {outcome}"))
