"""Recognise databases and open them for reading. Every reader of a database starts here.

A database is an ordinary SQLite file with our application ID and a schema version. A database of
an earlier release may be all that is left of a log directory, so it is never changed. It is read
through a temporary copy that has the current schema (:mod:`inspect_db.migrations`).
"""

import os
import tempfile
import threading
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Final
from urllib.parse import quote
lazy import logging

import apsw

from cursus import layout
from cursus.console import shell
from cursus.console.display import safe_text
from cursus.evidence.fs.files import read_head
from cursus.host.system import UNIX
from inspect_db.failure import Failure
from inspect_db.migrations import READABLE_VERSIONS, SCHEMA_VERSION
from inspect_db.values import from_name
lazy from inspect_db.migrations.chain import write_migrated
lazy from inspect_db.sources import find_enclosing_archive
lazy from inspect_db.sources.extract import private_folder

#: ``pragma application_id`` of every database ("CURS").
APPLICATION_ID: Final = 0x43555253
NO_TEMPORARY_SPACE: Final = (
    "no space left for temporary files; set TMPDIR to a directory with more space"
)
#: From this size on, the copy of an older database takes long enough to suggest ``migrate``.
LARGE_BYTES: Final = 32 << 20
_MAGIC: Final = b"SQLite format 3\0"
_READ_ONLY: Final = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI


class DatabaseFileError(Failure):
    """This release cannot read the file as a database. The message says what to do."""


def database_version(path: str) -> int | None:
    """The schema version of the database at ``path``, or ``None`` if it is not a database.

    This function never raises an exception and never blocks on a pipe.
    """
    try:
        # The path may point to a broker's file, so do not change the access time of the file.
        head = read_head(path, 100)
    except OSError, ValueError:
        return None
    if len(head) < 100 or head[:16] != _MAGIC:
        return None
    # SQLite's header has ``application_id`` at byte 68 and ``user_version`` at byte 60.
    if int.from_bytes(head[68:72], "big") != APPLICATION_ID:
        return None
    return int.from_bytes(head[60:64], "big")


def is_database_file(path: str) -> bool:
    """Does ``path`` look like a database of any version? Never raises."""
    return database_version(path) is not None


class ReadableFile:
    """The file that has the content of a database in the current schema.

    For an older database, that is a copy in a private temporary directory. The copy lasts until
    :meth:`remove_copy`, until this object is collected, or until the program ends.
    """

    def __init__(self, path: str) -> None:
        self._name = path
        self._lock = threading.Lock()
        self._copy_path = ""
        #: Identifies the content that was copied, which a user may replace.
        self._stamp: tuple[int, ...] | None = None
        self._cleanup = ExitStack()
        weakref.finalize(self, self._cleanup.close)

    @property
    def is_copy(self) -> bool:
        """Has :meth:`get_path` made a copy that still exists?"""
        return self._stamp is not None

    def get_path(self) -> str:
        """Return the path, and first make a copy if needed. Raises :class:`DatabaseFileError`."""
        with self._lock:
            if require_readable_version(self._name) == SCHEMA_VERSION:
                self.remove_copy()
                return self._name
            status = os.stat(self._name)
            # On Windows, ``st_ctime_ns`` is the time of creation.
            stamp = (status.st_ino, status.st_size, status.st_ctime_ns, status.st_mtime_ns)
            # A forked child shares the copy of its parent, until the parent removes it.
            if stamp != self._stamp or not os.path.exists(self._copy_path):
                self.remove_copy()
                self._copy_path = self._cleanup.enter_context(_make_temporary_copy(self._name))
                self._stamp = stamp
            return self._copy_path

    def remove_copy(self) -> None:
        """Remove the copy, if there is one."""
        self._stamp = None
        self._cleanup.close()


@contextmanager
def _make_temporary_copy(path: str) -> Iterator[str]:
    """Yield the path of a migrated copy. Raises :class:`DatabaseFileError`."""
    logger = logging.getLogger(__name__)
    if UNIX and os.path.getsize(path) >= LARGE_BYTES:  # the command needs Unix
        new_path = "-migrated".join(os.path.splitext(path))
        logger.warning(
            "note: an earlier release built %s, so it is copied and migrated whenever it is "
            "opened. To do that only once: inspect-db migrate %s -o %s",
            *map(safe_text, (path, shell.quote(path), shell.quote(new_path))),
        )
    with ExitStack() as stack:
        try:
            # Only the first kind is also removed after a kill, but it needs Unix.
            folder = private_folder() if UNIX else tempfile.TemporaryDirectory()
            copy_path = os.path.join(stack.enter_context(folder), "migrated.db")
            warnings = write_migrated_copy(path, copy_path)
        except apsw.FullError:
            raise _explain_failed_migration(path, NO_TEMPORARY_SPACE) from None
        except (apsw.IOError, OSError) as error:  # such as a quota, or a read-only file system
            reason = f"{error}; TMPDIR must be a directory with space for twice the database"
            raise _explain_failed_migration(path, reason) from None
        for warning in warnings:
            logger.warning("warning: %s: %s", safe_text(path), safe_text(warning))
        yield copy_path


