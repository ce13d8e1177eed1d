"""Truncate a log to an offset, for ``PartitionFiles.truncate``.

Segments are removed in descending order, and each removal is durable before the next one. A crash
therefore leaves a shorter log without a gap. After a crash, the last remaining segment is the
active one, and an active segment must not have gaps. The truncation is therefore refused if any
segment that it would remove or shorten was compacted.

Source: docs/spec/segments.md, section 15.
"""

from collections.abc import Callable, Sequence

from cursus.storage.disk.durable import FileSystem
from cursus.storage.disk.free_space import FreeSpaceGuard
from cursus.storage.disk.in_place import make_writable, open_to_change
from cursus.storage.log.segment_files import PartitionPaths
from cursus.storage.log.segment_listing import SegmentListing


def drop_tail(
    fs: FileSystem,
    paths: PartitionPaths,
    listing: SegmentListing,
    later_bases: Sequence[int],
    target: int,
    size: int,
    on_removed: Callable[[int], None],
    space: FreeSpaceGuard,
) -> None:
    """Remove the segments ``later_bases``, and truncate the segment ``target`` to ``size`` bytes.

    Segments are identified by their base offsets, and ``later_bases`` is in ascending order.
    ``on_removed`` is called with the base offset of each removed segment. The index and the markers
    of the target are also removed. After an ``OSError``, the log may be shorter, but has no gap.
    """
    for base in reversed(later_bases):
        log = paths.log(base)
        index = paths.index(base)
        fs.unlink(log)
        on_removed(base)
        if fs.status(index) is not None:
            fs.unlink(index)
        for marker in listing.find_markers(base):
            fs.unlink(marker)
        fs.sync_directory(paths.directory)
    index = paths.index(target)
    if fs.status(index) is not None:
        fs.unlink(index)
    # All markers are outdated, and one of them could match the new size of the log.
    for marker in listing.find_markers(target):
        fs.unlink(marker)
    make_writable(fs, paths.log(target))
    with open_to_change(fs, paths.log(target), keep=size, space=space) as log_file:
        log_file.truncate(size)
        log_file.fsync()
    fs.sync_directory(paths.directory)
