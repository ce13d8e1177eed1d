"""Give each file that a broker changes in place its own copy. For ``cursus-storage links``.

Each copy is synced and compared before it takes the name. So after an interruption, a file is
either still linked or separated, and the command can run again. No directory is replaced, because
a live copy recognises a log directory and its topics by the inodes of those.
"""

import os
import stat
from collections.abc import Iterator

from cursus import layout
from cursus.backup import trees
from cursus.backup.editing import EditError, locate_temporary
from cursus.console.progress import stage
from cursus.evidence.directory import LogDirectory
from cursus.evidence.parallel_scan import plan
from cursus.host.access import Account
from cursus.host.attributes import Attributes, restrict_mode
from cursus.replay.written_files import find_linked_files, list_written_files
from cursus.storage.disk.durable import Durable, discard
from cursus.storage.metadata.orphan_archive import broker_lock


def separate_links(disk: Durable, log_dir: str) -> Iterator[str]:
    """Separate the linked files of a stopped broker, and yield each path when that is done.

    Raises ``EditError``, ``ReplaceError``, ``ArchiveError``, ``LogDirectoryError`` and ``OSError``.
    """
    lock_path = os.path.join(log_dir, layout.LOG_DIR_LOCK)
    # A new lock file would mark a backup as used by a broker.
    had_lock = os.path.lexists(lock_path)
    with broker_lock(log_dir), LogDirectory.at(log_dir, holds_lock=True) as evidence:
        with stage("checking"):
            checked = plan(evidence)
        root = evidence.location.path
        for path in find_linked_files(evidence, checked):
            original = os.path.join(root, path)
            temporary = locate_temporary(original)
            discard(disk, temporary)
            try:
                _copy_file(disk, original, temporary)
                if not had_lock and os.path.lexists(lock_path):
                    raise EditError(f"a broker has started in {log_dir}. Stop it first")
                disk.rename(temporary, original)
            except BaseException:
                discard(disk, temporary)
                raise
            trees.sync_folders(disk, os.path.dirname(original))
            yield path
        # An earlier run may have been interrupted between a rename and its sync.
        folders = {os.path.dirname(it.path) for it in list_written_files(evidence, checked)}
        trees.sync_folders(disk, root, folders)


def _copy_file(disk: Durable, path: str, target: str) -> None:
    status = os.lstat(path)
    attributes = Attributes[str](disk, Account.from_stat(status))
    trees.copy_file(disk, path, status, target, attributes, report_bytes=lambda _: None)
    copied = os.lstat(target)
    if copied.st_uid != status.st_uid:
        raise EditError(f"run this command as the owner of {path}, or as root")
    attributes.set_mode(target, restrict_mode(stat.S_IMODE(status.st_mode), path, copied.st_gid))
