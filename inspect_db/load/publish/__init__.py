"""Put a finished database in place, and first keep an old one that has what no build can restore.

================  ==============================================================================
``NAME.kept-N``   The whole old file, if it has a user's table or column, or a view or trigger
                  that no such file has yet, or if it cannot be examined. No build replaces it.
``NAME.history``  The old database without payloads, if it has commits that the log directory has
                  lost. The next such file replaces it, so that ``watch`` cannot fill the disk.
================  ==============================================================================

The kept file is on disk before the old one is replaced, so an interruption loses neither.

Source: docs/database.md, "What a build keeps".
"""

import os
import re
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from itertools import chain, count
from typing import Final

import apsw

from cursus.console import shell
from cursus.console.name_lists import join_first, join_with_and
from cursus.console.terminal import format_quantity
from inspect_db.db.database import (
    DatabaseFileError,
    connect_as_stored,
    is_database_file,
    read_only_uri,
    read_source_path,
    write_migrated_copy,
)
from inspect_db.load.options import BuildError, BuildOptions, BuildResult
from inspect_db.load.publish import database_files as files
from inspect_db.load.publish.additions import Addition, list_additions, read_objects
from inspect_db.load.publish.history import (
    LostHistory,
    copy_without_payloads,
    count_lost_history,
    read_stored_options,
)
from inspect_db.migrations import READABLE_VERSIONS, SCHEMA_VERSION
from inspect_db.schema.coverage import has_backup_history

#: ``ValueError`` is for rows or names that another program has changed.
_UNREADABLE: Final = (apsw.Error, ValueError, DatabaseFileError)
_MAX_LISTED: Final = 10
#: With this number of kept files, a script probably adds a table after each build.
_MANY_KEPT: Final = 3


def publish_database(temp_path: str, result: BuildResult, options: BuildOptions) -> BuildResult:
    """Rename ``temp_path`` to ``result.path``, and add to the result what became of the old file.

    The caller removes all files whose names begin with ``temp_path``.
    """
    files.sync_file(temp_path)
    with ExitStack() as locks:
        old = _OldDatabase(result.path, temp_path, options, locks)
        if not options.force and is_database_file(result.path):
            try:
                old.keep_if_needed()
            except (OSError, apsw.Error) as error:
                raise BuildError(
                    f"{result.path} is unchanged, because it has what a build cannot restore, and "
                    f"no copy could be kept ({getattr(error, 'strerror', error)}); move it to "
                    "another place, or discard it with --force"
                ) from None
        files.move_database(temp_path, result.path)
    if old.kept:
        files.merge_wal(old.kept)
    return replace(result, kept=old.kept, notes=(*result.notes, *old.notes))


