"""Lock, link and replace the file of a SQLite database that other programs may have open."""

import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final

import apsw

from cursus.host.private_files import create_private
from cursus.host.system import sync_to_disk
from cursus.host.user_files import sync_folder

#: How long to wait for the transaction of another program.
LOCK_WAIT_MS: Final = 3000
_WAL_SUFFIXES: Final = ("-wal", "-shm")
_READ_WRITE: Final = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_URI


@contextmanager
def lock_database(path: str) -> Iterator[apsw.Connection]:
    """Open a database, and let nobody add anything to it. Raises ``apsw.Error``.

    SQLite first rolls back the transaction of a program that has crashed. Nothing else is written.
    """
    while True:
        opened = os.stat(path)
        with closing(apsw.Connection(path, flags=_READ_WRITE)) as connection:
            connection.set_busy_timeout(LOCK_WAIT_MS)
            connection.set_progress_handler(lambda: False, 100_000)  # lets Python react to Ctrl-C
            with suppress(apsw.ReadOnlyError):
                connection.execute("begin immediate")
            if os.path.samestat(opened, os.stat(path)):  # or another build has replaced it
                yield connection
                return


def link_database(path: str, link: str) -> None:
    """Give a database a second name. This takes no space if the file system has hard links.

    Its write-ahead log may have committed rows, and an open connection goes on writing to it.
    """
    for suffix in ("", *_WAL_SUFFIXES):
        try:
            os.link(path + suffix, link + suffix)
        except FileNotFoundError:
            continue
        except OSError:
            create_private(link + suffix)
            shutil.copyfile(path + suffix, link + suffix)
            sync_file(link + suffix)
            copy_permissions(path, link + suffix)


def copy_permissions(path: str, copy: str) -> None:
    """Give a private copy the owner, mode and access list of ``path``, where that is allowed."""
    status = os.stat(path)
    with suppress(OSError):
        os.chown(copy, status.st_uid if os.geteuid() == 0 else -1, status.st_gid)
    with suppress(OSError):
        if os.stat(copy).st_gid == status.st_gid:
            shutil.copystat(path, copy)
        else:  # another group must not gain access
            os.chmod(copy, stat.S_IMODE(status.st_mode) & ~stat.S_IRWXG)


def sync_file(path: str) -> None:
    """Write a file to disk."""
    with open(path, "rb") as file:
        sync_to_disk(file.fileno())


def move_database(path: str, target: str) -> None:
    """Replace ``target`` atomically, with a database that is on disk already."""
    for suffix in ("-journal", *_WAL_SUFFIXES):  # SQLite would apply them to the new file
        with suppress(FileNotFoundError):
            os.unlink(target + suffix)
        with suppress(FileNotFoundError):
            os.rename(path + suffix, target + suffix)
    os.rename(path, target)
    sync_folder(os.path.dirname(target))


def merge_wal(path: str) -> bool:
    """Move a write-ahead log into its database, so that users can copy or rename that one file.

    Return whether no log remains. It does while another program has the database open.
    """
    if os.path.exists(f"{path}-wal"):
        with suppress(apsw.Error), closing(apsw.Connection(path, flags=_READ_WRITE)) as connection:
            connection.pragma("wal_checkpoint")
    return not os.path.exists(f"{path}-wal")
