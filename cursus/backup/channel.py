"""The local channel on which a broker hands the files of a cut to ``cursus backup``.

It is a Unix socket in the abstract namespace of Linux, named after the device and inode of the lock
file. So it has no file, no path that could be too long, and ends with the broker. Such a socket has
no permissions, so each side checks the account of the other.

Each message is one packet of JSON. After :class:`Begun` and one :class:`Listed` for each entry that
is not a file, the broker only answers::

    Ask(take=True)    Listed, with an open descriptor of the file; or Intact after the last file
    Ask(take=False)   Intact

The broker can send :class:`Refused` instead of any message, and then closes the connection.
"""

from __future__ import annotations

import errno
import os
import socket
import stat
import struct
import sys
from typing import Final, Self

import msgspec

from cursus.storage.disk.durable import FileStatus

#: Only Linux has the abstract namespace.
AVAILABLE: Final = sys.platform == "linux"
#: Each side gives up after this many seconds of silence. A command that copies asks every second.
PATIENCE_SECONDS: Final = 120.0
_PACKET_BYTES: Final = 1 << 16
_CREDENTIALS: Final = struct.Struct("iII")


class Begun(msgspec.Struct, tag=True):
    """The cut is taken. It has files of ``size`` bytes, and ``others`` other entries.

    The broker refuses writes if less than ``reserve`` bytes are free. Release 0.3.0 does not say.
    """

    size: int
    others: int
    reserve: int | None = None


class Listed(msgspec.Struct, tag=True):
    """An entry of the cut. ``log_bytes`` is the size of the log, if this is an offset index."""

    path: bytes
    status: FileStatus
    log_bytes: int | None = None


class Ask(msgspec.Struct, tag=True):
    """The command has read the files ``copied``. With ``take``, it wants the next one."""

    take: bool
    copied: list[bytes]


class Intact(msgspec.Struct, tag=True):
    """Nothing has happened to the files that were handed out."""


class Refused(msgspec.Struct, tag=True):
    """There is no cut any more. ``again`` is true if a new cut may succeed."""

    why: bytes
    again: bool = False


Message = Begun | Listed | Ask | Intact | Refused
_DECODER: Final = msgspec.json.Decoder(Message)


class OpenFile:
    """A file that is open for reading, and whose descriptor can be sent."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    @classmethod
    def at(cls, path: str, directory: int | None = None) -> Self:
        """Open a regular file. This does not follow a link, and never blocks on a pipe."""
        file = cls(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory))
        if not stat.S_ISREG(os.fstat(file.descriptor).st_mode):
            file.close()
            raise OSError(errno.EINVAL, "not a regular file", path)
        return file

    @property
    def size(self) -> int:
        """The size in bytes."""
        return os.fstat(self.descriptor).st_size

    def pread(self, length: int, position: int) -> bytes:
        """Read at most ``length`` bytes."""
        return os.pread(self.descriptor, length, position)

    def close(self) -> None:
        """Close the file. You can call this twice."""
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()


def address(lock: os.stat_result) -> str:
    """Return the address of the broker that holds this lock file."""
    return f"\0cursus/cut/1/{lock.st_dev}/{lock.st_ino}"


def new_socket() -> socket.socket:
    """Return an unconnected socket. Raises ``OSError``, always if it is not :data:`AVAILABLE`."""
    if not AVAILABLE:
        raise OSError(errno.ENOTSUP, "a backup of a running broker needs Linux")
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def peer_account(connection: socket.socket) -> int:
    """Return the user ID of the other side, as the kernel knows it."""
    found = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(found)[1])


def send(connection: socket.socket, message: Message, file: OpenFile | None = None) -> None:
    """Send a message. Raises ``OSError``."""
    if file is None:
        connection.send(msgspec.json.encode(message))
    else:
        socket.send_fds(connection, [msgspec.json.encode(message)], [file.descriptor])


def receive(connection: socket.socket) -> tuple[Message, OpenFile | None]:
    """Receive a message. Raises ``OSError``, also if the other side has gone or is not Cursus."""
    data, descriptors, flags, _ = socket.recv_fds(connection, _PACKET_BYTES, 1)
    file = OpenFile(descriptors[0]) if descriptors else None
    if flags & socket.MSG_CTRUNC and file is None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    try:
        return _DECODER.decode(data), file
    except msgspec.DecodeError:
        if file is not None:
            file.close()
        number = errno.EPROTO if data else errno.ECONNRESET
        raise OSError(number, os.strerror(number)) from None
