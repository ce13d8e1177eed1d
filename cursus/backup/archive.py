"""Move the files of a log directory into an archive directory, safely against crashes.

``cursus replace`` archives the old log directory with :class:`Archive`, and ``cursus-storage``
archives an orphan (a topic directory that the manifest does not list) with :func:`move_by_copy`.

Each file is durable in at least one place at all times. It appears in the archive by a rename,
either of the original or of a copy that has been synced and compared. The original is deleted only
after that. Until the archive is complete, it contains a guard: an in-progress marker that stops a
broker from starting on it (see ``guard``).

After a crash, the user runs the command again, and the archive can be in one of these states::

    missing or empty               everything is archived now
    guarded, originals all there   a broker may have changed them since, so all are copied again
    guarded, run is ``resumed``    originals may have been moved in, so only the rest is added
    filled, without a guard        it is complete, and must match the originals that still exist

Discarding an unfinished archive is safe only if it holds nothing but copies. So its guard stores
the directory that is being archived, and a *role*: ``"copy"`` if all originals stay in place until
the archive is complete, and otherwise ``"archive"``.
"""

import errno
import os
import stat
from collections.abc import Callable
from typing import Final

from cursus import layout
from cursus.backup import trees
from cursus.backup.guard import Guard
from cursus.backup.trees import Listing, ReplaceError, ReportBytes
from cursus.evidence.fs.identity import is_inside
from cursus.formats.recovery.replace_record import SEALED_FOLDER_MODE, ReplaceRecord, Role
from cursus.host.access import Account
from cursus.host.attributes import Attributes
from cursus.host.threads import for_each_file
from cursus.storage.disk.durable import Durable

_PRIVATE: Final = 0o700
_READ_ONLY_FILE: Final = 0o400


class ArchiveTakenError(ReplaceError):
    """The archive path exists, but holds something other than a copy of these files."""


