"""Copy the files of a cut, with their holes, modes and times, and compute their checksums."""

from __future__ import annotations

import errno
import hashlib
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, wait
from dataclasses import dataclass
from threading import Event, get_ident
from typing import Final, Protocol

from cursus import layout
from cursus.backup.channel import OpenFile
from cursus.evidence.fs.hashing import digest_of_hole, zeros
from cursus.findings import Finding
from cursus.formats.segment.offset_index import without_entries_from
from cursus.host.attributes import Attributes, no_wider
from cursus.host.threads import FileThreads
from cursus.layout import FileKind
from cursus.storage.disk.durable import FILE_MODE, FileStatus, ReadableFile
from cursus.storage.errors import reason
from cursus.system import sync_to_disk

_PIECE: Final = 1 << 20
#: Some threads compute checksums while others wait for an fsync.
_THREADS: Final = 4
_REPORT_SECONDS: Final = 0.1

#: Called with the number of bytes that were copied, and the number of all bytes.
Progress = Callable[[int, int], None]


class BackupError(Exception):
    """No backup was made. The message says why."""


@dataclass(frozen=True, slots=True)
class Taken:
    """An open file of a cut. For ``log_bytes``, see :func:`log_bytes`."""

    path: str
    status: FileStatus
    file: OpenFile
    log_bytes: int | None


class Source(Protocol):
    """A cut whose files have ``size`` bytes. ``others`` are its entries that are not files.

    Any thread may call the methods. They raise ``CutLostError`` unless the files ``copied`` were
    intact until now.

    ``reserve`` is the free space in bytes that the broker needs, if it has said so. ``mismatch`` is
    the first difference from the checksum list of a directory on which no broker has run.
    """

    running: bool
    reserve: int | None
    mismatch: Finding | None
    size: int
    others: Mapping[str, FileStatus]

    def take(self, copied: Sequence[str]) -> Taken | None:
        """Return the next file, or ``None`` after the last one."""

    def confirm(self, copied: Sequence[str]) -> None:
        """Check the cut. This also tells a broker that the command is alive."""


def log_bytes(path: str, listing: Mapping[str, FileStatus]) -> int | None:
    """If ``path`` is an offset index, return the size of its log in the cut."""
    name = layout.classify(tuple(path.split("/")), directory=False)
    if name.kind is not FileKind.SEGMENT_INDEX or name.topic is None:
        return None
    log_name = layout.segment_log(name.partition or 0, name.base or 0)
    log = listing.get(layout.topic_file(name.topic, log_name))
    return log.size if log is not None else None


def pieces(
    file: ReadableFile, start: int, end: int, log_size: int | None
) -> Iterator[tuple[int, bytes]]:
    """Yield the positions and bytes of a range, as they were at the moment of the cut.

    A broker adds entries to an index in place. With ``log_size``, the later entries become zeros.
    Raises ``OSError``.
    """
    while start < end:
        length = min(_PIECE, end - start)
        data = file.pread(length, start)
        if len(data) < length:
            raise OSError(errno.EIO, "the file has become shorter")
        yield start, data if log_size is None else without_entries_from(data, log_size)
        start += length


def _data_ranges(descriptor: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each range below ``size`` that is not a hole."""
    end = 0
    while end < size:
        try:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
            end = min(os.lseek(descriptor, start, os.SEEK_HOLE), size)
        except OSError as error:
            if error.errno == errno.ENXIO and os.fstat(descriptor).st_size >= size:
                return
            start, end = end, size  # the file system knows no holes, or reading will fail
        if start >= size:
            return
        yield start, end


def finish(
    descriptor: int, original: int | str, mode: int, mtime_ns: int, attributes: Attributes[int]
) -> None:
    """Give the copy of a file or directory its time, owner and mode. Raises ``OSError``."""
    attributes.set_time(descriptor, mtime_ns)
    attributes.give(descriptor)
    attributes.set_mode(descriptor, no_wider(mode, original, os.fstat(descriptor).st_gid))


class _StoppedError(Exception):
    """Another thread has failed, or the user has interrupted the command."""


class Copier:
    """Copies all files of ``source``. ``place`` returns where a file of the cut is written.

    ``before_write`` can stop the copy with an exception.
    """

    def __init__(
        self,
        source: Source,
        place: Callable[[str], str],
        attributes: Attributes[int],
        before_write: Callable[[], None],
    ) -> None:
        self._before_write = before_write
        self._source = source
        self._place = place
        self._attributes = attributes
        self._stop = Event()
        self._done = [0] * _THREADS
        self._digests: dict[str, bytes] = {}

    def run(self, progress: Progress) -> dict[str, bytes]:
        """Copy and sync the files. Return the SHA-256 of each."""
        caller = get_ident()
        reported = confirmed = time.monotonic()

        def report() -> None:
            nonlocal reported, confirmed
            progress(sum(self._done), self._source.size)
            reported = time.monotonic()
            if reported - confirmed > 1:
                self._source.confirm(())
                confirmed = time.monotonic()

        def advanced() -> None:
            if self._stop.is_set():
                raise _StoppedError
            if get_ident() == caller and time.monotonic() - reported > _REPORT_SECONDS:
                report()  # no thread could start, so the caller copies

        with FileThreads(_THREADS) as threads:
            try:
                working = {threads.submit(self._work, at, advanced) for at in range(_THREADS)}
                while working:
                    ended, working = wait(working, _REPORT_SECONDS, FIRST_EXCEPTION)
                    for thread in ended:
                        thread.result()
                    report()
            finally:
                self._stop.set()
        return self._digests

    def _work(self, number: int, advanced: Callable[[], None]) -> None:
        copied: list[str] = []
        while (taken := self._source.take(copied)) is not None:
            try:
                with taken.file:
                    self._digests[taken.path] = self._copy(taken, number, advanced)
            except OSError as error:
                self._source.confirm(())  # a lost cut explains a file that has become shorter
                raise BackupError(f"cannot copy {taken.path}: {reason(error)}") from error
            copied = [taken.path]

    def _copy(self, taken: Taken, number: int, advanced: Callable[[], None]) -> bytes:
        size, digest, position = taken.status.size, hashlib.sha256(), 0

        def count(data: bytes | memoryview) -> None:
            advanced()
            digest.update(data)
            self._done[number] += len(data)

        with open(self._place(taken.path), "xb", opener=_private) as copy:
            sparse = layout.may_skip_holes(taken.path)
            for start, end in _data_ranges(taken.file.descriptor, size) if sparse else [(0, size)]:
                for piece in zeros(start - position):
                    count(piece)
                for at, data in pieces(taken.file, start, end, taken.log_bytes):
                    count(data)
                    self._before_write()
                    copy.seek(at)
                    copy.write(data.rstrip(b"\0"))  # a hole that was filled becomes one again
                position = end
            copy.truncate(size)
            status, original = taken.status, taken.file.descriptor
            finish(copy.fileno(), original, status.mode, status.mtime_ns, self._attributes)
            sync_to_disk(copy.fileno())
        if not position:
            self._done[number] += size
            return digest_of_hole(size)
        for piece in zeros(size - position):
            count(piece)
        return digest.digest()


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, FILE_MODE)
