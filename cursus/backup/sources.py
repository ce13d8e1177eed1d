"""Supply a backup with a *cut*: the files of a log directory as they were at one instant.

``staging`` calls :func:`open_source`. If a broker is running, the broker makes the cut, and passes
open files through ``channel``. Otherwise, the files are read directly under the directory's lock.

Both classes implement ``copy_files.Source``: ``take`` returns the next open file, ``confirm``
checks that the cut is still valid, and ``copied`` lists the files that the caller has finished.
After a ``CutLostError``, the backup must start again with a new cut.

The directory can itself be a backup, with a list of checksums. If no broker has run on it, it is
*unused*, and any difference from that list is damage. The new backup then gets the old list instead
of a new one, so that the damage remains detectable.
"""

import errno
import fcntl
import os
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from threading import Lock
from typing import Final

from cursus import __version__, layout
from cursus.backup import channel
from cursus.backup.channel import CutEntry, CutFailed, CutIntact, CutRequest, CutStarted, OpenFile
from cursus.backup.copy_files import BackupError, Source, SourceFile
from cursus.catalogue.findings import Finding
from cursus.evidence.checksums import find_backup_change, find_first_mismatch, is_unused_backup
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.host import access
from cursus.host.attributes import Attributes, DirectChanges
from cursus.replay.startup import find_marked_tails
from cursus.storage.disk.cut import Cut, CutLostError
from cursus.storage.disk.durable import FILE_MODE, FileStatus, real_file_system
from cursus.storage.errors import reason

_NO_CUT: Final = (
    "a process has locked {0} but does not accept backup requests, so a backup could be "
    "inconsistent. If the broker is "
    "starting, try again when it is ready. If it runs in a container, run this command there. "
    "If it is upstream's broker or refuses to start, stop it first. If `cursus repair` or "
    "`cursus replace` is running, wait for it"
)
_OTHER_VERSION: Final = (
    f"this command is Cursus {__version__}, and the broker runs another version. Restart the "
    "broker, so that it runs the installed version. If you have done that since the installation, "
    "start this command again, from the broker's installation"
)


class BrokerNotReadyError(BackupError):
    """The process that holds the log directory accepts no backup request, at least not yet."""


