"""Read and sync files outside a log directory, for the command-line tools.

:func:`read_limited` reads a file that the user passes, such as a configuration. :func:`sync_folder`
makes the output of a tool durable.
"""

import errno
import os
from typing import Final

from cursus.formats.user_text import TOO_LITTLE_MEMORY, decode_user_text, detect_encoding
from cursus.host.system import sync_to_disk

#: Limits for :func:`read_limited`. Our tools write documents that grow with a log directory, such
#: as ``salvage.json``. Settings and tokens do not grow.
DOCUMENT_BYTES: Final = 1 << 30
SETTINGS_BYTES: Final = 1 << 20
_CHUNK_BYTES: Final = 1 << 20
#: How SMB shares and FUSE file systems say that they cannot sync a directory.
NO_FOLDER_SYNC: Final = frozenset({errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EBADF})


def read_limited(path: str | os.PathLike[str], limit: int = DOCUMENT_BYTES) -> bytes:
    """Read a text file or pipe that the user names. ``limit`` is a whole number of MiB, in bytes.

    Raises ``OSError``, and ``ValueError`` with a message as in ``decode_user_text``. A wrong file,
    such as a segment or a backup, is refused before most of it is read.
    """
    size = f"{limit >> 30} GiB" if limit >> 30 else f"{limit >> 20} MiB"
    too_large = ValueError(f"the file is larger than {size}; check that it is the right file")
    with open(path, "rb") as file:
        if os.fstat(file.fileno()).st_size > limit:
            raise too_large
        chunks: list[bytes] = []
        try:
            while data := file.read(_CHUNK_BYTES):
                if len(chunks) * _CHUNK_BYTES + len(data) > limit:
                    raise too_large
                if len(chunks) == 1:  # the file is large, so check it before reading on
                    _reject_binary_data(chunks[0])
                chunks.append(data)
            return b"".join(chunks)
        except MemoryError:
            raise ValueError(TOO_LITTLE_MEMORY) from None


def _reject_binary_data(head: bytes) -> None:
    if "\0" in head.decode(detect_encoding(head), "ignore"):
        decode_user_text(head)  # raises the error for binary data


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
