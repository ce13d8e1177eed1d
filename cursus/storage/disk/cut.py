"""Give a backup a consistent *cut*: the files of a running broker as they were at one moment.

``Storage.cut`` begins a :class:`Cut`, and the backup then lists and reads its files. Meanwhile, the
engine runs its file jobs (functions that work on files, in a thread) through :class:`Cuts`, which
tells the cut about each change in advance, as in a copy-on-write snapshot.

Jobs that began before that moment belong to the cut, and all later jobs do not. The broker starts a
job only after the jobs that it depends on have ended. So the files of a cut are consistent with
each other, and contain everything that was acknowledged.

No job waits for a cut. Instead, a later job first saves what it is about to change::

    create                     the fact that the name did not exist
    append, chmod, utime       the size, the mode and the time
    rename, unlink             the content of a small file, or else an open descriptor
    truncate below the size    the content

For example, a segment has 100 bytes when the cut begins. An append first records the size 100.
Retention then deletes the file, but first opens it for the cut. The backup later gets that
descriptor from :meth:`Cut.take`, and copies 100 bytes.

An offset index is the only file that is overwritten, and its content need not be saved. Its later
entries point beyond the recorded size of the segment, so the backup can remove them.

Nothing is written to the log directory. If a cut would need more descriptors or memory than it may
have, it is *lost*: it releases everything, the job continues, and the backup needs a new cut.
"""

import os
from collections import OrderedDict
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from threading import Lock, local
from typing import Any, Final, Literal, Self

from cursus import layout
from cursus.layout import FileClass, FileKind
from cursus.storage.disk.durable import (
    FILE_MODE,
    FileStatus,
    FileSystem,
    ReadableFile,
    WritableFile,
    find_descriptor,
    follow_end,
    keep_appended,
)
from cursus.storage.disk.executor import DoneCallback, Executor, Job
from cursus.storage.disk.failed_syncs import SyncFailedError, UnsafePaths
from cursus.storage.errors import DESCRIPTOR_ERRORS, reason

#: A replaced file of at most this size is kept in memory. Checkpoints are replaced four times a
#: second, and there can be more of them than descriptors.
_SMALL_FILE_BYTES: Final = 64 << 10
_MAX_MEMORY_BYTES: Final = 64 << 20


@dataclass(frozen=True, slots=True)
class Truncation:
    """The change of a file to ``new_size`` bytes."""

    new_size: int


#: What a job is about to do to a path. "status" destroys no content: it creates a file, appends to
#: it, or sets its mode or time.
Change = Literal["status", "rename_or_remove"] | Truncation
Opener = Callable[[str], ReadableFile]


class CutLostError(Exception):
    """The cut could not keep its files. The message says why."""


@dataclass(frozen=True, slots=True)
class CutFile:
    """A file of a cut. Only the first ``status.size`` bytes of ``content`` belong to the cut."""

    path: str
    status: FileStatus
    content: ReadableFile | bytes