def write_migrated_copy(path: str, copy_path: str) -> list[str]:
    """Write an older database to a new, private file in the current schema. Return warnings.

    Raises :class:`DatabaseFileError` for a problem of the database. If the file cannot be written,
    it raises ``OSError``, ``apsw.FullError`` or ``apsw.IOError``.
    """
    os.close(os.open(copy_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    try:
        with closing(connect_as_stored(path)) as original:
            return write_migrated(original, copy_path)
    except apsw.FullError, apsw.IOError:
        raise
    # Values of the wrong kind occur if another program has changed the database.
    except (apsw.Error, ValueError, TypeError, AttributeError, OverflowError) as error:
        raise _explain_failed_migration(path, str(error)) from None


def _explain_failed_migration(path: str, reason: str) -> DatabaseFileError:
    return DatabaseFileError(
        f"an earlier release built {path}, and migrating a copy of it failed ({reason}); "
        "the file is unchanged"
    )


class _Reader(apsw.Connection):
    """A read-only connection that removes the copies of the older databases that it reads."""

    def __init__(self, path: str) -> None:
        file = ReadableFile(path)
        super().__init__(read_only_uri(file.get_path()), flags=_READ_ONLY)
        self._files: list[ReadableFile] = []
        self.take_over(file)
        self.execute("pragma query_only = 1")

    def take_over(self, file: ReadableFile) -> None:
        """Remove the copy of an opened file as early as possible, so that no kill can leave it."""
        if UNIX:
            file.remove_copy()
        else:  # Windows cannot remove an open file
            self._files.append(file)

    def close(self, force: bool = False) -> None:
        try:
            super().close(force)
        finally:
            for file in self._files:
                file.remove_copy()


def open_database(path: str) -> apsw.Connection:
    """Open a database of any release read-only. Raises :class:`DatabaseFileError`."""
    try:
        return _Reader(path)
    except apsw.Error as error:
        raise DatabaseFileError(f"{path} cannot be read ({error})") from None


def attach_database(connection: apsw.Connection, schema: str, path: str) -> None:
    """Attach a database of any release to a result of :func:`open_database`, or replace one.

    Raises :class:`DatabaseFileError` and ``apsw.Error``.
    """
    assert isinstance(connection, _Reader)
    file = ReadableFile(path)
    uri = read_only_uri(file.get_path())
    if schema in connection.db_names():
        connection.execute(f'detach "{schema}"')
    connection.execute(f'attach ? as "{schema}"', (uri,))
    connection.take_over(file)


def require_readable_version(path: str) -> int:
    """Return the schema version. Raises :class:`DatabaseFileError` if it is not readable."""
    if not os.path.exists(path):
        raise DatabaseFileError(f"{path}: no such file")
    if os.path.isdir(path):
        raise DatabaseFileError(
            f"{path} is a directory; "
            "`inspect-db build` or inspect_db.build() makes a database of it"
        )
    if not is_database_file(path):
        hint = "; that command makes one of an archive" if find_enclosing_archive(path) else ""
        raise DatabaseFileError(f"{path} is not a database made by `inspect-db build`{hint}")
    try:
        with closing(connect_as_stored(path)) as connection:
            version = int(connection.pragma("user_version"))
    except apsw.BusyError:
        raise DatabaseFileError(
            f"{path} is locked; close the program that writes to it, or, if it is on a share or "
            "you read it from outside WSL, copy it to a local disk"
        ) from None
    except apsw.Error as error:
        raise DatabaseFileError(
            f"{path} cannot be read ({error}); build it again: "
            f"inspect-db build LOG_DIR -o {shell.quote(path)}"
        ) from None
    if version not in READABLE_VERSIONS:
        log_dir = read_source_path(path) or "LOG_DIR"
        older = ", ".join(map(str, READABLE_VERSIONS[:-1]))
        raise DatabaseFileError(
            f"{path} has schema version {version}, this release reads {SCHEMA_VERSION} "
            f"(and the older {older}); use the release that made it, or "
            f"build it again: inspect-db build {shell.quote(log_dir)} "
            f"-o {shell.quote(path)}"
        )
    return version


def read_only_uri(path: str) -> str:
    """The URI with which SQLite opens a file read-only. The path can contain any bytes."""
    # SQLite would take what follows two slashes for a host. Backslashes of Windows are quoted.
    return f"file:{quote(os.fsencode(layout.to_absolute_path(path)))}?mode=ro"


def connect_as_stored(path: str) -> apsw.Connection:
    """Open a database read-only, in the schema that it has on disk. Raises ``apsw.Error``."""
    connection = apsw.Connection(read_only_uri(path), flags=_READ_ONLY)
    connection.execute("pragma query_only = 1")
    return connection


def read_source_path(path: str) -> str | None:
    """The log directory from which a database of any version was built, or ``None`` if unknown."""
    if not is_database_file(path):
        return None
    try:
        with closing(connect_as_stored(path)) as connection:
            row = connection.execute("select log_dir from build").fetchone()
    except apsw.Error:
        return None
    name = row[0] if row else None
    return from_name(name) if isinstance(name, str | bytes) else None


@contextmanager
def read_connection(path: str) -> Iterator[apsw.Connection]:
    """Open a database for reading. SQLite errors are raised as :class:`Failure`."""
    with closing(open_database(path)) as connection:
        try:
            yield connection
        except apsw.Error as error:
            raise Failure(f"{path}: {error}") from None
