"""Plain writes and fsyncs, for comparison with the storage engine."""

import os
import time
from pathlib import Path


class RawFile:
    """Appends data to a file, and syncs the file.

    ``added`` is a delay before each fsync, in seconds.
    """

    def __init__(self, path: Path, added: float = 0.0) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        self._position = 0
        self._added = added

    def write(self, data: bytes) -> None:
        """Append data with one write and one fsync."""
        os.pwrite(self._descriptor, data, self._position)
        self._position += len(data)
        if self._added:
            time.sleep(self._added)
        os.fsync(self._descriptor)

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)