class Cut:
    """The files of ``log_dir`` at one moment. Any thread may call any method.

    ``descriptors`` is how many removed files the cut may keep open. If ``running`` is true, the cut
    omits temporary files, which belong to unfinished work. Paths are relative to ``log_dir``.
    """

    def __init__(
        self,
        files: FileSystem,
        log_dir: str,
        descriptors: int,
        *,
        running: bool = True,
        opener: Opener | None = None,
    ) -> None:
        self._files = files
        self._root = os.path.join(log_dir, "")
        self._open_file = opener or files.open_read
        self._broker_is_running = running
        self._max_descriptors = self._free_descriptors = descriptors
        self._free_memory = _MAX_MEMORY_BYTES
        self._lock = Lock()
        #: The status of each path at the moment of the cut, or ``None`` if it did not exist.
        self._statuses: dict[str, FileStatus | None] = {}
        #: The old content of files that jobs have replaced, removed or truncated.
        self._preserved: dict[str, ReadableFile | bytes] = {}
        #: The files that :meth:`take` has not returned yet, as an ordered set.
        self._remaining: OrderedDict[str, None] = OrderedDict()
        #: The files that :meth:`take` has returned. The backup may still be reading them, so a
        #: truncation would damage its copy.
        self._taken: set[str] = set()
        #: The taken files that no job can damage now, because they are copied, saved or unlinked.
        self._out_of_danger: set[str] = set()
        #: Directories of deleted topics that could not be removed.
        self.excluded_directories: Collection[str] = ()
        #: Can the reader do without this top directory, if the broker may not list it?
        self.is_optional: Callable[[str], bool] = lambda _directory: False
        #: The optional directories of which the listing lacks entries.
        self.unlisted_directories: set[str] = set()
        #: Why the cut has ended, or ``None``.
        self.end_reason: str | None = None

    @property
    def is_low_on_descriptors(self) -> bool:
        """Has the cut used half of its descriptors?"""
        return self.end_reason is None and 2 * self._free_descriptors < self._max_descriptors

    def close(self) -> None:
        """Release everything. You can call this twice."""
        with self._lock:
            self._end_cut("the cut is closed")

    def _end_cut(self, why: str) -> None:
        self.end_reason = self.end_reason or why
        while self._preserved:
            _, content = self._preserved.popitem()
            if not isinstance(content, bytes):
                content.close()

    # -- for the broker --------------------------------------------------------------------

    def prepare_for_change(self, full_path: str, change: Change) -> None:
        """Save what a change would destroy. This never raises."""
        path = full_path.removeprefix(self._root)
        with self._lock:
            if self.end_reason is not None or path in self._out_of_danger:
                return
            try:
                status = self._record_status(path)
                if status is None or status.type != "file" or path in self._preserved:
                    return
                if change == "rename_or_remove" and path in self._taken:
                    self._out_of_danger.add(
                        path
                    )  # the reader has it open, and no job can reach it now
                elif change == "rename_or_remove":
                    self._preserve(path, status.size, in_place=False)
                elif isinstance(change, Truncation) and change.new_size < status.size:
                    self._preserve(path, status.size, in_place=True)
            except OSError as error:
                if _may_stay_empty(path, error) and self._statuses.get(path):
                    self._preserved[path] = b""
                else:
                    self._end_cut(f"the broker could not keep {path}: {reason(error)}")

    def _record_status(self, path: str) -> FileStatus | None:
        """Return the status of a path in the cut. The first call records it."""
        if path not in self._statuses:
            is_included = self._is_included(path)
            status = self._files.status(self._root + path) if is_included else None
            if self._broker_is_running and status and _is_deleted_but_open(path, status):
                status = None
            self._statuses[path] = status
        return self._statuses[path]

    def _is_included(self, path: str) -> bool:
        parts = tuple(path.split("/"))
        kind = layout.classify(parts, directory=False).kind
        # A backup writes its own checksum list.
        if kind is FileKind.CHECKSUM_LIST or parts[0] in self.excluded_directories:
            return False
        file_class = layout.file_class(kind)
        # This one temporary file announces the truncation of a topic, which startup continues.
        if file_class is FileClass.TEMPORARY and kind is not FileKind.LIFECYCLE_EPOCH_TEMP:
            return not self._broker_is_running
        return file_class is not FileClass.LOCK

    def _preserve(self, path: str, size: int, *, in_place: bool) -> None:
        """Preserve the content of a file in memory or with a descriptor, or else end the cut.

        ``in_place`` means that the file itself will be truncated, so a descriptor would not help.
        """
        prefers_memory = in_place or size <= _SMALL_FILE_BYTES
        # A file that was already taken is being read directly, so a copy would come too late.
        if prefers_memory and size <= self._free_memory and path not in self._taken:
            with self._open_file(self._root + path) as file:
                self._preserved[path] = content = file.pread(size, 0)
            self._free_memory -= len(content)
        elif in_place:
            self._end_cut(f"the broker shortened {path}")
        elif self._free_descriptors:
            self._preserved[path] = self._open_file(self._root + path)
            self._free_descriptors -= 1
        else:
            self._end_cut(
                f"the broker removed more than the {self._max_descriptors} files that it can keep "
                "open; raise its limit of open files"
            )

    # -- for the reader --------------------------------------------------------------------

    def list_entries(self) -> dict[str, FileStatus]:
        """List all files, directories and other entries. Call this once, before :meth:`take`.

        Raises ``OSError`` and :class:`CutLostError`.
        """
        directories = [""]
        while directories:
            directories += self._walk(directories.pop())
        with self._lock:
            self._require_not_lost()
            statuses = {path: item for path, item in self._statuses.items() if item is not None}
        parents = {os.path.dirname(path) for path in statuses}
        # Sort the entries, and drop the ignored directories in which nothing is listed.
        statuses = {
            path: statuses[path]
            for path in sorted(statuses)
            if path in parents or not _is_ignored(path)
        }
        self._remaining = OrderedDict.fromkeys(
            path for path in statuses if statuses[path].type == "file"
        )
        return statuses

    def _walk(self, directory: str) -> list[str]:
        """Record the entries of a directory, and return those that are directories.

        A file that was removed since the cut began is not found here, but the job that removed it
        has already recorded it.
        """
        try:
            names = self._files.list_directory(self._root + directory)
        except (FileNotFoundError, PermissionError) as error:
            if isinstance(error, PermissionError) and not _is_ignored(directory):
                if not (top := directory.partition("/")[0]) or not self.is_optional(top):
                    raise
                self.unlisted_directories.add(top)
            names = []
        if _is_ignored(directory) and not _has_segment_file(names):
            return []  # lost+found or the snapshots of a file system, and not a topic of that name
        subdirectories = []
        for path in (os.path.join(directory, name) for name in names):
            with self._lock:
                status = self._record_status(path)
            if status is not None and status.type == "directory":
                subdirectories.append(path)
        return subdirectories

    def take(self, path: str | None = None) -> CutFile | None:
        """Hand out the next file, or ``None`` after the last one. The caller closes the file.

        Preserved files come first, because they use the broker's resources, unless the caller names
        a ``path``. Raises ``OSError`` and :class:`CutLostError`.
        """
        with self._lock:
            self._require_not_lost()
            if path is None and self._remaining:
                path = (
                    next(reversed(self._preserved))
                    if self._preserved
                    else next(iter(self._remaining))
                )
            if path is None or path not in self._remaining:
                return None
            del self._remaining[path]
            content = self._release_preserved(path)
            if content is None:
                try:
                    content = self._open_file(self._root + path)
                except OSError as error:
                    if not _may_stay_empty(path, error):
                        raise
                    content = b""
            self._taken.add(path)
            status = self._statuses[path]
            assert status is not None
            if content == b"" and layout.is_dispensable(path):
                status = replace(status, size=0, mode=FILE_MODE)
            return CutFile(path, status, content)

    def _release_preserved(self, path: str) -> ReadableFile | bytes | None:
        """Return the preserved content of a file, if any, which then belongs to the caller."""
        content = self._preserved.pop(path, None)
        if content is not None:
            self._out_of_danger.add(path)  # memory and removed files cannot change
            if isinstance(content, bytes):
                self._free_memory += len(content)
            else:
                self._free_descriptors += 1
        return content

    def confirm_copied(self, paths: Collection[str]) -> None:
        """Stop protecting files that the backup has finished reading, or has without taking them.

        Raises :class:`CutLostError` if the cut has ended, because the copies may then be wrong.
        """
        with self._lock:
            self._require_not_lost()
            self._out_of_danger.update(self._taken.intersection(paths))
            for path in self._remaining.keys() & paths:
                del self._remaining[path]
                self._out_of_danger.add(path)
                if not isinstance(content := self._release_preserved(path), bytes | None):
                    content.close()

    def _require_not_lost(self) -> None:
        if self.end_reason is not None:
            raise CutLostError(self.end_reason)


