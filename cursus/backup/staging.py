"""Implement ``cursus backup``: copy a log directory as it was at one instant (a *cut*).

The backup is built in a hidden staging directory beside the target, and renamed when it is complete
and durable::

    .cursus-backup-XXXXXXXX/lock       held while the command runs
                            manifest   moved into the copy last; no copy validates without it
                            copy/      renamed to the name that the user has chosen

A killed command leaves the staging directory. The next backup into the same parent removes it.

The *manifest* is the file that lists the broker's topics. The *checksum list* is a file of the
backup with the SHA-256 of each other file. The *reserve* is the free space that the broker needs to
accept writes.
"""

import errno
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse
from typing import Final

from cursus import layout
from cursus.backup.copy_files import BackupError, Copier, Progress, Source, set_copy_attributes
from cursus.backup.free_space import Reserve
from cursus.backup.sources import open_source
from cursus.backup.trees import Listing, space_for_copies
from cursus.evidence.checksums import is_unused_backup
from cursus.evidence.detect import recognise
from cursus.evidence.fs.identity import is_inside
from cursus.evidence.live_copy import pin_backup
from cursus.formats.recovery import checksum_list
from cursus.host.access import Account, permission_advice
from cursus.host.attributes import Attributes, DirectChanges, remove_default_access_list
from cursus.host.mounts import archive_warning
from cursus.host.system import sync_to_disk
from cursus.host.user_files import sync_folder
from cursus.replay.unwritten_blocks import describe_marked_tails
from cursus.storage.disk.cut import CutLostError
from cursus.storage.disk.durable import DIRECTORY_MODE, FILE_MODE
from cursus.storage.disk.locks import FileLock, StorageLockedError
from cursus.storage.errors import reason
from cursus.storage.metadata.orphan_archive import rename_exclusively

_PREFIX: Final = ".cursus-backup-"
#: A cut becomes invalid if the broker removes very many files at once, such as a large topic.
_MAX_ATTEMPTS: Final = 5
_UNSUPPORTED: Final = {errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EBADF}


@dataclass(frozen=True, slots=True)
class Backup:
    """A finished backup. ``size`` is the apparent size of its files in bytes.

    ``running`` says whether a broker was running. ``left_out`` lists the links and special files
    that were not copied.
    """

    path: str
    files: int
    size: int
    running: bool
    left_out: tuple[str, ...]
    warnings: tuple[str, ...] = ()


def back_up(log_dir: str, target: str, progress: Progress = lambda _done, _all: None) -> Backup:
    """Copy ``log_dir`` to the new directory ``target``. Raises :class:`BackupError`."""

    def try_backup(log_dir: str, target: str) -> Backup:
        parent = os.path.dirname(target)
        with _staging_directory(parent) as staging_dir:
            # Some network shares show another owner for the files of this account.
            if (apparent_uid := os.lstat(staging_dir).st_uid) != os.geteuid():
                _remove_abandoned(parent, log_dir, apparent_uid)
            return _try_backup(log_dir, staging_dir, target, progress)

    try:
        with pin_backup(log_dir) as pinned_dir:
            log_dir, target = _check_paths(pinned_dir, target)
            _remove_abandoned(os.path.dirname(target), log_dir, os.geteuid())
            return retry_lost_cuts(partial(try_backup, log_dir, target))
    except OSError as error:
        raise BackupError(describe_os_error(error, target)) from error


def retry_lost_cuts[T](copy_cut: Callable[[], T]) -> T:
    """Call ``copy_cut`` until its cut stays valid. Raises :class:`BackupError` if none does."""
    for _ in range(_MAX_ATTEMPTS):
        try:
            return copy_cut()
        except CutLostError as error:
            last_error = error
    raise BackupError(
        f"the directory changed too much during {_MAX_ATTEMPTS} attempts: {last_error}"
    )


def describe_os_error(error: OSError, path: str) -> str:
    """Describe an error, with advice if there is any. ``path`` is for one that names no file."""
    text = f"{error.filename or path}: {reason(error)}"
    advice = permission_advice(error)
    return f"{text}. {advice}" if advice else text


