"""Give copies their owner, mode and time, as far as the file system allows.

A share or a user namespace can refuse these changes, or ignore them. That is no reason to have no
copy. So each change is checked, and a difference becomes a warning if it affects access or
retention.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Generic, Protocol, TypeVar

from cursus.host.access import Account, has_access_list

#: ``EINVAL`` is the answer for an account that the user namespace does not have.
_REFUSALS: Final = frozenset(
    {errno.EPERM, errno.EACCES, errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EROFS}
)
#: Some file systems round times to two seconds.
_ROUNDING_NS: Final = 2_000_000_000

#: A path, whose last part is not followed, or an open descriptor.
File_contra = TypeVar("File_contra", bound=int | str, contravariant=True)


class Changes(Protocol[File_contra]):
    """The system calls. ``cursus.storage.disk.durable.Durable`` has them too."""

    def change_owner(self, path: File_contra, user: int, group: int) -> None: ...

    def change_mode(self, path: File_contra, mode: int) -> None: ...

    def set_modified(self, path: File_contra, mtime_ns: int) -> None: ...


class Direct:
    """Makes the changes without an observer."""

    def change_owner(self, path: int | str, user: int, group: int) -> None:
        """Give a file to another account."""
        os.chown(path, user, group, follow_symlinks=isinstance(path, int))

    def change_mode(self, path: int | str, mode: int) -> None:
        """Set the permission bits."""
        os.chmod(path, mode)

    def set_modified(self, path: int | str, mtime_ns: int) -> None:
        """Set both times, in nanoseconds since 1970."""
        os.utime(path, ns=(mtime_ns, mtime_ns), follow_symlinks=isinstance(path, int))


class Attributes(Generic[File_contra]):
    """Sets the attributes of the copies in one place. They are meant for ``account``.

    The methods raise ``OSError`` for all but a refusal. Several threads may call them.
    """

    def __init__(self, changes: Changes[File_contra], account: Account | None = None) -> None:
        self._changes = changes
        #: Only root gives files away.
        self.owner = account if os.geteuid() == 0 else None
        #: Was a copy left closed to the account, open to others, or with a newer time?
        self.closed = self.opened = self.newer = False

    def give(self, file: File_contra) -> None:
        """Give a file or folder to the account."""
        owner, before = self.owner, _status(file)
        if owner is None or (before.st_uid, before.st_gid) == (owner.uid, owner.gid):
            return
        with _unless_refused():
            self._changes.change_owner(file, owner.uid, owner.gid)
        found = _status(file)
        granted = found.st_mode >> 3 if found.st_gid == owner.gid else found.st_mode
        if owner.uid not in {0, found.st_uid} and granted & 0o6 != 0o6:
            self.closed = True

    def give_tree(self: Attributes[str], root: str) -> None:
        """Give a folder and everything in it to the account."""
        for folder, _, names in os.walk(root, topdown=False) if self.owner else ():
            for path in (*(os.path.join(folder, name) for name in names), folder):
                self.give(path)

    def set_mode(self, file: File_contra, mode: int) -> None:
        """Set the permission bits."""
        if stat.S_IMODE(_status(file).st_mode) == mode:
            return
        with _unless_refused():
            self._changes.change_mode(file, mode)
        if _status(file).st_mode & 0o066 & ~mode:
            self.opened = True

    def set_time(self, file: File_contra, mtime_ns: int) -> None:
        """Set the time of the last change, from which retention computes the age of a segment."""
        with _unless_refused():
            self._changes.set_modified(file, mtime_ns)
        found = _status(file)
        if stat.S_ISREG(found.st_mode) and found.st_mtime_ns - mtime_ns > _ROUNDING_NS:
            self.newer = True

    def warnings(self, place: str) -> Iterator[str]:
        """What the user must know about the copies in ``place``, without a final full stop."""
        if self.closed and self.owner:
            yield (
                f"this file system does not let root give {place} to the broker's account "
                f"{self.owner.name}, which may be unable to use the files"
            )
        if self.opened and not _is_private(place):
            yield f"this file system has fixed modes, so more accounts can read {place}"
        if self.newer:
            yield (
                f"this file system does not keep the times of the files in {place}, so retention "
                "will count their age from now, and keep their records longer"
            )


def no_wider(mode: int, original: int | str, group: int) -> int:
    """Reduce ``mode``, so that a copy in ``group`` admits nobody whom ``original`` keeps out."""
    private = mode & 0o700
    if not mode & 0o077 or has_access_list(original):
        return private
    try:
        same_group = os.stat(original).st_gid == group
    except OSError:  # the broker has deleted the topic
        return private
    everybody = mode & mode >> 3 & 0o7
    return mode & 0o777 if same_group else private | everybody << 3 | everybody


def _is_private(folder: str) -> bool:
    """Then the modes of the files in it admit nobody."""
    try:
        return not os.stat(folder).st_mode & 0o077
    except OSError:
        return False


def _status(file: int | str) -> os.stat_result:
    return os.fstat(file) if isinstance(file, int) else os.lstat(file)


@contextmanager
def _unless_refused() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in _REFUSALS:
            raise
