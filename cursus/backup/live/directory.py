"""Check and lock the directory of a live copy, remember losses, and switch the link.

All methods can raise ``OSError`` and :class:`BackupError`.
"""

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.backup import trees
from cursus.backup.copy_files import BackupError
from cursus.backup.live.lock_holder import describe_lock_holder
from cursus.backup.live.rules import RefusedError
from cursus.backup.live.spare import is_side
from cursus.backup.live.state import write_document
from cursus.console.shell import quote
from cursus.evidence.fs.directory_lock import lock_folder
from cursus.evidence.fs.identity import is_inside
from cursus.evidence.live_copy import BACKUP, CURRENT, SIDES, STATE
from cursus.evidence.refusal import REFUSAL, read_losses
from cursus.formats.recovery.series_names import format_time
from cursus.host.access import Account, can_write_in
from cursus.host.mounts import is_mount_point
from cursus.storage.disk.durable import Durable

_NEW_LINK: Final = layout.temporary_file_name(CURRENT)
_KEEP: Final = "keep.json"
_KEPT_PREFIX: Final = "kept-"
#: An update waits this long for another one, or for a reader.
LOCK_SECONDS = 20.0


class CopyInUseError(BackupError):
    """The copy can be updated when another command has ended."""


class CopyDirectory:
    """The directory at ``path``, which has or will have the live copy of ``log_dir``."""

    def __init__(self, path: Path, log_dir: str, disk: Durable) -> None:
        self.path, self._log_dir, self._disk = path, log_dir, disk
        self._has_had_copy = False

    @contextmanager
    def lock(self) -> Iterator[tuple[Path | None, Path]]:
        """Lock and check the directory. Yield the current side, if there is one, and the spare."""
        if not self.path.is_dir():
            raise BackupError(
                f"{self.path} is not a directory. Mount its disk. Create the directory only for a "
                "new copy, and only after that"
            )
        with wait_for_lock(self.path):
            current = self._check()
            # A killed update may have left its switch of the link in memory.
            trees.sync_folders(self._disk, str(self.path))
            yield current, next(self.path / it for it in SIDES if self.path / it != current)

    def _check(self) -> Path | None:
        path, link = self.path, self.path / CURRENT
        name = os.readlink(link) if link.is_symlink() else None
        if name is None:
            self._check_new()
        elif name not in SIDES:
            raise BackupError(f"{path} is neither empty nor a live copy")
        for backup in (path / side / BACKUP for side in SIDES):
            if os.path.lexists(backup / layout.LOG_DIR_LOCK):
                raise BackupError(
                    f"a broker or a repair has used {backup}, and an update would delete what it "
                    "has written. Begin a new copy in an empty directory"
                )
        if name is None:
            return None
        self._has_had_copy = True
        return path / name

    def _check_new(self) -> None:
        """Refuse a directory in which a first update would do harm, or protect nothing."""
        path = self.path
        if self._has_had_copy:
            raise BackupError(
                f"the copy in {path} is gone. Mount its disk, or else restart this command to "
                "begin a new copy"
            )
        if is_inside(path, self._log_dir):
            raise BackupError(f"{path} is inside the log directory; choose a path outside it")
        if is_mount_point(str(path)):
            raise BackupError(
                f"{path} is a mount point, so without the mount, a new copy would begin on the "
                "disk below it. Create a directory in it, and pass that"
            )
        # A killed first update leaves its side.
        if set(os.listdir(path)) - {_NEW_LINK, *SIDES[: is_side(path / SIDES[0])]}:
            raise BackupError(f"{path} is neither empty nor a live copy")

    def require_access(self) -> None:
        """Refuse a directory that the broker's account, as which this process runs, cannot use."""
        # Root must not write below another account's directory, where a link can lead anywhere.
        is_unsafe = os.geteuid() == 0 and self.path.stat().st_uid != 0
        if is_unsafe or not can_write_in(str(self.path)):
            name = Account.current().name
            raise BackupError(
                f"{self.path} is on a read-only mount, or not writable for the broker's account "
                f"{name}. If it has another owner, run as root: "
                f"chown -R {quote(name)} {quote(str(self.path))}/"
            )

    def switch_to(self, side: Path) -> None:
        """Make a finished side the current one."""
        for name in (REFUSAL, _NEW_LINK):
            trees.discard(self._disk, str(self.path / name))
        (self.path / _NEW_LINK).symlink_to(side.name)
        self._disk.rename(str(self.path / _NEW_LINK), str(self.path / CURRENT))
        trees.sync_folders(self._disk, str(self.path))
        self._has_had_copy = True

    def keep(self, side: Path) -> None:
        """Durably note that no update may overwrite the backup of this side."""
        write_document(self._disk, side / _KEEP, "no update overwrites this backup")

    def set_aside(self, side: Path) -> Path | None:
        """Move the backup out of a locked spare side if it must be kept, and return its path."""
        if not (side / _KEEP).exists():
            return None
        target = None
        if (side / BACKUP).exists():
            seconds = count(int((side / _KEEP).stat().st_mtime))
            paths = (self.path / f"{_KEPT_PREFIX}{format_time(it)}" for it in seconds)
            target = next(it for it in paths if not os.path.lexists(it))
            self._disk.rename(str(side / BACKUP), str(target))
            trees.sync_folders(self._disk, str(self.path), [side.name])
        for name in (STATE, _KEEP):
            trees.discard(self._disk, str(side / name))
        trees.sync_folders(self._disk, str(side))
        return target

    @contextmanager
    def remember_losses(self) -> Iterator[Mapping[str, str]]:
        """Yield the losses that have stopped the updates, and add those of a new refusal."""
        known = read_losses(self.path)
        try:
            yield known
        except RefusedError as error:
            if error.reasons.keys() - known.keys():
                write_document(self._disk, self.path / REFUSAL, {**error.reasons, **known})
            raise


@contextmanager
def wait_for_lock(directory: Path) -> Iterator[None]:
    """Lock the directory of the copy or of its spare side, unless that does not exist yet."""
    deadline = time.monotonic() + LOCK_SECONDS
    with ExitStack() as stack:
        while directory.exists():
            with suppress(BlockingIOError):
                stack.enter_context(lock_folder(directory))
                break
            if time.monotonic() > deadline:
                raise CopyInUseError(describe_lock_holder(directory))
            time.sleep(0.05)
        yield
