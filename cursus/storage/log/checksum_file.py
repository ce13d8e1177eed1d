"""Write the checksum files of a partition (``cursus.formats.segment.record_checksums``).

A record's *slot* is computed from memory, written after the record's fsync, and never synced. So a
crash can lose slots, but cannot leave one for a record that is gone. Before an offset is used
again, its slot must be removed durably. The files are derived, so no append here fails a request.

Source: docs/spec/segments.md, section 24.
"""

import errno
import logging
from collections.abc import Sequence
from contextlib import suppress

from cursus.formats.segment.record_checksums import SLOT, ChecksumFile, encode
from cursus.storage.disk import descriptors
from cursus.storage.disk.durable import FileSystem, WritableFile, find_descriptor
from cursus.storage.disk.free_space import FreeSpaceGuard
from cursus.storage.disk.in_place import make_writable, open_to_change
from cursus.storage.errors import reason
from cursus.storage.log.segment_files import PartitionPaths, PendingFrames

_logger = logging.getLogger(__name__)


class ChecksumWriter:
    """Appends slots to the file of the active segment, which it opens when it needs it."""

    def __init__(
        self, fs: FileSystem, paths: PartitionPaths, space: FreeSpaceGuard | None = None
    ) -> None:
        self._fs, self._paths, self._space = fs, paths, space
        self._file: WritableFile | None = None
        self._keeps_open = False
        #: The segment and the offset whose slot comes next in the open file, and the last CRC.
        self._next, self._crc = (0, 0), 0
        self._is_failing = False

    def append(self, base: int, batches: Sequence[PendingFrames], second: int) -> None:
        """Add the slots of consecutive batches, which are durable in the segment ``base``."""
        try:
            file, first, parts = self._file, batches[0].first, []
            if file is None or self._next != (base, first):
                file = self._open(base, first)
            for batch in batches:
                slots, self._crc = encode(batch.data, batch.first, self._crc, second)
                parts.append(slots)
            file.append(b"".join(parts))
            self._next, self._is_failing = (base, batch.first + batch.count), False
        except OSError as error:
            if not self._is_failing:
                path = self._paths.checksums(base)
                _logger.warning("new records get no checksums in %s: %s", path, reason(error))
            self._is_failing = True
        if self._is_failing or not self._keeps_open:
            self.close()

    def _open(self, base: int, first: int) -> WritableFile:
        self.close()
        fs, path, size = self._fs, self._paths.checksums(base), (first - base) * SLOT.size
        try:
            with fs.open_read(path) as source:
                stored = ChecksumFile(source.pread, source.size, base)
                self._crc = stored.read_crc_before(first)
        except FileNotFoundError:
            self._crc, self._file = 0, fs.create(path)
        else:
            if stored.is_packed:
                raise OSError(errno.EINVAL, "it belongs to a compacted segment")
            try:
                self._file = open_to_change(fs, path, space=self._space)
            except PermissionError:
                make_writable(fs, path)
                self._file = open_to_change(fs, path, space=self._space)
        if self._file.size != size:
            self._file.truncate(size)  # records without a slot get zeros
        self._keeps_open = descriptors.can_spare(find_descriptor(self._file))
        return self._file

    def close(self) -> None:
        """Close the file without an fsync. The next append opens it again."""
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):
                file.close()


def cut_slots(
    fs: FileSystem, paths: PartitionPaths, base: int, end: int, space: FreeSpaceGuard | None = None
) -> None:
    """Durably remove a segment's slots from the offset ``end`` on, or else its whole file.

    Raises ``OSError`` if both fail.
    """
    path, size = paths.checksums(base), (end - base) * SLOT.size
    with suppress(OSError):
        if (status := fs.status(path)) is None or status.type != "file":
            return
        with fs.open_read(path) as source:
            is_packed = ChecksumFile(source.pread, source.size, base).is_packed
        if size > 0 and not is_packed:
            make_writable(fs, path)
            with open_to_change(fs, path, keep=size, space=space) as file:
                file.truncate(min(size, file.size))
                file.fsync()
            return
    fs.unlink(path)
    fs.sync_directory(paths.directory)
