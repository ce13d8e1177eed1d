"""List and read a log directory without changing it.

:class:`LogDirectory` is how the startup check and the inspector see the files. It lists the whole
tree once when it is opened (the *walk*, see ``fs.listing``). If a broker may be running, the walk
keeps the files open (*held*), so that retention cannot remove their data.

Directories are opened component by component with ``openat`` and ``O_NOFOLLOW``. This package never
follows a link, and never creates, locks, renames or changes a file. In a live copy, it pins the
side that it reads (``live_copy``).

Typical use::

    with LogDirectory.at("/var/lib/cursus") as evidence:
        entry = evidence.get(layout.MANIFEST)  # from the walk, without I/O
        data = evidence.read(entry.path, limit=1 << 20)

If a file cannot be read, or was replaced after the walk, the ``UnreadableError`` carries a
``Finding``, which the caller adds to its report.

Source: docs/spec/README.md, decisions 15, 24 and 38.
"""

import errno
import os
import stat
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cached_property, partial
from operator import attrgetter
from typing import Final, NamedTuple, Self

from cursus import layout
from cursus.catalogue.findings import Finding
from cursus.evidence.checksums import find_first_mismatch
from cursus.evidence.errors import LogDirectoryError as LogDirectoryError
from cursus.evidence.fs.bad_blocks import BadBlocks
from cursus.evidence.fs.entry_findings import (
    report_concurrent_change,
    report_unreadable,
    report_unusual_entries,
)
from cursus.evidence.fs.files import (
    DIRECTORY_FLAGS,
    FILE_FLAGS,
    EvidenceFile,
    open_preserving_atime,
    status_of,
)
from cursus.evidence.fs.held_files import HeldFile, HeldIndex
from cursus.evidence.fs.listing import Listing, take_listing
from cursus.evidence.fs.location import Location
from cursus.evidence.fs.lock_probe import is_in_use, is_path_in_use
from cursus.evidence.fs.read_buffer import OnBytes, OnHole
from cursus.evidence.live_copy import name_current_backup, pin_backup
from cursus.evidence.scan.small_segments import SmallSegments
from cursus.evidence.scan.vectorized import DEFAULT_TUNING, scan_segment
from cursus.formats.metadata.checkpoints import MAX_NUMBER_BYTES
from cursus.formats.segment.offset_index import IndexPrefix
from cursus.host.system import require_unix
from cursus.layout import FileKind
from cursus.replay.interfaces import (
    Entry,
    SegmentRef,
    SegmentScan,
    UnreadableError,
    Visit,
)
from cursus.replay.verdicts import startup_step_of_log

_PATH: Final = attrgetter("path")
#: Files that a running broker replaces as a whole. The newer file can be used instead of the listed
#: one. This does not apply to logs, indexes and the manifest.
_REPLACED_BY_BROKER: Final = {
    FileKind.HWM,
    FileKind.PRODUCERS,
    FileKind.START_RECORD,
    FileKind.JOURNAL,
    FileKind.RESTORE_HISTORY,
}
#: Only a scan of a log can go on after a bad block.
_LOGS: Final = {FileKind.SEGMENT_LOG, FileKind.DELETED_LOG}


def _is_path_below_root(path: str) -> bool:
    """Is this a valid path below the log directory?"""
    return "\0" not in path and all(part not in {"", ".", ".."} for part in path.split("/"))


def _sort_by_path_bytes(entries: Iterable[Entry]) -> list[Entry]:
    """Sort by the bytes of the paths."""
    ordered = list(entries)
    # Sorting ASCII names as strings gives the same order as sorting them by their bytes.
    if all(map(str.isascii, map(_PATH, ordered))):
        ordered.sort(key=_PATH)
    else:
        ordered.sort(key=lambda entry: os.fsencode(entry.path))
    return ordered


def _changed_error(path: str, what: str) -> UnreadableError:
    change = report_concurrent_change(path, what)
    return UnreadableError(change.message, change)


class _OpenDirectory(NamedTuple):
    path: str
    fd: int


