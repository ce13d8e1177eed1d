"""The names in the directory of a *live copy*, and the lock that keeps its updates from a reader.

``cursus.backup.live`` writes such a copy. It has two *sides*::

    current -> a         a link to the side of the last finished update
    a/backup/            an ordinary backup
    a/state.json         what the copier remembers of it; only a finished side has this file
    b/...                the *spare* side, which is one update older, or half updated
    kept-TIME/           an earlier backup with data that a repair has given up; never deleted

The backup is one level below the link, because no command takes a link for a log directory.

A reader *pins* a side with a shared lock on its directory, and reads it by its real path. An update
waits until it can lock the spare side exclusively.

Only an update changes a live copy. Brokers and commands call :func:`refuse_live_copy`.
"""

import errno
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.console.shell import quote
from cursus.evidence.errors import LogDirectoryError
from cursus.evidence.fs.directory_lock import lock_folder

SIDES: Final = ("a", "b")
CURRENT: Final = "current"
BACKUP: Final = "backup"
STATE: Final = "state.json"
#: The name of that file while an update changes the side.
UNFINISHED: Final = "unfinished.json"
#: The broker's metrics look for a live copy under this name in ``backup_series_dir``.
NAME_IN_SERIES: Final = "live"
#: For the steps after a restore or a recovery with new offsets, which no live copy follows.
NEW_COPY_ADVICE: Final = (
    "If you keep a live copy, begin a new one in an empty directory, point the link "
    f"`{NAME_IN_SERIES}` of your series to it, and keep the old until then."
)
#: An attempt fails only if an update takes the side just after the link has led to it.
_PIN_ATTEMPTS: Final = 5
_frozen: Final[ContextVar[dict[str, str]]] = ContextVar("frozen_backups")


def find_side(path: str) -> Path | None:
    """Return the side whose backup has this real path, or contains it as a topic's directory."""
    for backup in (Path(path), Path(path).parent):
        if (side := _find_side_by_name(backup)) and os.path.islink(side.with_name(CURRENT)):
            return side
    return None


def _find_side_by_name(backup: Path) -> Path | None:
    return backup.parent if backup.name == BACKUP and backup.parent.name in SIDES else None


def name_current_backup(path: str) -> str:
    """Return the lasting path for a live copy, its side, or its backup. Any other one stays."""
    for copy in (Path(path), Path(path).parent, Path(path).parent.parent):
        sides = [copy / name for name in SIDES]
        is_part = Path(path) in {copy, *sides, *(side / BACKUP for side in sides)}
        if is_part and os.path.islink(copy / CURRENT) and os.path.isdir(copy / CURRENT / BACKUP):
            return str(copy / CURRENT / BACKUP)
    return path


def find_copy_in_series(folder: Path) -> Path | None:
    """Return the backup of the live copy in the directory of a series, if there is one."""
    backup = folder / NAME_IN_SERIES / CURRENT / BACKUP
    return backup if os.path.isdir(backup) else None


@contextmanager
def pin_backup(path: str) -> Iterator[str]:
    """Yield the path at which to read a directory, which no update changes until the block ends.

    Outside a live copy, that is ``path`` itself. Raises ``OSError``.
    """
    for _ in range(_PIN_ATTEMPTS):
        real_path = _frozen.get({}).get(os.path.normpath(path)) or os.path.realpath(path)
        if (side := find_side(real_path)) is None:
            yield path
            return
        with ExitStack() as stack:
            try:
                stack.enter_context(lock_folder(side, shared=True))
            except BlockingIOError:
                continue
            if _is_finished(side):
                yield real_path
                return
    raise OSError(
        errno.EBUSY, f"this side of a live copy is half updated. Use {CURRENT}/{BACKUP}", path
    )


@contextmanager
def freeze_backups(paths: Iterable[str]) -> Iterator[None]:
    """Let this thread see the live copies among ``paths`` as they are now, until the block ends.

    A command does this before it reads the log directory. Otherwise, an update could give the copy
    newer records than the command has seen there, which would look like a loss.
    """
    with ExitStack() as stack:
        pinned = dict(_frozen.get({}))
        for path in paths:
            with suppress(OSError, ValueError):  # reading the backup reports that
                path = os.path.abspath(path)
                if (real_path := stack.enter_context(pin_backup(path))) != path:
                    pinned[path] = real_path
        stack.callback(_frozen.reset, _frozen.set(pinned))
        yield


def refuse_live_copy(log_dir: str) -> None:
    """Raise :class:`LogDirectoryError` if a change in ``log_dir`` would change a live copy.

    A side with a broker's lock file is no longer a live copy: no update touches it, and it may have
    records that exist nowhere else.
    """
    path = Path(os.path.realpath(log_dir))
    if os.path.lexists(path / layout.LOG_DIR_LOCK):
        return
    sides = filter(None, map(_find_side_by_name, (path, *path.parents)))
    side = next(sides, None)
    if side is not None and os.path.islink(side.with_name(CURRENT)):
        advice = _advise_restore(str(side.with_name(CURRENT) / BACKUP))
    elif side is not None and os.path.exists(side / UNFINISHED):  # the link is still to come
        advice = "Its first update has not finished, so it cannot be restored yet"
    elif (backup := name_current_backup(str(path))) != str(path):
        advice = _advise_restore(backup)
    else:
        return
    text = f"{log_dir} is a live copy, which only its updates may change. {advice}"
    raise LogDirectoryError("log_dir_is_live_copy", text)


def _advise_restore(backup: str) -> str:
    return (
        "Restore it to another directory, and use that one. With an empty directory as LOG_DIR and "
        "an unused name as ARCHIVE, run: "
        f"`cursus replace --log-dir LOG_DIR --with {quote(backup)} --archive ARCHIVE --execute`"
    )


def _is_finished(side: Path) -> bool:
    # The current side is finished, even if somebody has deleted its state.
    return os.path.exists(side / STATE) or side.with_name(CURRENT).resolve() == side


def read_update_time(copy: Path) -> float:
    """Return the Unix time at which the last finished update began, or 0. Raises ``OSError``."""
    try:
        return os.stat(copy / CURRENT / BACKUP / layout.CHECKSUM_LIST).st_mtime
    except FileNotFoundError, NotADirectoryError:
        return 0
