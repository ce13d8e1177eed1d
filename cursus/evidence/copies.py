"""Find the copies that a path stands for. Every option that takes a copy calls this module.

A path can name a backup, an archive, a live copy, a nightly series, or a folder that has several of
these. Only names are read. Nothing in a series is locked, because its nightly run would then fail,
so that run can rename, move or delete a backup at any time.
"""

import os
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.evidence import live_copy
from cursus.evidence.detect import recognise
from cursus.evidence.fs.files import names_in
from cursus.evidence.restores import read_restores
from cursus.formats.recovery.restore_history import Restore
from cursus.formats.recovery.series_names import (
    BEING_DELETED,
    STATE_NAME,
    Grade,
    Member,
    parse_name,
    parse_old_series_name,
)

#: The file in which a series records its last run.
RECORD_NAME: Final = "last-run.json"
_frozen: Final[ContextVar[dict[str, list[Copy]]]] = ContextVar("frozen_copies")


@dataclass(frozen=True, slots=True)
class Copy:
    """A backup or an archive at an absolute ``path``, which was made at the Unix ``time``.

    That time is only a guess, unless the copy ``is_live`` or is a ``member`` of a series.
    """

    path: str
    time: float = 0
    member: Member | None = None
    is_live: bool = False
    #: The series in which it was found. It is ``None`` for a copy that the user has named.
    series: str | None = None
    #: It lies in the series, but is no part of it: it is foreign, or of an earlier series.
    is_set_aside: bool = False

    @property
    def is_good(self) -> bool:
        """Has it passed the checks of a nightly run?"""
        return self.member is not None and self.member.grade is Grade.GOOD

    def locate(self) -> str | None:
        """Return the present path, or ``None`` if a nightly run has deleted the backup."""
        if self.member is None or os.path.lexists(self.path):
            return self.path
        with suppress(FileNotFoundError):
            members = _list_nightly(os.path.dirname(self.path))
            return next((it.path for it in members if it.time == self.time), None)
        return None


def list_copies(path: str, is_archive: Callable[[str], bool] = lambda _: False) -> list[Copy]:
    """Return the copies that a path stands for, from the newest. Raises ``OSError``.

    A series can have none. Any path that is not known to stand for others stands for itself, so
    whoever opens it reports what is wrong. Of the files in a folder, only archives count.
    """
    if not path.strip():
        return [Copy(path)]
    # ``abspath`` would remove "link/..", which changes the meaning.
    path = os.path.realpath(path) if os.pardir in path.split(os.sep) else os.path.abspath(path)
    if (frozen := _frozen.get({}).get(path)) is not None:
        return frozen
    if live := _find_live_copy(path):
        return [live]
    if not os.path.isdir(path) or _has_root_files(path):
        return [_describe(path)]
    if _is_series(path):
        others = _list_folder(path, is_archive)
        copies = [
            *_list_series(path),
            *(replace(it, series=path, is_set_aside=True) for it in others),
        ]
    elif (folder := recognise(path)).kind in {"above", "other"}:
        copies = list(_list_folder(path, is_archive))
        copies = copies or [
            _find_live_copy(it) or _describe(it) for it in folder.log_dirs or [path]
        ]
    else:
        copies = [_describe(path)]
    return sorted(copies, key=lambda it: (it.time, it.path), reverse=True)


@contextmanager
def freeze_copies(
    paths: Iterable[str], is_archive: Callable[[str], bool] = lambda _: False
) -> Iterator[Callable[[], bool]]:
    """Let this thread see the same copies, as they are now, until the block ends.

    A command does this before it reads the log directory. Otherwise, a new backup or an update of a
    live copy could have newer records than the command has seen, which would look like a loss.
    Yields a function that says whether a nightly run has renamed or deleted a backup since.
    """
    listed = {}
    for path in paths:
        with suppress(OSError, ValueError):  # the next call of ``list_copies`` reports that
            listed[os.path.abspath(path)] = list_copies(path, is_archive)
    copies = [it for found in listed.values() for it in found]
    nightly = [it.path for it in copies if it.series and it.member]
    with _frozen.set(listed), live_copy.freeze_backups(it.path for it in copies):
        yield lambda: not all(map(os.path.lexists, nightly))


def list_members(folder: Path, own_names: Collection[str] = ()) -> list[Member]:
    """List the backups of a series by their names, from the oldest. Raises ``OSError``.

    A run is known to have made ``own_names``, so they are backups even if they have lost all files.
    """
    members = []
    for name in names_in(str(folder)):
        if member := parse_name(name):
            is_own = name in own_names or member.grade is Grade.DAMAGED
            members.append(member._replace(is_foreign=_is_foreign(folder / name, is_own=is_own)))
    return sorted(members)


