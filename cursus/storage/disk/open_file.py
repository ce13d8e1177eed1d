"""Ask the kernel about an open file: whether it still has its name, and where it is now.

``file_guard`` and ``rescue`` use this. Programs can pass a file system of their own, whose files
need not have descriptors, so none of this is a part of ``WritableFile``.
"""

import os
import re
import stat
from contextlib import suppress
from typing import Final, Self

from cursus import layout
from cursus.storage.disk.durable import WritableFile, find_descriptor

_LEADING_DOTS: Final = re.compile(r"(?:\.\.?(?:/+|$))*")


class BaseDirectory:
    """The directory at which a relative ``log_dir`` begins: ``.`` for ``a``, ``..`` for ``../a``.

    It is recognised by its inode, because relative paths keep working after it has been renamed.
    """

    def __init__(self, log_dir: str) -> None:
        self._dots = _find_leading_dots(log_dir) or os.curdir
        self._absolute = ""
        self._status: os.stat_result | None = None
        if not os.path.isabs(log_dir):
            with suppress(OSError):
                self._absolute, self._status = os.path.abspath(self._dots), os.stat(self._dots)

    def is_left(self) -> bool:
        """Do the relative paths lead elsewhere now, for example after ``os.chdir``?"""
        if self._status is None or self._is_at(self._dots):
            return False
        with suppress(OSError):  # a share can renumber its directories when it reconnects
            return not os.path.samefile(self._dots, self._absolute)
        return True

    def find_absolute_path(self, path: str) -> str | None:
        """Return what a relative path meant at the start, unless this directory was renamed."""
        if not self._is_at(self._absolute):
            return None
        return os.path.join(self._absolute, path.removeprefix(_find_leading_dots(path)))

    def _is_at(self, path: str) -> bool:
        with suppress(OSError):
            return self._status is not None and os.path.samestat(os.stat(path), self._status)
        return False


def _find_leading_dots(path: str) -> str:
    match = _LEADING_DOTS.match(path)
    return match[0] if match else ""


class OpenFile:
    """The file behind a descriptor that has just been opened at ``path``."""

    def __init__(self, descriptor: int, path: str, base: BaseDirectory) -> None:
        self._descriptor = descriptor
        self._path = path
        self._encoded_path = os.fsencode(path)
        self._base = base
        status = os.fstat(descriptor)
        self._inode, self._device = status.st_ino, status.st_dev
        #: False if the file system reports different inodes for a name and for its descriptor.
        self.is_recognisable = self.has_its_name()

    @classmethod
    def of(cls, file: WritableFile, path: str, base: BaseDirectory) -> Self | None:
        """Return ``None`` if ``file`` has no descriptor."""
        descriptor = find_descriptor(file)
        return cls(descriptor, path, base) if descriptor >= 0 else None

    @property
    def proc_path(self) -> str:
        """The path at which other processes on Linux can read the file."""
        return f"/proc/{os.getpid()}/fd/{self._descriptor}"

    def is_untouched(self, size: int) -> bool:
        """Does one ``lstat`` prove that the file has this size, its name, and no other name?

        Every acknowledgement waits for this.
        """
        try:
            named = os.lstat(self._encoded_path)
        except OSError:
            return False
        is_same_file = named.st_ino == self._inode and named.st_dev == self._device
        return is_same_file and named.st_size == size and named.st_nlink <= 1

    def has_its_name(self) -> bool:
        """Does the path still lead to this file?"""
        if self._may_be_at(self._encoded_path):
            return True
        # A program can go on writing to an open file after it has left its working directory.
        absolute_path = self._base.find_absolute_path(self._path)
        return absolute_path is not None and self._may_be_at(absolute_path)

    def _may_be_at(self, path: str | bytes) -> bool:
        try:
            named = os.lstat(path)
            if named.st_ino == self._inode and named.st_dev == self._device:
                return True
            # A share can renumber its files when it reconnects.
            return os.path.samestat(named, os.fstat(self._descriptor))
        except OSError as error:  # others, such as a denied permission, prove nothing
            return not isinstance(error, FileNotFoundError | NotADirectoryError)

    def find_current_path(self) -> str | None:
        """Return the path to which the file was moved, or ``None`` if it may have been deleted."""
        with suppress(OSError):
            path = os.readlink(self.proc_path)
            is_stand_in = os.path.basename(path).startswith(layout.DELETED_WHILE_OPEN)
            if not is_stand_in and os.path.samestat(os.lstat(path), os.fstat(self._descriptor)):
                return path
        return None

    def read_status(self) -> os.stat_result:
        """Return the status of the file, wherever it is now."""
        return os.fstat(self._descriptor)

    def is_shorter_than(self, size: int) -> bool:
        """Has the file fewer bytes? Beside a job, it may have been closed in the meantime."""
        with suppress(OSError):
            return self.read_status().st_size < size
        return False

    def ends_with_own_write(self) -> bool:
        """Did the last write through this descriptor end where the file ends now?"""
        return os.lseek(self._descriptor, 0, os.SEEK_CUR) == self.read_status().st_size

    def pread(self, length: int, position: int) -> bytes:
        """Read at most ``length`` bytes."""
        return os.pread(self._descriptor, length, position)

    def read_permissions(self) -> tuple[int, int, int]:
        """Return the owner, the group and the mode."""
        status = os.fstat(self._descriptor)
        return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)
