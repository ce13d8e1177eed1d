"""Read the files that a listing holds open as they were listed, while a broker writes to them.

``LogDirectory.open`` returns these, so no reader can combine new bytes with the listed sizes.
"""

import os

from cursus.evidence.fs.files import EvidenceFile
from cursus.formats.segment import offset_index


class HeldFile(EvidenceFile):
    """A file that a broker may be appending to. Reads end at the ``size`` that was listed."""

    __slots__ = ()

    def pread(self, length: int, position: int) -> bytes:
        return super().pread(max(min(length, self.size - position), 0), position)

    def pread_into(self, buffer: memoryview, position: int) -> int:
        return super().pread_into(buffer[: max(self.size - position, 0)], position)


class HeldIndex(HeldFile):
    """An offset index without the entries that a broker has added since its log was listed.

    The file of an active index has its full size from the start, so its size does not show which
    entries are new. ``log_fd`` is the held log, and ``log_bytes`` is the size that was listed.
    """

    __slots__ = ("_log_bytes", "_log_fd")

    def __init__(self, fd: int, size: int, path: str, log_fd: int, log_bytes: int) -> None:
        super().__init__(fd, size, path)
        self._log_fd, self._log_bytes = log_fd, log_bytes

    def pread(self, length: int, position: int) -> bytes:
        before = position % offset_index.ENTRY_BYTES
        after = -(position + length) % offset_index.ENTRY_BYTES
        entries = super().pread(before + length + after, position - before)
        # If the log has not grown, an entry beyond its end is a sign of loss, and must stay.
        if os.fstat(self._log_fd).st_size > self._log_bytes:
            entries = offset_index.clear_entries_from(entries, self._log_bytes)
        return entries[before : before + length]

    def pread_into(self, buffer: memoryview, position: int) -> int:
        data = self.pread(len(buffer), position)
        buffer[: len(data)] = data
        return len(data)
