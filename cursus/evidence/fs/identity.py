"""Whether a path lies in a folder, under any of the folder's names.

A second mount, or a volume that ignores case, gives a folder a name that its path does not show.
Every command that must not write in a directory asks here.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.evidence.fs.files import entries_at, open_untouched

#: A broker's folders are two deep. The limit ends the search if somebody names a whole disk.
_DEPTH: Final = 4


def is_inside(path: str | Path, folder: str | Path) -> bool:
    """Is ``path`` the same as ``folder``, or below it? Neither need exist, and links are followed.

    ``folder`` can also be a file. No access time changes.
    """
    path, folder = Path(os.path.realpath(path)), os.path.realpath(folder)
    if path.is_relative_to(folder):
        return True
    above = {_identify(str(step)) for step in (path, *path.parents)} - {None}
    # A mount can also give a second name to one folder below ``folder``.
    return any(_identify(inner) in above for inner in _list_folders(folder, _DEPTH))


def _identify(path: str) -> tuple[int, int] | None:
    with suppress(OSError):
        status = os.stat(path)
        if status.st_ino:  # some shares give every file the number 0
            return status.st_dev, status.st_ino
    return None


def _list_folders(top: str, depth: int) -> Iterator[str]:
    """Yield ``top`` and the folders below it, but not the content of litter, such as snapshots."""
    yield top
    if not depth:
        return
    try:
        descriptor = open_untouched(top, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            entries = entries_at(descriptor)
        finally:
            os.close(descriptor)
    except OSError:
        return
    for name in (name for name, is_folder in entries.items() if is_folder):
        litter = depth == _DEPTH and layout.is_litter(name, directory=True)
        yield from _list_folders(os.path.join(top, name), 0 if litter else depth - 1)
