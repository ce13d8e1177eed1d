"""Find and remember the *bad blocks* of logs: those for which a failing disk returns ``EIO``.

A disk can need seconds to give up on a block, and each attempt can make it worse. So a read that
reaches a known bad block ends before it, and one that begins there fails at once. The error,
:class:`BadBlockError`, says where reading can go on. No reader gets zeros unless it asks for them.

Source: docs/spec/README.md, decision 24.
"""

import errno
import os
from bisect import bisect_right, insort
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol, Self

#: The kernel reads whole pages, so one bad sector of 512 bytes costs this much.
BLOCK_BYTES: Final = 4096
#: With more bad blocks, the rest of a file counts as unreadable, or a dead disk would take days.
MAX_BAD_BLOCKS: Final = 256
FAILING_DISK: Final = "The disk is failing, and must be replaced"
COPY_WITH_DDRESCUE: Final = (
    "To copy a file with a bad block, use `ddrescue`, because `cp` and `rsync` lose the rest of it"
)


class _Readable(Protocol):
    def pread(self, length: int, position: int) -> bytes: ...


class BadBlockError(OSError):
    """The disk cannot read the block from byte ``start`` up to ``end``."""

    start = end = 0

    @classmethod
    def at(cls, position: int) -> Self:
        """Return the error for the block that contains ``position``."""
        start = position - position % BLOCK_BYTES
        cause = f"{os.strerror(errno.EIO)} in the block at byte {start}"
        error = cls(errno.EIO, f"{cause}. {FAILING_DISK}. {COPY_WITH_DDRESCUE}")
        error.start, error.end = start, start + BLOCK_BYTES
        return error


class BadBlocks:
    """The bad blocks that the readers of one directory have met, by the path of their file."""

    def __init__(self) -> None:
        self._starts: dict[str, list[int]] = {}

    def read[T](
        self, path: str, fd: int, length: int, position: int, call: Callable[[int], T]
    ) -> T:
        """Pass to ``call`` how many of the ``length`` bytes at ``position`` it may read."""
        try:
            return call(self._limit(path, fd, length, position))
        except OSError as error:
            is_new = error.errno == errno.EIO and not isinstance(error, BadBlockError)
            if not is_new or len(self._starts.get(path, ())) >= MAX_BAD_BLOCKS:
                raise
        self._locate(path, fd, length, position)
        return call(self._limit(path, fd, length, position))

    def _limit(self, path: str, fd: int, length: int, position: int) -> int:
        if not (starts := self._starts.get(path)):
            return length
        _stop_reading_ahead(fd)
        following = bisect_right(starts, position)
        if following and position < starts[following - 1] + BLOCK_BYTES:
            raise BadBlockError.at(position)
        return min(length, starts[following] - position) if following < len(starts) else length

    def _locate(self, path: str, fd: int, length: int, position: int) -> None:
        """Find the first bad block of a failed read. Some file systems fail the whole read."""
        _stop_reading_ahead(fd)
        with suppress(AttributeError, OSError):  # a cached group of pages fails as a whole
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        for start in range(position - position % BLOCK_BYTES, position + length, BLOCK_BYTES):
            try:
                if not os.pread(fd, BLOCK_BYTES, start):
                    return
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                insort(self._starts.setdefault(path, []), start)
                return


def _stop_reading_ahead(fd: int) -> None:
    """Otherwise the kernel would try a bad block again for each read that comes near it."""
    with suppress(AttributeError, OSError):  # macOS lacks the function
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)


def read_up_to(source: _Readable, length: int, position: int) -> bytes:
    """Like ``pread``, but a short read is continued, and each ``EIO`` is a :class:`BadBlockError`.

    Linux returns the bytes before a bad block, which would look like the end of the file.
    """
    data = b""
    try:
        while len(data) < length and (
            more := source.pread(length - len(data), position + len(data))
        ):
            data += more
    except OSError as error:
        if error.errno == errno.EIO:
            raise BadBlockError.at(position + len(data)) from error
        raise
    return data


def read_with_zeros(source: _Readable, length: int, position: int) -> bytes:
    """Read as ``ddrescue`` copies, with zeros for bad blocks. The range must be inside the file."""
    parts, end = [], position + length
    while position < end:
        try:
            if not (data := source.pread(end - position, position)):
                break
        except BadBlockError as error:
            data = bytes(min(error.end, end) - position)
        parts.append(data)
        position += len(data)
    return b"".join(parts)
