"""Test whether a path is inside a directory, even if the directory has several names.

A second mount, or a volume that ignores case, gives a directory a name that its path does not show.
Every command that must not write in a log directory checks its output path here.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.evidence.fs.files import entries_at, open_preserving_atime

#: A broker's directories are two deep. The limit ends the search if the user passes a whole disk.
_DEPTH: Final = 4


def is_inside(path: str | Path, folder: str | Path) -> bool:
    """Is ``path`` the same as ``folder``, or below it? Neither need exist, and links are followed.

    ``folder`` can also be a file. No access time changes.
    """
    path, folder = Path(os.path.realpath(path)), os.path.realpath(folder)
    if path.is_relative_to(folder):
        return True
    ancestors = {_device_and_inode(str(ancestor)) for ancestor in (path, *path.parents)} - {None}
    # A mount can also give a second name to one directory below ``folder``.
    return any(_device_and_inode(inner) in ancestors for inner in _list_directories(folder, _DEPTH))


def _device_and_inode(path: str) -> tuple[int, int] | None:
    with suppress(OSError):
        status = os.stat(path)
        if status.st_ino:  # some shares give every file the number 0
            return status.st_dev, status.st_ino
    return None


def _list_directories(top: str, depth: int) -> Iterator[str]:
    """Yield ``top`` and the directories below it, without entering snapshots and the like."""
    yield top
    if not depth:
        return
    try:
        descriptor = open_preserving_atime(top, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            entries = entries_at(descriptor)
        finally:
            os.close(descriptor)
    except OSError:
        return
    for name in (name for name, is_directory in entries.items() if is_directory):
        is_ignored = depth == _DEPTH and layout.is_ignored_name(name, directory=True)
        yield from _list_directories(os.path.join(top, name), 0 if is_ignored else depth - 1)
