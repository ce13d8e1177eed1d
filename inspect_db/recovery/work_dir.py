"""The folder in which a recovery is built, and how its parts get their names.

::

    NEW-unfinished/recover.lock    held by the command and by its broker
                   broker.log
                   naming          exists while the parts below are renamed
                   salvage/        NEW-salvage
                   report.txt      NEW-report.txt
                   report.json     NEW-report.json
                   log/            NEW; renamed last

After a kill, the next run empties the folder. If ``naming`` and ``log`` both exist, it first takes
back the parts that already have their names. Nothing else outside the folder is ever removed.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from cursus import layout
from cursus.host.access import Account
from cursus.host.attributes import Attributes, Direct
from cursus.system import sync_to_disk
from cursus.user_files import sync_folder
from inspect_db.bootstrap.cutover import Beside
from inspect_db.failure import Failure

_LOCK, _NAMING, _BROKER_LOG = "recover.lock", "naming", "broker.log"
#: In the order of ``Beside.made``.
_PARTS: Final = ("salvage", "report.txt", "report.json", "log")
#: The children of a killed command need a moment to end.
_LOCK_SECONDS: Final = 5.0


class Workshop:
    """The locked folder. ``lock`` is the descriptor that holds the lock."""

    def __init__(self, beside: Beside, lock: int) -> None:
        self._beside, self.lock = beside, lock
        self._folder = beside.unfinished
        self._parts = [os.path.join(self._folder, name) for name in _PARTS]
        self.salvage, self.screen, self.report, self.log_dir = self._parts
        self.broker_log = os.path.join(self._folder, _BROKER_LOG)
        self._naming = os.path.join(self._folder, _NAMING)

    def require_free_names(self) -> None:
        """Raise :class:`Failure` if a name of the result is taken."""
        for path in self._beside.made:
            if os.path.lexists(path):
                raise taken(path)

    def give_names(self) -> None:
        """Rename the parts, which must be whole and durable."""
        self.require_free_names()
        self._share_with_broker()
        write(self._naming, b"")
        for part, name in zip(self._parts, self._beside.made, strict=True):
            os.rename(part, name)
            sync_folder(os.path.dirname(name))

    def _share_with_broker(self) -> None:
        """Let root give the other parts to the owner of the new directory.

        That account restores the positions, and its ``cursus replace`` reads the report.
        """
        attributes: Attributes[str] = Attributes(Direct(), Account.of(os.lstat(self.log_dir)))
        attributes.give_tree(self.salvage)
        attributes.give(self.screen)
        attributes.give(self.report)

    def empty(self) -> None:
        """Remove everything but the lock."""
        if os.path.exists(self._naming):
            if os.path.exists(self.log_dir):
                for part, name in zip(self._parts, self._beside.made, strict=True):
                    if not os.path.lexists(part) and os.path.lexists(name):
                        os.rename(name, part)
                sync_folder(os.path.dirname(self._folder))
            os.unlink(self._naming)
            sync_folder(self._folder)
        for path in (*self._parts, self.broker_log):
            with suppress(FileNotFoundError):
                (shutil.rmtree if os.path.isdir(path) else os.unlink)(path)


def taken(path: str, why: str = "") -> Failure:
    """The error for a name that is in use."""
    return Failure(f"{path} exists{why}. A recovery overwrites nothing, so choose another name")


@contextmanager
def workshop(beside: Beside) -> Iterator[Workshop]:
    """Create the folder, or take over that of a killed run. It is removed at the end."""
    lock = _locked(beside.unfinished)
    try:
        found = Workshop(beside, lock)
        found.empty()
        try:
            yield found
        finally:
            found.empty()
            os.unlink(os.path.join(beside.unfinished, _LOCK))
    finally:
        os.close(lock)
        _remove(beside.unfinished)


def _remove(folder: str) -> None:
    """Remove the folder if it has only litter. Otherwise the next run has begun.

    NFS and FUSE keep a deleted file under a hidden name until shortly after it is closed.
    """
    deadline = time.monotonic() + _LOCK_SECONDS
    while True:
        try:
            names = os.listdir(folder)
            if not all(map(_is_litter, names)):
                return
            for name in names:
                os.unlink(os.path.join(folder, name))
            os.rmdir(folder)
            return
        except OSError as error:
            passing = error.errno in {errno.EBUSY, errno.ENOENT, errno.ENOTEMPTY}
            if not (passing and os.path.isdir(folder) and time.monotonic() < deadline):
                return
        time.sleep(0.05)


def _is_litter(name: str) -> bool:
    return layout.is_litter(name, directory=False)


def _locked(folder: str) -> int:
    path, deadline = os.path.join(folder, _LOCK), time.monotonic() + _LOCK_SECONDS
    while True:
        try:
            os.mkdir(folder, 0o700)
        except FileExistsError:
            _require_ours(folder)
        except OSError as error:
            raise Failure(f"cannot write in {os.path.dirname(folder)}: {error.strerror}") from None
        lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        with suppress(BlockingIOError, FileNotFoundError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.samestat(os.fstat(lock), os.stat(path)):
                sync_folder(folder)
                return lock
        os.close(lock)
        if time.monotonic() > deadline:
            raise Failure(f"another recovery is working in {folder}; wait until it has ended")
        time.sleep(0.05)


def _require_ours(folder: str) -> None:
    status = os.lstat(folder)
    if not stat.S_ISDIR(status.st_mode):
        raise taken(folder)
    # A share may show another owner, but then it does so for every folder.
    if status.st_uid not in {os.geteuid(), os.stat(os.path.dirname(folder)).st_uid}:
        raise taken(folder, ", and belongs to another account")
    names = {name for name in os.listdir(folder) if not _is_litter(name)}
    if names and not {_LOCK} <= names <= {_LOCK, _NAMING, _BROKER_LOG, *_PARTS}:
        raise taken(folder, ", and is not an unfinished recovery")


def write(path: str, data: bytes) -> None:
    """Create a private file durably."""
    with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(data)
        file.flush()
        sync_to_disk(file.fileno())
    sync_folder(os.path.dirname(path))
