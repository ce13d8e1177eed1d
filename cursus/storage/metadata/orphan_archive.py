"""Move an *orphan*, a topic directory that the manifest does not declare, out of a log directory.

The ``cursus storage`` command calls :func:`archive_orphan`, and supplies the *inventory*: a listing
of the topics and problems in the log directory.

The move is one call to ``renameat2`` with the no-replace flag, between two open directories. It
therefore never replaces or copies anything, and fails if the archive is on another device. It does
not edit the manifest or delete anything. The archive directory must be outside the log directory,
even after all links are resolved. With ``--copy``, the caller supplies another way to move.

:func:`archive_orphan` takes the inventory twice. If the results differ, another program is writing
to the directory, and the function moves nothing. It also moves nothing if a broker holds
``.cursus.lock``. The function holds this lock during the move, but never creates the lock file.

Source: docs/spec/manifest.md, section 9; docs/spec/segments.md, section 17.
"""

import ctypes
import errno
import fcntl
import os
import platform
import signal
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Final, Protocol

from cursus import layout
from cursus.formats.metadata.manifest import check_topic_name
from cursus.host.user_files import sync_folder

_DIRECTORY_FLAGS: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_RENAME_NOREPLACE: Final = 1  # from linux/fs.h
_RENAME_EXCL: Final = 4  # from sys/stdio.h on macOS
#: Numbers of the system call ``renameat2``, for C libraries without a function for this call.
_SYS_RENAMEAT2: Final = {"x86_64": 316, "aarch64": 276, "riscv64": 276, "s390x": 347, "i686": 353}
_ARCHIVE_MODE: Final = 0o700


class ProblemView(Protocol):
    """A problem that the inventory found: a path below the log directory, and a message."""

    @property
    def path(self) -> str: ...

    @property
    def message(self) -> str: ...


class InventoryView(Protocol):
    """The part of an inventory that is needed to archive a directory.

    Two inventories are compared with ``!=``.

    ``manifest_topics`` are the declared topics, and ``topic_names`` the directories with topic
    logs. ``in_use`` says whether a broker holds the directory, or is ``None`` if that is unknown.
    """

    @property
    def manifest_topics(self) -> Sequence[str]: ...

    @property
    def topic_names(self) -> Sequence[str]: ...

    @property
    def problems(self) -> Sequence[ProblemView]: ...

    @property
    def in_use(self) -> bool | None: ...


