"""Bring the new files into a guarded log directory: steps 5 to 7 of the table in ``replace``."""

import os
from threading import Event

from cursus import layout
from cursus.backup import trees
from cursus.backup.guard import Guard
from cursus.backup.replace_source import Source
from cursus.backup.restore_line import extend_history
from cursus.backup.trees import ReplaceError
from cursus.formats.recovery.replace_record import ReplaceRecord
from cursus.host.attributes import Attributes
from cursus.host.threads import for_each_file
from cursus.replay.plan import Plan
from cursus.storage.disk.durable import Durable


def may_link(paths: ReplaceRecord) -> bool:
    """Can hard links take the place of copies? Only a repair deletes its source afterwards."""
    source = paths.source
    return paths.is_repair and source is not None and trees.can_rename(source, paths.log_dir)


def copy_into_guard(
    disk: Durable,
    paths: ReplaceRecord,
    source: Source,
    old: Plan | None,
    attributes: Attributes[str],
    report_bytes: trees.ReportBytes,
) -> None:
    """Copy the source into the guard, and mark the copy as complete (steps 5 and 6)."""
    guard = Guard(disk, paths.log_dir)
    copying = guard.copying_path
    folders = trees.folders_of(source.entries)
    trees.make_folders(disk, guard.path, [layout.GUARD_COPYING], attributes)
    for name in os.listdir(copying):
        trees.discard(disk, os.path.join(copying, name))
    trees.make_folders(disk, copying, folders, attributes)

    stop, tries_links = Event(), may_link(paths)

    def report_or_stop(count: int) -> None:
        if stop.is_set():
            raise InterruptedError
        report_bytes(count)

    def copy(path: str) -> None:
        original, target = f"{source.path}/{path}", os.path.join(copying, path)
        if tries_links and trees.try_link(disk, original, target):
            return  # the build has synced the file, and given it to the broker's account
        status, size = source.entries[path], source.marked_tails.get(path)
        trees.copy_file(disk, original, status, target, attributes, report_or_stop, size)

    total = trees.disk_usage(source.entries.values())
    for_each_file(copy, trees.files_of(source.entries), total, stop)
    if source.path is not None and source.plan is not None:
        # The lines move into place with the files, so no interruption loses or repeats them.
        history = extend_history(source.path, source.plan, source.last_write, paths.archive, old)
        guard.write(os.path.join(layout.GUARD_COPYING, layout.RESTORE_HISTORY), history, attributes)
    trees.sync_folders(disk, copying, folders)
    disk.rename(copying, guard.new_path)
    guard.sync()


def move_into_place(disk: Durable, log_dir: str, attributes: Attributes[str]) -> None:
    """Move the new files from the guard into the log directory (step 7).

    They move one by one, because the directory of an old topic stays if it has unrelated files.
    """
    new_path = Guard(disk, log_dir).new_path
    new = trees.list_tree(new_path)
    trees.make_folders(disk, log_dir, trees.folders_of(new), attributes)
    for path in trees.files_of(new):
        copy, target = os.path.join(new_path, path), os.path.join(log_dir, path)
        if os.path.lexists(target) and not trees.has_same_bytes(copy, new[path], target):
            raise ReplaceError(f"{target} has appeared meanwhile. Move it away")
        disk.rename(copy, target)
    trees.sync_folders(disk, log_dir, trees.folders_of(new))
