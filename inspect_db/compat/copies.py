"""Temporary copies of older databases. A process makes one for each file, and removes it at exit.

A copy is an ordinary database file, so ``attach``, Datasette and SQLAlchemy need to know nothing
about older schemas.
"""

from __future__ import annotations

import atexit
import os
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class _Copy:
    path: str
    #: Identifies the content of the original, which a user may replace.
    stamp: tuple[int, ...]
    process: int

    def remove(self) -> None:
        if self.process == os.getpid():  # a forked child leaves the copies of its parent alone
            with suppress(OSError):
                os.unlink(self.path)


_copies: Final[dict[str, _Copy]] = {}
_lock: Final = threading.Lock()


def copy_of(original: str, write: Callable[[str, str], None]) -> str:
    """The path of the copy. If there is none yet, ``write(original, path)`` fills an empty file."""
    original = os.path.realpath(original)
    with _lock:
        found = os.stat(original)
        # On Windows, ``st_ctime_ns`` is the time of creation.
        stamp = (found.st_dev, found.st_ino, found.st_size, found.st_ctime_ns, found.st_mtime_ns)
        if known := _copies.get(original):
            if known.stamp == stamp and os.path.exists(known.path):
                return known.path
            _copies.pop(original).remove()
        descriptor, path = tempfile.mkstemp(".db", "inspect-db-converted-")
        os.close(descriptor)
        copy = _Copy(os.path.realpath(path), stamp, os.getpid())
        try:
            write(original, copy.path)
        except BaseException:
            copy.remove()
            raise
        _copies[original] = copy
        return copy.path


def original_of(path: str) -> str | None:
    """The database of which ``path`` is the copy, or ``None`` if it is no copy."""
    with _lock:
        return next((original for original, copy in _copies.items() if copy.path == path), None)


@atexit.register
def remove_all() -> None:
    """Remove the copies of this process. Open connections can still read them."""
    while _copies:
        _copies.popitem()[1].remove()
