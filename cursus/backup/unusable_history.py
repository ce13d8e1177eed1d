"""Keep a history of operations that cannot be archived from stopping ``cursus replace``."""

import logging
import os
from contextlib import suppress
from itertools import count

from cursus import layout
from cursus.backup import trees
from cursus.console.display import safe_text
from cursus.evidence.ownership import Ownership
from cursus.formats.history import MAX_BYTES
from cursus.replay.interfaces import Evidence, UnreadableError
from cursus.storage.disk.durable import Durable

_logger = logging.getLogger(__name__)


def exclude_history(directory: Evidence, classified: Ownership) -> bool:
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


def set_history_aside(disk: Durable, log_dir: str) -> None:
    """Free its name. Only a rename on the same mount can keep what cannot be read."""
    folders = (os.path.join(log_dir, f"{layout.UNREADABLE_HISTORY_PREFIX}{it}") for it in count(1))
    disk.make_directory(folder := next(it for it in folders if not os.path.lexists(it)))
    path, target = (os.path.join(it, layout.RESTORE_HISTORY) for it in (log_dir, folder))
    disk.rename(path, target)
    trees.sync_folders(disk, log_dir, [os.path.basename(folder)])
    _logger.warning("%s", safe_text(f"{path} cannot be read, so it was moved to {target}"))