def _check_paths(log_dir: str, target: str) -> tuple[str, str]:
    """Check that the backup is possible, and return both paths in resolved form."""
    if not log_dir.strip() or not target.strip():
        raise BackupError("the name of a directory is empty")
    log_dir = os.path.realpath(log_dir)
    os.listdir(log_dir)  # raises the reason why it cannot be read
    recognised = recognise(log_dir)
    if recognised.wrong_path_message is not None or recognised.kind == "empty":
        raise BackupError(
            recognised.wrong_path_message
            or f"{log_dir} is empty, so there is nothing to back up. Is its volume mounted?"
        )
    guard_files = (
        os.path.join(log_dir, layout.GUARD, name)
        for name in (layout.GUARD_RECORD, layout.GUARD_SEGMENT)
    )
    if all(map(os.path.lexists, guard_files)):
        raise BackupError(
            f"`cursus replace` has not finished in {log_dir}, so a backup would be incomplete; "
            "`inspect-db verdict` prints the command that finishes it"
        )
    if os.path.lexists(target.rstrip("/") or "/"):
        raise _exists_error(target)
    parent, name = os.path.split(target.rstrip("/"))
    parent = os.path.realpath(parent)
    if is_inside(parent, log_dir):
        raise BackupError(f"{target} is inside the log directory; choose a path outside it")
    if not os.path.isdir(parent):
        raise BackupError(f"{parent} is not a directory; create it first")
    return log_dir, os.path.join(parent, name)


def _list_entries(log_dir: str) -> Listing:
    """Return the status of each entry by absolute path. Skip directories like ``lost+found``."""
    entries = {}
    for parent, folders, files in os.walk(log_dir):
        for path in (os.path.join(parent, name) for name in (*folders, *files)):
            with suppress(OSError):  # a broker may run
                entries[path] = os.lstat(path)
        if parent == log_dir:
            folders[:] = (
                name for name in folders if not layout.is_ignored_name(name, directory=True)
            )
    return entries


def _exists_error(target: str) -> BackupError:
    return BackupError(f"{target} exists, and a backup never overwrites; choose a new name")


@contextmanager
def _staging_directory(parent: str) -> Iterator[str]:
    """Create and lock a staging directory in ``parent``, and remove it after the block."""
    try:
        staging_dir = tempfile.mkdtemp(prefix=_PREFIX, dir=parent)
    except OSError as error:
        raise BackupError(f"cannot write in {parent}: {reason(error)}") from error
    try:
        remove_default_access_list(staging_dir)
        with FileLock(os.path.join(staging_dir, "lock")):
            yield staging_dir
    finally:
        _remove_staging(staging_dir)


def _remove_staging(staging_dir: str) -> None:
    """Remove a staging directory. The manifest goes first, so no partial backup looks valid."""
    with suppress(OSError):
        os.unlink(os.path.join(staging_dir, "copy", layout.MANIFEST))
    for directory, _, _ in os.walk(staging_dir):  # the copy of a read-only directory is read-only
        with suppress(OSError):
            os.chmod(directory, 0o700)
    shutil.rmtree(os.path.join(staging_dir, "copy"), ignore_errors=True)
    shutil.rmtree(staging_dir, ignore_errors=True)


def _remove_abandoned(parent: str, log_dir: str, uid: int) -> None:
    """Remove the staging directories that killed commands of the account ``uid`` have left."""
    with suppress(OSError):
        for name in os.listdir(parent):
            staging_dir = os.path.join(parent, name)
            if (
                not name.startswith(_PREFIX)
                or os.path.islink(staging_dir)
                or is_inside(log_dir, staging_dir)
            ):
                continue
            with suppress(OSError, StorageLockedError):
                # A command creates the copy only after it has taken its lock.
                ours = os.lstat(staging_dir).st_uid == uid
                if ours and {"lock", "copy"} <= set(os.listdir(staging_dir)):
                    FileLock(os.path.join(staging_dir, "lock")).close()
                    _remove_staging(staging_dir)


def _try_backup(log_dir: str, staging_dir: str, target: str, progress: Progress) -> Backup:
    """Make one attempt at the backup. Raises ``CutLostError`` if it must start again."""
    copy_dir, manifest = os.path.join(staging_dir, "copy"), os.path.join(staging_dir, "manifest")
    os.mkdir(copy_dir, DIRECTORY_MODE)
    with open_source(log_dir) as source:
        reserve = None
        # The copy must not fill the broker's disk. A backup that is only copied has no broker.
        if not is_unused_backup(log_dir):
            reserve = Reserve(log_dir, os.path.dirname(target), source.min_free_bytes)
            reserve.require(space_for_copies(log_dir, _list_entries(log_dir)))
        directories = [path for path, item in source.non_files.items() if item.type == "directory"]
        for path in directories:
            os.mkdir(os.path.join(copy_dir, path), DIRECTORY_MODE)
        attributes = Attributes[int](DirectChanges(), _find_owner(log_dir))

        def target_path(path: str) -> str:
            return manifest if path == layout.MANIFEST else os.path.join(copy_dir, path)

        before_write = reserve.require if reserve else lambda: None
        digests = Copier(source, target_path, attributes, before_write).run(progress)
    # If ``log_dir`` is itself a backup and is damaged, its checksum list was copied with it. Keep
    # that list, because a new one would make the damaged files look valid.
    if digests.pop(layout.CHECKSUM_LIST, None) is None:
        _write_checksum_list(copy_dir, digests, attributes)
    _finish_directories(log_dir, copy_dir, directories, source, attributes)
    if layout.MANIFEST in digests:
        os.rename(manifest, os.path.join(copy_dir, layout.MANIFEST))
    _finish_top(log_dir, copy_dir, attributes)
    warnings = _list_warnings(log_dir, target, source, reserve)
    _publish_backup(staging_dir, target)
    return Backup(
        path=target,
        files=len(digests),
        size=source.size,
        running=source.broker_is_running,
        left_out=tuple(
            filterfalse(layout.is_dispensable, sorted(source.non_files.keys() - directories))
        ),
        warnings=(*attributes.warnings(target), *warnings),
    )


