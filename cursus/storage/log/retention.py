"""Retention: remove the oldest closed segments if they are too old or the log is too large.

``PartitionFiles`` calls :func:`retain` outside the event loop. A segment, identified by its base
offset, no longer belongs to the log once its file has been renamed to ``.deleted``. The remaining
steps only free space, and need no sync, because the next startup can complete them. The pass begins
with the oldest segment and stops at the first segment that must be kept, so that wrong modification
times cannot cause a gap. Before the first rename, the new log start is durable (``start_file``).

The compaction marker is removed after the rename is durable. Otherwise a crash could restore the
compacted log without its marker, and the broker could not read it.

``cursus.replay.retention_rules`` decides which segments must go.

A segment consists of a *log* file and an index. A compacted one also has a *compaction marker*, a
file that permits gaps between its offsets.

Source: docs/spec/segments.md, sections 2 and 12.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final

from cursus import layout
from cursus.formats.metadata.log_start import Removal
from cursus.replay.retention_rules import Segment, find_exceeded_limits, has_retention
from cursus.storage.disk.durable import FILE_MODE, FileSystem, discard
from cursus.storage.disk.in_place import change_unshared_mode
from cursus.storage.errors import ReadError
from cursus.storage.log.read import (
    NO_ENDS,
    Extent,
    SegmentEnd,
    is_resized,
    iter_from,
    open_for_reading,
)
from cursus.storage.log.segment_files import PartitionPaths
from cursus.storage.log.segment_listing import SegmentListing
from cursus.storage.log_settings import LogSettings

#: Mode of a closed segment. Older builds of upstream use 0444, and such segments are not changed.
CLOSED_MODE: Final = 0o400
_OLDER_CLOSED_MODE: Final = 0o444


@dataclass(frozen=True, slots=True)
class RetentionResult:
    """The result of a retention pass.

    ``removed`` contains the base offsets of the removed segments. ``skipped_reason`` is empty,
    ``policy_disabled``, ``active_readers``, ``no_closed_segments`` or ``checkpoint_not_written``.
    ``failure`` is the error that ended the pass. Even after an error, the segments in ``removed``
    no longer belong to the log, but their files may still use disk space. ``removed_bytes`` is the
    size of their log files, and ``limits`` names the limits that they exceeded.
    """

    removed: tuple[int, ...] = ()
    skipped_reason: str = ""
    failure: OSError | None = None
    # Programs compare a result with one that they build from the fields above.
    removed_bytes: int = field(default=0, compare=False)
    limits: tuple[str, ...] = field(default=(), compare=False)


def retain(
    fs: FileSystem,
    paths: PartitionPaths,
    bases: Sequence[int],
    settings: LogSettings,
    now_ns: int,
    on_removed: Callable[[int], None],
    *,
    below: int | None = None,
    ends: Mapping[int, SegmentEnd] = NO_ENDS,
    announce: Callable[[Sequence[str], SegmentListing], None] = lambda _limits, _listing: None,
) -> RetentionResult:
    """Run one pass over ``bases``, which are in ascending order. The last segment is active.

    ``on_removed`` is called with the base offset of each segment that is removed from the log. Only
    segments whose base offset is lower than ``below`` can be removed. ``ends`` is as in ``Extent``.

    ``announce`` first gets the exceeded limit of each segment that will go. If it raises
    ``OSError``, none does.
    """
    if not has_retention(settings, paths.topic):
        return RetentionResult(skipped_reason="policy_disabled")
    if len(bases) < 2:
        return RetentionResult(skipped_reason="no_closed_segments")
    removed_bases: list[int] = []
    segments: list[Segment] = []
    limits: list[str] = []
    failure = None
    listing = SegmentListing(fs, paths)

    def note_removal(base: int) -> None:
        removed_bases.append(base)
        on_removed(base)

    try:
        segments = read_segments(fs, paths, bases, now_ns, ends)
        # The name of the exceeded limit for each segment that must go, oldest first.
        limits = find_exceeded_limits(settings, paths.topic, segments, now_ns)
        if below is not None:
            del limits[bisect_left(bases, below) :]
        if limits:
            announce(limits, listing)
        for number, base in enumerate(bases[:-1]):
            if number >= len(limits):
                _make_read_only(fs, paths, base)
            else:
                lost = listing.find_index_bases(bases[number - 1] + 1 if number else 0, base)
                markers = [path for it in (base, *lost) for path in listing.find_markers(it)]
                remove_segment(fs, paths, base, note_removal, markers, lost)
    except OSError as error:
        failure = error
    count = len(removed_bases)
    return RetentionResult(
        removed=tuple(removed_bases),
        failure=failure,
        removed_bytes=sum(segment.size for segment in segments[:count]),
        limits=tuple(sorted(set(limits[:count]))),
    )


def list_removals(
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    limits: Sequence[str],
    listing: SegmentListing,
) -> Iterator[Removal]:
    """Say which offsets of the first segments expire by these limits, and which are lost before."""
    for limit, (base, end) in zip(limits, pairwise(extent.bases), strict=False):
        first_lost = _find_first_loss(fs, paths, extent, base, end, listing)
        if base < first_lost:
            yield Removal(base, first_lost, "retention", limit=limit)
        if first_lost < end:
            yield Removal(first_lost, end, "lost")


def _find_first_loss(
    fs: FileSystem,
    paths: PartitionPaths,
    extent: Extent,
    base: int,
    end: int,
    listing: SegmentListing,
) -> int:
    """Return where records are missing from ``base`` on, or else ``end``, the next base offset."""
    status, known = fs.status(paths.log(base)), extent.ends.get(base)
    if known is None:
        return end if status else base
    if known.size and status is None:
        return base
    if status is not None and status.size != known.size:
        reached = base
        with suppress(ReadError), open_for_reading(fs, paths, base) as segment:
            for frame in iter_from(segment, extent, base):
                reached = frame.record.offset + 1
        if reached < known.offset:
            return reached
    if base not in extent.compacted_bases:
        return min(known.offset, end)
    # Compaction leaves gaps too, but no files of a segment without its log.
    return min(listing.find_lost_bases(max(known.offset, base + 1), end), default=end)


def remove_segment(
    fs: FileSystem,
    paths: PartitionPaths,
    base: int,
    on_removed: Callable[[int], None],
    markers: Iterable[str] = (),
    lost_bases: Iterable[int] = (),
) -> None:
    """Remove one segment from the log, then free its space. Raises ``OSError``.

    ``lost_bases`` name the lost segments before this one. Their indexes have shown the loss until
    now, when the start record does.
    """
    log = paths.log(base)
    index = paths.index(base)
    for path in (log, index):
        change_unshared_mode(fs, path, FILE_MODE)
    has_index = fs.status(index) is not None
    if has_index:
        fs.rename(index, layout.deleted_file_name(index))
    has_log = fs.status(log) is not None  # another program may have deleted it
    try:
        if has_log:
            fs.rename(log, layout.deleted_file_name(log))
    except OSError:
        if has_index:
            fs.rename(layout.deleted_file_name(index), index)
        raise
    on_removed(base)
    fs.sync_directory(paths.directory)
    discard(fs, paths.checksums(base))
    for path in markers:
        fs.unlink(path)
    if has_index:
        fs.unlink(layout.deleted_file_name(index))
    if has_log:
        fs.unlink(layout.deleted_file_name(log))
    for lost in lost_bases:
        discard(fs, paths.checksums(lost))
        fs.unlink(paths.index(lost))


def _make_read_only(fs: FileSystem, paths: PartitionPaths, base: int) -> None:
    """Make the files of a closed segment read-only."""
    status = fs.status(paths.log(base))
    if status is None or status.mode in {CLOSED_MODE, _OLDER_CLOSED_MODE}:
        return
    for path in (paths.log(base), paths.index(base)):
        change_unshared_mode(fs, path, CLOSED_MODE)


def read_segments(
    fs: FileSystem,
    paths: PartitionPaths,
    bases: Sequence[int],
    now_ns: int,
    ends: Mapping[int, SegmentEnd] = NO_ENDS,
) -> list[Segment]:
    """Return the sizes and times of the logs with these base offsets, which are in ascending order.

    A missing log counts as empty, and as old as the next one. If it counted as new, retention would
    never pass it. If it expired at once, consumer groups would skip records that a backup can bring
    back. A log whose size differs from ``ends`` is as old as the next one too, because an older
    copy can bring its own time.
    """
    segments: list[Segment] = []
    for base in reversed(bases):
        later_ns = segments[-1].written_ns if segments else now_ns
        segment = read_segment(fs, paths.log(base), later_ns)
        if is_resized(ends, base, segment.size):
            segment = segment._replace(written_ns=later_ns)
        segments.append(segment)
    return segments[::-1]


def read_segment(fs: FileSystem, path: str, now_ns: int) -> Segment:
    """Return the size and the times of a log file. A missing file counts as new and empty."""
    status = fs.status(path)
    if status is None:
        return Segment(0, now_ns)
    return Segment(status.size, status.mtime_ns, status.born_ns)
