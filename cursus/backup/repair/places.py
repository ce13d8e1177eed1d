"""Choose the archive of ``cursus repair``, and name the paths in it.

One archive serves all repairs of a log directory, and nothing in it is ever overwritten::

    TOPIC/SEGMENT.log              a damaged log into which records were put back
    rebuild-1/damaged/             the whole directory as it was before the first rebuild
              new-report.txt       what that rebuild has lost, also as new-report.json
              new-salvage/         the records that it has left out
              new/                 the rebuilt directory, until it is installed

The default archive is the same in every run, so a rerun finds its work without a marker.
Two brokers can share an archive, so a run locks the folder of its rebuild.
"""

import os
import re
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import chain, count
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.backup import trees
from cursus.backup.editing import EditError
from cursus.backup.guard import Guard
from cursus.backup.repair.request import Request
from cursus.console.terminal import format_size
from cursus.evidence import recovery_report
from cursus.evidence.copies import list_copies
from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs.directory_lock import lock_folder
from cursus.evidence.fs.identity import is_inside
from cursus.evidence.live_copy import find_side
from cursus.evidence.output_places import why_unsuitable
from cursus.evidence.restores import read_restore_history
from cursus.formats.recovery import restore_history
from cursus.host.access import can_write_in, find_log_owner
from cursus.host.attributes import Attributes
from cursus.host.mounts import nearest_existing
from cursus.host.room import DiskSpace
from cursus.storage.disk.durable import Durable

#: The volume for backups in deploy/, where the broker's account cannot write beside its directory.
_BACKUP_VOLUME: Final = "/var/backups/cursus"
#: The level below this keeps ``list_copies`` from taking an archive for a backup.
_ARCHIVES: Final = "cursus-repairs"
_REBUILD: Final = "rebuild-"
_REBUILD_NAME: Final = re.compile(f"{_REBUILD}[1-9][0-9]*")


@dataclass(frozen=True, slots=True)
class RebuildFolder:
    """The subdirectory of the archive for one rebuild."""

    path: str

    @property
    def damaged(self) -> str:
        """Where the old files go."""
        return os.path.join(self.path, "damaged")

    @property
    def new_dir(self) -> str:
        """Where the new directory is built."""
        return os.path.join(self.path, "new")

    @property
    def salvage(self) -> str:
        """Where the build saves the records that it leaves out."""
        return recovery_report.salvage_path(self.new_dir)

    @property
    def staging_dir(self) -> str:
        """Where the inspector works until the build is whole."""
        return recovery_report.staging_path(self.new_dir)

    def clear(self, disk: Durable) -> None:
        """Empty the folder. Only for one that no installation has used; see ``is_abandoned``."""
        # What goes last tells a later run that the rest may be deleted.
        last = (self.new_dir, self.staging_dir)
        names = (name for name in os.listdir(self.path) if name.startswith("new-"))
        others = {os.path.join(self.path, name) for name in names}.difference(last)
        for path in (self.damaged, *sorted(others), *last):
            if os.path.lexists(path):
                trees.discard(disk, path)
                trees.sync_folders(disk, self.path)


def list_rebuilds(archive: str) -> list[RebuildFolder]:
    """Return the folders that exist."""
    names = sorted(os.listdir(archive)) if os.access(archive, os.R_OK | os.X_OK) else ()
    return [
        RebuildFolder(os.path.join(archive, it)) for it in filter(_REBUILD_NAME.fullmatch, names)
    ]


def choose_rebuild_folder(archive: str, log_dir: str) -> RebuildFolder:
    """Return the folder of a run that ended before it changed ``log_dir``, or else a new one."""
    return next(_list_free_folders(archive, log_dir))


@contextmanager
def claim_rebuild_folder(
    disk: Durable, archive: str, log_dir: str
) -> Iterator[tuple[RebuildFolder, list[str]]]:
    """Yield an empty folder that no other run can take, and the directories created for it."""
    created = make_folder(disk, archive, log_dir)
    for folder in _list_free_folders(archive, log_dir):
        created += make_folder(disk, folder.path, log_dir)
        with ExitStack() as lock:
            try:
                lock.enter_context(lock_folder(Path(folder.path)))
            except BlockingIOError:
                continue
            if is_abandoned(folder, log_dir):  # another run may have used it before the lock
                folder.clear(disk)
                yield folder, created
                return


def _list_free_folders(archive: str, log_dir: str) -> Iterator[RebuildFolder]:
    abandoned = (it for it in list_rebuilds(archive) if is_abandoned(it, log_dir))
    folders = (RebuildFolder(os.path.join(archive, f"{_REBUILD}{number}")) for number in count(1))
    unused = (it for it in folders if not (os.path.lexists(it.path) or _is_in_history(it, log_dir)))
    return chain(abandoned, unused)


def is_abandoned(folder: RebuildFolder, log_dir: str) -> bool:
    """Did its run end before it changed ``log_dir``, which must have no armed guard?"""
    if not os.path.isdir(folder.path) or os.path.islink(folder.path):
        return False
    is_of_other_broker = recovery_report.read_source(folder.new_dir) not in {None, log_dir}
    if is_of_other_broker or _is_in_history(folder, log_dir):
        return False
    # An installation deletes the build before it ends, so it leaves none.
    has_build = os.path.lexists(folder.new_dir) or os.path.lexists(folder.staging_dir)
    if not has_build:
        return not os.listdir(folder.path)
    if not os.path.lexists(folder.damaged):
        return True
    record = Guard(Durable(), folder.damaged).read_record()
    if record is not None and record.role == "copy":
        return True
    # If the log directory is as it was built from, no file can have been moved out of it.
    with LogDirectory.at(log_dir) as evidence:
        return recovery_report.is_current(folder.new_dir, evidence)


