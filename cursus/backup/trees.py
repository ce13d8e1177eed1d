"""List, copy, compare and sync trees of files, for commands that delete the originals afterwards.

Every change goes through ``cursus.storage.disk.durable``, so that tests can crash between any two.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from cursus import layout
from cursus.evidence.fs.files import EvidenceFile, names_in, open_file
from cursus.host.attributes import Attributes
from cursus.host.room import Room
from cursus.layout import FileKind
from cursus.storage.disk.durable import Durable
from cursus.user_files import NO_FOLDER_SYNC

_PIECE: Final = 1 << 20
_BLOCK: Final = 4096
_INDEX_PIECE: Final = 1 << 16

#: The ``lstat`` results by relative path. A folder comes before its content.
Listing = dict[str, os.stat_result]
#: Called with the number of bytes that were just copied or compared.
Advance = Callable[[int], None]


class ReplaceError(Exception):
    """The command refuses or has failed. The message says why, and what to do."""


def is_folder(found: os.stat_result) -> bool:
    """Is this a directory, and not a link to one?"""
    return stat.S_ISDIR(found.st_mode)


def listing(root: str, keep: Callable[[str], bool] = lambda _: True, below: str = "") -> Listing:
    """List a tree without its guard, and without litter unless ``keep`` is true for its path."""
    found: Listing = {}
    for name in names_in(os.path.join(root, below)):
        path = os.path.join(below, name)
        status = os.lstat(os.path.join(root, path))
        if path == layout.GUARD:
            continue
        if not keep(path) and layout.is_litter_path(path, directory=is_folder(status)):
            continue
        inner = listing(root, keep, path) if is_folder(status) else {}
        if inner or keep(path) or not is_folder(status) or not names_in(os.path.join(root, path)):
            found[path] = status
            found.update(inner)
    return found


def folders_of(found: Listing) -> list[str]:
    """The folders of a listing, the outer ones first."""
    return [path for path, status in found.items() if is_folder(status)]


def files_of(found: Listing) -> list[str]:
    """The other entries of a listing."""
    return [path for path, status in found.items() if not is_folder(status)]


def space_of(entries: Iterable[os.stat_result]) -> int:
    """The bytes that these entries take. Holes take none."""
    return sum(_whole_blocks(min(it.st_size, it.st_blocks * 512)) for it in entries)


def space_for_copies(root: str, found: Listing) -> int:
    """The bytes that copies of these entries of ``root`` need.

    An object store or plain ``tar`` fills the hole of an index with zeros, which no copy writes.
    """
    needed = 0
    for path, status in found.items():
        size = space_of([status])
        name = layout.classify(("topic", os.path.basename(path)), directory=is_folder(status))
        if size > _INDEX_PIECE and name.kind is FileKind.SEGMENT_INDEX:
            with suppress(OSError):  # a running broker may have deleted it
                size = min(size, _whole_blocks(_end_of_entries(os.path.join(root, path))))
        needed += size
    return needed


def _end_of_entries(index: str) -> int:
    """The entries are at the start, so the zeros after them need not be read."""
    end = 0
    with open_file(index) as file:
        for at in range(0, file.size, _INDEX_PIECE):
            if not (used := len(file.pread(_INDEX_PIECE, at).rstrip(b"\0"))):
                break
            end = at + used
    return end


def _whole_blocks(size: int) -> int:
    return -(-size // _BLOCK) * _BLOCK


def require_space(folder: str, needed: int, purpose: str, gain: int = 0) -> None:
    """Raise :class:`ReplaceError` unless ``needed`` bytes fit, after ``gain`` are set free."""
    if needed and not (room := Room.at(folder)).holds(needed - gain):
        raise ReplaceError(
            f"{purpose} needs {needed:,} bytes, but the disk of {folder} has room for "
            f"{max(room.free + gain, 0):,}. Make room first"
        )


def require_unchanged(path: str, listed: os.stat_result, now: os.stat_result) -> None:
    """Raise :class:`ReplaceError` if a file is not as it was when it was listed."""
    if len({(it.st_dev, it.st_ino, it.st_size, it.st_mtime_ns) for it in (listed, now)}) > 1:
        raise ReplaceError(f"{path} has changed meanwhile. Stop every program that writes there")


@contextmanager
def _reading(path: str, listed: os.stat_result) -> Iterator[EvidenceFile]:
    with open_file(path) as file:
        require_unchanged(path, listed, file.stat())
        yield file
        require_unchanged(path, listed, file.stat())


@contextmanager
def _naming(path: str) -> Iterator[None]:
    """Errors of open files have no name."""
    try:
        yield
    except OSError as error:
        error.filename = error.filename or path
        raise


def same_bytes(path: str, listed: os.stat_result, other: str) -> bool:
    """Is ``other`` a regular file with the same content?"""
    status = os.lstat(other)
    if not stat.S_ISREG(status.st_mode) or status.st_size != listed.st_size:
        return False
    with _naming(path), _reading(path, listed) as one, _reading(other, status) as two:
        at = 0
        # The name of the original decides about holes, because a copy has a temporary one.
        while (at := min(one.copied_from(at), two.reported_from(at))) < one.size:
            data = one.pread(_PIECE, at)
            if not data or data != two.pread(_PIECE, at):
                return False
            at += len(data)
    return True


def copy_file(
    disk: Durable,
    path: str,
    listed: os.stat_result,
    target: str,
    attributes: Attributes[str],
    advance: Advance,
) -> None:
    """Copy a file with its holes and its time, sync the copy, and compare it with the original."""
    with _reading(path, listed) as original, _naming(target), disk.create(target) as copy:
        at = 0
        while (at := original.copied_from(at)) < original.size:
            with _naming(path):
                data = original.pread(_PIECE, at)
            if not data:
                break  # the file has become shorter, which ``_reading`` reports
            # An index is mostly one hole, which begins inside its first piece.
            if used := len(data.rstrip(b"\0")):
                if copy.size < at:
                    copy.truncate(at)
                copy.append(data[:used])
            at += len(data)
            advance(used)
        if copy.size < original.size:
            copy.truncate(original.size)
        attributes.set_time(target, listed.st_mtime_ns)
        attributes.give(target)
        copy.fsync()
    if not same_bytes(path, listed, target):
        raise ReplaceError(f"{target} differs from {path} after it was copied. Check both disks")


def make_folders(disk: Durable, root: str, paths: list[str], attributes: Attributes[str]) -> None:
    """Create the missing folders durably, so that no file is ever renamed into a lost one."""
    for path in paths:
        folder = os.path.join(root, path)
        if not os.path.lexists(folder):
            disk.make_directory(folder)
        elif not is_folder(os.lstat(folder)):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), folder)
        attributes.set_mode(folder, stat.S_IMODE(os.lstat(folder).st_mode) | stat.S_IRWXU)
        attributes.give(folder)
    sync_folders(disk, root, paths)


def sync_folders(disk: Durable, root: str, paths: Iterable[str] = ()) -> None:
    """Make the names in ``root`` and in these folders below it durable."""
    for folder in (*(os.path.join(root, path) for path in paths), root):
        with _naming(folder), _ignoring(*NO_FOLDER_SYNC):
            disk.sync_directory(folder)


def remove_folder(disk: Durable, path: str) -> None:
    """Remove a folder, unless it has litter or is a mount point."""
    with _ignoring(errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY):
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
    """Are two folders on the same mount? Two mounts of one file system have the same device."""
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
def _ignoring(*numbers: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in numbers:
            raise