@dataclass(slots=True)
class _OldDatabase:
    """The database at ``path``, which the one at ``new_path`` is about to replace."""

    path: str
    new_path: str
    options: BuildOptions
    locks: ExitStack
    kept: str = ""
    notes: list[str] = field(default_factory=list)

    def keep_if_needed(self) -> None:
        """Examine the database, keep it if it has additions or history, and write the notes."""
        # In any other mode, SQLite refuses to write to a file that has been replaced.
        is_open_in_wal_mode = not files.merge_wal(self.path) and os.access(self.path, os.W_OK)
        try:
            connection = self.locks.enter_context(files.lock_database(self.path))
            with closing(connect_as_stored(self.new_path)) as new:
                is_as_built = read_objects(connection) == read_objects(new)
            additions = [] if is_as_built else list_additions(connection)
            if connection.pragma("user_version") != SCHEMA_VERSION:
                migrated = _write_migrated(self.path, f"{self.new_path}.old-migrated")
                connection = self.locks.enter_context(closing(connect_as_stored(migrated)))
            connection.execute("attach ? as new", (read_only_uri(self.new_path),))
            lost = count_lost_history(connection)
            records, payload_bytes = read_stored_options(connection)
            had_history = has_backup_history(connection)
        except apsw.BusyError:
            self._keep_whole("another program is writing to it")
            return
        except _UNREADABLE as error:
            self._keep_whole(f"it cannot be checked for tables of your own ({error})")
            return
        has_only_copy = self._has_only_copy(additions)
        if has_only_copy:
            self._keep_additions(additions, lost, has_payloads=payload_bytes > 0)
        elif any(lost):
            self._keep_history(connection, lost)
        if is_open_in_wal_mode and not has_only_copy:
            self.notes.append(
                "warning: another program has the old database open in WAL mode. Reopen the "
                "database there, or what you write with that program can be lost without an error."
            )
        if self.options.update and payload_bytes > self.options.payload_bytes and records != "none":
            self.notes.append(
                f"note: the old database had up to {format_quantity(payload_bytes, 'byte')} of "
                f"each payload, and the new one has {self.options.payload_bytes or 'none'}. To "
                f"have them again, run `inspect-db build` with --payload-bytes {payload_bytes}."
            )
        if self.options.update and had_history and not self.options.history:
            self.notes.append(
                "note: the old database had the history from backups, and the new one has not. To "
                "have it again, run `inspect-db build` with --history."
            )

    def _has_only_copy(self, additions: list[Addition]) -> bool:
        """Would a user lose work with these additions? An index has no data of its own."""
        if any(it.kind == "table" for it in additions):
            return True
        definitions = {it.sql for it in additions if it.kind != "index"}
        if not definitions:
            return False
        for _, path in sorted(self._list_kept_files(), reverse=True):
            definitions -= self._read_kept_definitions(path)
            if not definitions:
                return False
        return True

    def _list_kept_files(self) -> list[tuple[int, str]]:
        """Return the number and path of each ``NAME.kept-N``."""
        folder, name = os.path.split(self.path)
        pattern = re.compile(rf"{re.escape(name)}\.kept-([0-9]+)")
        matches = map(pattern.fullmatch, os.listdir(folder))
        return [(int(it[1]), os.path.join(folder, it[0])) for it in matches if it]

    def _read_kept_definitions(self, path: str) -> set[str]:
        """Return the statements that are safe in a kept file, or none if that is in doubt."""
        with suppress(OSError, *_UNREADABLE):
            # A link can lead to a file that is about to be replaced. After an interrupted build,
            # the kept file is the old database itself, which is locked.
            is_separate = not (os.path.islink(path) or os.path.samefile(path, self.path))
            if is_separate and os.path.isfile(path):
                # A read-only connection would leave the files of a write-ahead log behind.
                with files.lock_database(path) as connection:
                    return set(read_objects(connection).values())
        return set()

    def _keep_whole(self, reason: str, *sentences: str) -> None:
        files.link_database(self.path, f"{self.new_path}.old")
        name = os.path.basename(self.path)
        numbers = [number for number, _ in self._list_kept_files()]
        self.kept = f"{self.path}.kept-{max(numbers, default=0) + 1}"
        files.move_database(f"{self.new_path}.old", self.kept)
        self.notes.append(
            " ".join([f"note: the old database is now {self.kept}, because {reason}.", *sentences])
        )
        if len(numbers) + 1 >= _MANY_KEPT:
            self.notes.append(
                f"warning: there are {len(numbers) + 1} files {name}.kept-N, and no build removes "
                "them. If a script adds tables, columns or different views after each build, let "
                "it use a file of its own, or discard them with --force."
            )

    def _keep_additions(
        self, additions: list[Addition], lost: LostHistory, *, has_payloads: bool
    ) -> None:
        names = [it.description for it in additions if it.kind != "index"]
        is_short = len(names) <= _MAX_LISTED
        listed = join_with_and(names) if is_short else join_first(names, limit=_MAX_LISTED)
        contents = ["its payloads"] if has_payloads else []
        if any(lost):
            contents.append(lost.describe())
        self._keep_whole(
            f"it has your {listed}",
            *([f"It also keeps {', and '.join(contents)}."] if contents else []),
        )
        self.notes[0] += (
            f" To read it in a query, add `--attach {shell.quote(f'old={self.kept}')}`."
        )

    def _keep_history(self, connection: apsw.Connection, lost: LostHistory) -> None:
        path, previous_build = self._choose_history_file()
        loss = f"note: the old database has {lost.describe()}."
        # A broker compacts one partition after the other, so a `watch` sees several losses, and
        # the first file is the most complete.
        if previous_build and self._has_lost_history(path, connection):
            self.notes.append(f"{loss} That history is in {path} already.")
            return
        records, payload_bytes = read_stored_options(connection)
        with_records = records == "none" or self.options.records in {records, "all"}
        copy = f"{self.new_path}.old"
        if with_records and not payload_bytes:
            files.link_database(self.path, copy)
            omitted = ""
        else:
            copy_without_payloads(connection.filename, copy, with_records=with_records)
            files.sync_file(copy)
            files.copy_permissions(self.path, copy)
            omitted = f", without its {'payloads' if with_records else 'records'}"
        files.move_database(copy, path)
        self.kept = path
        replaced = f" It replaces the database of {previous_build[:19]}Z that was kept there."
        self.notes.append(
            f"{loss} It is now {path}{omitted}.{replaced if previous_build else ''} "
            "Rename it if you need it, because a build replaces it when more commits are gone."
        )

    def _has_lost_history(self, path: str, connection: apsw.Connection) -> bool:
        try:
            with closing(connect_as_stored(path)) as kept:
                if kept.pragma("user_version") != SCHEMA_VERSION:
                    path = _write_migrated(path, f"{self.new_path}.old-history")
            connection.execute("attach ? as history", (read_only_uri(path),))
            return not any(count_lost_history(connection, "history"))
        except _UNREADABLE:
            return False

    def _choose_history_file(self) -> tuple[str, str]:
        """Return the first path that is free or may be replaced, and when its file was built."""
        for suffix in chain([""], (f"-next-{number}" for number in count(1))):
            path = f"{self.path}.history{suffix}"
            if not os.path.lexists(path):
                break
            if os.path.islink(path) or not _have_same_source(path, self.new_path):
                continue
            if os.path.samefile(path, self.path):  # a build was interrupted after it had kept this
                break
            with suppress(*_UNREADABLE):
                connection = self.locks.enter_context(files.lock_database(path))
                if not self._has_only_copy(list_additions(connection)):
                    return path, str(connection.execute("select built_at from build").get)
        return path, ""


def _write_migrated(path: str, copy_path: str) -> str:
    """Write a migrated copy, and return its path. The lock on ``path`` stays."""
    with closing(connect_as_stored(path)) as stored:
        version = stored.pragma("user_version")
    if version not in READABLE_VERSIONS:
        raise DatabaseFileError(f"it has the unknown schema {version}")
    write_migrated_copy(path, copy_path)
    return copy_path


def _have_same_source(*paths: str) -> bool:
    return (
        len({source and os.path.realpath(source) for source in map(read_source_path, paths)}) == 1
    )
