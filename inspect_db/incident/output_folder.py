"""Choose the directory in which the recovery steps put new files.

Only two candidates are tried: the working directory, and the parent of the log directory. Any other
mount could be somebody else's. If neither will do, :class:`NoOutputDirectory` says what is needed.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from cursus.console.terminal import format_size
from cursus.evidence.output_places import sum_file_sizes as sum_file_sizes
from cursus.evidence.output_places import why_unsuitable as why_unsuitable
from cursus.host import mounts
from cursus.host.room import DiskSpace
from cursus.replay.interfaces import Evidence
from inspect_db.bootstrap import cutover

#: Reports, directories and partly filled blocks need some space, however small the files are.
MIN_FREE_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class SpaceNeeded:
    """The bytes that a step writes, and those that it moves out of the log directory.

    ``reserve`` means that a broker writes there, which also needs its minimum free space.
    """

    written: int = 0
    moved: int = 0
    reserve: bool = False


class NoOutputDirectory(Exception):
    """No candidate is suitable. The message tells the user what kind of directory is needed."""


def estimate_recovery(evidence: Evidence) -> SpaceNeeded:
    """Estimate the space for a recovery, and for the copy that ``cursus replace`` then makes.

    That command copies the old files to the archive, or else the new ones to the log directory.
    """
    return SpaceNeeded(
        cutover.estimate_recovery_bytes(evidence.entries) + sum_file_sizes(evidence), reserve=True
    )


def list_candidates(log_dir: str) -> Iterator[str]:
    """Yield the candidate directories, the better one first."""
    with suppress(OSError):  # the working directory may have been deleted
        yield os.getcwd()
    yield os.path.dirname(os.path.realpath(log_dir))


def choose_directory(
    log_dir: str,
    need: SpaceNeeded,
    settings: Mapping[str, Any],
    backups: Sequence[str] = (),
    *,
    prefer_parent: bool = False,
) -> str:
    """Return the first suitable candidate. Raises :class:`NoOutputDirectory`.

    Nothing is written inside the ``backups``.
    """
    folders = list(dict.fromkeys(list_candidates(log_dir)))
    if prefer_parent:
        folders.reverse()
    reasons = []
    bytes_to_ask_for = need.written + need.moved
    if need.reserve:
        bytes_to_ask_for += DiskSpace(0, 0).reserve(settings)  # the minimum for any disk
    for folder in folders:
        try:
            if not (reason := why_unsuitable(folder, log_dir, backups)):
                space = DiskSpace.measure(folder)
                size = need.written
                if not can_rename(log_dir, folder):
                    size += need.moved
                if need.reserve:
                    size += space.reserve(settings)
                # A step that writes nothing needs no space, and any other at least the minimum.
                if space.has_space_for(max(size, MIN_FREE_BYTES) if size else 0):
                    return folder
                reason = "has too little free space"
                bytes_to_ask_for = max(bytes_to_ask_for, size)
        except OSError as error:
            reason = f"cannot be examined ({error.strerror})"
        reasons.append(f"{folder} {reason}")
    reserve = ""
    if need.reserve:
        reserve = ", including the minimum free space of the broker that a recovery runs"
    raise NoOutputDirectory(
        "Change to a directory on persistent storage that this account can write and that has "
        f"{format_size(max(bytes_to_ask_for, MIN_FREE_BYTES), 'MiB')} free{reserve}. "
        f"In a container, that is a second volume. "
        f"There is no place for new files now: {', and '.join(reasons)}."
    )


def can_rename(log_dir: str, folder: str) -> bool:
    """Are both paths on one mount? A rename cannot leave it, even for the same device."""

    def identify_mount(path: str) -> tuple[Path, int]:
        real = Path(path).resolve()
        mount_points = (it for it in (real, *real.parents) if mounts.is_mount_point(str(it)))
        return next(mount_points, real), real.stat().st_dev

    return identify_mount(log_dir) == identify_mount(folder)
