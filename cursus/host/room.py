"""Measure free disk space, and compute the minimum that a broker keeps free (its *reserve*).

The broker, backup and recovery use this to check that their writes fit. All sizes are in bytes, and
the functions raise ``OSError``. Under a quota on a directory, the kernel reports the quota as the
size of the disk.
"""

import errno
import math
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from cursus.host.mounts import nearest_existing

#: The defaults of the settings ``storage_min_free_bytes`` and ``storage_min_free_percent``.
DEFAULT_MIN_FREE_BYTES: Final = 64 << 20
DEFAULT_MIN_FREE_PERCENT: Final = 1.0
#: The errors of a write to a full disk or beyond a quota.
DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
#: Two readings of the free space of one storage pool may differ by this much.
_POOL_TOLERANCE: Final = 1 << 20


def reserve_bytes(total: int, min_bytes: int, min_percent: float) -> int:
    """Return how many bytes must stay free on a disk of ``total`` bytes."""
    return max(min_bytes, math.ceil(total * max(min_percent, 0) / 100))


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """The size of a disk, and its free space for an unprivileged account.

    Some network shares report a ``total`` of 0.
    """

    free: int
    total: int

    @classmethod
    def measure(cls, path: str) -> DiskSpace:
        """Measure the disk that holds ``path``, which need not exist yet."""
        status = os.statvfs(nearest_existing(path))
        return cls(status.f_bavail * status.f_frsize, status.f_blocks * status.f_frsize)

    def has_space_for(self, needed: int) -> bool:
        """Check whether ``needed`` more bytes fit. The result is true if the size is unknown."""
        return not self.total or needed <= self.free

    def reserve(self, settings: Mapping[str, Any] | None = None) -> int:
        """Return what a broker keeps free here. ``settings`` are from its configuration file."""
        configured = settings or {}
        return reserve_bytes(
            self.total,
            configured.get("storage_min_free_bytes", DEFAULT_MIN_FREE_BYTES),
            configured.get("storage_min_free_percent", DEFAULT_MIN_FREE_PERCENT),
        )


def shares_free_space(path: str, other: str) -> bool:
    """Check whether a write at ``path`` reduces the free space at ``other``.

    The device number does not decide this. The volumes of one Btrfs or ZFS pool are different
    devices that share their free space. A directory with a quota has less free space than the rest
    of its device.
    """
    path, other = nearest_existing(path), nearest_existing(other)
    # A broker may write or delete between two readings.
    before, at_path, after = (DiskSpace.measure(each).free for each in (other, path, other))
    least, most = sorted((before, after))
    # On one device, they share it unless ``path`` has more. On two, the readings must agree.
    if os.stat(path).st_dev == os.stat(other).st_dev:
        return at_path <= most + _POOL_TOLERANCE
    slack = min(_POOL_TOLERANCE, least // 100)
    return least - slack < at_path < most + slack