def _may_stay_empty(path: str, error: OSError) -> bool:
    """May the copy of this unreadable file be empty? It is of no use either way."""
    return layout.is_dispensable(path) and error.errno not in DESCRIPTOR_ERRORS


def _is_deleted_but_open(path: str, status: FileStatus) -> bool:
    """Is this a file system's stand-in for a deleted file, which vanishes when it is closed?"""
    # The directory of a topic can have such a name too.
    return status.type == "file" and os.path.basename(path).startswith(layout.DELETED_WHILE_OPEN)


def _is_ignored(path: str) -> bool:
    """Is this a directory that the broker ignores, such as ``lost+found``?"""
    return layout.is_ignored_name(path, directory=True)


def _has_segment_file(names: list[str]) -> bool:
    return any(map(layout.parse_log_partition, names))


class _CurrentJob(local):
    """The cuts that were open when the job of this thread began."""

    cuts: tuple[Cut, ...] = ()

    def run(self, cuts: tuple[Cut, ...], job: Job) -> Any:
        self.cuts = cuts
        try:
            return job()
        finally:
            self.cuts = ()


class Cuts:
    """The open cuts of a broker. All file jobs use :attr:`files` and :meth:`submit`.

    So :attr:`files` also sees each failed sync of a directory, and adds it to ``unsafe_paths``.
    """

    def __init__(
        self, files: FileSystem, executor: Executor, unsafe_paths: UnsafePaths | None = None
    ) -> None:
        self._executor = executor
        self._job = _CurrentJob()
        self._open_cuts: tuple[Cut, ...] = ()
        self.files: FileSystem = _WatchedFiles(files, self._job, unsafe_paths or UnsafePaths())

    def begin(self, cut: Cut) -> None:
        """Make now the moment of ``cut``. It can be listed when the running jobs have ended."""
        self._open_cuts = (*self._open_cuts, cut)

    @property
    def is_low_on_descriptors(self) -> bool:
        """Should the removal of old segments wait, so that no cut is lost?"""
        return any(cut.is_low_on_descriptors for cut in self._open_cuts)

    def submit(self, job: Job, done: DoneCallback) -> None:
        """Pass a job to the executor. The job reports its changes to all cuts that are open now."""
        if self._open_cuts:
            self._open_cuts = tuple(cut for cut in self._open_cuts if cut.end_reason is None)
            job = partial(self._job.run, self._open_cuts, job)
        self._executor(job, done)


