"""Open a file that the engine changes in place, and keep that change from its hard links.

``cp -al``, and tools that link equal files, make a file of the broker the same file as one in a
backup or in another partition. ``Durable.open`` refuses such a file. :func:`open_to_change` then
*separates* it: a synced copy takes the name, and the other names keep the old file. After a crash,
the name therefore leads to the old file or to a complete copy.

A file without hard links costs nothing here, and neither does a file that is never changed.

Source: docs/spec/broker.md, section 9.5.
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from cursus import layout
from cursus.storage.disk.durable import (
    FILE_MODE,
    FileLinkedError,
    FileSystem,
    WritableFile,
    discard,
    set_permissions,
)

_CHUNK_BYTES: Final = 1 << 20
_ZEROS: Final = bytes(_CHUNK_BYTES)


def open_to_change(fs: FileSystem, path: str, keep: int | None = None) -> WritableFile:
    """Open an existing file for writing. If it has a hard link, separate it first.

    A caller that is about to truncate the file passes the new size as ``keep``, so that the rest is
    not copied. After an ``OSError``, the name may have a new file whose directory is not synced.
    """
    try:
        return fs.open(path)
    except FileLinkedError:
        pass
    except PermissionError:  # make_writable leaves a linked file read-only
        if not _is_linked(fs, path):
            raise
    with copy_beside(fs, path, keep) as copy:
        fs.rename(copy, path)
    fs.sync_directory(os.path.dirname(path))
    make_writable(fs, path)
    return fs.open(path)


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
def copy_beside(fs: FileSystem, path: str, keep: int | None = None) -> Iterator[str]:
    """Yield the name of a synced copy of a file, for the block to rename. An error removes it.

    The copy has the owner and mode of the file, and the modification time, which retention needs.
    """
    status = os.lstat(path)
    size = status.st_size if keep is None else min(keep, status.st_size)
    temporary = layout.compacting_file_name(path)
    discard(fs, temporary)
    _require_space(fs, path, min(size, status.st_blocks * 512))
    try:
        with fs.create(temporary) as copy:
            _copy_content(fs, path, copy, size)
            set_permissions(fs, copy, status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))
            fs.set_modified(temporary, status.st_mtime_ns)
            copy.fsync()
        yield temporary
    except BaseException:
        discard(fs, temporary)
        raise


def _is_linked(fs: FileSystem, path: str) -> bool:
    status = fs.status(path)
    return status is not None and status.links > 1


def _require_space(fs: FileSystem, path: str, size: int) -> None:
    """Never fill the disk, because that would fail the writes of other partitions too."""
    free = fs.free_bytes(os.path.dirname(path))
    if size > free // 2:
        raise OSError(
            errno.ENOSPC,
            f"{path} has a hard link, so it must be copied before it changes. That needs "
            f"{2 * size:,} free bytes, but the disk has {free:,}. Free up space, or move the "
            "other name of the file to another disk",
        )


def _copy_content(fs: FileSystem, path: str, copy: WritableFile, size: int) -> None:
    """Copy ``size`` bytes. An offset index stays sparse, but a hole in a log would be damage."""
    is_sparse = layout.may_skip_holes(path)
    with fs.open_read(path) as source:
        while (position := copy.size) < size:
            data = source.pread(min(_CHUNK_BYTES, size - position), position)
            if not data:
                raise OSError(errno.EIO, "it has become shorter while it was copied", path)
            if not is_sparse:
                copy.append(data)
                continue
            if not _ZEROS.startswith(data):
                copy.append(data.rstrip(b"\0"))
            copy.truncate(position + len(data))
