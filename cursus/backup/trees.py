"""List, copy, compare and sync directory trees, for ``cursus replace`` and its archive.

The callers delete the originals afterwards, so each copy is synced and compared, and a file that
changes meanwhile is an error. Every change goes through ``cursus.storage.disk.durable``, so that
tests can simulate a crash between any two changes.

``attributes`` sets the mode, time and owner of a copy.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from operator import attrgetter
from typing import Final

from cursus import layout
from cursus.evidence.fs.bad_blocks import read_up_to
from cursus.evidence.fs.files import EvidenceFile, names_in, open_file
from cursus.host.attributes import Attributes
from cursus.host.room import DiskSpace
from cursus.host.user_files import NO_FOLDER_SYNC
from cursus.layout import FileKind
from cursus.storage.disk.durable import Durable

_CHUNK_BYTES: Final = 1 << 20
_BLOCK: Final = 4096
_file_version: Final = attrgetter("st_dev", "st_ino", "st_size", "st_mtime_ns")
_INDEX_CHUNK_BYTES: Final = 1 << 16

#: The ``lstat`` results by relative path. A directory comes before its content.
Listing = dict[str, os.stat_result]
#: Called with the number of bytes that were just copied or compared.
ReportBytes = Callable[[int], None]


class ReplaceError(Exception):
    """The command refuses or has failed. The message says why, and what to do."""


def is_folder(status: os.stat_result) -> bool:
    """Is this a directory, and not a link to one?"""
    return stat.S_ISDIR(status.st_mode)


def list_tree(root: str, keep: Callable[[str], bool] = lambda _: True, below: str = "") -> Listing:
    """List the tree ``root`` recursively, starting at its subdirectory ``below``.

    The in-progress marker of ``cursus replace`` is skipped. So are unrelated files such as
    ``.DS_Store``, unless ``keep`` is true for their path.
    """
    entries: Listing = {}
    for name in names_in(os.path.join(root, below)):
        path = os.path.join(below, name)
        status = os.lstat(os.path.join(root, path))
        if path == layout.GUARD:
            continue
        if not keep(path) and layout.is_ignored_path(path, directory=is_folder(status)):
            continue
        children = list_tree(root, keep, path) if is_folder(status) else {}
        has_only_skipped_files = (
            is_folder(status) and not children and bool(names_in(os.path.join(root, path)))
        )
        if keep(path) or not has_only_skipped_files:
            entries[path] = status
            entries.update(children)
    return entries


def folders_of(entries: Listing) -> list[str]:
    """Return the directories of a listing, parents first."""
    return [path for path, status in entries.items() if is_folder(status)]


def files_of(entries: Listing) -> list[str]:
    """Return the entries of a listing that are not directories."""
    return [path for path, status in entries.items() if not is_folder(status)]


def disk_usage(entries: Iterable[os.stat_result]) -> int:
    """Return the disk space of these entries in bytes, without the holes of sparse files."""
    return sum(_round_to_blocks(min(entry.st_size, entry.st_blocks * 512)) for entry in entries)


def space_for_copies(root: str, entries: Listing) -> int:
    """Return the disk space in bytes that copies of these entries of ``root`` need.

    An offset index is a sparse file. An object store or ``tar`` may have filled its hole with
    zeros, but the copy will be sparse again.
    """
    needed = 0
    for path, status in entries.items():
        size = disk_usage([status])
        # Only the file name matters here, so any name serves for its topic directory.
        name = layout.classify(("topic", os.path.basename(path)), directory=is_folder(status))
        if size > _INDEX_CHUNK_BYTES and name.kind is FileKind.SEGMENT_INDEX:
            with suppress(OSError):  # a running broker may have deleted it
                size = min(size, _round_to_blocks(_end_of_entries(os.path.join(root, path))))
        needed += size
    return needed


def _end_of_entries(index: str) -> int:
    """Return the used length of an offset index. Its entries are followed only by zeros."""
    end = 0
    with open_file(index) as file:
        for position in range(0, file.size, _INDEX_CHUNK_BYTES):
            if not (used_bytes := len(file.pread(_INDEX_CHUNK_BYTES, position).rstrip(b"\0"))):
                break
            end = position + used_bytes
    return end


def _round_to_blocks(size: int) -> int:
    """Round ``size`` up to whole disk blocks."""
    return -(-size // _BLOCK) * _BLOCK


def require_space(folder: str, needed: int, purpose: str, freed_bytes: int = 0) -> None:
    """Raise :class:`ReplaceError` unless ``needed`` bytes fit, counting ``freed_bytes``."""
    if needed and not (space := DiskSpace.measure(folder)).has_space_for(needed - freed_bytes):
        raise ReplaceError(
            f"{purpose} needs {needed:,} bytes, but the disk of {folder} has only "
            f"{max(space.free + freed_bytes, 0):,} bytes available. Free up space first"
        )


def require_unchanged(path: str, listed_status: os.stat_result, now: os.stat_result) -> None:
    """Raise :class:`ReplaceError` if a file is not as it was when it was listed."""
    if _file_version(listed_status) != _file_version(now):
        raise ReplaceError(f"{path} has changed meanwhile. Stop every program that writes there")


@contextmanager
def _open_unchanged(path: str, listed_status: os.stat_result) -> Iterator[EvidenceFile]:
    """Open a file, and check before and after the block that it is as it was listed."""
    with open_file(path) as file:
        require_unchanged(path, listed_status, file.stat())
        yield file
        require_unchanged(path, listed_status, file.stat())


@contextmanager
def _errors_with_path(path: str) -> Iterator[None]:
    """Add ``path`` to an ``OSError`` without a file name, such as one from a read or write."""
    try:
        yield
    except OSError as error:
        error.filename = error.filename or path
        raise


def has_same_bytes(
    path: str, listed_status: os.stat_result, other: str, size: int | None = None
) -> bool:
    """Is ``other`` a regular file with the same content, or with its first ``size`` bytes?"""
    size = listed_status.st_size if size is None else size
    status = os.lstat(other)
    if not stat.S_ISREG(status.st_mode) or status.st_size != size:
        return False
    with (
        _errors_with_path(path),
        _open_unchanged(path, listed_status) as original,
        _open_unchanged(other, status) as copy,
    ):
        position = 0
        while True:
            # Skip the holes that both have. The original's name decides whether that is safe,
            # because a copy has a temporary one.
            position = min(original.skip_hole_for_copy(position), copy.skip_reported_hole(position))
            if position >= size:
                break
            data = read_up_to(original, min(_CHUNK_BYTES, size - position), position)
            if not data or data != copy.pread(_CHUNK_BYTES, position):
                return False
            position += len(data)
    return True


def copy_file(
    disk: Durable,
    path: str,
    listed_status: os.stat_result,
    target: str,
    attributes: Attributes[str],
    report_bytes: ReportBytes,
    size: int | None = None,
) -> None:
    """Copy a file or its first ``size`` bytes, sync the copy, and compare it with the original.

    The copy keeps the modification time, and a sparse file stays sparse.
    """
    size = listed_status.st_size if size is None else size
    with (
        _open_unchanged(path, listed_status) as original,
        _errors_with_path(target),
        disk.create(target) as copy,
    ):
        position = 0
        while (position := original.skip_hole_for_copy(position)) < size:
            with _errors_with_path(path):
                data = read_up_to(original, min(_CHUNK_BYTES, size - position), position)
            if not data:
                break  # the file has become shorter, which ``_open_unchanged`` reports
            # An index is mostly one hole, which begins inside its first piece.
            used_bytes = len(data.rstrip(b"\0"))
            if position + len(data) == size and not layout.may_skip_holes(path):
                used_bytes = len(data)  # the zeros that end a record must not look unwritten
            if used_bytes:
                if copy.size < position:
                    copy.truncate(position)
                copy.append(data[:used_bytes])
            position += len(data)
            report_bytes(used_bytes)
        if copy.size < size:
            copy.truncate(size)
        attributes.set_time(target, listed_status.st_mtime_ns)
        attributes.set_owner(target)
        copy.fsync()
    if not has_same_bytes(path, listed_status, target, size):
        raise ReplaceError(f"{target} differs from {path} after it was copied. Check both disks")


def try_link(disk: Durable, path: str, target: str) -> bool:
    """Give a file a second name. Return False if the file systems do not allow that."""
    with _ignore_errnos(errno.EXDEV, errno.EPERM, errno.EMLINK, errno.ENOTSUP, errno.ENOSYS):
        disk.link(path, target)
        return True
    return False


def make_folders(disk: Durable, root: str, paths: list[str], attributes: Attributes[str]) -> None:
    """Create the missing directories below ``root``, and sync them.

    Otherwise, a crash could lose a directory together with the files that were renamed into it.
    """
    for path in paths:
        folder = os.path.join(root, path)
        if not os.path.lexists(folder):
            disk.make_directory(folder)
        elif not is_folder(os.lstat(folder)):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), folder)
        attributes.set_mode(folder, stat.S_IMODE(os.lstat(folder).st_mode) | stat.S_IRWXU)
        attributes.set_owner(folder)
    sync_folders(disk, root, paths)


def sync_folders(disk: Durable, root: str, paths: Iterable[str] = ()) -> None:
    """Make the names in ``root`` and in these directories below it durable."""
    for folder in (*(os.path.join(root, path) for path in paths), root):
        with _errors_with_path(folder), _ignore_errnos(*NO_FOLDER_SYNC):
            disk.sync_directory(folder)


def remove_folder(disk: Durable, path: str) -> None:
    """Remove a directory, unless it is not empty or is a mount point."""
    with _ignore_errnos(errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY):
        disk.remove_directory(path)


def discard(disk: Durable, path: str) -> None:
    """Remove a file or a tree that the command itself has written. It need not exist."""
    with suppress(FileNotFoundError):
        if not is_folder(os.lstat(path)):
            disk.unlink(path)
            return
        Attributes(disk).set_mode(path, stat.S_IRWXU)
        for name in names_in(path):
            discard(disk, os.path.join(path, name))
        disk.remove_directory(path)


def can_rename(folder: str, other: str) -> bool:
    """Check whether files can be renamed from one directory to the other.

    That needs the same mount. Two mounts of one file system have the same device number.
    """
    if os.stat(folder).st_dev != os.stat(other).st_dev:
        return False
    # Linux compares the mounts before it looks for the file, so this changes nothing.
    absent = os.urandom(16).hex()
    try:
        os.rename(os.path.join(folder, absent), os.path.join(other, absent))
    except OSError as error:
        return error.errno != errno.EXDEV
    return True


@contextmanager
def _ignore_errnos(*numbers: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in numbers:
            raise
