"""Open a file that the engine changes in place, and keep that change from its hard links.

``cp -al``, and tools that link equal files, make a file of the broker the same file as one in a
backup or in another partition. ``Durable.open`` refuses such a file. :func:`open_to_change` then
*separates* it: a synced copy takes the name, and the other names keep the old file. After a crash,
the name therefore leads to the old file or to a complete copy.

A file without hard links costs nothing here, and neither does a file that is only synced
(:func:`open_to_sync`).

Source: docs/spec/broker.md, section 9.5.
"""

import errno
import os
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from cursus import layout
from cursus.storage.disk.durable import (
    FILE_MODE,
    FileLinkedError,
    FileSystem,
    LinkedFile,
    ReadableFile,
    WritableFile,
    discard,
    set_permissions,
)
from cursus.storage.disk.free_space import FreeSpaceGuard

#: :func:`open_to_change` or :func:`open_to_sync`.
type OpenExisting = Callable[[FileSystem, str], WritableFile]

_CHUNK_BYTES: Final = 1 << 20
_ZEROS: Final = bytes(_CHUNK_BYTES)
#: A running ``cp -al`` can link the copy too, which must then be separated again.
_MAX_SEPARATIONS: Final = 10


def open_to_change(
    fs: FileSystem, path: str, keep: int | None = None, space: FreeSpaceGuard | None = None
) -> WritableFile:
    """Open an existing file for writing. If it has a hard link, separate it first.

    A caller that is about to truncate the file passes the new size as ``keep``, so that the rest is
    not copied. After an ``OSError``, the name may have a new file whose directory is not synced.
    """
    for _ in range(_MAX_SEPARATIONS):
        if (file := _open_unless_linked(fs, path)) is not None:
            return file
        with copy_beside(fs, path, keep, space) as copy:
            fs.rename(copy, path)
        fs.sync_directory(os.path.dirname(path))
        make_writable(fs, path)
    return fs.open(path)


def open_to_sync(fs: FileSystem, path: str) -> WritableFile:
    """Open an existing file without separating it. A :class:`LinkedFile` cannot be changed."""
    file = _open_unless_linked(fs, path)
    return LinkedFile(path) if file is None else file


def make_writable(fs: FileSystem, path: str) -> None:
    """Restore the write permission, which a retention pass removes from closed segments."""
    status = fs.status(path)
    if status is not None and status.links <= 1 and not status.mode & stat.S_IWUSR:
        fs.change_mode(path, FILE_MODE)


def change_unshared_mode(fs: FileSystem, path: str, mode: int) -> None:
    """Set the mode of a file, unless it is missing, or a hard link would get that mode too."""
    status = fs.status(path)
    if status is not None and status.links <= 1:
        fs.change_mode(path, mode)


def discard_unfinished_copy(fs: FileSystem, path: str) -> None:
    """Remove what a crash has left of a separation. For a segment, the startup plan does this."""
    discard(fs, layout.compacting_file_name(path))


@contextmanager
def copy_beside(
    fs: FileSystem, path: str, keep: int | None = None, space: FreeSpaceGuard | None = None
) -> Iterator[str]:
    """Yield the name of a synced copy of a file, for the block to rename. An error removes it.

    The copy has the owner and mode of the file, and the modification time, which retention needs.
    It keeps the reserve of ``space``. A tool or a start has none, and leaves as much as it takes.
    """
    status = os.lstat(path)
    size = status.st_size if keep is None else min(keep, status.st_size)
    needed = min(size, status.st_blocks * 512)
    space = space or FreeSpaceGuard(fs, os.path.dirname(path), time.time_ns, needed, 0)
    temporary = layout.compacting_file_name(path)
    discard(fs, temporary)
    try:
        with space.copy_lock, fs.create(temporary) as copy, fs.open_read(path) as source:
            while copy.size < size:
                # Other writes can take the space at any time.
                _require_space(space, path, min(needed, size - copy.size))
                _copy_chunk(source, copy, path, size)
            set_permissions(fs, copy, status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
            fs.set_modified(temporary, status.st_mtime_ns)
            copy.fsync()
        yield temporary
    except BaseException:
        discard(fs, temporary)
        raise


def _open_unless_linked(fs: FileSystem, path: str) -> WritableFile | None:
    try:
        return fs.open(path)
    except FileLinkedError:
        return None
    except PermissionError:  # make_writable leaves a linked file read-only
        status = fs.status(path)
        if status is not None and status.links > 1:
            return None
        raise


def _require_space(space: FreeSpaceGuard, path: str, size: int) -> None:
    directory, name = os.path.split(path)
    # The journal counts too, because a transaction can commit only offsets.
    for_groups = name == layout.JOURNAL or os.path.basename(directory) == layout.INTERNAL_TOPIC
    try:
        space.require_for_copy(size, for_groups=for_groups)
    except OSError as error:
        raise OSError(
            error.errno,
            f"{path} has a hard link, so it must be copied before it changes, but "
            f"{error.strerror}. Free up space, or move the other name of the file to another disk",
        ) from error


def _copy_chunk(source: ReadableFile, copy: WritableFile, path: str, size: int) -> None:
    """Copy the next bytes. An offset index stays sparse, but a hole in a log would be damage."""
    position = copy.size
    data = source.pread(min(_CHUNK_BYTES, size - position), position)
    if not data:
        raise OSError(errno.EIO, "it has become shorter while it was copied", path)
    if not layout.may_skip_holes(path):
        copy.append(data)
        return
    if not _ZEROS.startswith(data):
        copy.append(data.rstrip(b"\0"))
    copy.truncate(position + len(data))
