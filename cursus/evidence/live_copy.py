"""The names in the directory of a *live copy*, and the lock that keeps its updates from a reader.

``cursus.backup.live`` writes such a copy. It has two *sides*::

    current -> a         a link to the side of the last finished update
    a/backup/            an ordinary backup
    a/state.json         what the copier remembers of it; only a finished side has this file
    b/...                the *spare* side, which is one update older, or half updated

The backup is one level below the link, because no command takes a link for a log directory.

A reader *pins* a side with a shared lock on its directory, and reads it by its real path. An update
waits until it can lock the spare side exclusively.

An update also locks the directory of the whole copy. A broker, or a command that changes a backup
in place, takes that lock too (:func:`guard_change`).
"""

import errno
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Final

from cursus import layout
from cursus.console.shell import quote
from cursus.evidence.fs.directory_lock import lock_folder

SIDES: Final = ("a", "b")
CURRENT: Final = "current"
BACKUP: Final = "backup"
STATE: Final = "state.json"
#: The broker's metrics look for a live copy under this name in ``backup_series_dir``.
NAME_IN_SERIES: Final = "live"
#: For the steps after a recovery or a restore, which no live copy follows.
NEW_COPY_ADVICE: Final = (
    "If you keep a live copy, begin a new one in an empty directory, and keep the old until then."
)
#: An attempt fails only if an update takes the side just after the link has led to it.
_PIN_ATTEMPTS: Final = 5
#: While its broker is down, a copier takes its lock for a moment at each attempt. That must not
#: fail a start, so a change waits this long for the lock.
UPDATE_WAIT_SECONDS = 2.0
_frozen: Final[ContextVar[dict[str, str]]] = ContextVar("frozen_backups")


class UpdateRunningError(RuntimeError):
    """A live copy cannot be changed now. The message is for the user."""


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


@contextmanager
def guard_change(path: str, effect: str, warn: Callable[[str], None]) -> Iterator[None]:
    """If the log directory ``path`` is a live copy, warn, and keep updates out of the block.

    ``effect`` is a sentence that says what the caller does to it. Once the block has created the
    lock file of a broker, updates refuse by themselves. Raises :class:`UpdateRunningError`.
    """
    real_path = os.path.realpath(path)
    # During its first update, a copy has no link yet.
    side = find_side(real_path) or _find_side_by_name(Path(real_path))
    with ExitStack() as stack:
        if side is not None and not _lock_out_updates(side.parent, stack):
            raise UpdateRunningError(
                f"{path} is a live copy, and an update is running. To restore the copy to another "
                f"directory instead, begin with: `{_format_restore(side.with_name(CURRENT))}`"
            )
        # The link may have been switched until now, so the path is resolved again.
        if warning := describe_change(path, effect):
            warn(warning)
        yield


def _lock_out_updates(copy: Path, stack: ExitStack) -> bool:
    """Add the lock of a copy to ``stack``. Return False if an update keeps it."""
    deadline = time.monotonic() + UPDATE_WAIT_SECONDS
    while True:
        try:
            stack.enter_context(lock_folder(copy, shared=True))
        except BlockingIOError:
            if time.monotonic() >= deadline:
                return False
            time.sleep(0.05)
            continue
        except OSError:
            pass  # a file system without locks permits no update, and must not prevent a failover
        return True


def describe_change(path: str, effect: str) -> str:
    """Return the warning of :func:`guard_change`, or ``""`` outside a live copy."""
    if (side := find_side(os.path.realpath(path))) is None:
        return ""
    text = f"{path} is a live copy. {effect}"
    if os.path.lexists(side / BACKUP / layout.LOG_DIR_LOCK):
        return (
            f"{text} A broker has already run on it, so the copy's other side lacks what was "
            "written since. To move it to another directory with `cursus replace`, see "
            '"A broker has started on a live copy" in docs/rare-repairs.md'
        )
    other = next(side.with_name(name) for name in SIDES if name != side.name)
    if _is_finished(other) and not os.path.lexists(other / BACKUP / layout.LOG_DIR_LOCK):
        return (
            f"{text} The copy's other side is unchanged, and differs from this one by one "
            "update. To restore that side to another directory, begin with: "
            f"`{_format_restore(other)}`"
        )
    return (
        f"{text} The copy has no other side to fall back on. To keep a copy unchanged, restore it "
        "to another directory with `cursus replace` instead."
    )


def _format_restore(side: Path) -> str:
    return f"cursus replace --log-dir LOG_DIR --with {quote(str(side / BACKUP))} --archive ARCHIVE"


def _is_finished(side: Path) -> bool:
    # The current side is finished, even if somebody has deleted its state.
    return os.path.exists(side / STATE) or side.with_name(CURRENT).resolve() == side


def read_update_time(copy: Path) -> float:
    """Return the Unix time at which the last finished update began, or 0. Raises ``OSError``."""
    try:
        return os.stat(copy / CURRENT / BACKUP / layout.CHECKSUM_LIST).st_mtime
    except FileNotFoundError, NotADirectoryError:
        return 0
