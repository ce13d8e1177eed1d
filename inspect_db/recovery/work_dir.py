"""The staging directory in which ``run`` builds a recovery, and the renames that publish it.

::

    NEW-unfinished/recover.lock    held by the command and by the broker of a translation
                   broker.log
                   naming          exists while the outputs below are renamed
                   salvage/        NEW-salvage
                   report.txt      NEW-report.txt
                   report.json     NEW-report.json
                   log/            NEW; renamed last

After a kill, the next run empties the directory. If ``naming`` and ``log`` both exist, it first
takes back the outputs that were already renamed. Nothing else outside the directory is ever
removed.
"""

import errno
import fcntl
import os
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.host.access import Account
from cursus.host.attributes import Attributes, DirectChanges
from cursus.host.private_files import PRIVATE_DIRECTORY, PRIVATE_FILE, open_private
from cursus.host.system import sync_to_disk
from cursus.host.user_files import sync_folder
from inspect_db.bootstrap.cutover import RecoveryPaths
from inspect_db.failure import Failure

_LOCK = "recover.lock"
_NAMING = "naming"
_BROKER_LOG = "broker.log"
_TIMES = "times"
#: In the order of ``RecoveryPaths.outputs``, which has their final paths.
_OUTPUTS: Final = ("salvage", "report.txt", "report.json", "log")
#: The children of a killed command need a moment to end.
_LOCK_SECONDS: Final = 5.0


class StagingDirectory:
    """The locked staging directory. ``lock`` is the descriptor that holds the lock.

    Its other public attributes are paths in it. ``salvage`` is for the saved records.
    """

    def __init__(self, paths: RecoveryPaths, lock: int) -> None:
        self._paths, self.lock = paths, lock
        self._folder = paths.staging_dir
        self._outputs = [os.path.join(self._folder, name) for name in _OUTPUTS]
        self.salvage, self.text_report, self.json_report, self.log_dir = self._outputs
        self.broker_log = os.path.join(self._folder, _BROKER_LOG)
        self.times_dir = Path(self._folder, _TIMES)
        self._renaming_marker = os.path.join(self._folder, _NAMING)

    def require_free_names(self) -> None:
        """Raise :class:`Failure` if a name of the result is taken."""
        for path in self._paths.outputs:
            if os.path.lexists(path):
                raise name_taken_error(path)

    def add_to_salvage(self, name: str, content: bytes) -> None:
        """Write a further file into the finished salvage."""
        write_durably(os.path.join(self.salvage, name), content)

    def publish_outputs(self) -> None:
        """Move the finished outputs to their final paths. The caller must have synced them."""
        self.require_free_names()
        self._share_with_broker()
        write_durably(self._renaming_marker, b"")
        for output, name in zip(self._outputs, self._paths.outputs, strict=True):
            os.rename(output, name)
            sync_folder(os.path.dirname(name))

    def _share_with_broker(self) -> None:
        """If running as root, give the other outputs to the owner of the new directory.

        That account restores the consumer offsets, and its ``cursus replace`` reads the report.
        """
        attributes: Attributes[str] = Attributes(
            DirectChanges(), Account.from_stat(os.lstat(self.log_dir))
        )
        attributes.set_tree_owner(self.salvage)
        attributes.set_owner(self.text_report)
        attributes.set_owner(self.json_report)

    def clear(self) -> None:
        """Undo unfinished renames, and remove everything but the lock."""
        if os.path.exists(self._renaming_marker):
            if os.path.exists(self.log_dir):
                for output, name in zip(self._outputs, self._paths.outputs, strict=True):
                    if not os.path.lexists(output) and os.path.lexists(name):
                        os.rename(name, output)
            # Also if nothing was undone, because a killed run may not have synced its last rename.
            sync_folder(os.path.dirname(self._folder))
            os.unlink(self._renaming_marker)
            sync_folder(self._folder)
        for path in (*self._outputs, self.broker_log, str(self.times_dir)):
            with suppress(FileNotFoundError):
                if os.path.isdir(path):
                    shutil.rmtree(path)
                else:
                    os.unlink(path)


def name_taken_error(path: str, why: str = "") -> Failure:
    """The error for a name that is in use."""
    return Failure(f"{path} exists{why}. A recovery overwrites nothing, so choose another name")


@contextmanager
def open_staging(paths: RecoveryPaths) -> Iterator[StagingDirectory]:
    """Create the directory, or take over that of a killed run. It is removed at the end."""
    lock = _acquire_lock(paths.staging_dir)
    try:
        staging = StagingDirectory(paths, lock)
        staging.clear()
        try:
            yield staging
        finally:
            staging.clear()
            os.unlink(os.path.join(paths.staging_dir, _LOCK))
    finally:
        os.close(lock)
        _remove_if_unused(paths.staging_dir)


def _remove_if_unused(folder: str) -> None:
    """Delete the staging directory, unless a new recovery has put files into it.

    NFS and FUSE keep a deleted file under a hidden name until shortly after it is closed.
    """
    deadline = time.monotonic() + _LOCK_SECONDS
    while True:
        try:
            names = os.listdir(folder)
            if not all(map(_is_ignorable, names)):
                return
            for name in names:
                os.unlink(os.path.join(folder, name))
            os.rmdir(folder)
            return
        except OSError as error:
            is_transient = error.errno in {errno.EBUSY, errno.ENOENT, errno.ENOTEMPTY}
            if not (is_transient and os.path.isdir(folder) and time.monotonic() < deadline):
                return
        time.sleep(0.05)


def _is_ignorable(name: str) -> bool:
    """Is this a stray file of the operating system or of a tool, which holds no data?"""
    return layout.is_ignored_name(name, directory=False)


def _acquire_lock(folder: str) -> int:
    """Create and lock the staging directory, and return the lock's descriptor."""
    path = os.path.join(folder, _LOCK)
    deadline = time.monotonic() + _LOCK_SECONDS
    while True:
        try:
            os.mkdir(folder, PRIVATE_DIRECTORY)
        except FileExistsError:
            _require_own_staging(folder)
        except OSError as error:
            raise Failure(f"cannot write in {os.path.dirname(folder)}: {error.strerror}") from None
        lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, PRIVATE_FILE)
        with suppress(BlockingIOError, FileNotFoundError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # The previous holder may have deleted the file that we have just locked.
            if os.path.samestat(os.fstat(lock), os.stat(path)):
                sync_folder(folder)
                return lock
        os.close(lock)
        if time.monotonic() > deadline:
            raise Failure(f"another recovery is working in {folder}; wait until it has ended")
        time.sleep(0.05)


def _require_own_staging(folder: str) -> None:
    """Raise :class:`Failure` unless an earlier recovery of this account left the directory."""
    status = os.lstat(folder)
    if not stat.S_ISDIR(status.st_mode):
        raise name_taken_error(folder)
    # A network share may show one fixed owner for all files, so accept the parent's owner too.
    if status.st_uid not in {os.geteuid(), os.stat(os.path.dirname(folder)).st_uid}:
        raise name_taken_error(folder, ", and belongs to another account")
    names = {name for name in os.listdir(folder) if not _is_ignorable(name)}
    if names and not {_LOCK} <= names <= {_LOCK, _NAMING, _BROKER_LOG, _TIMES, *_OUTPUTS}:
        raise name_taken_error(folder, ", and is not an unfinished recovery")


def write_durably(path: str, data: bytes) -> None:
    """Create a private file durably."""
    with open_private(path) as file:
        file.write(data)
        file.flush()
        sync_to_disk(file.fileno())
    sync_folder(os.path.dirname(path))