class ArchiveError(Exception):
    """The directory could not be archived, or could not be synced after the move.

    For the values of ``code``, see docs/spec/manifest.md, section 9.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


@dataclass(slots=True)
class ArchiveResult:
    """The current result, which is valid even if an error is raised.

    ``changed`` and ``committed`` are both true once the directory has been moved, even if the move
    could not be synced. ``problems`` lists the problems found in the topic.
    """

    changed: bool = False
    committed: bool = False
    source: str = ""
    destination: str = ""
    problems: Sequence[ProblemView] = ()


def archive_orphan(
    log_dir: str,
    archive_dir: str,
    topic: str,
    *,
    dry_run: bool,
    take_inventory: Callable[[str], InventoryView],
    result: ArchiveResult,
    take_inventory_under_lock: Callable[[str], InventoryView] | None = None,
    copy: Callable[[str, str, bool], None] | None = None,
) -> None:
    """Move ``log_dir/topic`` to ``archive_dir/topic``, and update ``result`` after each step.

    ``take_inventory_under_lock`` takes the second inventory, and must not mistake our own lock for
    a broker. ``copy`` replaces the rename. It gets the source, the destination and ``dry_run``, and
    decides whether an existing destination is its own.

    Raises :class:`ArchiveError`, ``FormatError`` for the topic name, and the errors of
    ``take_inventory``.
    """
    check_topic_name(topic)
    if not archive_dir.strip():
        raise ArchiveError("archive_dir_blank", "the archive directory is not given")
    inventory = take_inventory(log_dir)
    _check_orphan(inventory, topic)
    log_dir, archive_dir = _absolute(log_dir), _absolute(archive_dir)
    with ExitStack() as stack:
        if not dry_run:
            stack.enter_context(broker_lock(log_dir))
        elif inventory.in_use:
            raise ArchiveError("log_dir_in_use", f"a broker is using {log_dir}")
        _check_archive_dir(archive_dir, must_exist=False)
        if _is_below(archive_dir, log_dir):
            raise ArchiveError(
                "archive_dir_inside_log_dir",
                f"the archive {archive_dir} lies in the log directory {log_dir}; "
                "choose a directory outside it",
            )
        _check_resolved_path(archive_dir, log_dir)
        result.source = os.path.join(log_dir, topic)
        result.destination = os.path.join(archive_dir, topic)
        result.problems = [
            item
            for item in inventory.problems
            if item.path == topic or item.path.startswith(f"{topic}/")
        ]
        if copy is not None and dry_run:
            copy(result.source, result.destination, dry_run)
        elif copy is None and _exists(result.destination):
            raise ArchiveError("archive_destination_exists", f"{result.destination} exists")
        if dry_run:
            return
        _make_directories(archive_dir)
        _check_archive_dir(archive_dir, must_exist=True)
        _check_resolved_path(archive_dir, log_dir)
        source_fd = _open_directory(stack, log_dir, "archive_rename_failed")
        target_fd = _open_directory(stack, archive_dir, "archive_dir_not_real_directory")
        _check_not_inside(target_fd, source_fd, archive_dir, log_dir)
        if (take_inventory_under_lock or take_inventory)(log_dir) != inventory:
            raise ArchiveError(
                "storage_changed_during_validation",
                f"{log_dir} changed while it was being examined; stop every writer first",
            )
        # The orphan leaves the log directory durably, so the path to the archive must be durable.
        _sync_parents(archive_dir)
        if copy is not None:
            copy(result.source, result.destination, dry_run)
            result.changed = result.committed = True
            return
        with _defer_signals():
            _move(source_fd, target_fd, topic, result)
            _sync(source_fd, log_dir)
            _sync(target_fd, archive_dir)


def _check_orphan(inventory: InventoryView, topic: str) -> None:
    if topic in inventory.manifest_topics:
        raise ArchiveError(
            "topic_declared_in_manifest", f"topic {topic} is declared in the manifest"
        )
    if topic not in inventory.topic_names:
        raise ArchiveError(
            "topic_not_orphan_candidate", f"{topic} is not a directory that holds topic logs"
        )


def _absolute(path: str) -> str:
    try:
        return layout.to_absolute_path(path)
    except OSError as error:
        raise ArchiveError(
            "archive_dir_unresolvable", f"{path}: {error.strerror or error}"
        ) from None


# -- checks of the archive directory -------------------------------------------------


def _check_archive_dir(archive_dir: str, *, must_exist: bool) -> None:
    try:
        status = os.lstat(archive_dir)
    except FileNotFoundError:
        if not must_exist:
            return
        raise ArchiveError(
            "archive_dir_not_real_directory", f"{archive_dir} does not exist"
        ) from None
    except (OSError, ValueError) as error:
        raise ArchiveError("archive_dir_unresolvable", f"{archive_dir}: {_reason(error)}") from None
    if not stat.S_ISDIR(status.st_mode):
        what = "a symbolic link" if stat.S_ISLNK(status.st_mode) else "not a directory"
        raise ArchiveError("archive_dir_not_real_directory", f"{archive_dir} is {what}")


def _is_below(path: str, directory: str) -> bool:
    return path == directory or path.startswith(directory.rstrip("/") + "/")


def _check_resolved_path(archive_dir: str, log_dir: str) -> None:
    if _is_below(_resolve_links(archive_dir), _resolve_links(log_dir)):
        raise ArchiveError(
            "archive_dir_resolves_inside_log_dir", f"{archive_dir} leads into {log_dir}"
        )


def _resolve_links(path: str) -> str:
    """Resolve all links in the existing part of a path, and append the missing part."""
    missing: list[str] = []
    ancestor = path
    try:
        while not _lexists(ancestor):
            ancestor, name = os.path.split(ancestor)
            missing.append(name)
        return os.path.join(os.path.realpath(ancestor, strict=True), *reversed(missing))
    except (OSError, ValueError) as error:
        raise ArchiveError("archive_dir_unresolvable", f"{path}: {_reason(error)}") from None


def _lexists(path: str) -> bool:
    try:
        os.lstat(path)
    except FileNotFoundError:
        return False
    return True


def _exists(destination: str) -> bool:
    try:
        return _lexists(destination)
    except OSError as error:
        raise ArchiveError("archive_dir_unresolvable", f"{destination}: {_reason(error)}") from None


def _check_not_inside(target_fd: int, source_fd: int, archive_dir: str, log_dir: str) -> None:
    """Check that the log directory is not a parent of the open archive directory."""
    log_dir_identity = _identity(os.fstat(source_fd))
    with ExitStack() as stack:
        fd = target_fd
        current = _identity(os.fstat(fd))
        while True:
            if current == log_dir_identity:
                raise ArchiveError(
                    "archive_dir_resolves_inside_log_dir", f"{archive_dir} leads into {log_dir}"
                )
            try:
                fd = os.open("..", _DIRECTORY_FLAGS, dir_fd=fd)
            except OSError:
                return  # the parent cannot be opened, but its path was already checked
            stack.callback(os.close, fd)
            parent = _identity(os.fstat(fd))
            if parent == current:
                return
            current = parent


def _identity(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino


@contextmanager
def broker_lock(log_dir: str, *, shared: bool = False) -> Iterator[None]:
    """Hold the directory's lock if the lock file exists. Never create the lock file."""
    path = os.path.join(log_dir, layout.LOG_DIR_LOCK)
    # NFS gives an exclusive lock only to a file that is open for writing. Nothing is written.
    writable = not shared and os.access(path, os.W_OK, effective_ids=True)
    access = os.O_RDWR if writable else os.O_RDONLY
    flags = access | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
    try:
        if not stat.S_ISREG(os.lstat(path).st_mode):
            raise OSError(errno.EINVAL, "not a regular file")
        fd = os.open(path, flags)
    except FileNotFoundError:
        yield
        return
    except OSError as error:
        raise ArchiveError(
            "log_dir_in_use", f"{path}: the lock cannot be tested: {_reason(error)}"
        ) from None
    try:
        try:
            fcntl.flock(fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except OSError as error:
            busy = error.errno in {errno.EWOULDBLOCK, errno.EACCES}
            reason = "a broker holds it" if busy else _reason(error)
            raise ArchiveError("log_dir_in_use", f"{path}: {reason}") from None
        yield
    finally:
        os.close(fd)


# -- the move ------------------------------------------------------------------------


@contextmanager
def _defer_signals() -> Iterator[None]:
    """Delay SIGINT and SIGTERM until ``result`` is correct."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _make_directories(path: str) -> None:
    """Create ``path`` and its parents, each with mode 0700."""
    missing: list[str] = []
    while path and not os.path.isdir(path):
        missing.append(path)
        parent = os.path.dirname(path)
        if parent == path:
            break
        path = parent
    for directory in reversed(missing):
        try:
            os.mkdir(directory, _ARCHIVE_MODE)
        except FileExistsError:
            continue  # another program created the directory; its type is checked later
        except OSError as error:
            raise ArchiveError(
                "archive_dir_create_failed", f"{directory}: {_reason(error)}"
            ) from None


def _sync_parents(path: str) -> None:
    """Sync the parent directories of ``path``, up to the first that this account cannot write.

    An interrupted run may have created any of the writable ones.
    """
    while (parent := os.path.dirname(path)) != path:  # the root is its own parent
        path = parent
        if not os.access(path, os.R_OK | os.W_OK):
            break
        try:
            sync_folder(path)
        except OSError as error:
            raise ArchiveError("archive_dir_create_failed", f"{path}: {_reason(error)}") from None


def _open_directory(stack: ExitStack, path: str, code: str) -> int:
    try:
        fd = os.open(path, _DIRECTORY_FLAGS)
    except OSError as error:
        raise ArchiveError(code, f"{path}: {_reason(error)}") from None
    stack.callback(os.close, fd)
    return fd


def _move(source_fd: int, target_fd: int, topic: str, result: ArchiveResult) -> None:
    what = f"{result.source} -> {result.destination}"
    try:
        rename_exclusively(source_fd, topic, target_fd, topic)
    except NotImplementedError as error:
        raise ArchiveError("exclusive_rename_unsupported", f"{what}: {error}") from None
    except OSError as error:
        if error.errno in {errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP}:
            raise ArchiveError(
                "exclusive_rename_unsupported",
                f"{what}: this file system has no rename that refuses to replace",
            ) from None
        raise ArchiveError("archive_rename_failed", f"{what}: {_reason(error)}") from None
    result.changed = result.committed = True


def rename_exclusively(source_fd: int, source: str, target_fd: int, target: str) -> None:
    """Rename between two open directories. This never replaces an existing target.

    Raises ``OSError`` (``EEXIST``, ``EXDEV``, …), and ``NotImplementedError`` if the platform has
    no such call.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    arguments = (source_fd, os.fsencode(source), target_fd, os.fsencode(target))
    if sys.platform == "darwin":
        call = getattr(libc, "renameatx_np", None)
        if call is None:
            raise NotImplementedError("the platform has no exclusive rename")
        failed = call(*arguments, ctypes.c_uint(_RENAME_EXCL))
    elif sys.platform == "linux":
        call = getattr(libc, "renameat2", None)
        flags = ctypes.c_uint(_RENAME_NOREPLACE)
        if call is not None:
            failed = call(*arguments, flags)
        elif (number := _SYS_RENAMEAT2.get(platform.machine())) is not None:
            failed = libc.syscall(ctypes.c_long(number), *arguments, flags)
        else:
            raise NotImplementedError("the platform has no exclusive rename")
    else:
        raise NotImplementedError("the platform has no exclusive rename")
    if failed:
        number = ctypes.get_errno()
        flag_unsupported = number in {errno.EINVAL, errno.EOPNOTSUPP}
        has_fallback = flag_unsupported and stat.S_ISDIR(os.lstat(source, dir_fd=source_fd).st_mode)
        if not has_fallback:
            raise OSError(number, os.strerror(number))
        _rename_onto_own_directory(source_fd, source, target_fd, target)


def _rename_onto_own_directory(source_fd: int, source: str, target_fd: int, target: str) -> None:
    """Rename a directory without replacing another one on NFS, which has no exclusive rename.

    ``mkdir`` is exclusive, and a rename replaces a directory only while it is empty.
    """
    os.mkdir(target, 0o700, dir_fd=target_fd)
    try:
        os.rename(source, target, src_dir_fd=source_fd, dst_dir_fd=target_fd)
    except OSError:
        with suppress(OSError):
            os.rmdir(target, dir_fd=target_fd)
        raise


def _sync(fd: int, path: str) -> None:
    try:
        sync_folder(fd)
    except OSError as error:
        raise ArchiveError(
            "archive_sync_failed",
            f"the directory was moved, but {path} could not be synced: {_reason(error)}",
        ) from None


def _reason(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error)
