"""Run a function on a thread's connection within a time limit, and record what it reads."""

import os
import sqlite3
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from inspect_db.datasette import permissions
from inspect_db.sql.statement import explain_error

#: Number of SQLite instructions between two checks of the time limit.
_INSTRUCTIONS: Final = 10_000

#: The device, inode, size and modification time of a file.
Signature = tuple[int, int, int, int]


def signature(path: str) -> Signature | None:
    """Values that identify the file at ``path``, or ``None`` if it is not a regular file."""
    try:
        status = os.stat(path)
    except OSError, ValueError:
        return None
    if not stat.S_ISREG(status.st_mode):
        return None  # opening a pipe could block
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns


class EvidenceConnection(sqlite3.Connection):
    """A connection that knows which file it has opened, and can report the tables that it reads.

    ``refusal`` is the error message of an SQL function that failed. ``migration_error`` says why
    an older database still has its own schema.
    """

    file_signature: Signature | None = None
    refusal: str | None = None
    migration_error: str | None = None
    authorizer: Callable[..., int] | None = None
    _reads: set[str] | None = None

    def set_authorizer(self, authorizer_callback: Callable[..., int] | None) -> None:
        """Set the function that allows or refuses each operation. Reads are still noted."""
        self.authorizer, reads = authorizer_callback, self._reads

        def authorize(action: int, first: Any, second: Any, database: Any, view: Any) -> int:
            if reads is not None:
                permissions.note_read(reads, action, first, second, view)
            if authorizer_callback is None:
                return sqlite3.SQLITE_OK
            return authorizer_callback(action, first, second, database, view)

        super().set_authorizer(authorize)

    def note_reads(self, reads: set[str]) -> None:
        """Add each table that is read from now on to ``reads``.

        Setting an authorizer makes SQLite compile cached statements again, so these are covered
        too.
        """
        self._reads = reads
        self.set_authorizer(self.authorizer)


@dataclass
class ThreadConnection:
    """Closes a thread's connection when the thread replaces it or exits.

    The garbage collector never frees the connection: its SQL functions refer to it, and sqlite3
    does not report that cycle.
    """

    connection: sqlite3.Connection

    def __del__(self) -> None:
        self.connection.close()


class Job:
    """A function that a thread calls for one request, and its time limit."""

    def __init__(self, function: Callable[[Any], Any], seconds: float) -> None:
        self.function = function
        self.seconds = seconds
        self.abandoned = False
        self.reads: set[str] = set()

    def run(self, connection: EvidenceConnection) -> Any:
        """Call the function. SQLite stops after the time limit or when the client disconnects."""
        deadline = time.monotonic() + self.seconds
        connection.refusal = None
        connection.note_reads(self.reads)
        connection.set_progress_handler(
            lambda: self.abandoned or time.monotonic() > deadline, _INSTRUCTIONS
        )
        try:
            result = self.function(connection)
        except MemoryError:
            raise sqlite3.OperationalError("The query needs too much memory.") from None
        except Exception as error:
            connection.refusal = connection.refusal or explain_error(error)
            if connection.migration_error and "no such " in str(error):
                connection.refusal = f"{error}. The likely cause: {connection.migration_error}"
            if connection.refusal is None:
                raise
        finally:
            connection.set_progress_handler(None, _INSTRUCTIONS)
        if connection.refusal is not None:
            raise sqlite3.OperationalError(connection.refusal) from None
        return result
