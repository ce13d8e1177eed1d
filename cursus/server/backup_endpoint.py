"""The broker's side of ``cursus backup``: make a cut, and pass its files to the command.

A *cut* is the set of the log directory's files as they were at one instant. The protocol is in
``cursus.backup.channel``. Each backup is served by its own thread, so a slow or stopped command
delays nothing. The event loop only chooses the instant of the cut.

The command connects to a Unix socket (the *channel*). It receives open file descriptors through it,
and reads the files itself::

    broker:   CutStarted, then a CutEntry for each entry that is not a file, such as a directory
    command:  CutRequest: "I have copied these files; give me the next one"
    broker:   CutEntry with a descriptor, or CutIntact if no file is left or none was requested

The broker keeps writing meanwhile. If it cannot preserve a file's old contents until the command
has copied them, the cut is *lost*. It then sends ``CutFailed``, and the backup must be retried.

The updates of a live copy have a socket of their own. They come every minute, so they are not
logged, and they give way to backups.
"""

import asyncio
import logging
import os
import socket
import tempfile
from collections.abc import Coroutine, Mapping
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from threading import Thread
from typing import Any, BinaryIO, Final

import msgspec

from cursus import __version__, layout
from cursus.backup import channel
from cursus.backup.channel import (
    BrokerFacts,
    CutEntry,
    CutFailed,
    CutIntact,
    CutListing,
    CutRequest,
    CutStarted,
    OpenFile,
)
from cursus.backup.copy_files import log_bytes
from cursus.broker.storage import Storage
from cursus.console.display import safe_text
from cursus.host.system import O_TMPFILE
from cursus.server.backup_facts import FactRecorder
from cursus.storage.disk.cut import Cut, CutLostError
from cursus.storage.disk.durable import FILE_MODE, FileStatus
from cursus.storage.errors import StoreError, reason

log = logging.getLogger(__name__)

#: Number of backups that can run at the same time.
_MAX_BACKUPS: Final = 2
#: Seconds to wait for running changes of topics and for running writes.
_CUT_SECONDS: Final = 60.0
_NO_BACKUPS: Final = "`cursus backup` will work only after this broker stops: %s"
_NO_UPDATES: Final = "`cursus backup --update` will not work with this broker: %s"

Listing = Mapping[str, FileStatus]


