"""Read the unwritten extents of files, and give them to a copy.

A file system marks the blocks that it has allocated but never written. They read as zeros, and the
broker relies on that mark after a power cut. But ``cp`` and ``tar`` lose it. This module asks
``filefrag``, so it shares no code with the broker.
"""

import os
import re
from pathlib import Path

from campaigns.server.image import run_on_host

#: For the relative path of each file that has any, the start and end of its unwritten byte ranges.
Unwritten = dict[str, list[list[int]]]

_FILEFRAG = "/usr/sbin/filefrag"  # not on the PATH of other users than root
#: The first and the last KiB in a line such as "1:  220..  235:  9436..  9451:  16:  unwritten".
_UNWRITTEN_EXTENT = re.compile(r"(?m)^ *\d+: *(\d+)\.\. *(\d+):.*\bunwritten\b")


def find_unwritten(folder: Path) -> Unwritten:
    files = [it for it in folder.rglob("*") if it.is_file() and it.stat().st_size]
    return {str(it.relative_to(folder)): ranges for it in files if (ranges := _list_ranges(it))}


def mark_unwritten(folder: Path, unwritten: Unwritten) -> None:
    """Turn these ranges of zeros into unwritten extents. Bytes, sizes and times stay."""
    for name, ranges in unwritten.items():
        path = folder / name
        data, status = path.read_bytes(), path.stat()
        for start, end in ranges:
            length = end - start + -end % status.st_blksize  # only a whole block has the mark
            for mode in ("--punch-hole", "--keep-size"):
                run_on_host("fallocate", mode, "--offset", start, "--length", length, path)
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
        assert path.read_bytes() == data, f"{name} had data in an unwritten extent"
        assert _list_ranges(path) == ranges, f"{path} lacks its marks; put TMPDIR on ext4 or XFS"


def _list_ranges(path: Path) -> list[list[int]]:
    """Join adjacent extents, and omit what lies past the end of the file."""
    size, ranges = path.stat().st_size, []
    # -s syncs the file, because data on its way to the disk has the mark too.
    for first, last in _UNWRITTEN_EXTENT.findall(run_on_host(_FILEFRAG, "-e", "-k", "-s", path)):
        start, end = int(first) * 1024, min((int(last) + 1) * 1024, size)
        if ranges and ranges[-1][1] == start:
            ranges[-1][1] = end
        elif start < end:
            ranges.append([start, end])
    return ranges
