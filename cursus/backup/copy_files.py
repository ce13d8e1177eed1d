"""Copy the files of a backup in several threads, and compute their checksums.

``staging`` runs a :class:`Copier` on a :class:`Source`, which supplies a *cut*: the files of a log
directory as they were at one instant. Copies keep their modes and times, and sparse files stay
sparse.

The *log* of an offset index is the segment file to which it points.
"""

import errno
import hashlib
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from threading import Event
from typing import Final, Protocol

from cursus import layout
from cursus.backup.channel import OpenFile
from cursus.catalogue.findings import Finding
from cursus.evidence.fs.bad_blocks import read_up_to
from cursus.evidence.fs.hashing import digest_of_hole, zeros
from cursus.formats.segment.offset_index import clear_entries_from
from cursus.host.attributes import Attributes, restrict_mode
from cursus.host.system import SEEK_DATA, SEEK_HOLE, sync_to_disk
from cursus.host.threads import THREADS, run_in_threads
from cursus.layout import FileKind
from cursus.storage.disk.durable import FILE_MODE, FileStatus, ReadableFile
from cursus.storage.errors import reason

_CHUNK_BYTES: Final = 1 << 20
KEEP_ALIVE_SECONDS: Final = 1

#: Called with the number of bytes that were copied, and the number of all bytes.
Progress = Callable[[int, int], None]


class BackupError(Exception):
    """No backup was made. The message says why."""


@dataclass(frozen=True, slots=True)
class SourceFile:
    """An open file of a cut. If it is an offset index, ``log_bytes`` is the size of its log."""

    path: str
    status: FileStatus
    file: OpenFile
    log_bytes: int | None


class Source(Protocol):
    """Supplies the files of a cut, which have ``size`` bytes in total.

    Any thread may call the methods. Their argument ``copied`` lists the files that the caller has
    just finished reading. They raise ``CutLostError`` if these files have changed since the cut. If
    the directory is itself an unused backup, ``mismatch`` is the first difference from its checksum
    list. ``marked_tails`` has the shorter sizes of files whose end was never written.
    """

    broker_is_running: bool
    #: The free space that the broker needs to accept writes, if known.
    min_free_bytes: int | None
    mismatch: Finding | None
    marked_tails: Mapping[str, int]
    size: int
    non_files: Mapping[str, FileStatus]

    def take(self, copied: Sequence[str]) -> SourceFile | None:
        """Return the next file, or ``None`` after the last one."""

    def confirm(self, copied: Sequence[str]) -> None:
        """Check that the cut is still valid. This is also the keep-alive for a broker."""


def log_bytes(path: str, listing: Mapping[str, FileStatus]) -> int | None:
    """If ``path`` is an offset index, return the size of its log in the cut."""
    name = layout.classify(tuple(path.split("/")), directory=False)
    if name.kind is not FileKind.SEGMENT_INDEX or name.topic is None:
        return None
    log_name = layout.segment_log(name.partition or 0, name.base or 0)
    log = listing.get(layout.topic_file(name.topic, log_name))
    return log.size if log is not None else None


def read_entry(entry: SourceFile, start: int, end: int) -> Iterator[tuple[int, bytes]]:
    """Like :func:`read_chunks`, but with zeros for the unreadable parts of a dispensable file."""
    for position in range(start, end, _CHUNK_BYTES):
        stop = min(position + _CHUNK_BYTES, end)
        try:
            yield from read_chunks(entry.file, position, stop, entry.log_bytes)
        except OSError:
            if not layout.is_dispensable(entry.path):
                raise
            yield position, bytes(stop - position)


def read_chunks(
    file: ReadableFile, start: int, end: int, log_size: int | None
) -> Iterator[tuple[int, bytes]]:
    """Yield the positions and bytes of a range, as they were at the moment of the cut.

    A broker adds entries to an index in place. With ``log_size``, the later entries become zeros.
    Raises ``OSError``.
    """
    while start < end:
        length = min(_CHUNK_BYTES, end - start)
        data = read_up_to(file, length, start)
        if len(data) < length:
            raise OSError(errno.EIO, "the file has become shorter")
        yield start, data if log_size is None else clear_entries_from(data, log_size)
        start += length


