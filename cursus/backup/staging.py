"""Make a backup in a hidden folder, and give it its name when it is complete and durable.

::

    .cursus-backup-XXXXXXXX/lock       held while the command runs
                            manifest   moved into the copy last; no copy validates without it
                            copy/      renamed to the name that the user has chosen

A killed command leaves the hidden folder. The next backup into the same parent removes it.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Final

from cursus import layout
from cursus.backup.copy_files import BackupError, Copier, Progress, Source, finish
from cursus.backup.free_space import Reserve
from cursus.backup.sources import is_unused_backup, source_of
from cursus.backup.trees import Listing, space_for_copies
from cursus.evidence.detect import recognise
from cursus.evidence.fs.identity import is_inside
from cursus.formats.recovery import checksum_list
from cursus.host.access import Account, advice_for
from cursus.host.attributes import Attributes, Direct
from cursus.host.mounts import archive_warning
from cursus.storage.disk.cut import CutLostError
from cursus.storage.disk.durable import DIRECTORY_MODE, FILE_MODE
from cursus.storage.disk.locks import FileLock, StorageLockedError
from cursus.storage.errors import reason
from cursus.storage.metadata.orphan_archive import rename_exclusively
from cursus.system import sync_to_disk
from cursus.user_files import sync_folder

_PREFIX: Final = ".cursus-backup-"
#: A cut is lost if the broker removes very many files at once, for example with a large topic.
_CUTS: Final = 5
_UNSUPPORTED: Final = {errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EBADF}


@dataclass(frozen=True, slots=True)
class Backup:
    """A finished backup. ``size`` is in bytes, with holes. ``running`` says whether a broker ran.

    ``left_out`` lists links and special files. ``warnings`` says what else the user must know.
    """

    path: str
    files: int
    size: int
    running: bool
    left_out: tuple[str, ...]
    warnings: tuple[str, ...] = ()


def back_up(log_dir: str, target: str, progress: Progress = lambda _done, _all: None) -> Backup:
    """Copy ``log_dir`` to the new directory ``target``. Raises :class:`BackupError`."""
    try:
        log_dir, target = _checked(log_dir, target)
        parent = os.path.dirname(target)
        _remove_abandoned(parent, log_dir, os.geteuid())
        for _ in range(_CUTS):
            try:
                with _hidden_folder(parent) as hidden:
                    if (shown := os.lstat(hidden).st_uid) != os.geteuid():  # as on some shares
                        _remove_abandoned(parent, log_dir, shown)
                    return _back_up(log_dir, hidden, target, progress)
            except CutLostError as error:
                lost = error
    except OSError as error:
        text, advice = f"{error.filename or target}: {reason(error)}", advice_for(error)
        raise BackupError(f"{text}. {advice}" if advice else text) from error
    raise BackupError(f"the directory changed too much during {_CUTS} attempts: {lost}")


def _checked(log_dir: str, target: str) -> tuple[str, str]:
    if not log_dir.strip() or not target.strip():
        raise BackupError("the name of a directory is empty")
    log_dir = os.path.realpath(log_dir)
    os.listdir(log_dir)  # raises the reason why it cannot be read
    folder = recognise(log_dir)
    if folder.mistake is not None or folder.kind == "empty":
        raise BackupError(folder.mistake or f"{log_dir} is empty, so there is nothing to back up")
    guard = (
        os.path.join(log_dir, layout.GUARD, it)
        for it in (layout.GUARD_RECORD, layout.GUARD_SEGMENT)
    )
    if all(map(os.path.lexists, guard)):
        raise BackupError(
            f"`cursus replace` has not finished in {log_dir}, so a copy would lack files; "
            "`inspect-db verdict` prints the command that finishes it"
        )
    if os.path.lexists(target.rstrip("/") or "/"):
        raise _exists(target)
    parent, name = os.path.split(target.rstrip("/"))
    parent = os.path.realpath(parent)
    if is_inside(parent, log_dir):
        raise BackupError(f"{target} is inside the log directory; choose a place outside it")
    if not os.path.isdir(parent):
        raise BackupError(f"{parent} is not a directory; create it first")
    return log_dir, os.path.join(parent, name)


def _entries(log_dir: str) -> Listing:
    """Everything below ``log_dir`` by its whole path, except for the content of litter."""
    found = {}
    for parent, folders, files in os.walk(log_dir):
        for path in (os.path.join(parent, name) for name in (*folders, *files)):
            with suppress(OSError):  # a broker may run
                found[path] = os.lstat(path)
        if parent == log_dir:
            folders[:] = (it for it in folders if not layout.is_litter(it, directory=True))
    return found


def _exists(target: str) -> BackupError:
    return BackupError(f"{target} exists, and a backup never overwrites; choose a new name")


@contextmanager
def _hidden_folder(parent: str) -> Iterator[str]:
    try:
        hidden = tempfile.mkdtemp(prefix=_PREFIX, dir=parent)
    except OSError as error:
        raise BackupError(f"cannot write in {parent}: {reason(error)}") from error
    try:
        with suppress(AttributeError, OSError):  # the copy must not inherit an access list
            os.removexattr(hidden, "system.posix_acl_default")
        with FileLock(os.path.join(hidden, "lock")):
            yield hidden
    finally:
        _remove(hidden)


def _remove(hidden: str) -> None:
    """Remove the manifest first, so that a part of a copy never has one."""
    with suppress(OSError):
        os.unlink(os.path.join(hidden, "copy", layout.MANIFEST))
    for directory, _, _ in os.walk(hidden):  # the copy of a read-only directory is read-only
        with suppress(OSError):
            os.chmod(directory, 0o700)
    shutil.rmtree(os.path.join(hidden, "copy"), ignore_errors=True)
    shutil.rmtree(hidden, ignore_errors=True)


def _remove_abandoned(parent: str, log_dir: str, uid: int) -> None:
    """``uid`` is the owner that the folders of this account show."""
    with suppress(OSError):
        for name in os.listdir(parent):
            hidden = os.path.join(parent, name)
            if not name.startswith(_PREFIX) or os.path.islink(hidden) or is_inside(log_dir, hidden):
                continue
            with suppress(OSError, StorageLockedError):
                # A command creates the copy only after it has taken its lock.
                ours = os.lstat(hidden).st_uid == uid
                if ours and {"lock", "copy"} <= set(os.listdir(hidden)):
                    FileLock(os.path.join(hidden, "lock")).close()
                    _remove(hidden)


def _back_up(log_dir: str, hidden: str, target: str, progress: Progress) -> Backup:
    copy, manifest = os.path.join(hidden, "copy"), os.path.join(hidden, "manifest")
    os.mkdir(copy, DIRECTORY_MODE)
    with source_of(log_dir) as source:
        reserve = None
        if not is_unused_backup(log_dir):
            reserve = Reserve(log_dir, os.path.dirname(target), source.reserve)
            reserve.require(space_for_copies(log_dir, _entries(log_dir)))
        directories = [path for path, item in source.others.items() if item.type == "directory"]
        for path in directories:
            os.mkdir(os.path.join(copy, path), DIRECTORY_MODE)
        attributes = Attributes[int](Direct(), _owner(log_dir))

        def place(path: str) -> str:
            return manifest if path == layout.MANIFEST else os.path.join(copy, path)

        before_write = reserve.require if reserve else lambda: None
        digests = Copier(source, place, attributes, before_write).run(progress)
    if digests.pop(layout.CHECKSUM_LIST, None) is None:
        _write_list(copy, digests, attributes)
    _finish_directories(log_dir, copy, directories, source, attributes)
    if layout.MANIFEST in digests:
        os.rename(manifest, os.path.join(copy, layout.MANIFEST))
    _finish_top(log_dir, copy, attributes)
    warnings = [reserve.warning if reserve else None]
    if short_lived := archive_warning(target, log_dir, "copied files"):
        warnings.append(f"{short_lived}. Copy the backup to a persistent disk now")
    if found := source.mismatch:
        warnings.append(
            f"{log_dir} differs from its checksum list, although no broker has run on it: "
            f"{found.path}: {found.message}. The copy has the same difference"
        )
    _rename(hidden, target)
    left_out = tuple(sorted(source.others.keys() - directories))
    said = (*attributes.warnings(target), *filter(None, warnings))
    return Backup(target, len(digests), source.size, source.running, left_out, said)


def _owner(log_dir: str) -> Account:
    """The copy has the owner of the data. The directory itself may belong to root."""
    with suppress(FileNotFoundError):
        return Account.of(os.lstat(os.path.join(log_dir, layout.MANIFEST)))
    return Account.of(os.stat(log_dir))


def _write_list(copy: str, digests: Mapping[str, bytes], attributes: Attributes[int]) -> None:
    with open(os.path.join(copy, layout.CHECKSUM_LIST), "xb") as file:
        file.writelines(checksum_list.encode_line(*item) for item in sorted(digests.items()))
        file.flush()
        finish(file.fileno(), file.fileno(), FILE_MODE, time.time_ns(), attributes)
        sync_to_disk(file.fileno())


def _finish_directories(
    log_dir: str, copy: str, paths: list[str], source: Source, attributes: Attributes[int]
) -> None:
    for path in reversed(paths):
        status = source.others[path]
        with _directory(os.path.join(copy, path)) as descriptor:
            finish(
                descriptor, os.path.join(log_dir, path), status.mode, status.mtime_ns, attributes
            )
            sync_folder(descriptor)


def _finish_top(log_dir: str, copy: str, attributes: Attributes[int]) -> None:
    """Close the copy to all who cannot enter the source."""
    allowed = stat.S_IRWXU | stat.S_IMODE(os.stat(log_dir).st_mode)
    with _directory(copy) as descriptor:
        made = os.fstat(descriptor)
        finish(descriptor, log_dir, made.st_mode & allowed, made.st_mtime_ns, attributes)
        sync_folder(descriptor)


@contextmanager
def _directory(path: str) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _rename(hidden: str, target: str) -> None:
    """Give the copy its name, unless something has got this name in the meantime."""
    with ExitStack() as stack:
        inner, outer = (
            stack.enter_context(_directory(p)) for p in (hidden, os.path.dirname(hidden))
        )
        try:
            try:
                rename_exclusively(inner, "copy", outer, os.path.basename(target))
            except (NotImplementedError, OSError) as error:
                if isinstance(error, OSError) and error.errno not in _UNSUPPORTED:
                    raise
                # There is no exclusive rename. A plain one can replace only an empty directory.
                if os.path.lexists(target):
                    raise FileExistsError from None
                os.rename(os.path.join(hidden, "copy"), target)
        except FileExistsError:
            raise _exists(target) from None
        sync_folder(outer)
