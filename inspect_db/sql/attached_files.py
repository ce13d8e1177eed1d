"""Make any SQLite file ready to be attached, without changing it or its directory.

Most files are attached as they are. Three kinds need a private copy: beside a file in WAL mode,
even a reader creates two files; a journal that a crash has left must be rolled back; and SQLite
attaches no file in UTF-16 to one in UTF-8.
"""

import os
import shutil
import time
from contextlib import ExitStack, closing
from tempfile import TemporaryDirectory
from typing import Final

import apsw

from cursus.evidence.fs.files import read_head
from inspect_db.db.database import read_only_uri
from inspect_db.schema import quote_name
from inspect_db.sql.catalogue import QueryError
from inspect_db.syntax.lexer import split_statements

#: How long a reader waits for another program's commit.
BUSY_MILLISECONDS: Final = 2000
_HOT_JOURNAL: Final = b"\xd9\xd5\x05\xf9"


def prepare_file(path: str, cleanup: ExitStack) -> str:
    """Return ``path``, or a copy that lasts until ``cleanup``. Raises :class:`QueryError`."""
    if not os.path.exists(path):
        raise QueryError(f"{path}: no such file")
    try:
        head = read_head(path, 100) if os.path.isfile(path) else None
        if head is None or head[:16] not in {b"", b"SQLite format 3\0"}:
            raise QueryError(
                f"{path} is not an SQLite file. `inspect-db build` makes one of a log directory or "
                "archive, and `sqlite3 NEW.db '.import --csv FILE TABLE'` of a CSV file"
            )
        original = os.path.realpath(path)
        journal = f"{original}-journal"
        is_unfinished = os.path.isfile(journal) and read_head(journal, 4) == _HOT_JOURNAL
        is_wal, is_utf16 = head[19:20] == b"\2", head[59:60] in {b"\2", b"\3"}
        if not (is_wal or is_utf16 or is_unfinished):
            return path
        copy = _copy_with_retries(original, cleanup)
        with closing(apsw.Connection(copy)) as connection:
            connection.execute("pragma trusted_schema = 0; pragma journal_mode = off").fetchall()
            if connection.pragma("encoding") != "UTF-8":
                _write_as_utf8(connection, copy := f"{copy}.utf8")
    except (OSError, apsw.Error, ValueError) as error:
        raise QueryError(f"{path} cannot be attached: {error}") from None
    return copy


def _copy_with_retries(path: str, cleanup: ExitStack, retries: int = 8) -> str:
    """A writer that opens or closes the file just now spoils a copy."""
    folder = TemporaryDirectory(prefix="inspect-db-attached-")
    copy = os.path.join(cleanup.enter_context(folder), os.path.basename(path))
    try:
        _copy_database(path, copy)
    except QueryError, FileNotFoundError, apsw.ReadOnlyError, apsw.CantOpenError:
        if not retries:
            raise
        folder.cleanup()
        time.sleep(0.02)
        return _copy_with_retries(path, cleanup, retries - 1)
    return copy


def _copy_database(path: str, target: str) -> None:
    """Copy one committed state, with the files that belong to it."""

    def read_stamps() -> dict[str, tuple[int, int]]:
        ends = (end for end in ("", "-wal", "-shm", "-journal") if os.path.isfile(path + end))
        return {end: ((it := os.stat(path + end)).st_size, it.st_mtime_ns) for end in ends}

    stamps = read_stamps()
    if {"-wal", "-shm"} <= stamps.keys():  # a writer may be at work, so SQLite must take its locks
        flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
        with (
            closing(apsw.Connection(f"{read_only_uri(path)}&readonly_shm=1", flags)) as original,
            closing(apsw.Connection(target)) as copy,
        ):
            original.set_busy_timeout(BUSY_MILLISECONDS)
            # A backup would report a failure to get the lock as "not an error".
            original.execute("begin; pragma schema_version").fetchall()
            with copy.backup("main", original, "main") as backup:
                backup.step()
        return
    for end in stamps:
        shutil.copyfile(path + end, target + end)
    if read_stamps() != stamps:
        raise QueryError(f"{path} changed while it was read; try again")


def _write_as_utf8(source: apsw.Connection, target: str) -> None:
    """Copy the tables and views. A virtual table has its data in ordinary tables."""
    objects = source.execute(
        "select s.type, name, rootpage, sql, wr from sqlite_schema as s "
        "join pragma_table_list using (name) where s.type <> 'trigger' and name not glob 'sqlite_*'"
    ).fetchall()
    with closing(apsw.Connection(target)) as copy, copy:
        copy.execute("pragma writable_schema = 1; pragma ignore_check_constraints = 1")
        for kind, name, has_rows, sql, lacks_rowid in objects:
            if not has_rows:
                copy.execute(
                    "insert into sqlite_schema values (?, ?2, ?2, 0, ?)", (kind, name, sql)
                )
                continue
            copy.execute(split_statements(str(sql))[0])
            stored = source.execute("select name from pragma_table_info(?)", (name,))
            names = ["_rowid_"] * (not lacks_rowid) + [quote_name(it) for (it,) in stored]
            table, columns = quote_name(str(name)), ", ".join(names)
            copy.executemany(
                f"insert into {table} ({columns}) values ({', '.join('?' * len(names))})",
                source.execute(f"select {columns} from {table}"),
            )
