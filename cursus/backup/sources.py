"""Where a backup gets its cut: from the running broker, or from the directory under its lock."""

from __future__ import annotations

import errno
import fcntl
import os
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from threading import Lock
from typing import Final, TypeVar

from cursus import layout
from cursus.backup import channel
from cursus.backup.channel import Ask, Begun, Intact, Listed, OpenFile, Refused
from cursus.backup.copy_files import BackupError, Source, Taken
from cursus.evidence.checksums import changed_backup, first_mismatch
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.findings import Finding
from cursus.host import access
from cursus.host.attributes import Attributes, Direct
from cursus.storage.disk.cut import Cut, CutLostError
from cursus.storage.disk.durable import FILE_MODE, FileStatus, real_file_system
from cursus.storage.errors import reason

T = TypeVar("T")

_NO_CUT: Final = (
    "a process holds {0} but gives no cut, so a copy could be inconsistent. If the broker is "
    "starting, try again when it is ready. If it runs in a container, run this command there. "
    "If it is older than 0.3.0 or refuses to start, stop it first"
)


@contextmanager
def source_of(log_dir: str) -> Iterator[Source]:
    """Yield a cut of ``log_dir``. Raises :class:`BackupError`, ``CutLostError`` and ``OSError``.

    If no broker is running, none can start until the block ends. If the directory cannot be locked,
    the start of a broker loses the cut.
    """
    with ExitStack() as stack:
        lock = _lock_file(log_dir)
        if lock is None:
            yield _Stopped(log_dir, locked=False)
            return
        stack.enter_context(lock)
        try:
            # A shared lock needs no write permission, and permits other backups.
            fcntl.flock(lock.descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            source: Source = _Running(stack.enter_context(_connect(log_dir, lock)), lock)
        else:
            source = _Stopped(log_dir, locked=True)
        yield source


def _lock_file(log_dir: str) -> OpenFile | None:
    """Open or create the lock file. Return ``None`` if it is missing and stays so."""
    path = os.path.join(log_dir, layout.LOG_DIR_LOCK)
    with suppress(FileNotFoundError):
        return OpenFile.at(path)
    if is_unused_backup(log_dir):
        return None  # a lock file would say that a broker has outdated the list
    try:
        lock = OpenFile(os.open(path, os.O_RDONLY | os.O_CREAT | os.O_EXCL, FILE_MODE))
    except FileExistsError:
        return OpenFile.at(path)
    except OSError as error:
        if error.errno in {errno.EROFS, errno.EACCES, errno.EPERM, errno.ENOSPC, errno.EDQUOT}:
            return None
        raise
    with suppress(OSError):  # the broker could not open a lock file of root
        Attributes[int](Direct(), access.owner_of(log_dir)).give(lock.descriptor)
    return lock


def is_unused_backup(log_dir: str) -> bool:
    """Does the directory have a checksum list, but not the lock file that a broker creates?"""
    listed, used = (os.path.join(log_dir, it) for it in (layout.CHECKSUM_LIST, layout.LOG_DIR_LOCK))
    return os.path.lexists(listed) and not os.path.lexists(used)


def _connect(log_dir: str, lock: OpenFile) -> socket.socket:
    if not channel.AVAILABLE:
        raise BackupError(
            f"a process holds {log_dir}, and a backup of a running broker needs Linux. "
            "Stop the broker first"
        )
    status = os.fstat(lock.descriptor)
    with ExitStack() as stack, suppress(OSError):
        connection = stack.enter_context(channel.new_socket())
        connection.settimeout(channel.PATIENCE_SECONDS)
        connection.connect(channel.address(status))
        # Any account can bind the address.
        if not access.may_be_broker(peer := channel.peer_account(connection), log_dir):
            raise BackupError(
                f"a process of the account {peer} answers for {log_dir}, but that account does not "
                "own the files. If it is the broker's account, run the command as that account"
            )
        stack.pop_all()
        return connection
    raise BackupError(_NO_CUT.format(log_dir))


def _open_below(log_dir: str, path: str) -> OpenFile:
    """Follow no link below ``log_dir``. Root must not copy other files for the broker's account."""
    *folders, name = os.path.relpath(path, log_dir).split("/")
    with ExitStack() as stack:
        above = None
        try:
            for folder in (log_dir, *folders):
                above = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=above)
                stack.callback(os.close, above)
            return OpenFile.at(name, above)
        except OSError as error:
            error.filename = path
            raise


def _mismatch(log_dir: str) -> Finding | None:
    try:
        with LogDirectory.at(log_dir, held=True) as evidence:
            found = first_mismatch(evidence)
    except LogDirectoryError as error:
        raise BackupError(str(error)) from error
    return found and changed_backup([found])


