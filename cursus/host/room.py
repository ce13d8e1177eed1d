"""Whether something fits on a disk. All sizes are in bytes. The functions raise ``OSError``.

Under a quota on a directory, the kernel reports the quota as the size of the disk.
"""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from cursus.host.mounts import nearest_existing
from cursus.settings.table import DEFAULTS

#: The errors of a write for which there was no room.
FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_SAME_POOL: Final = 1 << 20


def reserve_bytes(total: int, min_bytes: int, min_percent: float) -> int:
    """Return how many bytes must stay free on a disk of ``total`` bytes."""
    return max(min_bytes, math.ceil(total * max(min_percent, 0) / 100))


@dataclass(frozen=True, slots=True)
class Room:
    """What is free for an account without privileges. Some shares report a ``total`` of 0."""

    free: int
    total: int

    @classmethod
    def at(cls, path: str) -> Room:
        """The room at ``path``, which need not exist yet."""
        found = os.statvfs(nearest_existing(path))
        return cls(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize)

    def holds(self, needed: int) -> bool:
        """Do ``needed`` more bytes fit? If the file system does not say, only a trial can tell."""
        return not self.total or needed <= self.free

    def reserve(self, settings: Mapping[str, Any] | None = None) -> int:
        """What a broker keeps free here. ``settings`` are from its configuration file."""
        given = settings or {}
        return reserve_bytes(
            self.total,
            given.get("storage_min_free_bytes", DEFAULTS.storage_min_free_bytes),
            given.get("storage_min_free_percent", DEFAULTS.storage_min_free_percent),
        )


def takes_room_from(place: str, other: str) -> bool:
    """Does a write at ``place`` reduce the room at ``other``?

    The device does not decide this. The volumes of one Btrfs or ZFS pool are different devices with
    the same room. A directory with a quota has less room than the rest of its device.
    """
    place, other = nearest_existing(place), nearest_existing(other)
    # A broker may write or delete between two readings.
    before, here, after = (Room.at(path).free for path in (other, place, other))
    least, most = sorted((before, after))
    if os.stat(place).st_dev == os.stat(other).st_dev:
        return here <= most + _SAME_POOL
    slack = min(_SAME_POOL, least // 100)
    return least - slack < here < most + slack


def mib(size: int) -> str:
    """A size for a message about room."""
    return f"{size / (1 << 20):,.1f} MiB"
