"""File operations of one partition's log: append, roll, retention, truncation and closing.

The queue of the log (:mod:`cursus.storage.log.partition_log`) owns this object. It calls one
synchronous method after another, each as a *job* that can run on any thread, so no locks are
necessary, and no file is closed or replaced during a write. Between two jobs, the event loop reads
an :class:`Extent`, which is an immutable list of the segments.

The first job that needs the files opens them, and :meth:`PartitionFiles.release_files` closes them
again, because a broker can have more partitions than file descriptors. If a file cannot be opened
or created, no data is in doubt. The job then raises :class:`OpenFailedError` and can be run again.

Such a job can be half done. Suppose that it writes batch A, and then cannot create the new segment
that batch B needs. The second attempt first completes that roll, then skips A, and writes B.

A segment is identified by its *base* offset, and the last segment is *active*. A *frame* is a
stored record with its length. ``open_logs`` tracks the partitions with open files, and limits their
number.

Source: docs/spec/segments.md, sections 6 to 9, 12, 13, 15 and 17.
"""

import errno
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from cursus import layout
from cursus.formats.timestamps import UnixClock
from cursus.replay.changes.storage_state import LogState
from cursus.replay.retention_rules import Segment, count_expired
from cursus.storage.checkpoint_store import replace_hwm_if_present, write_hwm
from cursus.storage.disk.durable import FileLinkedError, FileSystem, discard
from cursus.storage.disk.failed_syncs import SyncFailedError
from cursus.storage.disk.file_guard import FileGuard
from cursus.storage.disk.in_place import OpenExisting, make_writable, open_to_change, open_to_sync
from cursus.storage.disk.locks import HeldLock, StorageLockedError, TakeLock
from cursus.storage.disk.open_logs import OpenLogs
from cursus.storage.disk.rescue import Rescuer
from cursus.storage.errors import (
    DESCRIPTOR_ERRORS,
    FileLostError,
    OpenFailedError,
    RefusedError,
    StartupSyncError,
    WriteRefusedError,
    reason,
)
from cursus.storage.log.checksum_file import ChecksumWriter, cut_slots
from cursus.storage.log.compaction import (
    RewrittenSegment,
    remove_empty_segments,
    remove_temporaries,
    replace_segment,
)
from cursus.storage.log.read import Extent, SegmentEnd, is_resized, size_below_offset
from cursus.storage.log.retention import (
    RetentionResult,
    list_removals,
    read_segment,
    read_segments,
    retain,
)
from cursus.storage.log.segment_files import (
    ActiveSegment,
    IndexSizes,
    PartitionPaths,
    PendingFrames,
    create_segment,
    open_segment,
)
from cursus.storage.log.segment_listing import SegmentListing
from cursus.storage.log.start_file import StartFile
from cursus.storage.log.truncation import drop_tail
from cursus.storage.log_settings import LogSettings

#: Errors of opening or creating a file whose cause an operator can remove.
_RETRYABLE_ERRORS: Final = DESCRIPTOR_ERRORS | {
    errno.EACCES,
    errno.ENOMEM,
    errno.ENOSPC,
    errno.EDQUOT,
    errno.EMLINK,
}


def index_sizes(settings: LogSettings) -> IndexSizes:
    """Return the size of an index file and the interval between its entries."""
    return IndexSizes(settings.log_index_size_bytes, settings.log_index_interval_bytes)


def take_lock(take: TakeLock, log_dir: str, topic: str, partition: int) -> HeldLock:
    """Take the lock of a partition.

    Raises :class:`RefusedError` with the code ``storage_locked``.
    """
    try:
        return take(log_dir, topic, partition)
    except StorageLockedError as error:
        raise RefusedError("storage_locked", str(error), path=error.path) from None


