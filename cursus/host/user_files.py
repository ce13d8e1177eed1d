"""Read and sync files outside a log directory, for the command-line tools.

:func:`read_limited` reads a file that the user passes, such as a configuration. :func:`sync_folder`
makes the output of a tool durable.
"""

import errno
import os
import stat
from typing import Final

from cursus.host.system import sync_to_disk

#: Limits for :func:`read_limited`. Our tools write documents that grow with a log directory, such
#: as ``salvage.json``. Settings and tokens do not grow.
DOCUMENT_BYTES: Final = 1 << 30
SETTINGS_BYTES: Final = 1 << 20
#: How SMB shares and FUSE file systems say that they cannot sync a directory.
NO_FOLDER_SYNC: Final = frozenset({errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EBADF})


def read_limited(path: str | os.PathLike[str], limit: int = DOCUMENT_BYTES) -> bytes:
    """Read a file or pipe that the user names. ``limit`` is a whole number of MiB, in bytes.

    Raises ``OSError``, and ``ValueError`` for more than that, as from a segment or ``/dev/zero``.
    """
    size = f"{limit >> 30} GiB" if limit >> 30 else f"{limit >> 20} MiB"
    too_large = ValueError(f"the file is larger than {size}; check that it is the right file")
    with open(path, "rb") as file:
        status = os.fstat(file.fileno())
        if status.st_size > limit:
            raise too_large
        # read(n) reserves n bytes at once, so only a file of unknown size is read that way.
        data = file.read() if stat.S_ISREG(status.st_mode) else file.read(limit + 1)
    if len(data) > limit:
        raise too_large
    return data


def sync_folder(folder: int | str | os.PathLike[str]) -> None:
    """Make the names in a directory durable, if its file system can. Raises ``OSError``.

    The broker never uses this: it must not acknowledge what a power failure could undo.
    """
    descriptor = folder if isinstance(folder, int) else os.open(folder, os.O_DIRECTORY)
    try:
        sync_to_disk(descriptor)
    except OSError as error:
        if error.errno not in NO_FOLDER_SYNC:
            raise
    finally:
        if not isinstance(folder, int):
            os.close(descriptor)
