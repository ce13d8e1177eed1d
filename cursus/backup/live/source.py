"""Get a cut for an update: its whole listing first, and then only the files that have changed.

An update needs a running broker. A backup of a stopped one holds the lock that a start needs, and
would copy torn tails that the start removes. So nothing here opens the broker's lock file.
"""

import os
import socket
import time
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import msgspec

from cursus import layout
from cursus.backup.channel import CutListing
from cursus.backup.copy_files import KEEP_ALIVE_SECONDS, BackupError
from cursus.backup.live.state import classify
from cursus.backup.sources import (
    BrokerNotReadyError,
    RunningBrokerSource,
    connect_to_broker,
    decode_safe_path,
)
from cursus.layout import FileKind

#: The paths of one request. It must fit into a packet, also in Base64.
_REQUEST_CHARACTERS: Final = 8000


class UpdateSource(RunningBrokerSource):
    """A cut, with the status of its ``files`` and ``directories`` by their relative paths."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(connection, lock=None)
        self._confirmed_at = time.monotonic()
        if (file := self._listing_file) is None:
            raise BackupError("the broker has sent an unexpected response")
        with file:
            data = file.pread(file.size, 0)
        listing = msgspec.json.decode(data, type=CutListing)
        self.facts = listing.facts
        entries = {decode_safe_path(it): it.status for it in listing.entries}
        self.files = {path: it for path, it in entries.items() if it.type == "file"}
        self.directories = {path: it for path, it in entries.items() if it.type == "directory"}
        self._special_files = entries.keys() - self.files.keys() - self.directories.keys()

    def leave_out_strays(self, topics: Container[str]) -> list[str]:
        """Remove the *strays* from the cut, and return their paths.

        No broker would start beside them, and they have no records of the declared ``topics``: a
        directory such as ``orders.bak``, or a log such as ``partition_0_copy.log``.
        """
        strays = set(map(os.fsdecode, self.facts.unlisted_directories))
        for path in filter(layout.is_log_name, (*self.files, *self._special_files)):
            top, _, name = path.partition("/")
            if top in topics:
                if classify(path).kind is FileKind.NONCANONICAL_LOG:
                    strays.add(path)
            elif layout.is_topic_name(top) and layout.parse_log_partition(name) is not None:
                strays.add(top)
        if not strays:
            return []

        def is_stray(path: str) -> bool:
            return path in strays or path.partition("/")[0] in strays

        self.skip(filter(is_stray, self.files))
        self.files = {path: it for path, it in self.files.items() if not is_stray(path)}
        self.directories = {path: it for path, it in self.directories.items() if not is_stray(path)}
        self._special_files = {path for path in self._special_files if not is_stray(path)}
        return sorted(strays)

    def refuse_special_files(self) -> None:
        """Raise :class:`BackupError` if the cut has an entry that cannot be copied."""
        for path in sorted(self._special_files):
            if not layout.is_dispensable(path):
                raise BackupError(
                    f"{path} is a link or a special file, which no backup can have. Remove it "
                    "from the log directory, or put the real file in its place"
                )

    def keep_alive(self) -> None:
        """Keep the broker from giving up the cut during a long file, unless the cut has ended."""
        is_due = time.monotonic() - self._confirmed_at > KEEP_ALIVE_SECONDS
        if is_due and self._connection.fileno() >= 0:
            self.confirm(copied=())
            self._confirmed_at = time.monotonic()

    def skip(self, paths: Iterable[str]) -> None:
        """Tell the broker not to pass these files."""
        batch, length = [], 0
        for path in paths:
            batch.append(path)
            if (length := length + len(path)) > _REQUEST_CHARACTERS:
                self.confirm(copied=batch)
                batch, length = [], 0
        self.confirm(copied=batch)


@contextmanager
def open_update_source(log_dir: str) -> Iterator[UpdateSource]:
    """Yield a cut. Raises :class:`BackupError`, ``CutLostError`` and ``OSError``."""
    if not os.path.lexists(log_dir):
        raise BrokerNotReadyError(f"{log_dir} does not exist. Check the path, and its mount")
    try:
        lock = os.stat(os.path.join(log_dir, layout.LOG_DIR_LOCK))
        connection = connect_to_broker(log_dir, lock, is_update=True)
    except FileNotFoundError, BrokerNotReadyError:
        raise BrokerNotReadyError(
            f"no broker is ready on {log_dir}. An update needs a running broker of the same "
            "version. If the broker has a container, run this command there"
        ) from None
    with connection:
        yield UpdateSource(connection)