def _is_foreign(path: Path, *, is_own: bool) -> bool:
    if os.path.islink(path) or os.path.isfile(path):
        return True
    try:
        names = set(names_in(str(path)))
    except OSError:
        return False  # so a comparison with it fails, and is not skipped
    # Any directory would pass a comparison with an empty one.
    is_empty = names.isdisjoint({layout.MANIFEST, layout.CHECKSUM_LIST})
    return layout.LOG_DIR_LOCK in names or (is_empty and not is_own)


def _describe(path: str) -> Copy:
    if member := parse_name(os.path.basename(path)):
        return Copy(path, member.time, member)
    try:
        return Copy(path, os.stat(path).st_mtime)
    except OSError, ValueError:
        return Copy(path)


def _find_live_copy(path: str) -> Copy | None:
    """A path to the backup of one side stays as it is, because the user may mean that side."""
    with suppress(ValueError):
        real_path = os.path.realpath(path)
        if (backup := live_copy.name_current_backup(real_path)) != real_path:
            time = live_copy.read_update_time(Path(backup).parent.parent)
            return Copy(path if _has_root_files(path) else backup, time, is_live=True)
    return None


def _has_root_files(path: str) -> bool:
    names = (layout.MANIFEST, layout.INTERNAL_TOPIC, layout.CHECKSUM_LIST)
    return any(os.path.lexists(os.path.join(path, name)) for name in names)


def _is_series(folder: str) -> bool:
    live = os.path.join(folder, live_copy.NAME_IN_SERIES)
    return bool(_find_live_copy(live)) or any(
        name in {STATE_NAME, RECORD_NAME} or parse_name(name) or parse_old_series_name(name)
        for name in names_in(folder)
    )


def _list_series(folder: str) -> Iterator[Copy]:
    if live := _find_live_copy(os.path.join(folder, live_copy.NAME_IN_SERIES)):
        yield replace(live, series=folder)
    yield from _list_nightly(folder)


def _list_nightly(folder: str) -> Iterator[Copy]:
    """Yield the backups of a series, and those of the earlier series that it has set aside."""
    for member in list_members(Path(folder)):
        path = os.path.join(folder, member.name)
        yield Copy(path, member.time, member, series=folder, is_set_aside=member.is_foreign)
    for name in filter(parse_old_series_name, names_in(folder)):
        if os.path.isdir(path := os.path.join(folder, name)) and not os.path.islink(path):
            with suppress(FileNotFoundError):
                earlier = _list_nightly(path)
                yield from (replace(it, series=folder, is_set_aside=True) for it in earlier)


def _list_folder(folder: str, is_archive: Callable[[str], bool]) -> Iterator[Copy]:
    """Yield the single backups, archives, live copies and other series in a folder."""
    for name in names_in(folder):
        path = os.path.join(folder, name)
        is_part_of_series = parse_name(name) or parse_old_series_name(name)
        # `cursus backup` writes under a hidden name, and a nightly run renames before it deletes.
        if is_part_of_series or name.startswith(".") or name in {BEING_DELETED, "lost+found"}:
            continue
        try:
            if live := _find_live_copy(path):
                yield from [live] if name != live_copy.NAME_IN_SERIES else ()
            elif _has_root_files(path) or (os.path.isfile(path) and is_archive(path)):
                yield _describe(path)
            elif os.path.isdir(path):
                yield from _list_series(path)
        except FileNotFoundError:
            pass
        except OSError:
            yield _describe(path)  # reading it gives the reason


def find_undone(copies: Sequence[Copy], log_dir: str) -> list[Copy]:
    """Return the copies that a recorded restore or recovery of ``log_dir`` has undone.

    A copy from after that event has recorded it too, so no clock decides this. An earlier copy is
    still valid after a rebuild, and after a restore if it is no newer than what was restored.
    """
    if not (restores := read_restores(log_dir)):
        return []
    return [
        copy
        for copy in copies
        if os.access(copy.path, os.R_OK | os.X_OK)  # or reading it must fail
        if not all(_leads_to(copy, it) for it in restores - read_restores(copy.path))
    ]


def _leads_to(copy: Copy, restore: Restore) -> bool:
    if restore.kind != "restore":
        return restore.kind == "rebuild"
    if source := parse_name(os.path.basename(restore.source)):
        return copy.time <= source.time
    if os.path.realpath(copy.path) == os.path.realpath(restore.source):
        return True
    # The name of a backup has only the second in which it began.
    return restore.went_back_to is not None and copy.time + 1 <= restore.went_back_to.timestamp()
