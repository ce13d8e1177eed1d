"""Move files into an archive, so that each of them is durable in one place at every moment.

The archive has a guard until it is whole. A file appears in it by a rename, either of the original
or of a copy that is synced and compared. An original is deleted only after that.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable
from typing import Final

from cursus import layout
from cursus.backup import trees
from cursus.backup.guard import Guard
from cursus.backup.trees import Advance, Listing, ReplaceError
from cursus.evidence.fs.identity import is_inside
from cursus.formats.recovery.replace_record import ReplaceRecord, Role
from cursus.host.access import Account
from cursus.host.attributes import Attributes
from cursus.host.threads import for_each_file
from cursus.storage.disk.durable import Durable

_PRIVATE: Final = 0o700
_SEALED_FOLDER: Final = 0o500
_SEALED_FILE: Final = 0o400


class ArchiveTakenError(ReplaceError):
    """The archive exists, and is not one of these files."""


class Archive:
    """The way of the entries ``unit`` from ``origin`` to ``path``.

    ``known`` says which paths belong to the unit, including those that have left ``origin``.
    ``resumed`` means that some may have left it. The lock file is copied, and never leaves.
    """

    def __init__(
        self,
        disk: Durable,
        origin: str,
        path: str,
        unit: Listing,
        known: Callable[[str], bool],
        *,
        resumed: bool,
    ) -> None:
        self.path, self.unit = path, unit
        self._disk, self._origin, self._known, self._resumed = disk, origin, known, resumed
        self._guard = Guard(disk, path)
        self._leaving = {name: it for name, it in unit.items() if name != layout.LOG_DIR_LOCK}
        #: Has an earlier run finished the archive?
        self.whole = False
        #: The entries that are not in the archive yet.
        self.missing = unit
        #: An unfinished copy of an earlier run. A broker may have changed the originals since.
        self.outdated: Listing = {}

    def examine(self, *, exact: bool) -> None:
        """Compare what exists with the unit, and change nothing.

        With ``exact``, a finished archive must have nothing else. Raises
        :class:`ArchiveTakenError`.
        """
        if not os.path.lexists(self.path):
            return
        if not trees.is_folder(os.lstat(self.path)):
            raise ArchiveTakenError(f"{self.path} exists, and is not a directory")
        there, unfinished = trees.listing(self.path, self._known), self._guard.armed
        if unfinished and there and not self._resumed:
            record = self._guard.record()
            if record is None or (record.role, record.log_dir) != ("copy", self._origin):
                raise ArchiveTakenError(f"{self.path} is the unfinished archive of another run")
            self.outdated = there
            return
        sealed = stat.S_IMODE(os.lstat(self.path).st_mode) == _SEALED_FOLDER
        self.whole = not unfinished and bool(there or sealed)
        self.missing = (
            {} if self.whole else {n: it for n, it in self.unit.items() if n not in there}
        )
        for name in there.keys() - {layout.LOG_DIR_LOCK}:
            if not (name in self.unit if exact else self._known(name)):
                raise self._taken(f"{name} is only in the archive")
        for name, status in self._leaving.items():
            if name in there:
                self._compare(name, status, there[name])
            elif self.whole:
                raise self._taken(f"{name} is not in the archive")

    def _compare(self, name: str, status: os.stat_result, other: os.stat_result) -> None:
        if os.path.samestat(status, other):
            raise self._taken(f"{name} is the same file in both, and not a copy")
        paths = os.path.join(self._origin, name), os.path.join(self.path, name)
        if trees.is_folder(status):
            same = trees.is_folder(other)
        else:
            same = trees.same_bytes(paths[0], status, paths[1])
        if not same:
            raise self._taken(f"{name} differs")

    def _taken(self, why: str) -> ArchiveTakenError:
        return ArchiveTakenError(f"{self.path} exists, and is no copy of {self._origin}: {why}")

    def copied(self, *, rename: bool) -> Listing:
        """The missing entries that need space in the archive."""
        return {n: it for n, it in self.missing.items() if not (rename and _may_rename(n, it))}

    def begin(self, attributes: Attributes[str], *, rename: bool) -> None:
        """Create the archive and its guard, unless it is whole. ``origin`` does not change."""
        if self.whole:
            return
        if not os.path.lexists(self.path):
            self._disk.make_directory(self.path)
        attributes.set_mode(self.path, _PRIVATE)
        attributes.give(self.path)
        trees.sync_folders(self._disk, os.path.dirname(self.path))
        if self._resumed and self._guard.armed:
            self._guard.sync()
            return
        for name in self.outdated:
            trees.discard(self._disk, os.path.join(self.path, name))
        trees.sync_folders(self._disk, self.path)
        role: Role = "archive" if rename or self._resumed else "copy"
        self._guard.arm(ReplaceRecord(role, self._origin, self.path), attributes)

    def fill(
        self, attributes: Attributes[str], advance: Advance, *, rename: bool, seal: bool
    ) -> None:
        """Make the archive whole and durable. With ``seal``, it becomes private and read-only."""
        if not self.whole:
            attributes.give(self.path)
            trees.make_folders(self._disk, self.path, trees.folders_of(self.unit), attributes)
        for name in trees.files_of(self.missing):
            if not (rename and self._rename(name)):
                self._copy(name, attributes, advance)
        there = trees.listing(self.path, self._known)
        # An earlier run, or whoever made the archive, may have synced nothing.
        for name, status in reversed(there.items()):
            path = os.path.join(self.path, name)
            if trees.is_folder(status) or stat.S_ISREG(status.st_mode):
                mode = _SEALED_FOLDER if trees.is_folder(status) else _SEALED_FILE
                attributes.set_mode(path, mode if seal else self._mode_of(name, status))
        files = [name for name, status in there.items() if stat.S_ISREG(status.st_mode)]
        for_each_file(self._disk.sync_file, [os.path.join(self.path, name) for name in files])
        trees.sync_folders(self._disk, self.path, trees.folders_of(there))
        self._guard.remove()
        if seal:
            attributes.set_mode(self.path, _SEALED_FOLDER)
        trees.sync_folders(self._disk, os.path.dirname(self.path), [os.path.basename(self.path)])

    def _mode_of(self, name: str, archived: os.stat_result) -> int:
        return self.unit.get(name, archived).st_mode & 0o777

    def _rename(self, name: str) -> bool:
        if not _may_rename(name, self.unit[name]):
            return False
        try:
            self._disk.rename(os.path.join(self._origin, name), os.path.join(self.path, name))
        except OSError as error:
            if error.errno != errno.EXDEV:  # quotas can divide one mount
                raise
            return False
        del self._leaving[name]
        return True

    def _copy(self, name: str, attributes: Attributes[str], advance: Advance) -> None:
        original, temporary = os.path.join(self._origin, name), self._guard.copying
        trees.discard(self._disk, temporary)
        trees.copy_file(self._disk, original, self.unit[name], temporary, attributes, advance)
        self._disk.rename(temporary, os.path.join(self.path, name))

    def remove_originals(self) -> None:
        """Delete durably what :meth:`fill` has copied. Logs go last, so a topic stays visible."""
        files, folders = trees.files_of(self._leaving), trees.folders_of(self._leaving)
        for name in sorted(files, key=layout.is_log_name):
            path = os.path.join(self._origin, name)
            trees.require_unchanged(path, self.unit[name], os.lstat(path))
            self._disk.unlink(path)
        trees.sync_folders(self._disk, self._origin, folders)
        for name in reversed(folders):
            trees.remove_folder(self._disk, os.path.join(self._origin, name))
        left = [name for name in folders if os.path.lexists(os.path.join(self._origin, name))]
        trees.sync_folders(self._disk, self._origin, left)


def _may_rename(name: str, status: os.stat_result) -> bool:
    """Archived files get another mode. Only an owner can set it, and other links would get it."""
    own = os.geteuid() in {0, status.st_uid} and status.st_nlink == 1
    return own and name != layout.LOG_DIR_LOCK and not trees.is_folder(status)


def move_by_copy(
    origin: str, target: str, *, dry_run: bool, disk: Durable | None = None
) -> list[str]:
    """Move the folder of an orphan to another file system. A repeated call finishes the job.

    Returns warnings. Raises :class:`ReplaceError` and ``OSError``.
    """
    disk = disk or Durable()
    if is_inside(target, log_dir := os.path.dirname(origin)):
        raise ReplaceError(f"{target} is inside {log_dir}, under a second name")
    unit, top = trees.listing(origin), os.lstat(origin)
    for name, status in unit.items():
        if not (trees.is_folder(status) or stat.S_ISREG(status.st_mode)):
            raise ReplaceError(f"{origin}/{name} is a link or a special file, and cannot be copied")
    archive = Archive(disk, origin, target, unit, lambda _: True, resumed=False)
    archive.examine(exact=False)
    needed = trees.space_for_copies(origin, archive.missing)
    gain = trees.space_of(archive.outdated.values())
    trees.require_space(os.path.dirname(target), needed, "the archive", gain)
    if dry_run:
        return []
    attributes = Attributes(disk, Account.of(top))
    archive.begin(attributes, rename=False)
    archive.fill(attributes, lambda _: None, rename=False, seal=False)
    archive.remove_originals()
    disk.remove_directory(origin)
    trees.sync_folders(disk, os.path.dirname(origin))
    return list(attributes.warnings(target))
