"""Fail a sync, and also the steps with which the engine reacts to that."""

import errno
import os
import re

from cursus.storage.disk.durable import Operation


class FailingSyncs:
    """An observer of disk operations. ``kinds`` has the failures that are still to come."""

    def __init__(self) -> None:
        self.fail("")

    def fail(self, path: str, *kinds: str, code: int = errno.EIO) -> None:
        """Fail one operation of each of these kinds, in this order, on paths that match."""
        self._path, self.kinds, self._code = path, list(kinds), code

    def __call__(self, operation: Operation) -> None:
        if self.kinds[:1] == [operation.kind] and re.search(self._path, operation.path):
            del self.kinds[0]
            raise OSError(self._code, os.strerror(self._code))
