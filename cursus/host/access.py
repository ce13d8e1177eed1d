"""Which account a broker has, and what this account can do. Nothing is written to find out.

The owner of a file is only a hint. Kubernetes gives a volume to a pod through a group, and a share
can show one owner for everything.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import Final

from cursus import layout
from cursus.console.shell import quote
from cursus.system import UNIX

if UNIX:
    import pwd

#: What a broker needs of a file that it appends to, and of a folder, as flags of ``os.access``.
WRITE: Final = os.R_OK | os.W_OK
WRITE_IN: Final = WRITE | os.X_OK
#: What shows the broker's account, the best sign first. The empty name is the directory itself.
_SIGNS: Final = (layout.LOG_DIR_LOCK, layout.GUARD, layout.MANIFEST, "")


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
    def of(cls, status: os.stat_result) -> Account:
        """The owner of a file."""
        return cls(status.st_uid, status.st_gid)

    @property
    def name(self) -> str:
        """The name, or else the number. ``chown`` takes both."""
        with suppress(KeyError, OSError):
            return pwd.getpwuid(self.uid).pw_name
        return str(self.uid)

    def may(self, path: str, needed: int) -> bool:
        """``needed`` has the flags of ``os.access``. A file that has vanished needs none.

        The kernel answers for the account of this process. For another one, the mode does.
        """
        if self.uid == os.geteuid():
            return os.access(path, needed, effective_ids=True) or not os.path.lexists(path)
        try:
            found = os.lstat(path)
        except OSError:
            return True
        if found.st_uid == self.uid:
            granted = found.st_mode >> 6
        elif has_access_list(path):  # it may name the account, up to the bits of the group
            granted = found.st_mode >> 3 | found.st_mode
        else:
            granted = found.st_mode >> 3 if found.st_gid in self._groups() else found.st_mode
        return not self.uid or granted & needed == needed

    def _groups(self) -> list[int]:
        with suppress(KeyError, OSError):
            user = pwd.getpwuid(self.uid)
            return [self.gid, *os.getgrouplist(user.pw_name, user.pw_gid)]
        return [self.gid]


def has_access_list(file: int | str) -> bool:
    """With an access list, the mode of a file does not say what its group may do."""
    try:
        os.getxattr(file, "system.posix_acl_access")
    except (AttributeError, OSError):  # only Linux has this function
        return False
    return True


def can_write_in(folder: str) -> bool:
    """Is this a folder in which this process can create files?"""
    return os.path.isdir(folder) and os.access(folder, os.W_OK | os.X_OK, effective_ids=True)


def _signs(log_dir: str) -> Iterator[tuple[str, os.stat_result]]:
    for name in _SIGNS:
        with suppress(OSError):
            yield (path := os.path.join(log_dir, name)), os.lstat(path)


def owner_of(log_dir: str, more: Iterable[os.stat_result] = ()) -> Account | None:
    """The first owner of the broker's files, or else of ``more``, that is not root.

    A volume, or a file that somebody has put back, can belong to root although the broker does not
    run as root. An account that cannot write in the directory loses to the directory's owner,
    because files from another machine keep their user ID.
    """
    log_dir = os.path.realpath(log_dir)
    owners = [Account.of(status) for _, status in _signs(log_dir) if status.st_uid]
    with suppress(OSError):
        if os.lstat(log_dir).st_uid:
            return next((it for it in owners if it.may(log_dir, WRITE_IN)), owners[-1])
    return next(chain(owners, (Account.of(status) for status in more if status.st_uid)), None)


def broker_account(log_dir: str, more: Iterable[os.stat_result] = ()) -> Account:
    """The account that a broker on ``log_dir`` probably has.

    That is the account of this process if it can take the broker's lock. Root can do that anywhere,
    so for root and for all others, :func:`owner_of` decides.
    """
    current = Account.current()
    first = next((path for path, _ in _signs(log_dir)), None)
    if current.uid and first is not None and current.may(first, WRITE):
        return current
    return owner_of(log_dir, more) or current


def may_be_broker(uid: int, log_dir: str) -> bool:
    """May a process of this account be believed when it says that it is the broker?

    Root, the account of this process and the owners of the broker's files gain nothing by lying.
    """
    named = (status.st_uid for path, status in _signs(log_dir) if os.path.isfile(path))
    return uid in {0, os.geteuid(), *named}


def directory_warning(log_dir: str, account: Account) -> tuple[str, str] | None:
    """If ``account`` cannot write in the top directory: a sentence, and the command for root.

    If its files exist and are writable, a broker starts there, and fails later.
    """
    log_dir = os.path.realpath(log_dir)
    if account.may(log_dir, WRITE_IN) or os.statvfs(log_dir).f_flag & os.ST_RDONLY:
        return None  # no owner can write to a read-only file system
    found, commands = os.stat(log_dir), []
    if found.st_uid != account.uid:
        commands.append(f"chown {quote(account.name)} {quote(log_dir)}")
    if found.st_mode & 0o700 != 0o700 or not commands:
        commands.append(f"chmod u+rwx {quote(log_dir)}")
    effect = "cannot create topics, and its transactions fail after a while"
    first_files = (os.path.join(log_dir, it) for it in (layout.LOG_DIR_LOCK, layout.MANIFEST))
    if not all(map(os.path.lexists, first_files)):
        effect = "does not start"
    text = f"The account {account.name} cannot write in {log_dir}, so a broker under it {effect}."
    return text, " && ".join(commands)


def advice_for(error: OSError) -> str | None:
    """What to do if a command was denied access to the broker's files."""
    denied = isinstance(error, PermissionError) and os.geteuid() != 0
    return "Run the command as the broker's account or as root" if denied else None
