"""Recognise databases and open them for reading. Every reader of a database starts here.

A database is an ordinary SQLite file with our application ID and a schema version. A database of
an earlier release may be all that is left of a log directory, so it is never changed. It is read
through temporary views, or a temporary copy, with the current schema (:mod:`inspect_db.compat`).
"""

import logging
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Final
from urllib.parse import quote

import apsw

from cursus import layout
from cursus.console import shell
from cursus.console.display import safe_text
from cursus.evidence.fs.files import read_head
from inspect_db.compat import copies
from inspect_db.compat.convert import convert
from inspect_db.compat.in_place import add_missing_columns, can_read_in_place
from inspect_db.failure import Failure
from inspect_db.schema import empty_database
from inspect_db.sources import find_enclosing_archive
from inspect_db.values import from_name

#: ``pragma application_id`` of every database ("CURS").
APPLICATION_ID: Final = 0x43555253
#: ``pragma user_version``: the version of the whole schema.
SCHEMA_VERSION: Final = 14
#: The schema versions of all releases.
READABLE_VERSIONS: Final = (2, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, SCHEMA_VERSION)
NO_TEMPORARY_SPACE: Final = (
    "no space left for temporary files; set TMPDIR to a directory with more space"
)
_SCHEMA_2_NOTE: Final = (
    "note: %s has schema 2. The release that built it made fewer checks, so its verdict may miss "
    "problems. A current verdict and record metadata need a new build."
)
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


class _Reader(apsw.Connection):
    """A read-only connection that keeps the copy of an older database until it is closed."""

    def __init__(self, path: str, in_place: bool) -> None:
        readable = readable_path(path, self, in_place=in_place)
        super().__init__(read_only_uri(readable), flags=_READ_ONLY)
        is_current = readable == path and self.pragma("user_version") == SCHEMA_VERSION
        self.older_file = None if is_current else os.path.realpath(path)
        add_missing_columns(self)
        self.execute("pragma query_only = 1")

    def close(self, force: bool = False) -> None:
        try:
            super().close(force)
        finally:
            copies.release(self)


def open_database(path: str, *, in_place: bool = True) -> apsw.Connection:
    """Open a database of any release read-only. Raises :class:`DatabaseFileError`."""
    try:
        try:
            return _Reader(path, in_place)
        except apsw.CantOpenError:  # the parent of a forked process has just removed their copy
            return _Reader(path, in_place)
    except apsw.Error as error:
        raise DatabaseFileError(f"{path} cannot be read ({error})") from None


def readable_path(path: str, holder: object, *, in_place: bool = True) -> str:
    """The file that has the content of a database in the current schema.

    This is ``path`` itself, or a temporary copy. The copy exists until ``holder`` is collected or
    passed to :func:`copies.release`. Raises :class:`DatabaseFileError`.

    The caller must pass each of its connections to :func:`add_missing_columns`. ``in_place`` is
    false if they have other databases too, which makes a copy of schema 10 necessary.
    """
    version = _require_readable_version(path)
    if version == SCHEMA_VERSION or can_read_in_place(version, alone=in_place):
        return path
    try:
        return copies.get_or_create_copy(path, _write_converted, holder)
    except apsw.FullError:
        reason = NO_TEMPORARY_SPACE
    except (apsw.IOError, OSError) as error:  # such as a quota, or a read-only file system
        reason = f"{error}; TMPDIR must be a directory with space for twice the database"
    # Values of the wrong kind occur if another program has changed the database.
    except (apsw.Error, ValueError, TypeError, AttributeError, OverflowError) as error:
        reason = str(error)
    raise DatabaseFileError(
        f"{path} has schema version {version}, and converting a temporary copy of it failed "
        f"({reason}); the file is unchanged"
    )


def _write_converted(path: str, target: str) -> None:
    with closing(_connect(path)) as original, closing(apsw.Connection(target)) as copy:
        copy.pragma("journal_mode", "off")
        copy.pragma("synchronous", "off")
        with copy.backup("main", original, "main") as backup:
            backup.step()
        copy.pragma("journal_mode", "off")  # the original may have brought a write-ahead log
        # The handler lets Python react to Ctrl-C during a long statement.
        copy.set_progress_handler(lambda: False, 100_000)
        with empty_database() as current:
            convert(copy, current)
        copy.pragma("user_version", SCHEMA_VERSION)
        if original.pragma("user_version") == 2:
            logging.getLogger("inspect_db.database").warning(
                _SCHEMA_2_NOTE, safe_text(os.path.basename(path))
            )


@contextmanager
def connect_as_stored(connection: apsw.Connection) -> Iterator[apsw.Connection]:
    """Yield a connection to the database as it is on disk, in its own schema."""
    original = connection.older_file if isinstance(connection, _Reader) else None
    if original is None:
        yield connection
    else:
        with closing(_connect(original)) as stored:
            yield stored


def _require_readable_version(path: str) -> int:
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
        with closing(_connect(path)) as connection:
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


def _connect(path: str) -> apsw.Connection:
    connection = apsw.Connection(read_only_uri(path), flags=_READ_ONLY)
    connection.execute("pragma query_only = 1")
    return connection


def read_source_path(path: str) -> str | None:
    """The log directory from which a database of any version was built, or ``None`` if unknown."""
    if not is_database_file(path):
        return None
    try:
        with closing(_connect(path)) as connection:
            row = connection.execute("select log_dir from build").fetchone()
    except apsw.Error:
        return None
    name = row[0] if row else None
    return from_name(name) if isinstance(name, str | bytes) else None


@contextmanager
def read_connection(path: str, *, in_place: bool = True) -> Iterator[apsw.Connection]:
    """Open a database for reading. SQLite errors are raised as :class:`Failure`."""
    with closing(open_database(path, in_place=in_place)) as connection:
        try:
            yield connection
        except apsw.Error as error:
            raise Failure(f"{path}: {error}") from None