class BackupEndpoint:
    """The broker's end of the channel, from construction until :meth:`close`.

    If the channel cannot be opened, the broker logs a warning and runs without it.
    """

    def __init__(self, storage: Storage, loop: asyncio.AbstractEventLoop) -> None:
        self._storage = storage
        self._loop = loop
        #: Whether each connection belongs to an update.
        self._connections: dict[socket.socket, bool] = {}
        self._facts = FactRecorder(storage)
        self._is_closing = False
        #: Each listener, with the task that accepts its connections.
        self._listeners: dict[socket.socket, asyncio.Task[None]] = {}
        try:
            for is_update in (False, True):
                listener = _listen(storage.log_dir, is_update)
                self._listeners[listener] = loop.create_task(self._accept(listener, is_update))
        except OSError as error:
            log.warning(_NO_UPDATES if self._listeners else _NO_BACKUPS, reason(error))

    async def close(self) -> None:
        """Close the channel. Running backups fail."""
        self._is_closing = True
        for listener, task in self._listeners.items():
            task.cancel()
            await asyncio.wait([task])
            listener.close()
        for connection in list(self._connections):
            self._disconnect(connection)

    def _disconnect(self, connection: socket.socket) -> None:
        """End a backup. Its thread then releases the cut."""
        self._connections.pop(connection, None)
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)

    async def _accept(self, listener: socket.socket, is_update: bool) -> None:
        while True:
            try:
                connection, _ = await self._loop.sock_accept(listener)
                self._admit(connection, is_update)
            except OSError:  # for example, no descriptor is free
                await asyncio.sleep(1)
            await asyncio.sleep(0)  # `sock_accept` does not yield if a connection is waiting

    def _admit(self, connection: socket.socket, is_update: bool) -> None:
        """Start a thread for a new connection, or tell the command why it is refused."""
        if channel.peer_account(connection) not in {0, os.geteuid()}:
            problem = "only its own account or root may make a backup"
        elif not self._find_slot(is_update):
            problem = f"{_MAX_BACKUPS} backups are running already; try again when one has ended"
        else:
            self._connections[connection] = is_update
            try:
                serve = partial(self._serve, connection, is_update)
                Thread(target=serve, name="backup", daemon=True).start()
                return
            except RuntimeError:
                del self._connections[connection]
                problem = "it cannot start another thread"
        with connection:
            _refuse(connection, problem)

    def _find_slot(self, is_update: bool) -> bool:
        """Can another cut begin? A backup displaces an update, which its command repeats."""
        for connection, can_give_way in self._connections.copy().items():
            if can_give_way and not is_update and len(self._connections) >= _MAX_BACKUPS:
                self._disconnect(connection)
        return len(self._connections) < _MAX_BACKUPS

    def _serve(self, connection: socket.socket, is_update: bool) -> None:
        """Serve one backup. This runs in the backup's own thread."""
        storage = self._storage
        warn = log.debug if is_update else log.warning
        # A cut keeps files open that the broker deletes during the backup, which takes descriptors.
        # Each open log is allotted four, but needs the fourth only during a disk job. The backups
        # share these spare ones.
        descriptors = storage.open_logs.limit // _MAX_BACKUPS
        cut = Cut(storage.machine.files, storage.log_dir, descriptors, opener=OpenFile.at)
        try:
            connection.settimeout(channel.TIMEOUT_SECONDS)
            if is_update:
                logs = self._run_on_loop(self._facts.begin_cut(cut))
                listing = cut.list_entries()
                facts = self._facts.describe(cut, logs, listing)
                _send_listing(listing, facts, connection, storage)
            else:
                self._run_on_loop(storage.cut(cut))
                log.info("a backup has started")
                listing = cut.list_entries()
                _send_non_files(listing, connection, storage)
            _send_files(cut, listing, connection, storage)
        except ConnectionError:
            pass  # the command has finished or was killed
        except CutLostError as error:
            warn("a backup must be retried: %s", safe_text(str(error)))
            _refuse(connection, str(error), retryable=True)
        except TimeoutError:
            warn("a backup was aborted, because the disk or the command did not respond")
            _refuse(connection, "it has waited too long for its disk or for this command")
        except OSError as error:
            _refuse(connection, f"{error.filename or 'the channel'}: {reason(error)}")
        except Exception as error:
            if isinstance(error, CancelledError) or self._is_closing:
                _refuse(connection, "it is shutting down")
            elif isinstance(error, StoreError):
                _refuse(connection, str(error))
            else:
                log.exception("a backup has failed with an unexpected error")
                _refuse(connection, f"it had an unexpected error, which is in its log: {error!r}")
        finally:
            cut.close()
            self._connections.pop(connection, None)
            connection.close()

    def _run_on_loop[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(_CUT_SECONDS)


def _listen(log_dir: str, is_update: bool) -> socket.socket:
    listener = channel.new_socket()
    try:
        lock = os.stat(os.path.join(log_dir, layout.LOG_DIR_LOCK))
        listener.bind(channel.address(lock, is_update))
        listener.listen()
        listener.setblocking(False)
    except OSError:
        listener.close()
        raise
    return listener


def _refuse(connection: socket.socket, problem: str, *, retryable: bool = False) -> None:
    """Tell the command that the backup has failed."""
    with suppress(OSError):
        connection.setblocking(False)
        channel.send(connection, CutFailed(os.fsencode(problem), retryable))


def _announce_cut(listing: Listing, non_file_count: int, storage: Storage) -> CutStarted:
    size = sum(status.size for status in listing.values() if status.type == "file")
    return CutStarted(__version__, size, non_file_count, storage.space.reserve())


def _send_non_files(listing: Listing, connection: socket.socket, storage: Storage) -> None:
    """Send what a backup gets before the files."""
    non_files = {path: status for path, status in listing.items() if status.type != "file"}
    channel.send(connection, _announce_cut(listing, len(non_files), storage))
    for path, status in non_files.items():
        channel.send(connection, CutEntry(os.fsencode(path), status))


def _send_listing(
    listing: Listing, facts: BrokerFacts, connection: socket.socket, storage: Storage
) -> None:
    """Send what an update gets before the files. It is too large for a packet."""
    entries = [CutEntry(os.fsencode(path), status) for path, status in listing.items()]
    with _as_file(msgspec.json.encode(CutListing(entries, facts)), storage.log_dir) as file:
        channel.send(connection, _announce_cut(listing, 0, storage), file)


def _send_files(cut: Cut, listing: Listing, connection: socket.socket, storage: Storage) -> None:
    """Pass files on request until the command disconnects."""
    while True:
        request, unexpected_file = channel.receive(connection)
        if unexpected_file is not None:
            unexpected_file.close()
        if not isinstance(request, CutRequest):
            return
        # The request names the files that the command has finished reading. This call raises
        # ``CutLostError`` unless they have stayed intact until now.
        cut.confirm_copied([os.fsdecode(path) for path in request.copied])
        wanted = None if request.path is None else os.fsdecode(request.path)
        entry = cut.take(wanted) if request.take else None
        if entry is None:
            channel.send(connection, CutIntact())
            continue
        # An offset index comes with the size of its log in the cut, so that the command can leave
        # out the index entries that were added later.
        message = CutEntry(os.fsencode(entry.path), entry.status, log_bytes(entry.path, listing))
        content = entry.content
        if isinstance(content, bytes):
            content = _as_file(content, storage.log_dir)
        with content as file:
            assert isinstance(file, OpenFile)
            channel.send(connection, message, file)


def _as_file(content: bytes, log_dir: str) -> OpenFile:
    """Put bytes into an anonymous file, so that they can be passed as a descriptor."""
    with _create_anonymous_file(log_dir) as file:
        file.write(content)
        file.flush()
        return OpenFile(os.dup(file.fileno()))


def _create_anonymous_file(log_dir: str) -> BinaryIO:
    """Create an anonymous file in the first location that works.

    Some builds of Python have no ``memfd_create``, and a sandbox can forbid any of the locations.
    """
    with suppress(AttributeError, OSError):
        return open(os.memfd_create("cut"), "w+b")
    for folder in ("/dev/shm", None):
        with suppress(OSError):
            return tempfile.TemporaryFile(dir=folder)
    return open(os.open(log_dir, O_TMPFILE | os.O_RDWR, FILE_MODE), "w+b")
