"""Ask the kernel about an open file: whether it still has its name, and where it is now.

``file_guard`` and ``rescue`` use this. Programs can pass a file system of their own, whose files
need not have descriptors, so none of this is a part of ``WritableFile``.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from typing import Self

from cursus import layout
from cursus.storage.disk.durable import WritableFile, find_descriptor


class OpenFile:
    """The file behind a descriptor that has just been opened at the absolute ``path``."""

    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor = descriptor
        self._path = os.fsencode(path)
        status = os.fstat(descriptor)
        self._inode, self._device = status.st_ino, status.st_dev
        #: False if the file system reports different inodes for a name and for its descriptor.
        self.is_recognisable = self.has_its_name()

    @classmethod
    def of(cls, file: WritableFile, path: str) -> Self | None:
        """Return ``None`` if ``file`` has no descriptor."""
        descriptor = find_descriptor(file)
        return cls(descriptor, path) if descriptor >= 0 else None

    @property
    def proc_path(self) -> str:
        """The path at which other processes on Linux can read the file."""
        return f"/proc/{os.getpid()}/fd/{self._descriptor}"

    def has_its_name(self) -> bool:
        """Does the path still lead to this file? Every acknowledgement waits for this."""
        try:
            named = os.lstat(self._path)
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

    def pread(self, length: int, position: int) -> bytes:
        """Read at most ``length`` bytes."""
        return os.pread(self._descriptor, length, position)

    def read_permissions(self) -> tuple[int, int, int]:
        """Return the owner, the group and the mode."""
        status = os.fstat(self._descriptor)
        return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)


def find_working_directory(log_dir: str) -> str:
    """Return the directory to which ``log_dir`` is relative now, or "" if there is none."""
    with suppress(OSError):
        return "" if os.path.isabs(log_dir) else os.getcwd()
    return ""
