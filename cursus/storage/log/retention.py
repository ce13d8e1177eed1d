"""Retention: remove the oldest closed segments if they are too old or the log is too large.

A segment no longer belongs to the log once its file has been renamed to ``.deleted``. The remaining
steps only free space, and the next startup can complete them. The pass begins with the oldest
segment and stops at the first segment that must be kept, so that wrong modification times cannot
cause a gap.

The compaction marker is removed after the rename is durable. Otherwise a crash could restore the
compacted log without its marker, and the broker could not read it.

``cursus.replay.retention_rules`` decides which segments must go.

Source: docs/spec/segments.md, sections 2 and 12.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from cursus import layout
from cursus.layout import FileKind
from cursus.replay.retention_rules import Segment, find_exceeded_limits, has_retention
from cursus.storage.disk.durable import FILE_MODE, FileSystem
from cursus.storage.log.segment_files import PartitionPaths
from cursus.storage.log_settings import LogSettings

#: Mode of a closed segment. Older versions used 0444, and such segments are not changed.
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
    removed: Callable[[int], None],
    *,
    below: int | None = None,
) -> RetentionResult:
    """Run one pass over ``bases``, which are in ascending order. The last segment is active.

    ``removed`` is called with the base offset of each segment that is removed from the log. Only
    segments whose base offset is lower than ``below`` can be removed.
    """
    if not has_retention(settings, paths.topic):
        return RetentionResult(skipped_reason="policy_disabled")
    if len(bases) < 2:
        return RetentionResult(skipped_reason="no_closed_segments")
    gone: list[int] = []
    segments: list[Segment] = []
    limits: list[str] = []
    failure = None

    def tell(base: int) -> None:
        gone.append(base)
        removed(base)

    try:
        segments = read_segments(fs, paths, bases, now_ns)
        limits = find_exceeded_limits(settings, paths.topic, segments, now_ns)
        for number, base in enumerate(bases[:-1]):
            _close_mode(fs, paths, base)  # also for the closed segments that remain
            if number < len(limits) and (below is None or base < below):
                remove_segment(fs, paths, base, tell)
    except OSError as error:
        failure = error
    size = sum(item.size for item in segments[: len(gone)])
    return RetentionResult(tuple(gone), "", failure, size, tuple(sorted({*limits[: len(gone)]})))


def remove_segment(
    fs: FileSystem, paths: PartitionPaths, base: int, removed: Callable[[int], None]
) -> None:
    """Remove one segment from the log, then free its space. Raises ``OSError``."""
    log, index = paths.log(base), paths.index(base)
    for path in (log, index):
        if fs.status(path) is not None:
            fs.change_mode(path, FILE_MODE)
    moved = fs.status(index) is not None
    if moved:
        fs.rename(index, layout.deleted(index))
    present = fs.status(log) is not None  # another program may have deleted it
    try:
        if present:
            fs.rename(log, layout.deleted(log))
    except OSError:
        if moved:
            fs.rename(layout.deleted(index), index)
        raise
    removed(base)
    fs.sync_directory(paths.directory)
    for name in markers_of(fs, paths, base):
        fs.unlink(paths.file(name))
    if moved:
        fs.unlink(layout.deleted(index))
    if present:
        fs.unlink(layout.deleted(log))
    fs.sync_directory(paths.directory)


def markers_of(fs: FileSystem, paths: PartitionPaths, base: int) -> list[str]:
    """The names of all compaction markers of one segment."""
    prefix = layout.segment_log(paths.partition, base)
    return [
        name
        for name in fs.list_directory(paths.directory)
        if name.startswith(prefix)
        and layout.classify((paths.topic, name), directory=False).kind is FileKind.COMPACTION_MARKER
    ]


def _close_mode(fs: FileSystem, paths: PartitionPaths, base: int) -> None:
    status = fs.status(paths.log(base))
    if status is None or status.mode in {CLOSED_MODE, _OLDER_CLOSED_MODE}:
        return
    for path in (paths.log(base), paths.index(base)):
        if fs.status(path) is not None:
            fs.change_mode(path, CLOSED_MODE)


def read_segments(
    fs: FileSystem, paths: PartitionPaths, bases: Sequence[int], now_ns: int
) -> list[Segment]:
    """Return the sizes and times of the logs with these base offsets, which are in ascending order.

    A missing log counts as empty, and as old as the next one. If it counted as new, retention would
    never pass it. If it went at once, groups would skip records that a backup can bring back.
    """
    found: list[Segment] = []
    for base in reversed(bases):
        later_ns = found[-1].written_ns if found else now_ns
        found.append(read_segment(fs, paths.log(base), later_ns))
    return found[::-1]


def read_segment(fs: FileSystem, path: str, now_ns: int) -> Segment:
    """Return the size and the times of a log file. A missing file counts as new and empty."""
    status = fs.status(path)
    if status is None:
        return Segment(0, now_ns)
    return Segment(status.size, status.mtime_ns, status.born_ns)
