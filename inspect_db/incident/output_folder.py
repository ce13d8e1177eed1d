"""Choose the folder in which the way out puts new files, or say what such a folder needs.

Only two places are tried: the working directory, and the folder above the log directory. Any other
mount could be somebody else's.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from cursus.evidence.fs.identity import is_inside
from cursus.host import access, mounts
from cursus.host.room import Room, mib
from cursus.layout import FileKind
from cursus.replay.interfaces import Evidence
from inspect_db.bootstrap import cutover

#: Reports, folders and the ends of blocks need some room, however small the files are.
LEAST: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Need:
    """The bytes that a step writes, and those that it moves out of the log directory.

    ``reserve`` means that a broker writes there, which keeps its reserve free.
    """

    written: int = 0
    moved: int = 0
    reserve: bool = False


class NoPlace(Exception):
    """Neither place will do. The argument says in sentences what is needed."""


def size_of(evidence: Evidence, topic: str | None = None) -> int:
    """The bytes of a directory, or of one topic. An offset index is almost only a hole."""
    files = (it for it in evidence.entries if it.type == "file" and topic in {None, it.topic})
    return sum(it.size for it in files if it.kind is not FileKind.SEGMENT_INDEX)


def of_recovery(evidence: Evidence) -> Need:
    """A replacement then copies the old files to the archive, or the new ones on the same disk."""
    return Need(cutover.recovery_size(evidence.entries) + size_of(evidence), reserve=True)


def usual(log_dir: str) -> Iterator[str]:
    """The places, the better one first."""
    with suppress(OSError):  # the working directory may have been deleted
        yield os.getcwd()
    yield os.path.dirname(os.path.realpath(log_dir))


def choose(
    log_dir: str,
    need: Need,
    settings: Mapping[str, Any],
    copies: Sequence[str] = (),
    *,
    above_first: bool = False,
) -> str:
    """The first place that will do. Nothing is written in ``copies``. Raises :class:`NoPlace`."""
    folders, reasons = list(dict.fromkeys(usual(log_dir))), []
    wanted = need.written + need.moved + need.reserve * Room(0, 0).reserve(settings)
    for folder in reversed(folders) if above_first else folders:
        try:
            if not (reason := unfit(folder, log_dir, copies)):
                room, size = Room.at(folder), need.written
                size += 0 if can_rename(log_dir, folder) else need.moved
                size += need.reserve * room.reserve(settings)
                if room.holds(size and max(size, LEAST)):
                    return folder
                reason, wanted = "has too little free space", max(wanted, size)
        except OSError as error:
            reason = f"cannot be examined ({error.strerror})"
        reasons.append(f"{folder} {reason}")
    reserve = ", including the minimum free space of the broker that a recovery runs" * need.reserve
    raise NoPlace(
        "Change to a directory on persistent storage that this account can write and that has "
        f"{mib(max(wanted, LEAST))} free{reserve}. In a container, that is a second volume. "
        f"There is no place for new files now: {', and '.join(reasons)}."
    )


def unfit(folder: str, log_dir: str, copies: Sequence[str] = ()) -> str | None:
    """Why no file may be put in ``folder``, whatever its size. The words follow its name."""
    if is_inside(folder, log_dir):
        return "is in the log directory"
    if any(is_inside(folder, path) for path in copies):
        return "is in a backup"
    if not access.can_write_in(folder):
        return "is not writable"
    where = mounts.ends_before(folder, log_dir)
    return where and f"is {where}"


def can_rename(log_dir: str, folder: str) -> bool:
    """A rename cannot leave a mount, although two mounts can have one device."""

    def volume(path: str) -> tuple[Path, int]:
        real = Path(path).resolve()
        top = next((it for it in (real, *real.parents) if mounts.is_mount_point(str(it))), real)
        return top, real.stat().st_dev

    return volume(log_dir) == volume(folder)
