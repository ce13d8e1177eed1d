"""Change the folder of a series, so that a kill or a power cut at any step loses no backup.

Beside the backups, the folder has::

    last-run.json              the result of the last run; see ``status``
    series.json                see :class:`SeriesState`
    being-deleted/             a backup while it is deleted, so that no half passes for a backup
    series-2030-01-31T030000Z/ backups that are never deleted: those of an earlier series, or
                               with data that a repair has given up

All methods can raise ``OSError``.
"""

import errno
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import msgspec

from cursus import layout
from cursus.backup import trees
from cursus.backup.copy_files import BackupError
from cursus.backup.series.status import RunRecord
from cursus.evidence.copies import RECORD_NAME
from cursus.formats.recovery.series_names import (
    BEING_DELETED,
    OLD_SERIES_PREFIX,
    Grade,
    Member,
    format_time,
    parse_name,
    parse_old_series_name,
)
from cursus.formats.recovery.series_names import STATE_NAME as STATE_NAME
from cursus.host.access import Account
from cursus.host.attributes import Attributes
from cursus.host.private_files import PRIVATE_FILE
from cursus.replay.offset_gaps import OffsetGap
from cursus.storage.disk.durable import Durable, discard
from cursus.storage.errors import reason

_MAX_STATE_BYTES: Final = 1 << 26
#: The record says nothing about the data, and the broker must read it even if root owns the folder.
_RECORD_MODE: Final = 0o644


class _Change(msgspec.Struct, frozen=True):
    """The names of the first backup of a new series, and of the backups to set aside."""

    first: str
    old: tuple[str, ...]

    def __post_init__(self) -> None:
        if not all(map(parse_name, (self.first, *self.old))):
            raise ValueError("a name is not that of a backup")


class SeriesState(msgspec.Struct, frozen=True):
    """What a series must remember beside the names of its backups."""

    version: Literal[1] = 1
    accepted_gaps: tuple[OffsetGap, ...] = ()
    #: The last good backup, which dates cannot show if the clock has jumped. It is recorded before
    #: it gets this name, so the one before it follows.
    last_good: tuple[str, ...] = ()
    #: A change of series that is decided, but not yet finished.
    unfinished: _Change | None = None
    #: The suspect backups that do not make later ones suspect: see ``decisions.is_keepable`` and
    #: ``checks.is_repaired``.
    keepable: tuple[str, ...] = ()
    #: The good backups, which stay members even if they lose all their files.
    good: tuple[str, ...] = ()
    #: The identity of the live copy at the last good backup; see ``live_losses``.
    live_copy: str = ""