class PartitionFiles:
    """The files of one partition. Every method raises ``OSError`` if the disk fails.

    ``state`` is the state of the log after startup, or ``None`` for a new log. ``lock`` is the
    function that locks the partition, or ``None`` if no other process can use these files.
    ``settings`` can be replaced at any time.
    """

    def __init__(
        self,
        fs: FileSystem,
        paths: PartitionPaths,
        settings: LogSettings,
        clock: UnixClock,
        lock: TakeLock | None,
        state: LogState | None,
        open_logs: OpenLogs,
        rescuer: Rescuer,
    ) -> None:
        self.settings = settings
        self.fs = fs
        self.paths = paths
        self._clock = clock
        self._take_lock = lock
        self._open_logs = open_logs
        self.sizes = index_sizes(settings)
        #: Is this ``__consumer_offsets``? Its index is synced with every write.
        self._is_offsets_topic = paths.topic == layout.INTERNAL_TOPIC
        self._is_new = state is None
        self._synced_since_startup = False
        self._active: ActiveSegment | None = None
        self._lock: HeldLock | None = None
        #: True if an operation has failed halfway, so that nothing more may be written.
        self._broken = False
        #: True if a new segment may exist in part. It must be completed before the next write.
        self._roll_unfinished = False
        #: How many truncations have begun. Each can explain a read that fails at the same time.
        self.truncations = 0
        state = state or LogState(paths.topic, paths.partition)
        #: The base offsets of all segments, and of the compacted ones, whose offsets can have gaps.
        self._bases, self._compacted_bases = state.bases, state.compacted_bases
        #: Each change makes a new mapping, because extents share it.
        self._ends = {
            it: SegmentEnd(*state.ends[it]) for it in state.bases[:-1] if it in state.ends
        }
        #: The offset of the next record, and the size of the active log in bytes.
        self._next, self._active_bytes = state.next_offset, state.size
        #: When the active segment began, or ``None`` until it is first opened. A file system may
        #: not know this time, so it is kept while the files are closed.
        self._began_ns: int | None = None
        #: The value of ``_next`` at the last successful sync.
        self._synced_next = self._next
        #: The frames that get their checksums after the next sync.
        self._unsynced: list[PendingFrames] = []
        self._space = rescuer.space
        self._open_file_to_change = partial(open_to_change, space=self._space)
        self._checksums = ChecksumWriter(fs, paths, self._space)
        self.start_file = StartFile(fs, paths.log_dir, state, clock)
        self._guard = FileGuard(rescuer, paths.log(self._bases[-1]), state.size, self._leave_traces)
        #: The guards of the active log, and of other files that the same queue writes.
        self.guards = [self._guard]
        #: The closed segments that were gone when the active one was lost, which ends retention.
        self.missing_at_loss: list[str] = []

    # -- opening and closing ---------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Are the files open?"""
        return self._active is not None

    def extent(self) -> Extent:
        """Return the current files of the log."""
        if self._guard.is_lost:
            # Readers must notice if the file has less than was acknowledged.
            self._active_bytes = self._guard.size or 0
        elif self._active is not None:
            self._active_bytes = self._active.log.size
        return Extent(
            self._bases, self._compacted_bases, self._active_bytes, self.truncations, self._ends
        )

    def began_ns(self) -> int:
        """Return the time from which the age of the active segment is measured.

        If the file system has no creation times, the file's time moves with each write. So the
        earlier of that time and the remembered one counts. This method does not open any files, and
        can run while a job runs.
        """
        remembered_ns = self._began_ns
        if remembered_ns is not None and self._active is not None:
            return remembered_ns
        file_time_ns = self._stat_segment(self._bases[-1]).began_ns
        return file_time_ns if remembered_ns is None else min(remembered_ns, file_time_ns)

    def log_start_after_retention(self) -> int:
        """Return the log start that retention would leave now. This can run while a job runs."""
        bases = self._bases
        segments = read_segments(self.fs, self.paths, bases, self._clock(), self._ends)
        return bases[count_expired(self.settings, self.paths.topic, segments, self._clock())]

    def _stat_segment(self, base: int) -> Segment:
        return read_segment(self.fs, self.paths.log(base), self._clock())

    def open(self) -> None:
        """Take the lock and open the active segment, unless it is already open.

        A segment with hard links keeps them, so that reads, rolls, retention and compaction need no
        space for a copy. After a :class:`RefusedError`, every file is unchanged.
        """
        if self._active is None:
            self._open(open_to_sync)
        if self._roll_unfinished:
            with self._broken_on_error():
                self._roll(self._next)

    def _open_to_change(self) -> None:
        """Open the active segment for an append or a truncation, which separates linked files."""
        if self._active is not None and self._active.is_linked:
            self.release_files()
        if self._active is None:
            self._open(self._open_file_to_change)
        self.open()

    def _open(self, open_file: OpenExisting) -> None:
        try:
            with self._as_open_failure(_RETRYABLE_ERRORS):
                if self._is_new and self.fs.status(self.paths.directory) is None:
                    self.fs.make_directory(self.paths.directory)
                if self._take_lock is not None:
                    paths = self.paths
                    self._lock = take_lock(
                        self._take_lock, paths.log_dir, paths.topic, paths.partition
                    )
                self._active = self._open_or_create_active(open_file)
            if not self._synced_since_startup:
                with self._as_open_failure(DESCRIPTOR_ERRORS):
                    self._sync_after_startup(self._active)
        except BaseException as error:
            active, self._active = self._active, None
            if active is not None:
                active.close()
            self._release_lock()
            self._synced_since_startup = False  # a separated file may have an unsynced name
            if isinstance(error, FileNotFoundError | NotADirectoryError) and not self._is_new:
                self._guard.check()
            raise
        self._is_new = False
        self._watch(self._active)
        self._open_logs.with_open_files.add(self)

    def _watch(self, active: ActiveSegment) -> None:
        self._guard.watch(active.log, self.paths.log(active.base), active.log.size)

    @contextmanager
    def _as_open_failure(self, error_numbers: Collection[int]) -> Iterator[None]:
        """Turn an ``OSError`` with one of these numbers into :class:`OpenFailedError`."""
        try:
            yield
        except OSError as error:
            if error.errno not in error_numbers:
                raise
            topic, partition = self.paths.topic, self.paths.partition
            text = f"cannot open the files of topic {topic}, partition {partition}: {reason(error)}"
            raise OpenFailedError("partition_open_failed", text, path=topic) from error

    def _open_or_create_active(self, open_file: OpenExisting) -> ActiveSegment:
        """Create the active segment of a new log, or open it if it has the expected size."""
        base = self._bases[-1]
        status = self.fs.status(self.paths.log(base))
        if status is None and self._is_new:
            self._began_ns = self._clock()
            return create_segment(self.fs, self.paths, base, self.sizes)
        if status is None or status.size != self._active_bytes:
            with suppress(FileLostError):
                self._guard.check()
            error = FileLostError.of(self.paths.log(base))
            raise RefusedError(
                "file_changed_while_reading",
                str(error),
                path=layout.topic_file(
                    self.paths.topic, layout.segment_log(self.paths.partition, base)
                ),
            ) from error
        make_writable(self.fs, self.paths.log(base))
        make_writable(self.fs, self.paths.index(base))
        return self._reopen_segment(base, open_file)

    def _sync_after_startup(self, active: ActiveSegment) -> None:
        """Sync the active log.

        If the previous process was killed, its last writes may not be on disk. A power loss could
        then remove records that consumers have already read.
        """
        try:
            active.log.fsync()
            self.fs.sync_directory(self.paths.directory)
            self.fs.sync_directory(self.paths.log_dir)
        except SyncFailedError as error:
            error.is_unsafe |= not active.is_empty
            raise StartupSyncError("partition_write_unavailable", str(error)) from error
        self._synced_since_startup = True

    def _reopen_segment(self, base: int, open_file: OpenExisting) -> ActiveSegment:
        self._began_ns = self.began_ns()
        return open_segment(self.fs, self.paths, base, self.sizes, open_file)

    def _release_lock(self) -> None:
        self._open_logs.with_open_files.discard(self)
        lock, self._lock = self._lock, None
        if lock is not None:
            lock.close()

    def release_files(self) -> None:
        """Sync everything and close the files. The next job opens them again."""
        if self._active is not None:
            self._guard.check()
        self._close_active()

    def _close_active(self) -> None:
        self._checksums.close()
        active = self._active
        if active is None:
            self._release_lock()
            return
        try:
            if not self._broken:
                with self._broken_on_error():
                    self._active_bytes = active.log.size
                    active.sync_index()
        finally:
            self._active = None
            self._guard.release()
            active.close()
            self._release_lock()

    def close(self) -> None:
        """Sync everything and close the files for good. A lost file is saved first."""
        try:
            for guard in self.guards:
                guard.close()
        finally:
            self._close_active()

    def abandon_without_writing(self) -> None:
        """Close the files without a write or a sync, because another process owns them."""
        self._broken = True
        for guard in self.guards:
            guard.abandon_without_writing()
        self._close_active()

    # -- writing ---------------------------------------------------------------------------

    def write(self, batches: Sequence[PendingFrames]) -> None:
        """Write frames and sync them. If frames do not fit, begin a new segment first."""
        while True:
            try:
                return self._write(batches)
            except FileLinkedError:
                # The guard has taken the frames back. Opening the files again separates them.
                self._next, self._broken = self._synced_next, False
                self._close_active()

    def _write(self, batches: Sequence[PendingFrames]) -> None:
        if not batches:  # opening the files syncs the existing records
            self.open()
            return
        self._open_to_change()
        with self._broken_on_error():
            assert self._active is not None
            limit = self.settings.log_segment_bytes
            for batch in batches:
                if batch.first < self._next:
                    continue  # an earlier attempt has synced it, and then failed to roll
                if self._active.is_full_for(batch, limit):
                    self._roll(batch.first)
                self._active.add(batch)
                self._unsynced.append(batch)
                self._next = batch.first + batch.count
            self._sync_log(self._active)
            # If the clock was set back, the age counts from now instead of from the future.
            self._began_ns = min(self.began_ns(), self._clock())
            if self._is_offsets_topic:
                self._active.sync_index()
        if self._open_logs.is_over_limit:
            self._close_active()

    def _sync_log(self, active: ActiveSegment) -> None:
        batches, self._unsynced = self._unsynced, []
        active.sync_log(self._guard.confirm_synced)
        self._synced_next = self._next
        if batches and self.settings.log_record_checksums:
            self._checksums.append(active.base, batches, int(self._clock() // 1_000_000_000))

    def roll(self) -> None:
        """Begin a new segment, unless the active one is empty."""
        self.open()
        with self._broken_on_error():
            assert self._active is not None
            if not self._active.is_empty and self._next <= layout.MAX_OFFSET:
                self._roll(self._next)

    def _roll(self, base: int) -> None:
        """Begin a new segment, after syncing the old one.

        The new file names are synced before the first record is written.
        """
        old = self._active
        assert old is not None
        self._sync_log(old)
        self._checksums.close()
        old.index.fsync()
        # From now on, the log can lose its first segment and still have another.
        self.start_file.refresh(self._bases[0], self._next)
        if self._roll_unfinished:
            discard(self.fs, self.paths.log(base))
        self._roll_unfinished = True
        with self._as_open_failure(_RETRYABLE_ERRORS):
            new = create_segment(self.fs, self.paths, base, self.sizes)
        try:
            with self._as_open_failure(DESCRIPTOR_ERRORS):
                self.fs.sync_directory(self.paths.directory)
        except BaseException:
            new.close()
            raise
        self._active = new
        self._roll_unfinished = False
        self._began_ns = self._clock()
        self._bases = (*self._bases, base)
        self._ends = {**self._ends, old.base: SegmentEnd(base, old.log.size)}
        self._watch(new)
        old.close()

    # -- maintenance -----------------------------------------------------------------------

    def list_missing(self) -> list[str]:
        """Return the paths of the closed segments that another program has removed."""
        paths = map(self.paths.log, self._bases[:-1])
        return [path for path in paths if self.fs.status(path) is None]

    def list_resized(self) -> list[int]:
        """Return the bases of the logs that seem cut or replaced. This can run while a job runs."""
        ends = self._ends
        statuses = ((base, self.fs.status(self.paths.log(base))) for base in ends)
        return [base for base, it in statuses if it and is_resized(ends, base, it.size)]

    def check_files(self) -> None:
        """Raise :class:`FileLostError` if another program has taken away a guarded file."""
        for guard in self.guards:
            guard.check()
        self._refresh_start_record()

    def _leave_traces(self) -> None:
        """Let the startup check see which offsets were lost with the active log, and before it.

        The checkpoint may lag, so that a start would reuse offsets. And the start record may be
        gone too, so that the loss of the oldest segments would have an unknown cause.
        """
        fs, paths = self.fs, self.paths
        self.missing_at_loss = self.list_missing()
        if not self._synced_next:
            return
        self._refresh_start_record()
        write_hwm(fs, paths.log_dir, paths.topic, paths.partition, self._synced_next)

    def _refresh_start_record(self) -> None:
        """Write the start record again if it is wrong. A log that has never rolled needs none."""
        if self._bases != (0,):
            self.start_file.refresh(self._bases[0], self._next)

    def retain(self, below: int) -> RetentionResult:
        """Run one retention pass.

        Only segments whose base offset is lower than ``below`` can be removed.
        """
        self.open()
        result = retain(
            self.fs,
            self.paths,
            self._bases,
            self.settings,
            self._clock(),
            self._forget_segment,
            below=below,
            ends=self._ends,
            announce=self._announce_removal,
        )
        self._forget_ends()
        self._refresh_start_record()  # the pass may have ended early, or have freed a full disk
        return result

    def _announce_removal(self, limits: Sequence[str], listing: SegmentListing) -> None:
        extent = self.extent()
        self.start_file.advance(list_removals(self.fs, self.paths, extent, limits, listing))

    def replace(self, rewritten: RewrittenSegment) -> str | None:
        """Replace a closed segment with its compacted copy. Return a warning, or ``None``."""
        self.open()
        if rewritten.base not in self._bases[:-1]:  # retention has removed the segment
            remove_temporaries(self.fs, self.paths, rewritten.base)
            return None
        return replace_segment(
            self.fs, self.paths, rewritten, partial(self._mark_compacted, rewritten)
        )

    def remove_empty_segments(self) -> None:
        """Remove the segments that compaction has emptied, and its outdated markers."""
        self.open()
        remove_empty_segments(self.fs, self.paths, self.extent(), self._forget_segment)
        self._forget_ends()

    def _mark_compacted(self, copy: RewrittenSegment) -> None:
        """Record that a segment was compacted, so that its offsets can have gaps."""
        self._compacted_bases |= {copy.base}
        self._ends = {**self._ends, copy.base: SegmentEnd(copy.end_offset, copy.size)}

    def truncate(self, offset: int) -> None:
        """Remove every record from ``offset`` onwards.

        ``offset`` must be between the log start and the log end. Raises :class:`WriteRefusedError`
        with the code ``truncate_compacted_segment`` if one of the affected segments was compacted.
        In this case, nothing has changed.
        """
        self._open_to_change()
        index = bisect_right(self._bases, offset) - 1
        target_base, later_bases = self._bases[index], self._bases[index + 1 :]
        for base in (target_base, *later_bases):
            if base in self._compacted_bases:
                name = layout.segment_log(self.paths.partition, base)
                raise WriteRefusedError(
                    "truncate_compacted_segment",
                    f"the segment at base {base} is compacted",
                    path=layout.topic_file(self.paths.topic, name),
                )
        active = self._active
        assert active is not None
        size = size_below_offset(self.fs, self.paths, self.extent(), target_base, offset)
        listing = SegmentListing(self.fs, self.paths)
        lost_bases = listing.find_index_bases(target_base, self._bases[-1], known=self._bases)
        self.truncations += 1
        with self._broken_on_error():
            self._sync_log(active)
            active.index.fsync()
            # After a crash, a checkpoint above the shortened log would look like a loss.
            paths = self.paths
            replace_hwm_if_present(self.fs, paths.log_dir, paths.topic, paths.partition, offset)
            self._checksums.close()
            for base in (target_base, *later_bases):
                cut_slots(self.fs, paths, base, offset, self._space)
            for base in lost_bases:  # a new segment can get this base offset
                cut_slots(self.fs, paths, base, base, self._space)
                discard(self.fs, paths.index(base))
            self._active = None
            self._guard.release()
            active.close()
            try:
                drop_tail(
                    self.fs,
                    paths,
                    listing,
                    later_bases,
                    target_base,
                    size,
                    self._forget_segment,
                    self._space,
                )
                self._active = self._reopen_segment(target_base, self._open_file_to_change)
                self._watch(self._active)
                self.fs.sync_directory(self.paths.directory)
            finally:  # the remaining segments can still be read after an error
                self._forget_ends()
                status = self.fs.status(self.paths.log(self._bases[-1]))
                self._active_bytes = status.size if status is not None else 0
            self._next = self._synced_next = offset

    def _forget_segment(self, base: int) -> None:
        """Record that a segment no longer belongs to the log."""
        bases = self._bases
        self._bases = bases[: bisect_left(bases, base)] + bases[bisect_right(bases, base) :]
        self._compacted_bases -= {base}

    def _forget_ends(self) -> None:
        """Keep only the ends of closed segments. This runs once for all removals of a job."""
        ends = self._ends
        self._ends = {base: ends[base] for base in self._bases[:-1] if base in ends}

    def _broken_on_error(self) -> _BrokenOnError:
        return _BrokenOnError(self)


class _BrokenOnError:
    """Marks the state of the files as unknown if the ``with`` block raises an exception."""

    __slots__ = ("_files",)

    def __init__(self, files: PartitionFiles) -> None:
        self._files = files

    def __enter__(self) -> None:
        self._files._broken = True

    def __exit__(self, kind: object, *_rest: object) -> None:
        self._files._broken = kind is not None
