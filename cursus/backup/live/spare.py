"""Write the spare side of a live copy, so that the next update can continue after any interruption.

While a side is changed, its state has the name ``unfinished.json``. That file *vouches* for the
first bytes of each file. An update cuts a file back to them before it appends, because the rest may
never have been synced. A file that is copied as a whole waits in ``incoming`` until the rules have
accepted it.

All methods can raise ``OSError``.
"""

import os
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.backup import trees
from cursus.backup.channel import OpenFile
from cursus.backup.copy_files import BackupError, read_chunks
from cursus.backup.live.state import CopiedFile, State, read_document, write_document
from cursus.evidence.live_copy import BACKUP, STATE, UNFINISHED
from cursus.formats.recovery import checksum_list
from cursus.host.attributes import Attributes, remove_default_access_list
from cursus.host.threads import MANY_FILES, for_each_file
from cursus.storage.disk.durable import FILE_MODE, Durable
from cursus.storage.disk.in_place import open_to_change

_INCOMING: Final = "incoming"
#: Many dirty pages would make the kernel slow down the broker's writes too.
_MAX_UNSYNCED_BYTES: Final = 32 << 20


def is_side(path: Path) -> bool:
    """Has an update created this directory?"""
    names = (STATE, UNFINISHED, layout.temporary_file_name(UNFINISHED))
    return path.is_dir() and (not os.listdir(path) or any((path / it).exists() for it in names))


def list_sizes(root: Path, below: str = "") -> Iterator[tuple[str, int | None]]:
    """Yield each relative path with its size, which is ``None`` for a directory."""
    with suppress(FileNotFoundError), os.scandir(root / below) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                yield below + entry.name, None
                yield from list_sizes(root, f"{below}{entry.name}/")
            else:
                yield below + entry.name, entry.stat(follow_symlinks=False).st_size