def _data_ranges(descriptor: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each range below ``size`` that is not a hole."""
    end = 0
    while end < size:
        try:
            start = os.lseek(descriptor, end, SEEK_DATA)
            end = min(os.lseek(descriptor, start, SEEK_HOLE), size)
        except OSError as error:
            if error.errno == errno.ENXIO and os.fstat(descriptor).st_size >= size:
                return
            start, end = end, size  # no sparse file support, or reading will fail
        if start >= size:
            return
        yield start, end


def set_copy_attributes(
    descriptor: int, original: int | str, mode: int, mtime_ns: int, attributes: Attributes[int]
) -> None:
    """Give the copy of a file or directory its time, owner and mode. Raises ``OSError``."""
    attributes.set_time(descriptor, mtime_ns)
    attributes.set_owner(descriptor)
    attributes.set_mode(descriptor, restrict_mode(mode, original, os.fstat(descriptor).st_gid))


class _StoppedError(Exception):
    """Another thread has failed, or the user has interrupted the command."""


class Copier:
    """Copies all files of ``source``. ``target_path`` maps a relative path to that of its copy.

    ``before_write`` is called before each write, and can stop the copy with an exception.
    """

    def __init__(
        self,
        source: Source,
        target_path: Callable[[str], str],
        attributes: Attributes[int],
        before_write: Callable[[], None],
    ) -> None:
        self._before_write = before_write
        self._source = source
        self._target_path = target_path
        self._attributes = attributes
        self._stop = Event()
        self._bytes_by_worker = [0] * THREADS
        self._digests: dict[str, bytes] = {}

    def run(self, progress: Progress) -> dict[str, bytes]:
        """Copy and sync the files. Return the SHA-256 of each."""
        confirmed_at = time.monotonic()

        def report() -> None:
            nonlocal confirmed_at
            progress(sum(self._bytes_by_worker), self._source.size)
            if time.monotonic() - confirmed_at > KEEP_ALIVE_SECONDS:
                self._source.confirm(copied=())
                confirmed_at = time.monotonic()

        run_in_threads(self._copy_files, self._stop, report)
        return self._digests

    def _copy_files(self, worker: int) -> None:
        """Copy files until none is left. Each thread runs this method."""
        copied: list[str] = []
        while (entry := self._source.take(copied)) is not None:
            try:
                with entry.file:
                    self._digests[entry.path] = self._copy_file(entry, worker)
            except OSError as error:
                # A lost cut explains a file that has become shorter.
                self._source.confirm(copied=())
                raise BackupError(f"cannot copy {entry.path}: {reason(error)}") from error
            copied = [entry.path]

    def _copy_file(self, entry: SourceFile, worker: int) -> bytes:
        """Copy and sync one file, and return its SHA-256."""
        size = entry.status.size
        digest = hashlib.sha256()
        position = 0

        def hash_and_count(data: bytes | memoryview) -> None:
            if self._stop.is_set():
                raise _StoppedError
            digest.update(data)
            self._bytes_by_worker[worker] += len(data)

        with open(self._target_path(entry.path), "xb", opener=_open_private) as copy:
            sparse = layout.may_skip_holes(entry.path)
            ranges = _data_ranges(entry.file.descriptor, size) if sparse else [(0, size)]
            for start, end in ranges:
                # A hole is not written, but the checksum includes its zeros.
                for zero_bytes in zeros(start - position):
                    hash_and_count(zero_bytes)
                for piece_start, data in read_entry(entry, start, end):
                    hash_and_count(data)
                    self._before_write()
                    copy.seek(piece_start)
                    copy.write(data.rstrip(b"\0"))  # trailing zeros become a hole again
                position = end
            copy.truncate(size)
            status, original = entry.status, entry.file.descriptor
            set_copy_attributes(
                copy.fileno(), original, status.mode, status.mtime_ns, self._attributes
            )
            sync_to_disk(copy.fileno())
        # The file has no data at all: it is empty, or one hole.
        if not position:
            self._bytes_by_worker[worker] += size
            return digest_of_hole(size)
        for zero_bytes in zeros(size - position):
            hash_and_count(zero_bytes)
        return digest.digest()


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, FILE_MODE)