class LogDirectory:
    """Read-only access to a log directory. Implements ``cursus.replay.interfaces.Evidence``.

    ``log_dir`` is the name for messages. Use ``location`` to open the directory again. If the user
    gave only the directory of one topic, ``location.topic`` is set, and that directory appears as
    the only one in a log directory. ``in_use`` says whether a broker is running. It is ``None`` if
    that is unknown, so ``in_use is not False`` means that files may change.
    """

    def __init__(
        self, log_dir: str | Location, fd: int, *, walk: bool = True, holds_lock: bool = False
    ) -> None:
        self.location = Location(log_dir, log_dir) if isinstance(log_dir, str) else log_dir
        self.log_dir = self.location.name
        self._fd = fd
        self._pin = ExitStack()
        self._caller_holds_lock = holds_lock
        self._listing = Listing(children={"": []})
        self._cached_directory: _OpenDirectory | None = None
        self.bad_blocks = BadBlocks()
        # Files below this size are scanned in groups.
        self._small_segments = SmallSegments(DEFAULT_TUNING.min_vectorized_bytes)
        self.in_use: bool | None = None
        self.entries: Sequence[Entry] = ()
        if walk:
            self._walk()

    def _walk(self) -> None:
        """List the tree, and set ``entries`` and ``in_use`` (whether a broker is running)."""
        topic = self.location.topic
        self.in_use = False if self._caller_holds_lock else self._is_in_use()
        listing = take_listing(self._fd, hold=self.in_use is not False, topic=topic)
        if self.in_use is False and not self._caller_holds_lock and self._is_in_use() is not False:
            self.in_use = self._is_in_use()  # a broker started during the walk
            listing = take_listing(self._fd, hold=True, topic=topic)
        self._listing = listing
        self.entries = _sort_by_path_bytes(listing.entries.values())
        for path, children in listing.children.items():
            listing.children[path] = _sort_by_path_bytes(children)
        listing.findings += report_unusual_entries(
            {entry.path: entry for entry in self.entries}, self.in_use
        )

    def _is_in_use(self) -> bool | None:
        if self.location.topic is None:
            return is_in_use(self._fd)
        return is_path_in_use(os.path.dirname(self.location.path))

    @classmethod
    def at(cls, log_dir: str | Location, *, walk: bool = True, holds_lock: bool = False) -> Self:
        """Open and walk ``log_dir``. Raises :class:`LogDirectoryError`.

        With ``walk=False``, nothing is listed. The caller then knows the paths, or supplies the
        entries of another walk through :meth:`add_entries`. A caller that has locked the directory,
        such as a starting broker, passes ``holds_lock``, so that its own lock is not taken for a
        running broker.
        """
        require_unix("reading a log directory", partial(LogDirectoryError, "log_dir_unreadable"))
        path = log_dir if isinstance(log_dir, str) else log_dir.path
        if not path.strip():
            raise LogDirectoryError("log_dir_blank", "the log directory is not given")
        try:
            path = layout.to_absolute_path(path)
            status = status_of(path)
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or str(error)
            raise LogDirectoryError("log_dir_unreadable", f"{path}: {reason}") from None
        if not stat.S_ISDIR(status.st_mode):
            is_link = stat.S_ISLNK(status.st_mode)
            raise LogDirectoryError(
                "log_dir_not_real_directory",
                f"{path} is {'a symbolic link' if is_link else 'not a directory'}",
                name_current_backup(os.path.realpath(path)) if is_link else "",
            )
        location = Location(path, path) if isinstance(log_dir, str) else log_dir
        try:
            with ExitStack() as pin:
                # Without a walk, the directory can stay open for as long as a server runs. Its
                # user then has a pin already, or checks what it reads.
                if walk and (side_path := pin.enter_context(pin_backup(path))) != path:
                    location = replace(location, path=side_path, is_live_copy=not location.is_copy)
                    path = side_path
                fd = open_preserving_atime(path, DIRECTORY_FLAGS)
                try:
                    directory = cls(location, fd, walk=walk, holds_lock=holds_lock)
                except BaseException:
                    os.close(fd)
                    raise
                directory._pin = pin.pop_all()
                return directory
        except OSError as error:
            text = f"{path}: {error.strerror or error}"
            raise LogDirectoryError("log_dir_unreadable", text) from None

    def close(self) -> None:
        """Close every descriptor. You can call this twice."""
        self.close_cached_directory()
        self._listing.release()
        self._pin.close()
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def export_handles(self) -> dict[str, str]:
        """Return paths through which other processes can open the held files."""
        return {path: f"/proc/{os.getpid()}/fd/{fd}" for path, fd in self._listing.held_fds.items()}

    def add_entries(
        self, entries: Iterable[Entry], handles: Mapping[str, str] | None = None
    ) -> None:
        """Add entries from another walk, so that a replaced file is detected.

        ``handles`` comes from the process that made the walk. It is used because a broker may have
        removed the files since then.
        """
        for entry in entries:
            self._listing.entries[entry.path] = entry
            handle = (handles or {}).get(entry.path)
            if handle is not None:
                with suppress(OSError):  # if this fails, the file is opened by its path
                    fd = open_preserving_atime(handle, os.O_RDONLY | os.O_CLOEXEC)
                    self._listing.held_fds[entry.path] = fd

    def is_held(self, path: str) -> bool:
        """Is this file held open, so that a broker cannot remove its data?"""
        return path in self._listing.held_fds

    def close_cached_directory(self) -> None:
        """Close the cached descriptor of the last subdirectory. Held files stay open.

        The next call that opens a file then follows the whole path from the log directory.
        """
        if self._cached_directory is not None:
            os.close(self._cached_directory.fd)
            self._cached_directory = None

    def is_still_at(self, log_dir: str | Location) -> bool:
        """Is the open directory still the one at ``log_dir``?"""
        path = log_dir if isinstance(log_dir, str) else log_dir.path
        try:
            at_path, open_status = status_of(path), os.fstat(self._fd)
        except OSError, ValueError:
            return False
        return (at_path.st_dev, at_path.st_ino) == (open_status.st_dev, open_status.st_ino)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def _kind_of(self, path: str) -> FileKind | None:
        entry = self._listing.entries.get(path)
        return entry.kind if entry else None

    def _open_subdirectory(self, path: str) -> int:
        """Open a directory component by component, and return its descriptor.

        The last directory remains open, because files are read directory by directory.
        """
        topic = self.location.topic
        if topic is not None and path.partition("/")[0] != topic:
            raise OSError(errno.ENOENT, f"only the directory of topic {topic} was given")
        if path == (topic or ""):
            return self._fd
        if self._cached_directory is not None and self._cached_directory.path == path:
            return self._cached_directory.fd
        fd = self._fd
        parts = path.split("/")
        if topic is not None:
            del parts[0]  # the root already is the directory of the topic
        for part in parts:
            try:
                inner = open_preserving_atime(part, DIRECTORY_FLAGS, fd)
            finally:
                if fd != self._fd:
                    os.close(fd)
            fd = inner
        self.close_cached_directory()
        self._cached_directory = _OpenDirectory(path, fd)
        return fd

    # -- reading ---------------------------------------------------------------

    @property
    def walk_findings(self) -> Sequence[Finding]:
        """Findings about unreadable entries, about names, and about the checksums of a backup."""
        return (*self._listing.findings, *self._checksum_findings)

    @cached_property
    def _checksum_findings(self) -> tuple[Finding, ...]:
        # The holder of the lock is a broker, and the list of a backup never matters for its
        # startup.
        mismatch = None if self._caller_holds_lock else find_first_mismatch(self)
        return () if mismatch is None else (mismatch,)

    def get(self, path: str) -> Entry | None:
        """Return the entry that the walk found at this path, or ``None``."""
        return self._listing.entries.get(path)

    def children(self, directory: str) -> Sequence[Entry]:
        """Return the entries directly below ``directory``, sorted by the bytes of their names.

        The result is empty if the directory was not listed.
        """
        return self._listing.children.get(directory, [])

    def open(self, path: str) -> EvidenceFile:
        """Open a regular file in the log directory for positioned reads.

        Raises :class:`UnreadableError` if the path is not below the log directory, or if the file
        is missing, is unreadable, is not a regular file, or was replaced after the walk.
        """
        file = self._open_file(path)
        if (entry := self.get(path)) and entry.kind in _LOGS:
            file.bad_blocks = self.bad_blocks
        return file

    def _open_file(self, path: str) -> EvidenceFile:
        entry = self._listing.entries.get(path)
        held_fd = self._listing.held_fds.get(path)
        if entry is not None and held_fd is not None:
            return self._open_held(entry, held_fd)
        kind = entry.kind if entry else None
        parent, _, name = path.rpartition("/")
        try:
            if entry is None and not _is_path_below_root(path):
                raise OSError(errno.EINVAL, "not a path below the log directory")
            directory = self._open_subdirectory(parent)
            if entry is None or entry.type != "file":
                # The walk has already checked the type of the files that it listed.
                status = status_of(name, dir_fd=directory)
                if not stat.S_ISREG(status.st_mode):
                    raise OSError(errno.EINVAL, "not a regular file")
            fd = open_preserving_atime(name, FILE_FLAGS, directory)
        except FileNotFoundError as error:
            if entry is not None and self.in_use is not False:
                raise _changed_error(path, "removed") from None
            raise UnreadableError(str(error), report_unreadable(path, error, kind)) from None
        except OSError as error:
            raise UnreadableError(str(error), report_unreadable(path, error, kind)) from None
        opened_status = os.fstat(fd)
        if entry is not None and entry.type == "file":
            expected_inode, may_be_replaced = (entry.dev, entry.ino), self._may_be_replaced(kind)
        else:
            expected_inode, may_be_replaced = (status.st_dev, status.st_ino), False
        opened_inode = (opened_status.st_dev, opened_status.st_ino)
        is_same_file = opened_inode == expected_inode or may_be_replaced
        # Inode numbers are reused, so the same number may now belong to a pipe.
        if not is_same_file or not stat.S_ISREG(opened_status.st_mode):
            os.close(fd)
            raise _changed_error(path, "replaced by another file")
        return EvidenceFile(fd, opened_status.st_size, path)

    def _open_held(self, entry: Entry, held_fd: int) -> EvidenceFile:
        """Open a held file, so that every reader sees it as it was listed."""
        if entry.kind is FileKind.SEGMENT_INDEX and entry.topic is not None:
            name = layout.segment_log(entry.partition or 0, entry.base or 0)
            log = self.get(layout.topic_file(entry.topic, name))
            if log is not None and self.is_held(log.path):
                log_fd = self._listing.held_fds[log.path]
                return HeldIndex(os.dup(held_fd), entry.size, entry.path, log_fd, log.size)
        return HeldFile(os.dup(held_fd), entry.size, entry.path)

    def _may_be_replaced(self, kind: FileKind | None) -> bool:
        return self.in_use is not False and kind in _REPLACED_BY_BROKER

    def read(self, path: str, limit: int) -> bytes:
        """Read at most ``limit`` + 1 bytes from the start of a regular file.

        Raises :class:`UnreadableError`.
        """
        listed = self._listing.contents.get(path)
        if listed is not None and len(listed) <= MAX_NUMBER_BYTES:  # or else it is only the start
            return listed[: limit + 1]
        with self.open(path) as source:
            parts: list[bytes] = []
            position = 0
            length = min(limit + 1, source.size)
            try:
                while position < length:
                    data = source.pread(min(length - position, 1 << 20), position)
                    if not data:
                        break
                    parts.append(data)
                    position += len(data)
            except OSError as error:
                raise UnreadableError(
                    str(error), report_unreadable(path, error, self._kind_of(path))
                ) from None
        return b"".join(parts)

    def prefetch(self, segments: Iterable[Entry]) -> None:
        """Announce which segments of a topic are scanned next, in this order.

        Small segments are then read together. This affects only the speed.
        """
        self._small_segments.prefetch(segments)

    def scan(
        self,
        segment: SegmentRef,
        visit: Visit | None = None,
        index: IndexPrefix | None = None,
        *,
        on_bytes: OnBytes | None = None,
        on_hole: OnHole | None = None,
        resume_from: SegmentScan | None = None,
    ) -> SegmentScan:
        """Scan one segment. If the file cannot be opened, ``end`` is ``unreadable``.

        For ``index``, ``on_bytes``, ``on_hole`` and ``resume_from``, see
        :func:`cursus.evidence.scan.vectorized.scan_segment`.
        """
        if on_bytes is None and resume_from is None:
            small_scan = self._small_segments.scan(self.open, segment, visit, index)
            if small_scan is not None:
                return small_scan
        try:
            source = self.open(segment.path)
        except UnreadableError as error:
            return SegmentScan(
                segment=segment,
                end="unreadable",
                end_position=0,
                first_offset=None,
                last_offset=None,
                record_count=0,
                expected_next=segment.base,
                findings=(replace(error.finding, step=startup_step_of_log(segment.internal)),),
            )
        with source:
            return scan_segment(
                source,
                segment,
                visit,
                index,
                on_bytes=on_bytes,
                on_hole=on_hole,
                resume_from=resume_from,
            )
