"""Set the owner, mode and modification time of copied files, as far as the file system allows.

Backup, replacement and recovery use this. A network share or a user namespace can reject or ignore
these changes, which must not make the copy fail. So each change is verified, and a difference
becomes a warning if it affects access or retention.
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, Protocol

from cursus.host.access import Account, has_access_list

#: ``EINVAL`` is the error for an account that the user namespace does not have.
_UNSUPPORTED: Final = frozenset(
    {errno.EPERM, errno.EACCES, errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EROFS}
)
#: Some file systems round times to two seconds.
_ROUNDING_NS: Final = 2_000_000_000

#: A path, whose last part is not followed, or an open descriptor.


class AttributeChanges[File: int | str](Protocol):
    """The system calls that change attributes. ``cursus.storage.disk.durable.Durable`` has them
    too.
    """

    def change_owner(self, path: File, user: int, group: int) -> None: ...

    def change_mode(self, path: File, mode: int) -> None: ...

    def set_modified(self, path: File, mtime_ns: int) -> None: ...


class DirectChanges:
    """Makes the system calls directly, without the test hooks of ``Durable``."""

    def change_owner(self, path: int | str, user: int, group: int) -> None:
        """Give a file to another account."""
        os.chown(path, user, group, follow_symlinks=isinstance(path, int))

    def change_mode(self, path: int | str, mode: int) -> None:
        """Set the permission bits."""
        os.chmod(path, mode)

    def set_modified(self, path: int | str, mtime_ns: int) -> None:
        """Set both times, in nanoseconds since 1970."""
        os.utime(path, ns=(mtime_ns, mtime_ns), follow_symlinks=isinstance(path, int))


class Attributes[File: int | str]:
    """Sets the attributes of the copies in one directory tree, which ``account`` is to own.

    If the file system rejects a change, the methods record that for :meth:`warnings`. They raise
    any other ``OSError``. Several threads may call them.
    """

    def __init__(self, changes: AttributeChanges[File], account: Account | None = None) -> None:
        self._changes = changes
        #: The new owner. It is ``None`` unless this process is root, because only root can chown.
        self.owner = account if os.geteuid() == 0 else None
        #: Whether some copy is inaccessible to the account, is accessible to too many others, or
        #: has a newer time than its original.
        self.inaccessible = self.too_permissive = self.time_not_kept = False

    def set_owner(self, file: File) -> None:
        """Make the account the owner of a file or directory."""
        owner = self.owner
        before = _stat_file(file)
        if owner is None or (before.st_uid, before.st_gid) == (owner.uid, owner.gid):
            return
        with _ignore_unsupported():
            self._changes.change_owner(file, owner.uid, owner.gid)
        status = _stat_file(file)
        # If the change had no effect, the group or "others" bits must grant read and write (0o6).
        granted = status.st_mode >> 3 if status.st_gid == owner.gid else status.st_mode
        is_root_or_owner = owner.uid in {0, status.st_uid}
        if not is_root_or_owner and granted & 0o6 != 0o6:
            self.inaccessible = True

    def set_tree_owner(self: Attributes[str], root: str) -> None:
        """Make the account the owner of a directory and of everything in it."""
        if self.owner is None:
            return
        for folder, _, names in os.walk(root, topdown=False):
            for path in (*(os.path.join(folder, name) for name in names), folder):
                self.set_owner(path)

    def set_mode(self, file: File, mode: int) -> None:
        """Set the permission bits."""
        if stat.S_IMODE(_stat_file(file).st_mode) == mode:
            return
        with _ignore_unsupported():
            self._changes.change_mode(file, mode)
        # Can the group or others still read or write, although ``mode`` does not allow it?
        if _stat_file(file).st_mode & 0o066 & ~mode:
            self.too_permissive = True

    def set_time(self, file: File, mtime_ns: int) -> None:
        """Set the time of the last change, from which retention computes the age of a segment."""
        with _ignore_unsupported():
            self._changes.set_modified(file, mtime_ns)
        status = _stat_file(file)
        if stat.S_ISREG(status.st_mode) and status.st_mtime_ns - mtime_ns > _ROUNDING_NS:
            self.time_not_kept = True

    def warnings(self, directory: str) -> Iterator[str]:
        """Yield the warnings about the copies in ``directory``, without a final full stop."""
        if self.inaccessible and self.owner:
            yield (
                f"this file system does not let root give {directory} to the broker's account "
                f"{self.owner.name}, which may be unable to use the files"
            )
        if self.too_permissive and not _is_private(directory):
            yield f"this file system has fixed modes, so more accounts can read {directory}"
        if self.time_not_kept:
            yield (
                f"this file system does not keep the times of the files in {directory}, "
                "so retention will count their age from now, and keep their records longer"
            )


def restrict_mode(mode: int, original: int | str, group: int) -> int:
    """Reduce ``mode``, so that a copy in ``group`` admits nobody whom ``original`` keeps out."""
    private = mode & 0o700
    if not mode & 0o077 or has_access_list(original):
        return private
    try:
        same_group = os.stat(original).st_gid == group
    except OSError:  # the broker has deleted the topic
        return private
    if same_group:
        return mode & 0o777
    # A different group gets only the permissions that both the group and others have.
    group_bits, other_bits = (mode >> 3) & 0o7, mode & 0o7
    common_bits = group_bits & other_bits
    return private | (common_bits << 3) | common_bits


def remove_default_access_list(folder: str) -> None:
    """Keep the copies in a new directory from inheriting the POSIX ACL of its parent."""
    with suppress(AttributeError, OSError):  # only Linux has this function
        os.removexattr(folder, "system.posix_acl_default")


def _is_private(folder: str) -> bool:
    """Check whether only its owner can enter a directory, whatever modes its files have."""
    try:
        return not os.stat(folder).st_mode & 0o077
    except OSError:
        return False


def _stat_file(file: int | str) -> os.stat_result:
    return os.fstat(file) if isinstance(file, int) else os.lstat(file)


@contextmanager
def _ignore_unsupported() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
