"""Give each file that a broker changes in place its own copy. For ``cursus-storage links``.

A broker does this by itself, file by file (``cursus.storage.disk.in_place``). The command makes all
copies in advance, and protects the links from programs that do not, such as upstream's broker.

After an interruption, the command can run again. No directory is replaced, because a live copy
recognises a log directory and its topics by the inodes of those.
"""

import os
from collections.abc import Iterator

from cursus import layout
from cursus.backup import trees
from cursus.backup.editing import EditError
from cursus.console.progress import stage
from cursus.evidence.directory import LogDirectory
from cursus.evidence.live_copy import refuse_live_copy
from cursus.evidence.parallel_scan import plan
from cursus.replay.written_files import find_linked_files, list_written_files
from cursus.storage.disk.durable import Durable
from cursus.storage.disk.in_place import copy_beside
from cursus.storage.metadata.orphan_archive import broker_lock


def separate_links(disk: Durable, log_dir: str) -> Iterator[str]:
    """Separate the linked files of a stopped broker, and yield each path when that is done.

    Raises ``EditError``, ``ReplaceError``, ``ArchiveError``, ``LogDirectoryError`` and ``OSError``.
    """
    refuse_live_copy(log_dir)
    lock_path = os.path.join(log_dir, layout.LOG_DIR_LOCK)
    # A new lock file would mark a backup as used by a broker.
    had_lock = os.path.lexists(lock_path)
    with broker_lock(log_dir), LogDirectory.at(log_dir, holds_lock=True) as evidence:
        with stage("checking"):
            checked = plan(evidence)
        root = evidence.location.path
        for path in find_linked_files(evidence, checked):
            original = os.path.join(root, path)
            with copy_beside(disk, original) as copy:
                if os.lstat(copy).st_uid != os.lstat(original).st_uid:
                    raise EditError(f"run this command as the owner of {original}, or as root")
                if not had_lock and os.path.lexists(lock_path):
                    raise EditError(f"a broker has started in {log_dir}. Stop it first")
                disk.rename(copy, original)
            trees.sync_folders(disk, os.path.dirname(original))
            yield path
        # An earlier run may have been interrupted between a rename and its sync.
        folders = {os.path.dirname(it.path) for it in list_written_files(evidence, checked)}
        trees.sync_folders(disk, root, folders)