class Archive:
    """Moves ``entries`` from the directory ``origin`` to the archive directory ``path``.

    Call :meth:`examine`, :meth:`begin`, :meth:`fill` and :meth:`remove_originals`, in this order.
    Their argument ``attributes`` sets the mode, time and owner of the copies.

    ``entries`` maps the relative paths that are still in ``origin`` to their ``lstat`` results.
    ``resumed`` means that an interrupted run may have moved others already, and
    ``belongs_in_archive`` recognises the paths of both kinds. The lock file is copied, and stays in
    ``origin``.
    """

    def __init__(
        self,
        disk: Durable,
        origin: str,
        path: str,
        entries: Listing,
        belongs_in_archive: Callable[[str], bool],
        *,
        resumed: bool,
    ) -> None:
        self.path, self.entries = path, entries
        self._disk = disk
        self._origin = origin
        self._belongs_in_archive = belongs_in_archive
        self._resumed = resumed
        self._guard = Guard(disk, path)
        self._to_remove = {
            name: status for name, status in entries.items() if name != layout.LOG_DIR_LOCK
        }
        #: Has an earlier run finished the archive?
        self.is_complete = False
        #: The entries that are not in the archive yet.
        self.missing = entries
        #: An unfinished copy of an earlier run. A broker may have changed the originals since.
        self.outdated_copies: Listing = {}

    def examine(self, *, exact: bool) -> None:
        """Find out what an earlier run has already archived. This changes no file.

        With ``exact``, the archive must contain nothing but ``entries``. Raises
        :class:`ArchiveTakenError`.
        """
        if not os.path.lexists(self.path):
            return
        if not trees.is_folder(os.lstat(self.path)):
            raise ArchiveTakenError(f"{self.path} exists, and is not a directory")
        archived = trees.list_tree(self.path, self._belongs_in_archive)
        unfinished = self._guard.is_armed
        if unfinished and archived and not self._resumed:
            earlier_run = self._guard.read_record()
            if earlier_run is None or (earlier_run.role, earlier_run.log_dir) != (
                "copy",
                self._origin,
            ):
                raise ArchiveTakenError(f"{self.path} is the unfinished archive of another run")
            self.outdated_copies = archived
            return
        # An empty directory counts as a finished archive only if ``fill`` has made it read-only.
        is_read_only = stat.S_IMODE(os.lstat(self.path).st_mode) == SEALED_FOLDER_MODE
        self.is_complete = not unfinished and bool(archived or is_read_only)
        self.missing = (
            {}
            if self.is_complete
            else {name: status for name, status in self.entries.items() if name not in archived}
        )
        self._require_matching_content(archived, exact=exact)

    def _require_matching_content(self, archived: Listing, *, exact: bool) -> None:
        """Raise :class:`ArchiveTakenError` if the archive was made from other files than ours."""
        for name in archived.keys() - {layout.LOG_DIR_LOCK}:
            is_expected = name in self.entries if exact else self._belongs_in_archive(name)
            if not is_expected:
                raise self._conflict_error(f"{name} is only in the archive")
        for name, status in self._to_remove.items():
            if name in archived:
                self._require_same(name, status, archived[name])
            elif self.is_complete:
                raise self._conflict_error(f"{name} is not in the archive")

    def _require_same(self, name: str, status: os.stat_result, archived: os.stat_result) -> None:
        """Raise :class:`ArchiveTakenError` unless the archived entry is an identical copy."""
        if os.path.samestat(status, archived):
            raise self._conflict_error(f"{name} is the same file in both, and not a copy")
        original, copy = os.path.join(self._origin, name), os.path.join(self.path, name)
        if trees.is_folder(status):
            same = trees.is_folder(archived)
        else:
            same = trees.has_same_bytes(original, status, copy)
        if not same:
            raise self._conflict_error(f"{name} differs")

    def _conflict_error(self, difference: str) -> ArchiveTakenError:
        return ArchiveTakenError(
            f"{self.path} exists, and is no copy of {self._origin}: {difference}"
        )

    def entries_to_copy(self, *, rename: bool) -> Listing:
        """Return the missing entries that must be copied, and so need space in the archive."""
        return {
            name: status
            for name, status in self.missing.items()
            if not (rename and _may_rename(name, status))
        }

    def begin(self, attributes: Attributes[str], *, rename: bool) -> None:
        """Create the archive and its guard, unless it is complete. ``origin`` does not change."""
        if self.is_complete:
            return
        if not os.path.lexists(self.path):
            self._disk.make_directory(self.path)
        attributes.set_mode(self.path, _PRIVATE)
        attributes.set_owner(self.path)
        trees.sync_folders(self._disk, os.path.dirname(self.path))
        if self._resumed and self._guard.is_armed:
            self._guard.sync()
            return
        for name in self.outdated_copies:
            trees.discard(self._disk, os.path.join(self.path, name))
        trees.sync_folders(self._disk, self.path)
        # "copy" tells a later run that all originals still exist, so it may discard this archive.
        role: Role = "archive" if rename or self._resumed else "copy"
        self._guard.arm(ReplaceRecord(role, self._origin, self.path), attributes)

    def fill(
        self,
        attributes: Attributes[str],
        report_bytes: ReportBytes,
        *,
        rename: bool,
        read_only: bool,
    ) -> None:
        """Add the missing entries, sync the archive, and remove its guard.

        With ``rename``, files are moved where possible. With ``read_only``, only its owner can read
        the archive, and nobody can write it.
        """
        if not self.is_complete:
            attributes.set_owner(self.path)
            trees.make_folders(self._disk, self.path, trees.folders_of(self.entries), attributes)
        for name in trees.files_of(self.missing):
            if not (rename and self._try_rename(name)):
                self._copy(name, attributes, report_bytes)
        archived = trees.list_tree(self.path, self._belongs_in_archive)
        # Set the modes of all entries and sync them, because an earlier run may not have done so.
        for name, status in reversed(archived.items()):
            path = os.path.join(self.path, name)
            if trees.is_folder(status) or stat.S_ISREG(status.st_mode):
                mode = SEALED_FOLDER_MODE if trees.is_folder(status) else _READ_ONLY_FILE
                attributes.set_mode(path, mode if read_only else self._original_mode(name, status))
        files = [name for name, status in archived.items() if stat.S_ISREG(status.st_mode)]
        for_each_file(self._disk.sync_file, [os.path.join(self.path, name) for name in files])
        trees.sync_folders(self._disk, self.path, trees.folders_of(archived))
        self._guard.remove()
        if read_only:
            attributes.set_mode(self.path, SEALED_FOLDER_MODE)
        trees.sync_folders(self._disk, os.path.dirname(self.path), [os.path.basename(self.path)])

    def _original_mode(self, name: str, archived: os.stat_result) -> int:
        return self.entries.get(name, archived).st_mode & 0o777

    def _try_rename(self, name: str) -> bool:
        """Move a file into the archive. Return False if it must be copied instead."""
        if not _may_rename(name, self.entries[name]):
            return False
        try:
            self._disk.rename(os.path.join(self._origin, name), os.path.join(self.path, name))
        except OSError as error:
            if error.errno != errno.EXDEV:  # quotas can divide one mount
                raise
            return False
        del self._to_remove[name]
        return True

    def _copy(self, name: str, attributes: Attributes[str], report_bytes: ReportBytes) -> None:
        original = os.path.join(self._origin, name)
        temporary = self._guard.copying_path
        trees.discard(self._disk, temporary)
        trees.copy_file(
            self._disk, original, self.entries[name], temporary, attributes, report_bytes
        )
        self._disk.rename(temporary, os.path.join(self.path, name))

    def remove_originals(self) -> None:
        """Durably delete the files that :meth:`fill` has copied.

        Segment logs are deleted last, so that a partly deleted topic can still be recognised.
        """
        files = trees.files_of(self._to_remove)
        folders = trees.folders_of(self._to_remove)
        for name in sorted(files, key=layout.is_log_name):
            path = os.path.join(self._origin, name)
            trees.require_unchanged(path, self.entries[name], os.lstat(path))
            self._disk.unlink(path)
        trees.sync_folders(self._disk, self._origin, folders)
        for name in reversed(folders):
            trees.remove_folder(self._disk, os.path.join(self._origin, name))
        remaining = [name for name in folders if os.path.lexists(os.path.join(self._origin, name))]
        trees.sync_folders(self._disk, self._origin, remaining)


