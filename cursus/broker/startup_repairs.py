"""Make the file changes that a startup plan lists, before the storage opens.

The plan already lists every change. Each file must still have the size and identity that it had
during the startup check. Otherwise startup stops and leaves the remaining files unchanged. Files
are synced when they are written, and each directory is synced after its last change.

Source: docs/spec/segments.md, section 9; docs/spec/README.md, decision 63.
"""

from __future__ import annotations

import os
from collections.abc import Iterable

from cursus.findings import Step
from cursus.replay.openings import (
    Change,
    MakeDirectory,
    Opening,
    Remove,
    RemoveDirectory,
    Rename,
    Replace,
    ReplaceJournal,
    Stamp,
    Sync,
    Write,
)
from cursus.storage.disk.durable import FILE_MODE, FileSystem, ReadableFile, write_new
from cursus.storage.errors import RefusedError


class Opener:
    """Makes the file changes that a plan lists, in the directory ``log_dir``.

    ``step`` is the current recovery step.
    """

    def __init__(self, files: FileSystem, log_dir: str) -> None:
        self.step: Step = 2
        self._files = files
        self._log_dir = log_dir
        #: Sizes of files after an earlier change, or ``None`` for a removed file.
        self._left: dict[str, int | None] = {}
        #: A directory that must be synced, and the kind of change that was made in it.
        self._unsynced: tuple[str, type[Change]] | None = None
        #: The journal as it was checked. It stays open, because a plan can replace it twice.
        self._judged_journal: ReadableFile | None = None

    def carry_out(self, openings: Iterable[Opening]) -> None:
        """Make all changes in order.

        Raises :class:`RefusedError` with the code ``file_changed_while_reading`` if a file has
        changed since the startup check. Raises ``OSError`` if a change fails. Changes that were
        already made remain, and the next startup checks the directory again.
        """
        try:
            self._carry_out(openings)
        finally:
            if self._judged_journal is not None:
                self._judged_journal.close()

    def _carry_out(self, openings: Iterable[Opening]) -> None:
        begun = False
        for opening in openings:
            if not begun:
                # The previous process may have died between a rename and the sync of the directory.
                self._files.sync_directory(self._log_dir)
                begun = True
            self.step = max(self.step, opening.action.step)
            for change in opening.changes:
                self._make(change)
        self._sync_names()

    def _make(self, change: Change) -> None:
        directory = os.path.dirname(change.path)
        if self._unsynced not in {None, (directory, type(change))}:
            self._sync_names()
        match change:
            case Sync(path, judged):
                self._check(path, judged)
                with self._files.open(self._path(path)) as file:
                    file.fsync()
                return
            case Write():
                if self._write(change):
                    return
            case Replace():
                self._replace(change)
            case ReplaceJournal():
                self._replace_journal(change)
            case Rename(path, source, judged, data):
                self._check(source, judged)
                self._files.rename(self._path(source), self._path(path))
                self._left[source], self._left[path] = None, len(data)
            case Remove(path, judged):
                self._check(path, judged)
                self._files.unlink(self._path(path))
                self._left[path] = None
            case MakeDirectory(path):
                self._files.make_directory(self._path(path))
            case RemoveDirectory(path):
                self._files.remove_directory(self._path(path))
        self._unsynced = (directory, type(change))

    def _write(self, change: Write) -> bool:
        """Write a file. Return True if the file already existed.

        In that case, its directory needs no sync.
        """
        path = self._path(change.path)
        there = self._check(change.path, change.judged)
        if there:
            self._make_writable(path)
        with self._files.open(path) if there else self._files.create(path) as file:
            if file.size != change.keeps:
                file.truncate(change.keeps)
            if change.data:
                file.append(change.data)
            if file.size != change.size:
                file.truncate(change.size)
            file.fsync()
        self._left[change.path] = change.size
        return there

    def _replace(self, change: Replace) -> None:
        self._check(change.path, change.judged)
        temporary = self._path(change.temporary)
        write_new(self._files, temporary, change.data)
        self._files.rename(temporary, self._path(change.path))
        self._left[change.path] = len(change.data)

    def _replace_journal(self, change: ReplaceJournal) -> None:
        self._check(change.path, change.judged)
        path, temporary = self._path(change.path), self._path(change.temporary)
        if self._judged_journal is None:
            self._judged_journal = self._files.open_read(path)
        with self._files.create(temporary) as file:
            for _, frame in change.copy.frames(self._judged_journal.pread):
                file.append(frame)
            file.fsync()
        self._files.rename(temporary, path)
        self._left[change.path] = change.size

    def _check(self, path: str, judged: Stamp | None) -> bool:
        """Check that a file has not changed since the startup check or the last change made here.

        Returns False if the file does not exist.
        """
        status = self._files.status(self._path(path))
        if path in self._left:
            expected = self._left[path]
            same = (status.size if status is not None else None) == expected
        elif judged is None or status is None:
            same = judged is None and status is None
        else:
            same = judged == Stamp(status.size, status.device, status.inode)
        if not same:
            text = "it changed after the startup check, so another process is using the directory"
            raise RefusedError("file_changed_while_reading", text, path=path)
        return status is not None

    def _make_writable(self, path: str) -> None:
        """Restore the write permission, which a retention pass removes from closed segments."""
        status = self._files.status(path)
        if status is not None and not status.mode & 0o200:
            self._files.change_mode(path, FILE_MODE)

    def _sync_names(self) -> None:
        if self._unsynced is not None:
            directory, self._unsynced = self._unsynced[0], None
            self._files.sync_directory(self._path(directory))

    def _path(self, path: str) -> str:
        return os.path.join(self._log_dir, path) if path else self._log_dir