class Spare:
    """A locked side. ``before_write`` can stop the update with an exception."""

    def __init__(
        self,
        side: Path,
        disk: Durable,
        attributes: Attributes[str],
        before_write: Callable[[], None],
    ) -> None:
        self._side, self._backup, self._incoming = side, side / BACKUP, side / _INCOMING
        self._disk, self._attributes, self._before_write = disk, attributes, before_write
        if not side.exists():
            disk.make_directory(str(side))
            remove_default_access_list(str(side))
            trees.sync_folders(disk, str(side.parent))
        #: The group that new files get.
        self.group = side.stat().st_gid
        self._was_finished = (side / STATE).exists()
        if self._was_finished:
            disk.rename(str(side / STATE), str(side / UNFINISHED))
            trees.sync_folders(disk, str(side))
        try:
            self._vouched = read_document(side / UNFINISHED, State)
        except FileNotFoundError, BackupError:
            self._vouched = State()
            write_document(disk, side / UNFINISHED, self._vouched)
        self.discard_incoming()
        #: The sizes of the entries, as they were before this update.
        self.sizes = dict(list_sizes(self._backup))
        #: The place in ``incoming`` of each file that is copied as a whole.
        self.staged: dict[str, Path] = {}
        self._unsynced: list[str] = []
        self._unsynced_bytes = 0
        self._changed_directories = {""}

    def prepare(self, directory_modes: Mapping[str, int], files: Iterable[str]) -> None:
        """Create the directories of the cut, and delete what it lacks, which makes room."""
        kept = {*files, layout.CHECKSUM_LIST}
        for path, size in list(self.sizes.items()):
            if path not in (directory_modes if size is None else kept):
                self.remove(path)
        for path, mode in directory_modes.items():
            if not os.path.lexists(directory := os.path.join(self._backup, path)):
                self._disk.make_directory(directory)
                self._changed_directories |= {path, os.path.dirname(path)}
            self._attributes.set_mode(directory, mode | stat.S_IRWXU)
        if not self._was_finished:
            self._changed_directories.update(directory_modes)
        self._changed_directories &= directory_modes.keys()
        self._disk.make_directory(str(self._incoming))

    def remove(self, path: str) -> None:
        """Delete an entry of the backup, if it exists."""
        if path in self.sizes:
            trees.discard(self._disk, str(self._backup / path))
            self._changed_directories.add(os.path.dirname(path))
            del self.sizes[path]

    def is_up_to_date(self, path: str, copied: CopiedFile) -> bool:
        """Does this side have the file in that state?"""
        return self._vouched.files.get(path) == copied and self.sizes.get(path) == copied.size

    def extend(
        self,
        path: str,
        current: Path,
        old: CopiedFile,
        more: Iterable[bytes],
        mode: int,
        mtime_ns: int,
    ) -> None:
        """Make a file equal to its ``old`` copy in the ``current`` backup, and append ``more``."""
        own, keep = self._vouched.files.get(path), 0
        if own and own.origin == old.origin and own.size <= (self.sizes.get(path) or 0):
            keep = min(own.size, old.size)

        def read_rest() -> Iterator[bytes]:
            with OpenFile.at(str(current / path)) as file:
                yield from (data for _, data in read_chunks(file, keep, old.size, log_size=None))
            yield from more

        if path not in self.sizes:
            self._changed_directories.add(os.path.dirname(path))
        self._write(self._backup / path, keep, read_rest(), mode, mtime_ns)

    def stage(self, path: str, content: Iterable[bytes], mode: int, mtime_ns: int) -> None:
        """Write a whole file into ``incoming``."""
        self.staged[path] = target = self._incoming / str(len(self.staged))
        self._write(target, 0, content, mode, mtime_ns)

    def _write(
        self, target: Path, keep: int, pieces: Iterable[bytes], mode: int, mtime_ns: int
    ) -> None:
        """Append to the first ``keep`` bytes of a file. :meth:`_sync_files` makes that durable."""
        path, exists = str(target), os.path.lexists(target)
        if exists and os.lstat(path).st_nlink == 1:  # or it is about to be separated
            self._attributes.set_mode(path, mode | FILE_MODE)  # a closed segment is read-only
        with open_to_change(self._disk, path, keep) if exists else self._disk.create(path) as file:
            if file.size != keep:
                file.truncate(keep)
            for data in pieces:
                self._before_write()
                file.append(data)
                self._unsynced_bytes += len(data)
                if self._unsynced_bytes > _MAX_UNSYNCED_BYTES:
                    file.fsync()
                    self._sync_files()
        self._attributes.set_time(path, mtime_ns)
        self._attributes.set_mode(path, mode)
        self._unsynced.append(path)
        if len(self._unsynced) > 2 * MANY_FILES:
            self._sync_files()

    def _sync_files(self) -> None:
        """Sync many files together, because they can share the commits of the file system."""
        for_each_file(self._disk.sync_file, self._unsynced)
        self._unsynced, self._unsynced_bytes = [], 0

    def place_files(self, state: State) -> None:
        """Give the backup the files of this ``state``. The side remains unfinished."""
        self._sync_files()
        if state != self._vouched:
            # This comes before the moves, or the old state would vouch for the new files.
            write_document(self._disk, self._side / UNFINISHED, state)
        for path, staged in self.staged.items():
            self._disk.rename(str(staged), str(self._backup / path))
            self._changed_directories.add(os.path.dirname(path))
        self.discard_incoming()

    def finish(self, state: State, began_ns: int) -> None:
        """Make the side a durable backup with the placed ``state``, and date its checksum list."""
        disk, listing = self._disk, self._backup / layout.CHECKSUM_LIST
        files = sorted(state.files.items())
        lines = b"".join(
            checksum_list.encode_line(path, bytes.fromhex(it.digest)) for path, it in files
        )
        is_intact = self._was_finished and self.sizes.get(layout.CHECKSUM_LIST) == len(lines)
        keep = len(lines) if is_intact and state == self._vouched else 0
        self._write(listing, keep, filter(None, [lines[keep:]]), FILE_MODE, began_ns)
        self._sync_files()
        self._attributes.set_time(str(self._backup), began_ns)  # `--history` sorts by it
        trees.sync_folders(disk, str(self._backup), self._changed_directories - {""})
        trees.sync_folders(disk, str(self._side))
        disk.rename(str(self._side / UNFINISHED), str(self._side / STATE))
        trees.sync_folders(disk, str(self._side))

    def discard_incoming(self) -> None:
        """Delete the files that have not been moved into the backup."""
        trees.discard(self._disk, str(self._incoming))