class _Stopped:
    """The files of a directory on which no broker runs."""

    running = False
    reserve: int | None = None

    def __init__(self, log_dir: str, *, locked: bool) -> None:
        self._absent_lock = None if locked else os.path.join(log_dir, layout.LOG_DIR_LOCK)
        opener = partial(_open_below, log_dir)
        self._cut = Cut(real_file_system(), log_dir, 0, running=False, opener=opener)
        listing = self._cut.listing()
        self.size = sum(status.size for status in listing.values() if status.type == "file")
        self.others: Mapping[str, FileStatus] = {
            path: status for path, status in listing.items() if status.type != "file"
        }
        self.mismatch = _mismatch(log_dir) if is_unused_backup(log_dir) else None
        self._log_dir, self._list_taken = log_dir, Lock()

    def take(self, copied: Sequence[str]) -> Taken | None:
        self.confirm(copied)
        found = self._cut.take()
        if found is None:
            wanted = self.mismatch is not None and self._list_taken.acquire(blocking=False)
            return self._old_list() if wanted else None
        assert isinstance(found.content, OpenFile)
        return Taken(found.path, found.status, found.content, None)

    def _old_list(self) -> Taken | None:
        """A new list would vouch for the changed bytes, so the copy gets the old one."""
        path = os.path.join(self._log_dir, layout.CHECKSUM_LIST)
        with suppress(OSError):  # then the warning says that the list cannot be read
            if status := real_file_system().status(path):
                return Taken(layout.CHECKSUM_LIST, status, OpenFile.at(path), None)
        return None

    def confirm(self, copied: Sequence[str]) -> None:
        if self._absent_lock is not None and os.path.lexists(self._absent_lock):
            raise CutLostError("a broker has started on the directory")


class _Running:
    """The files of a cut that a broker holds."""

    running = True
    mismatch: Finding | None = None

    def __init__(self, connection: socket.socket, lock: OpenFile) -> None:
        self._connection, self._lock = connection, lock
        self._turn = Lock()
        self._failure: Exception | None = None
        begun = _expected(self._exchange(None)[0], Begun)
        self.size, self.reserve = begun.size, begun.reserve
        listed = (_expected(self._exchange(None)[0], Listed) for _ in range(begun.others))
        self.others: Mapping[str, FileStatus] = {_path(item): item.status for item in listed}

    def take(self, copied: Sequence[str]) -> Taken | None:
        answer, file = self._exchange(Ask(True, list(map(os.fsencode, copied))))
        if file is None:
            _expected(answer, Intact)
            return None
        listed = _expected(answer, Listed)
        return Taken(_path(listed), listed.status, file, listed.log_bytes)

    def confirm(self, copied: Sequence[str]) -> None:
        _expected(self._exchange(Ask(False, list(map(os.fsencode, copied))))[0], Intact)

    def _exchange(self, ask: Ask | None) -> tuple[channel.Message, OpenFile | None]:
        """Ask and wait for the answer. After a failure, every thread gets the same error."""
        with self._turn:
            if self._failure is None:
                try:
                    if ask is not None:
                        with suppress(ConnectionError):  # the reason may be waiting to be read
                            channel.send(self._connection, ask)
                    answer, file = channel.receive(self._connection)
                    if not isinstance(answer, Refused):
                        return answer, file
                    why = os.fsdecode(answer.why)
                    refusal = BackupError(f"the broker gives no cut: {why}")
                    self._failure = CutLostError(why) if answer.again else refusal
                except TimeoutError:
                    self._failure = BackupError("the broker does not answer")
                except ConnectionError:
                    self._failure = BackupError(self._why_closed())
                except OSError as error:
                    self._failure = BackupError(f"the channel to the broker: {reason(error)}")
            raise self._failure

    def _why_closed(self) -> str:
        try:
            fcntl.flock(self._lock.descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            return "the broker has closed the channel. It is stopping, or its log has an error"
        fcntl.flock(self._lock.descriptor, fcntl.LOCK_UN)
        return "the broker has stopped"


def _expected(message: object, kind: type[T]) -> T:
    if not isinstance(message, kind):
        raise BackupError("the broker has sent an unexpected answer")
    return message


def _path(listed: Listed) -> str:
    """Root must not write outside the copy, whatever the broker's account sends."""
    path = os.fsdecode(listed.path)
    if "\0" in path or {"", ".", ".."} & set(path.split("/")):
        raise BackupError("the broker has named a path outside its log directory")
    return path