@contextmanager
def open_source(log_dir: str) -> Iterator[Source]:
    """Yield a cut of ``log_dir``. Raises :class:`BackupError`, ``CutLostError`` and ``OSError``.

    If no broker is running, none can start until the block ends. If the directory cannot be locked,
    a broker that starts meanwhile causes a ``CutLostError``.
    """
    with ExitStack() as stack:
        lock = _open_lock_file(log_dir)
        if lock is None:
            yield _StoppedBrokerSource(log_dir, locked=False)
            return
        stack.enter_context(lock)
        try:
            # A shared lock needs no write permission, and permits other backups.
            fcntl.flock(lock.descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            connection = connect_to_broker(log_dir, os.fstat(lock.descriptor))
            source: Source = RunningBrokerSource(stack.enter_context(connection), lock)
        else:
            source = _StoppedBrokerSource(log_dir, locked=True)
        yield source


def _open_lock_file(log_dir: str) -> OpenFile | None:
    """Open or create the lock file. Return ``None`` if it is missing and stays so."""
    path = os.path.join(log_dir, layout.LOG_DIR_LOCK)
    with suppress(FileNotFoundError):
        return OpenFile.at(path)
    if is_unused_backup(log_dir):
        return None  # with a lock file, the checksum list would count as outdated
    try:
        lock = OpenFile(os.open(path, os.O_RDONLY | os.O_CREAT | os.O_EXCL, FILE_MODE))
    except FileExistsError:
        return OpenFile.at(path)
    except OSError as error:
        if error.errno in {errno.EROFS, errno.EACCES, errno.EPERM, errno.ENOSPC, errno.EDQUOT}:
            return None
        raise
    with suppress(OSError):  # the broker could not open a lock file of root
        Attributes[int](DirectChanges(), access.find_log_owner(log_dir)).set_owner(lock.descriptor)
    return lock


def connect_to_broker(log_dir: str, lock: os.stat_result, is_update: bool = False) -> socket.socket:
    """Connect to the broker that holds the lock, and verify its account."""
    if not channel.AVAILABLE:
        raise BackupError(
            f"a process holds {log_dir}, and a backup of a running broker needs Linux. "
            "Stop the broker first"
        )
    with ExitStack() as stack, suppress(OSError):
        connection = stack.enter_context(channel.new_socket())
        connection.settimeout(channel.TIMEOUT_SECONDS)
        connection.connect(channel.address(lock, is_update))
        # Any account can bind the address.
        if not access.may_be_broker(peer := channel.peer_account(connection), log_dir):
            raise BackupError(
                f"a process of the account {peer} claims to be the broker of {log_dir}, but that "
                "account does not own the files. If it is the broker's account, run the command "
                "as that account"
            )
        stack.pop_all()
        return connection
    raise BrokerNotReadyError(_NO_CUT.format(log_dir))


def _open_below(log_dir: str, path: str) -> OpenFile:
    """Open a file without following any link below ``log_dir``.

    Otherwise, the broker's account could make root copy files that the account may not read.
    """
    *folders, name = os.path.relpath(path, log_dir).split("/")
    with ExitStack() as stack:
        parent = None
        try:
            for folder in (log_dir, *folders):
                parent = os.open(
                    folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent
                )
                stack.callback(os.close, parent)
            return OpenFile.at(name, parent)
        except OSError as error:
            error.filename = path
            raise


def _examine[T](log_dir: str, find: Callable[[LogDirectory], T]) -> T:
    """Call ``find`` with a directory on which no broker runs."""
    try:
        with LogDirectory.at(log_dir, holds_lock=True) as directory:
            return find(directory)
    except LogDirectoryError as error:
        raise BackupError(str(error)) from error


def _find_mismatch(directory: LogDirectory) -> Finding | None:
    """Return the first difference between an unused backup and its checksum list."""
    mismatch = find_first_mismatch(directory)
    return mismatch and find_backup_change([mismatch])


class _StoppedBrokerSource:
    """The files of a directory on which no broker runs.

    ``locked`` is False if there is no lock file to hold. A broker creates that file when it starts,
    so :meth:`confirm` then checks that it is still absent.
    """

    broker_is_running = False
    min_free_bytes: int | None = None

    def __init__(self, log_dir: str, *, locked: bool) -> None:
        self._absent_lock_path = None if locked else os.path.join(log_dir, layout.LOG_DIR_LOCK)
        opener = partial(_open_below, log_dir)
        # Nothing removes files, so the cut need not keep any open.
        self._cut = Cut(real_file_system(), log_dir, descriptors=0, running=False, opener=opener)
        listing = self._cut.list_entries()
        is_backup = is_unused_backup(log_dir)
        # The copy would lose the mark, and a broker would then serve the zeros.
        self.marked_tails: Mapping[str, int] = (
            {} if is_backup else _examine(log_dir, find_marked_tails)
        )
        self.size = sum(
            self.marked_tails.get(path, status.size)
            for path, status in listing.items()
            if status.type == "file"
        )
        self.non_files: Mapping[str, FileStatus] = {
            path: status for path, status in listing.items() if status.type != "file"
        }
        self.mismatch = _examine(log_dir, _find_mismatch) if is_backup else None
        self._log_dir = log_dir
        self._list_taken = Lock()

    def take(self, copied: Sequence[str]) -> SourceFile | None:
        self.confirm(copied)
        entry = self._cut.take()
        while entry is not None and entry.content == b"":  # a checksum file that cannot be opened
            entry = self._cut.take()
        if entry is None:
            # The lock is never released, so exactly one thread gets the list.
            needs_old_list = self.mismatch is not None and self._list_taken.acquire(blocking=False)
            return self._open_old_list() if needs_old_list else None
        assert isinstance(entry.content, OpenFile)
        status = replace(entry.status, size=self.marked_tails.get(entry.path, entry.status.size))
        return SourceFile(entry.path, status, entry.content, log_bytes=None)

    def _open_old_list(self) -> SourceFile | None:
        """Open the existing checksum list, so that it is copied too.

        A new list would make the changed bytes look valid.
        """
        path = os.path.join(self._log_dir, layout.CHECKSUM_LIST)
        with suppress(OSError):  # then the warning says that the list cannot be read
            if status := real_file_system().status(path):
                return SourceFile(layout.CHECKSUM_LIST, status, OpenFile.at(path), log_bytes=None)
        return None

    def confirm(self, copied: Sequence[str]) -> None:
        if self._absent_lock_path is not None and os.path.lexists(self._absent_lock_path):
            raise CutLostError("a broker has started on the directory")


class RunningBrokerSource:
    """The files of a cut that a broker holds. An update has no ``lock``, but gets a listing."""

    broker_is_running = True
    mismatch: Finding | None = None

    def __init__(self, connection: socket.socket, lock: OpenFile | None) -> None:
        self._connection, self._lock = connection, lock
        self.marked_tails: Mapping[str, int] = {}  # its start has removed them
        self._exchange_lock = Lock()
        self._failure: Exception | None = None
        # The broker begins unasked: with ``CutStarted``, and then the entries that are not files.
        message, self._listing_file = self._exchange(request=None)
        started = _require_type(message, CutStarted)
        if started.version != __version__:
            if self._listing_file is not None:
                self._listing_file.close()
            raise BackupError(_OTHER_VERSION)
        self.size = started.size
        self.min_free_bytes: int | None = started.min_free_bytes
        entries = (self._receive(CutEntry) for _ in range(started.non_file_count))
        self.non_files: Mapping[str, FileStatus] = {
            decode_safe_path(item): item.status for item in entries
        }

    def take(self, copied: Sequence[str], path: str | None = None) -> SourceFile | None:
        request = CutRequest(take=True, copied=list(map(os.fsencode, copied)))
        request.path = None if path is None else os.fsencode(path)
        response, file = self._exchange(request)
        if file is None:
            _require_type(response, CutIntact)
            return None
        entry = _require_type(response, CutEntry)
        return SourceFile(decode_safe_path(entry), entry.status, file, entry.log_bytes)

    def confirm(self, copied: Sequence[str]) -> None:
        request = CutRequest(take=False, copied=list(map(os.fsencode, copied)))
        response, _ = self._exchange(request)
        _require_type(response, CutIntact)

    def _receive[T](self, kind: type[T]) -> T:
        message, _ = self._exchange(request=None)
        return _require_type(message, kind)

    def _exchange(self, request: CutRequest | None) -> tuple[channel.Message, OpenFile | None]:
        """Send ``request``, if any, and receive one message with its file.

        After a failure, every thread gets the same error.
        """
        with self._exchange_lock:
            if self._failure is None:
                try:
                    if request is not None:
                        with suppress(ConnectionError):  # the reason may be waiting to be read
                            channel.send(self._connection, request)
                    response, file = channel.receive(self._connection)
                    if not isinstance(response, CutFailed):
                        return response, file
                    why = os.fsdecode(response.reason)
                    refusal = BackupError(f"the broker cannot provide a backup: {why}")
                    self._failure = CutLostError(why) if response.can_retry else refusal
                except TimeoutError:
                    self._failure = BackupError("the broker does not respond")
                except ConnectionError:
                    self._failure = self._explain_disconnect()
                except OSError as error:
                    failed = f"the connection to the broker failed: {reason(error)}"
                    is_undecodable = error.errno == errno.EPROTO
                    self._failure = BackupError(_OTHER_VERSION if is_undecodable else failed)
            raise self._failure

    def _explain_disconnect(self) -> BackupError:
        """Tell a stopped broker from a running one, by testing whether its lock is free."""
        if self._lock is None:
            return BrokerNotReadyError("the broker has stopped, or is busy with two other backups")
        try:
            fcntl.flock(self._lock.descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            return BackupError(
                "the broker has closed the connection. It is stopping, or its log has an error"
            )
        fcntl.flock(self._lock.descriptor, fcntl.LOCK_UN)
        return BackupError("the broker has stopped")


def _require_type[T](message: object, kind: type[T]) -> T:
    if not isinstance(message, kind):
        raise BackupError("the broker has sent an unexpected response")
    return message


def decode_safe_path(entry: CutEntry) -> str:
    """Return the path of an entry, and check that it is relative and has no ``..``.

    Root must not write outside the backup, whatever the broker's account sends.
    """
    path = os.fsdecode(entry.path)
    if "\0" in path or {"", ".", ".."} & set(path.split("/")):
        raise BackupError("the broker has sent a path outside its log directory")
    return path