class SeriesFolder:
    """The folder of a series. If root runs the command, ``owner`` gets what it creates."""

    def __init__(self, path: Path, disk: Durable, owner: Account | None) -> None:
        self.path, self._disk = path, disk
        self._attributes = Attributes[str](disk, owner)

    def locate(self, members: Sequence[Member]) -> list[Path]:
        """Return the paths of backups."""
        return [self.path / item.name for item in members]

    def name_backup(self, member: Member, grade: Grade) -> Member:
        """Durably give a backup the name for its grade."""
        graded = member._replace(grade=grade)
        if graded != member:
            self._disk.rename(str(self.path / member.name), str(self.path / graded.name))
            self._sync()
        return graded

    def delete_backup(self, member: Member) -> None:
        """Delete a backup. Its name is durably gone before its first file is."""
        self.finish_deletion()
        self._disk.rename(str(self.path / member.name), str(self.path / BEING_DELETED))
        self.finish_deletion()

    def finish_deletion(self) -> None:
        """Remove what is left of a deleted backup, but nothing on another file system."""
        path = str(self.path / BEING_DELETED)
        if not os.path.lexists(path):
            return
        self._sync()
        for directory, _, _ in () if os.path.islink(path) else os.walk(path):
            if os.path.ismount(directory):
                raise OSError(errno.EBUSY, "another file system is mounted here", directory)
        trees.discard(self._disk, path)

    def write_record(self, record: RunRecord) -> None:
        """Record a run. If that fails, empty the record, which needs no space and says so."""
        try:
            self._write_json(RECORD_NAME, record)
        except OSError:
            path = str(self.path / RECORD_NAME)
            open_file = self._disk.open if os.path.lexists(path) else self._disk.create
            with suppress(OSError), open_file(path) as file:
                file.truncate(0)
                self._attributes.set_owner(path)
            raise

    # -- the state, and a new series -----------------------------------------------------

    def write_state(self, state: SeriesState) -> None:
        """Replace the state atomically."""
        self._write_json(STATE_NAME, state)

    def locate_old_series(self, first: Member) -> Path:
        """Return where the old backups go when a series begins with ``first``."""
        return self.path / f"{OLD_SERIES_PREFIX}{format_time(first.time)}"

    def list_old_series(self) -> dict[str, Member]:
        """Map the name of each earlier series to the backup that began the next one."""
        return {
            name: first
            for name in sorted(os.listdir(self.path))
            if (first := parse_old_series_name(name))
        }

    def begin_series(self, first: Member, old: Sequence[Member], state: SeriesState) -> None:
        """Store ``state``, set the ``old`` backups aside, and name the unchecked ``first`` good.

        One atomic write decides all this, and any later run finishes it. So no run sees a mixture
        of two series, in which it would delete old backups or compare with none.
        """
        change = _Change(first.name, tuple(item.name for item in old))
        self.write_state(msgspec.structs.replace(state, unfinished=change))
        self.finish_change()

    def finish_change(self) -> Path | None:
        """Finish :meth:`begin_series` if necessary, and then return where the old backups are.

        Call :meth:`write_record` first. Its sync makes the decision of a killed run durable.
        """
        state = self.read_state()
        if not state.unfinished or not (first := parse_name(state.unfinished.first)):
            return None
        if os.path.lexists(self.path / first.name):
            self.name_backup(first, Grade.GOOD)
        target = self.set_aside(state.unfinished.old, first) if state.unfinished.old else None
        self.write_state(msgspec.structs.replace(state, unfinished=None))
        return target

    def set_aside(self, names: Sequence[str], successor: Member) -> Path:
        """Durably move backups out of the series, and return their new folder."""
        target = self.locate_old_series(successor)
        # A killed run of root may have left it empty, and still without its owner.
        with suppress(OSError):
            self._disk.remove_directory(str(target))
        trees.make_folders(self._disk, str(self.path), [target.name], self._attributes)
        for name in names:
            if os.path.lexists(self.path / name):
                self._disk.rename(str(self.path / name), str(target / name))
        self._sync(target.name)
        return target

    def read_state(self) -> SeriesState:
        """Read the state. Raises :class:`BackupError` if its file is unusable."""
        path = str(self.path / STATE_NAME)
        try:
            with self._disk.open_read(path) as file:
                data = file.pread(min(file.size, _MAX_STATE_BYTES), 0)
            return msgspec.json.decode(data, type=SeriesState)
        except FileNotFoundError:
            return SeriesState()
        except OSError as error:
            raise BackupError(f"{path} cannot be read ({reason(error)})") from None
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise BackupError(f"{path} is damaged ({error})") from None

    def _write_json(self, name: str, document: msgspec.Struct) -> None:
        self._write(name, msgspec.json.format(msgspec.json.encode(document)) + b"\n")

    def _write(self, name: str, content: bytes) -> None:
        """Replace a file atomically. It has its owner before it gets its name."""
        temporary = str(self.path / layout.temporary_file_name(name))
        discard(self._disk, temporary)
        with self._disk.create(temporary) as file:
            mode = _RECORD_MODE if name == RECORD_NAME else PRIVATE_FILE
            self._attributes.set_mode(temporary, mode)
            self._attributes.set_owner(temporary)
            file.append(content)
            file.fsync()
        self._disk.rename(temporary, str(self.path / name))
        self._sync()

    def _sync(self, *subdirectories: str) -> None:
        trees.sync_folders(self._disk, str(self.path), subdirectories)