class _WatchedFiles:
    """A file system that announces each change to the cuts of the running job."""

    def __init__(self, files: FileSystem, job: _CurrentJob, unsafe_paths: UnsafePaths) -> None:
        self._files = files
        self._job = job
        self._unsafe_paths = unsafe_paths

    def prepare_for_change(self, path: str, change: Change) -> None:
        for cut in self._job.cuts:
            cut.prepare_for_change(path, change)

    def create(self, path: str) -> WritableFile:
        self.prepare_for_change(path, "status")
        return _WatchedFile(self._files.create(path), self)

    def open(self, path: str) -> WritableFile:
        return _WatchedFile(self._files.open(path), self)

    def replace_file(self, path: str, temporary: str, content: bytes) -> None:
        self.prepare_for_change(temporary, "rename_or_remove")
        self.prepare_for_change(path, "rename_or_remove")
        try:
            self._files.replace_file(path, temporary, content)
        except SyncFailedError as error:
            if error.path != temporary:  # which no broker reads
                self._unsafe_paths.add(error)
            raise

    def rename(self, path: str, target: str) -> None:
        self.prepare_for_change(path, "rename_or_remove")
        self.prepare_for_change(target, "rename_or_remove")
        self._files.rename(path, target)

    def unlink(self, path: str) -> None:
        self.prepare_for_change(path, "rename_or_remove")
        self._files.unlink(path)

    def make_directory(self, path: str) -> None:
        self.prepare_for_change(path, "status")
        self._files.make_directory(path)

    def remove_directory(self, path: str) -> None:
        self.prepare_for_change(path, "status")
        self._files.remove_directory(path)

    def change_mode(self, path: str, mode: int) -> None:
        self.prepare_for_change(path, "status")
        self._files.change_mode(path, mode)

    def set_modified(self, path: str, mtime_ns: int) -> None:
        self.prepare_for_change(path, "status")
        self._files.set_modified(path, mtime_ns)

    def sync_directory(self, path: str) -> None:
        try:
            self._files.sync_directory(path)
        except SyncFailedError as error:
            self._unsafe_paths.add(error)
            raise

    def open_read(self, path: str) -> ReadableFile:
        return self._files.open_read(path)

    def list_directory(self, path: str) -> list[str]:
        return self._files.list_directory(path)

    def status(self, path: str) -> FileStatus | None:
        return self._files.status(path)

    def free_bytes(self, path: str) -> int:
        return self._files.free_bytes(path)

    def total_bytes(self, path: str) -> int:
        return self._files.total_bytes(path)


class _WatchedFile:
    """An open file of :class:`_WatchedFiles`."""

    __slots__ = ("_file", "_files", "path")

    def __init__(self, file: WritableFile, files: _WatchedFiles) -> None:
        self.path = file.path
        self._file = file
        self._files = files

    @property
    def size(self) -> int:
        return self._file.size

    @size.setter
    def size(self, size: int) -> None:
        self._file.size = size

    @property
    def durable(self) -> int:
        return self._file.durable

    @durable.setter
    def durable(self, size: int) -> None:
        self._file.durable = size

    def append(self, data: bytes | memoryview) -> int:
        self._files.prepare_for_change(self.path, "status")
        return self._file.append(data)

    def overwrite(self, position: int, data: bytes) -> None:
        self._files.prepare_for_change(self.path, "status")
        self._file.overwrite(position, data)

    def truncate(self, size: int) -> None:
        self._files.prepare_for_change(self.path, Truncation(size))
        self._file.truncate(size)

    def fsync(self) -> None:
        self._file.fsync()

    def keep_appended(self) -> None:
        keep_appended(self._file)

    def follow_end(self) -> None:
        follow_end(self._file)

    def fileno(self) -> int:
        return find_descriptor(self._file)

    def close(self) -> None:
        self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()
