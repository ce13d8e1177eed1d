"""Retention: remove the oldest closed segments if they are too old or the log is too large.

A segment no longer belongs to the log once its file has been renamed to ``.deleted``. The remaining
steps only free space, and the next startup can complete them. The pass begins with the oldest
segment and stops at the first segment that must be kept, so that wrong modification times cannot
cause a gap.

The compaction marker is removed after the rename is durable. Otherwise a crash could restore the
compacted log without its marker, and the broker could not read it.

The rules for closing and removing segments open no files, so that ``cursus replace`` can apply them
in advance.

Source: docs/spec/segments.md, sections 2 and 12.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from cursus import layout
from cursus.layout import FileKind
from cursus.storage.durable import FILE_MODE, FileSystem
from cursus.storage.log_settings import DELETE, LogSettings
from cursus.storage.segment_files import PartitionPaths

_HOUR_NS: Final = 3600 * 1_000_000_000
_ROLL_CHECK_MS: Final = 60_000
#: Mode of a closed segment. Older versions used 0444, and such segments are not changed.
CLOSED_MODE: Final = 0o400
_OLDER_CLOSED_MODE: Final = 0o444


class Segment(NamedTuple):
    """What decides whether a segment is closed or removed. ``size`` is in bytes."""

    size: int
    age_ns: int


@dataclass(frozen=True, slots=True)
class RetentionResult:
    """The result of a retention pass.

    ``removed`` contains the base offsets of the removed segments. ``skipped_reason`` is empty,
    ``policy_disabled``, ``active_readers``, ``no_closed_segments`` or ``checkpoint_not_written``.
    ``failure`` is the error that ended the pass. Even after an error, the segments in ``removed``
    no longer belong to the log, but their files may still use disk space.
    """

    removed: tuple[int, ...] = ()
    skipped_reason: str = ""
    failure: OSError | None = None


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
    if not _applies(settings, paths.topic):
        return RetentionResult(skipped_reason="policy_disabled")
    if len(bases) < 2:
        return RetentionResult(skipped_reason="no_closed_segments")
    gone: list[int] = []

    def tell(base: int) -> None:
        gone.append(base)
        removed(base)

    try:
        segments = [_segment(fs, paths.log(base), now_ns) for base in bases]
        count = expired(settings, paths.topic, segments)
        for number, base in enumerate(bases[:-1]):
            _close_mode(fs, paths, base)  # also for the closed segments that remain
            if number < count and (below is None or base < below):
                remove_segment(fs, paths, base, tell)
    except OSError as error:
        return RetentionResult(tuple(gone), failure=error)
    return RetentionResult(tuple(gone))


def roll_check_ms(settings: LogSettings) -> int:
    """How often a broker asks :func:`has_to_close`. 0 means never."""
    return max(min(settings.log_segment_roll_ms, _ROLL_CHECK_MS), 0)


def has_to_close(settings: LogSettings, active: Segment) -> bool:
    """Is the active segment so old that a new one must begin?"""
    return active.size > 0 and 0 < settings.log_segment_roll_ms * 1_000_000 <= active.age_ns


def expired(settings: LogSettings, topic: str, segments: Sequence[Segment]) -> int:
    """How many of the oldest segments of a log must go? The last segment is active, and stays."""
    if not _applies(settings, topic):
        return 0
    hours, limit = settings.log_retention_hours, settings.log_retention_bytes
    total, count = sum(item.size for item in segments), 0
    for item in segments[:-1]:
        if not (0 < hours * _HOUR_NS < item.age_ns or 0 < limit < total):
            break
        total, count = total - item.size, count + 1
    return count


def _applies(settings: LogSettings, topic: str) -> bool:
    return DELETE in settings.policies and topic != layout.INTERNAL_TOPIC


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
    try:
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


def _segment(fs: FileSystem, path: str, now_ns: int) -> Segment:
    status = fs.status(path)
    return Segment(0, 0) if status is None else Segment(status.size, now_ns - status.mtime_ns)