def _is_in_history(folder: RebuildFolder, log_dir: str) -> bool:
    restores = restore_history.decode(read_restore_history(log_dir))
    return any(restore.source == folder.new_dir for _, restore in restores)


def list_archives(request: Request, log_dir: str) -> list[str]:
    """Return the archive that the user has named, or else the candidates, the best one first."""
    if request.archive is not None:
        return [_check_archive(request, log_dir)]
    parent = os.path.dirname(log_dir)
    places = [it for it in (request.series, _BACKUP_VOLUME) if it and os.path.isdir(it)]
    # On the same mount, neither the old files nor the new ones have to be copied.
    places.insert(0 if trees.can_rename(log_dir, parent) else len(places), parent)
    name = os.path.basename(log_dir)
    return [*dict.fromkeys(os.path.join(os.path.realpath(it), _ARCHIVES, name) for it in places)]


def choose_archive(request: Request, log_dir: str, *, built: int = 0, moved: int = 0) -> str:
    """Return an archive with space for the ``built`` bytes, and for those ``moved`` into it.

    Raises ``EditError`` and ``OSError``.
    """
    reasons = []
    # An interrupted run has begun to use its archive, and its files take some of the space.
    archives = list_archives(request, log_dir)
    for archive in archives:
        if can_write_in(archive) and any(
            is_abandoned(it, log_dir) for it in list_rebuilds(archive)
        ):
            return archive
    for archive in archives:
        folder = nearest_existing(archive)
        reason = None if request.archive else why_unsuitable(folder, log_dir, request.sources)
        needed = built + (0 if trees.can_rename(log_dir, folder) else moved)
        if not reason and needed and not DiskSpace.measure(folder).has_space_for(needed):
            reason = f"has less than the {format_size(needed)} free that the archive needs"
        if not reason:
            return archive
        reasons.append(f"{folder} {reason}")
    raise EditError(
        f"there is no place for the archive: {', and '.join(reasons)}. Pass --archive with a "
        "directory on persistent storage that this account can write"
    )


def make_folder(disk: Durable, path: str, log_dir: str) -> list[str]:
    """Create a private directory and its parents for the broker's account. Return the new ones."""
    attributes = Attributes[str](disk, find_log_owner(log_dir))
    parent, created = os.path.dirname(path), []
    if not os.path.lexists(parent) or os.path.basename(parent) == _ARCHIVES:
        created = make_folder(disk, parent, log_dir)
    if not os.path.lexists(path):
        disk.make_directory(path)
        created.append(path)
        attributes.set_mode(path, stat.S_IRWXU)
        attributes.set_owner(path)
    trees.sync_folders(disk, parent)  # also for a killed run
    return created


def find_unfinished(request: Request, log_dir: str, disk: Durable) -> RebuildFolder | None:
    """Return the folder of an installation that is half done. Raises ``EditError``."""
    guard = Guard(disk, log_dir)
    if not guard.is_armed:
        return None
    record = guard.read_record()
    folders = [it for path in list_archives(request, log_dir) for it in list_rebuilds(path)]
    if record is None:
        raise EditError(
            f"an earlier command has not finished in {log_dir}, and its arguments are lost. Run it "
            "as `cursus replace`. After a repair, pass the directories new and damaged of the last "
            "rebuild in its archive as --with and --archive"
        )
    if record.role != "log_dir":
        raise EditError(f"{log_dir} is an unfinished archive of {record.log_dir}")
    # Whoever can write the log directory can write the record, so its paths are only compared.
    for folder in folders:
        if record.is_repair and folder.damaged == record.archive:
            return folder
    command = record.format_command(log_dir, request.config_file)
    if record.is_repair and not os.path.lexists(record.archive):
        raise EditError(
            f"{record.archive} is gone, but an unfinished repair has moved files there. Mount its "
            f"disk at that path again, and run: {command}"
        )
    raise EditError(f"an earlier command has not finished in {log_dir}. Finish it with: {command}")


def _check_archive(request: Request, log_dir: str) -> str:
    archive = request.archive or ""
    path = os.path.realpath(archive)
    if not archive.strip() or (os.path.lexists(path) and not os.path.isdir(path)):
        raise EditError(f'the archive "{archive}" is not a directory')
    if not os.path.isdir(parent := os.path.dirname(path)):
        raise EditError(f"the archive cannot be created, because {parent} is not a directory")
    if not can_write_in(folder := path if os.path.isdir(path) else parent):
        raise EditError(f"this account cannot write in {folder}. Choose another --archive")
    sources = filter(None, (*request.sources, request.series))
    copies = [it.path for source in sources for it in list_copies(source) if not it.is_set_aside]
    # An update replaces a whole side of a live copy. A folder without backups stands for itself.
    taken = (
        side.parent if (side := find_side(os.path.realpath(it))) else it
        for it in copies
        if it != request.series
    )
    if any(is_inside(path, it) for it in (log_dir, *taken)) or any(
        os.path.lexists(os.path.join(it, layout.MANIFEST)) for it in (path, parent)
    ):
        raise EditError(f"the archive {archive} must be outside each log directory and each copy")
    return path
