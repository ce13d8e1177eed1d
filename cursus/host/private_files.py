"""Create the files that we derive from a log directory or a database, for their owner only.

A database, a case or a report has names or records of a broker, and the umask knows nothing of who
may read those. So each is private from its first byte, in whichever directory it is. Its owner can
share it with ``chmod``. Exact copies, such as backups, follow their originals instead: see
:mod:`cursus.host.attributes`.
"""

import os
from typing import BinaryIO, Final, Literal

PRIVATE_FILE: Final = 0o600
PRIVATE_DIRECTORY: Final = 0o700


def open_private(
    path: str | os.PathLike[str], mode: Literal["xb", "wb", "ab"] = "xb", buffering: int = -1
) -> BinaryIO:
    """Open a file for writing. A file that exists keeps its mode. Raises ``OSError``."""
    return open(
        path, mode, buffering, opener=lambda name, flags: os.open(name, flags, PRIVATE_FILE)
    )


def write_private(path: str | os.PathLike[str], data: bytes) -> None:
    """Like ``Path.write_bytes``, but a new file is private. Raises ``OSError``."""
    with open_private(path, "wb") as file:
        file.write(data)


def create_private(path: str | os.PathLike[str]) -> None:
    """Create an empty file for a writer that takes no mode, such as SQLite. Raises ``OSError``."""
    open_private(path).close()