def _may_rename(name: str, status: os.stat_result) -> bool:
    """Check whether a file may be moved into the archive instead of being copied.

    Archived files get another mode. Only the owner can set it, and other hard links would get it
    too.
    """
    is_sole_owner = os.geteuid() in {0, status.st_uid} and status.st_nlink == 1
    return is_sole_owner and name != layout.LOG_DIR_LOCK and not trees.is_folder(status)


def move_by_copy(
    origin: str, target: str, *, dry_run: bool, disk: Durable | None = None
) -> list[str]:
    """Move the directory of an orphan to another file system. A rerun finishes the job.

    Returns warnings. Raises :class:`ReplaceError` and ``OSError``.
    """
    disk = disk or Durable()
    log_dir = os.path.dirname(origin)
    if is_inside(target, log_dir):
        raise ReplaceError(f"{target} is inside {log_dir}, under a second name")
    entries = trees.list_tree(origin)
    origin_status = os.lstat(origin)
    for name, status in entries.items():
        if not (trees.is_folder(status) or stat.S_ISREG(status.st_mode)):
            raise ReplaceError(f"{origin}/{name} is a link or a special file, and cannot be copied")
    archive = Archive(
        disk, origin, target, entries, belongs_in_archive=lambda _: True, resumed=False
    )
    archive.examine(exact=False)
    needed = trees.space_for_copies(origin, archive.missing)
    freed = trees.disk_usage(archive.outdated_copies.values())
    trees.require_space(os.path.dirname(target), needed, "the archive", freed)
    if dry_run:
        return []
    attributes = Attributes(disk, Account.from_stat(origin_status))
    archive.begin(attributes, rename=False)
    archive.fill(attributes, lambda _: None, rename=False, read_only=False)
    archive.remove_originals()
    disk.remove_directory(origin)
    trees.sync_folders(disk, os.path.dirname(origin))
    return list(attributes.warnings(target))
