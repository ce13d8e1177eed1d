"""Provide the temporary name under which a build or a migration writes its database.

The file is in the directory of the target, and has the name ``.NAME.building-PID-RANDOM``. Worker
processes write their shards beside it (``….shard-WORKER-NUMBER``). A command that fails removes its
unfinished files. If it is killed, the next one with that target removes them.
"""

import os
import re
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NoReturn

import apsw

from inspect_db.db.database import NO_TEMPORARY_SPACE
from inspect_db.load.options import BuildError

#: A file system counts as full if it has no more than this number of free bytes.
_FULL_DISK_BYTES: Final = 1 << 20


def resolve_target_path(destination: str) -> str:
    """Return the absolute path. Raises :class:`BuildError` if no database can have it."""
    if not os.path.basename(destination):
        raise BuildError(f"the path {destination!r} has no file name; pass that of the database")
    target = os.path.abspath(destination)
    directory = os.path.dirname(target)
    if not os.path.isdir(directory):
        raise BuildError(f"{directory}: no such directory")
    try:
        target.encode()
    except UnicodeEncodeError:
        raise BuildError(f"{target}: SQLite needs a path in UTF-8; pass another path") from None
    return target


@contextmanager
def unfinished_database(target: str) -> Iterator[str]:
    """Yield a free path beside ``target``. Errors in writing are raised as :class:`BuildError`."""
    directory, base = os.path.split(target)
    temp_path = os.path.join(directory, f".{base}.building-{os.getpid()}-{secrets.token_hex(4)}")
    try:
        _remove_abandoned(target)
        yield temp_path
    except apsw.Error as error:
        _raise_write_error(target, error)
    except OSError as error:
        raise BuildError(f"{target}: {error.strerror or error}") from None
    finally:
        remove_unfinished(temp_path)


def _raise_write_error(target: str, error: apsw.Error) -> NoReturn:
    """Raise the :class:`BuildError` that explains an error of SQLite."""
    if isinstance(error, apsw.FullError):
        # The unfinished database still exists. If this database filled the disk, the disk is still
        # full.
        if shutil.disk_usage(os.path.dirname(target)).free > _FULL_DISK_BYTES:
            raise BuildError(NO_TEMPORARY_SPACE) from None
        raise BuildError(f"{target}: no space left for the database") from None
    if isinstance(error, (apsw.CantOpenError, apsw.ReadOnlyError, apsw.PermissionsError)):
        raise BuildError(f"{target}: the database cannot be written there") from None
    raise BuildError(f"{target}: the database cannot be written ({error})") from None


def remove_unfinished(path: str) -> None:
    """Remove an unfinished database, its shards, and an unfinished copy of the old one."""
    directory, base = os.path.split(path)
    with suppress(OSError):
        for name in os.listdir(directory):
            if name.startswith((f"{base}.shard-", f"{base}.old")):
                os.unlink(os.path.join(directory, name))
    for suffix in ("", "-journal", "-wal", "-shm"):
        with suppress(OSError):  # the caller already reports an earlier error
            os.unlink(path + suffix)


def _remove_abandoned(target: str) -> None:
    """Remove the unfinished files of builds whose process no longer exists."""
    directory, base = os.path.split(target)
    pattern = re.compile(
        rf"(\.{re.escape(base)}\.building-([0-9]+)-[0-9a-f]+)"
        r"(?:-journal|\.shard-[0-9-]+|\.old[a-z-]*)?"
    )
    for name in os.listdir(directory):
        match = pattern.fullmatch(name)
        if match is None:
            continue
        try:
            # Group 2 is the process ID. Signal 0 only tests whether the process exists.
            os.kill(int(match[2]), 0)
        except ProcessLookupError:
            remove_unfinished(os.path.join(directory, match[1]))
        except OSError, OverflowError:
            continue
