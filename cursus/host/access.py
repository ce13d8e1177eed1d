"""Work out which Unix account a broker runs as, and which files that account can access.

Backup, recovery and the startup check use this to choose the owner of new files, and to warn about
permissions. Nothing is written to find out. The owner of a file is only a hint: Kubernetes gives a
pod access to a volume through a group, and a network share can show one owner for everything.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import Final

from cursus import layout
from cursus.console.shell import quote
from cursus.host.system import UNIX

if UNIX:
    import pwd

#: What a broker needs of a file that it appends to, and of a directory, as flags of ``os.access``.
WRITE: Final = os.R_OK | os.W_OK
WRITE_IN_DIRECTORY: Final = WRITE | os.X_OK
#: Files whose owner suggests the broker's account, the best hint first. "" is the directory itself.
_OWNER_HINTS: Final = (layout.LOG_DIR_LOCK, layout.GUARD, layout.MANIFEST, "")
_ROOT_UID: Final = 0


@dataclass(frozen=True, slots=True)
class Account:
    """A user ID, and the group ID of its files. It need not have a name."""

    uid: int
    gid: int

    @classmethod
    def current(cls) -> Account:
        """The account of this process."""
        return cls(os.geteuid(), os.getegid())

    @classmethod
    def from_stat(cls, status: os.stat_result) -> Account:
        """The owner of a file."""
        return cls(status.st_uid, status.st_gid)

    @property
    def name(self) -> str:
        """The name, or else the number. ``chown`` takes both."""
        with suppress(KeyError, OSError):
            return pwd.getpwuid(self.uid).pw_name
        return str(self.uid)

    def become(self) -> None:
        """Let this process of root run as the account from now on."""
        os.setgroups(self._groups())
        os.setgid(self.gid)
        os.setuid(self.uid)

    def has_access(self, path: str, needed: int) -> bool:
        """Check whether the account has the access ``needed`` (flags of ``os.access``) to a path.

        The result is true if the file has vanished. For the account of this process, the kernel
        decides. For another account, the result is derived from the file's mode.
        """
        if self.uid == os.geteuid():
            return os.access(path, needed, effective_ids=True) or not os.path.lexists(path)
        try:
            status = os.lstat(path)
        except OSError:
            return True
        # Shift the bits that apply (owner, group or others) into the lowest three.
        if status.st_uid == self.uid:
            granted = status.st_mode >> 6
        elif has_access_list(path):  # the ACL may grant the account up to the group bits
            granted = status.st_mode >> 3 | status.st_mode
        else:
            granted = status.st_mode >> 3 if status.st_gid in self._groups() else status.st_mode
        return self.uid == _ROOT_UID or granted & needed == needed

    def _groups(self) -> list[int]:
        with suppress(KeyError, OSError):
            user = pwd.getpwuid(self.uid)
            return [self.gid, *os.getgrouplist(user.pw_name, user.pw_gid)]
        return [self.gid]


def has_access_list(file: int | str) -> bool:
    """Check whether a file has a POSIX ACL. Its group bits are then only the ACL's mask."""
    try:
        os.getxattr(file, "system.posix_acl_access")
    except AttributeError, OSError:  # only Linux has this function
        return False
    return True


def can_write_in(folder: str) -> bool:
    """Is this a directory in which this process can create files?"""
    return os.path.isdir(folder) and os.access(folder, os.W_OK | os.X_OK, effective_ids=True)


def _stat_owner_hints(log_dir: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the path and status of each file of ``_OWNER_HINTS`` that can be examined."""
    for name in _OWNER_HINTS:
        with suppress(OSError):
            yield (path := os.path.join(log_dir, name)), os.lstat(path)


def find_log_owner(log_dir: str, other_files: Iterable[os.stat_result] = ()) -> Account | None:
    """Return the account that owns the broker's files, or ``None`` if only root does.

    ``other_files`` are the last resort. Root is skipped, because a volume or a restored file can
    belong to root although the broker does not run as root. If an owner cannot write in the
    directory, the directory's owner is returned instead, because files from another machine keep
    their user ID.
    """
    log_dir = os.path.realpath(log_dir)
    owners = list(_non_root_owners(status for _, status in _stat_owner_hints(log_dir)))
    with suppress(OSError):
        if os.lstat(log_dir).st_uid != _ROOT_UID:
            directory_owner = owners[-1]
            writers = (owner for owner in owners if owner.has_access(log_dir, WRITE_IN_DIRECTORY))
            return next(writers, directory_owner)
    return next(chain(owners, _non_root_owners(other_files)), None)


def _non_root_owners(files: Iterable[os.stat_result]) -> Iterator[Account]:
    return (Account.from_stat(status) for status in files if status.st_uid != _ROOT_UID)


def guess_broker_account(log_dir: str, other_files: Iterable[os.stat_result] = ()) -> Account:
    """Return the account that a broker on ``log_dir`` probably runs as.

    That is the account of this process, if it is not root and can write the broker's lock file.
    Otherwise, :func:`find_log_owner` decides.
    """
    current = Account.current()
    best_hint = next((path for path, _ in _stat_owner_hints(log_dir)), None)
    if current.uid != _ROOT_UID and best_hint is not None and current.has_access(best_hint, WRITE):
        return current
    return find_log_owner(log_dir, other_files) or current


def may_be_broker(uid: int, log_dir: str) -> bool:
    """Check whether a process of the account ``uid`` can be trusted to be the broker.

    Root, the account of this process and the owners of the broker's files gain nothing by lying.
    """
    owners = (status.st_uid for path, status in _stat_owner_hints(log_dir) if os.path.isfile(path))
    return uid in {_ROOT_UID, os.geteuid(), *owners}


def directory_warning(log_dir: str, account: Account) -> tuple[str, str] | None:
    """Return a warning and the command that fixes it, if ``account`` cannot write in ``log_dir``.

    The warning is needed because a broker with writable files starts there, and fails only later.
    """
    log_dir = os.path.realpath(log_dir)
    if account.has_access(log_dir, WRITE_IN_DIRECTORY) or os.statvfs(log_dir).f_flag & os.ST_RDONLY:
        return None  # no owner can write to a read-only file system
    status = os.stat(log_dir)
    commands = []
    if status.st_uid != account.uid:
        commands.append(f"chown {quote(account.name)} {quote(log_dir)}")
    if status.st_mode & 0o700 != 0o700 or not commands:
        commands.append(f"chmod u+rwx {quote(log_dir)}")
    effect = "cannot create topics, and its transactions fail after a while"
    first_files = (os.path.join(log_dir, name) for name in (layout.LOG_DIR_LOCK, layout.MANIFEST))
    if not all(map(os.path.lexists, first_files)):
        effect = "does not start"
    text = f"The account {account.name} cannot write in {log_dir}, so a broker under it {effect}."
    return text, " && ".join(commands)


def permission_advice(error: OSError) -> str | None:
    """Return advice for a permission error of a user who is not root, or else ``None``."""
    denied = isinstance(error, PermissionError) and os.geteuid() != _ROOT_UID
    return "Run the command as the broker's account or as root" if denied else None