def _list_warnings(log_dir: str, target: str, source: Source, reserve: Reserve | None) -> list[str]:
    warnings = []
    if reserve and reserve.warning:
        warnings.append(reserve.warning)
    if volatile_disk := archive_warning(target, log_dir, "copied files"):
        warnings.append(f"{volatile_disk}. Copy the backup to a persistent disk now")
    if source.marked_tails:
        warnings.append(
            f"{describe_marked_tails(source.marked_tails)}. The backup leaves out what a broker "
            "would remove there at startup"
        )
    if mismatch := source.mismatch:
        warnings.append(
            f"{log_dir} differs from its checksum list, although no broker has run on it: "
            f"{mismatch.path}: {mismatch.message}. The backup has the same difference"
        )
    return warnings


def _find_owner(log_dir: str) -> Account:
    """Return the owner of the data, who will own the backup. ``log_dir`` may belong to root."""
    with suppress(FileNotFoundError):
        return Account.from_stat(os.lstat(os.path.join(log_dir, layout.MANIFEST)))
    return Account.from_stat(os.stat(log_dir))


def _write_checksum_list(
    copy_dir: str, digests: Mapping[str, bytes], attributes: Attributes[int]
) -> None:
    with open(os.path.join(copy_dir, layout.CHECKSUM_LIST), "xb") as file:
        file.writelines(checksum_list.encode_line(*item) for item in sorted(digests.items()))
        file.flush()
        set_copy_attributes(file.fileno(), file.fileno(), FILE_MODE, time.time_ns(), attributes)
        sync_to_disk(file.fileno())


def _finish_directories(
    log_dir: str, copy_dir: str, paths: list[str], source: Source, attributes: Attributes[int]
) -> None:
    """Give the copied directories their attributes and sync them, children first."""
    for path in reversed(paths):
        status = source.non_files[path]
        with _open_directory(os.path.join(copy_dir, path)) as descriptor:
            set_copy_attributes(
                descriptor, os.path.join(log_dir, path), status.mode, status.mtime_ns, attributes
            )
            sync_folder(descriptor)


def _finish_top(log_dir: str, copy_dir: str, attributes: Attributes[int]) -> None:
    """Set the backup's top directory to admit nobody who cannot enter ``log_dir``."""
    allowed = stat.S_IRWXU | stat.S_IMODE(os.stat(log_dir).st_mode)
    with _open_directory(copy_dir) as descriptor:
        status = os.fstat(descriptor)
        set_copy_attributes(
            descriptor, log_dir, status.st_mode & allowed, status.st_mtime_ns, attributes
        )
        sync_folder(descriptor)


@contextmanager
def _open_directory(path: str) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _publish_backup(staging_dir: str, target: str) -> None:
    """Rename the finished backup to ``target``, unless that path has appeared meanwhile."""
    with ExitStack() as stack:
        staging_fd = stack.enter_context(_open_directory(staging_dir))
        parent_fd = stack.enter_context(_open_directory(os.path.dirname(staging_dir)))
        try:
            try:
                rename_exclusively(staging_fd, "copy", parent_fd, os.path.basename(target))
            except (NotImplementedError, OSError) as error:
                if isinstance(error, OSError) and error.errno not in _UNSUPPORTED:
                    raise
                # There is no exclusive rename. A plain one can replace only an empty directory.
                if os.path.lexists(target):
                    raise FileExistsError from None
                os.rename(os.path.join(staging_dir, "copy"), target)
        except FileExistsError:
            raise _exists_error(target) from None
        sync_folder(parent_fd)
