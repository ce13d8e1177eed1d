"""Let the reads of some blocks of one file fail, as they do on a failing disk under Linux."""

import errno
import os


class BadDisk:
    """``failures`` counts the reads that have touched a bad block.

    A read returns the bytes before the block, unless the file system fails the ``whole`` read.
    """

    def __init__(self, monkeypatch, path, *starts, whole=False):
        self._file = path.open("rb")  # or else a new file could get its inode
        self._status, self._starts, self._whole = path.stat(), sorted(starts), whole
        self.failures = 0
        pread, preadv = os.pread, os.preadv

        def read(fd, length, position):
            return pread(fd, self._limit(fd, length, position), position)

        def read_into(fd, buffers, position):
            (buffer,) = map(memoryview, buffers)
            return preadv(fd, [buffer[: self._limit(fd, len(buffer), position)]], position)

        monkeypatch.setattr(os, "pread", read)
        monkeypatch.setattr(os, "preadv", read_into)

    def __del__(self):
        self._file.close()

    def _limit(self, fd, length, position):
        touched = [it for it in self._starts if position - 4096 < it < position + length]
        if not (length and touched and os.path.samestat(os.fstat(fd), self._status)):
            return length
        self.failures += 1
        if self._whole or position >= touched[0]:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return touched[0] - position
