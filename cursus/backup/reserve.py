"""Keep a backup out of the free space without which the broker refuses writes."""

from __future__ import annotations

import os
from typing import Final

from cursus.backup.copying import BackupError
from cursus.host.room import reserve_bytes
from cursus.settings.table import DEFAULTS
from cursus.storage.durable import real_file_system

#: Room for the writes of the broker and of the copying threads between two checks.
_MARGIN: Final = 8 << 20
_SAME_POOL: Final = 1 << 20


class Reserve:
    """The reserve of the broker of ``log_dir``, during a backup into the folder ``parent``.

    ``told`` is its size in bytes. It is ``None`` if the broker is stopped or too old to tell.
    """

    def __init__(self, log_dir: str, parent: str, told: int | None) -> None:
        self._files, self._log_dir, self._parent = real_file_system(), log_dir, parent
        total = self._files.total_bytes(log_dir)
        default = reserve_bytes(
            total, DEFAULTS.storage_min_free_bytes, DEFAULTS.storage_min_free_percent
        )
        self._assumed = told is None
        self._size = default if told is None else told
        self._limit = self._size + min(_MARGIN, total // 20)
        free = self._files.free_bytes(log_dir)
        # The broker has another setting or cannot write anyway, so the guess must stop no backup.
        self._gone = self._assumed and free < self._size
        self.warning: str | None = None
        if self._gone and self._is_shared(free):
            self.warning = (
                f"the copy is on the disk of {log_dir}, where less than {_mib(self._size)} is "
                "free. With the default settings, a broker refuses writes there"
            )

    def require(self, needed: int = 0) -> None:
        """Raise :class:`BackupError` unless the copy may grow by ``needed`` bytes."""
        if self._gone:
            return
        free = self._files.free_bytes(self._log_dir)
        if free - needed < self._limit and self._is_shared(free):
            needs = f"the copy needs {_mib(needed)}, " if needed else ""
            raise BackupError(
                f"{self._parent} is on the broker's disk: {needs}{_mib(free)} is free, and "
                f"{_mib(self._limit)} must stay free, or the broker refuses writes"
                f"{' with the default settings' * self._assumed}. Choose another disk, or make room"
            )

    def _is_shared(self, free: int) -> bool:
        """The volumes of one Btrfs or ZFS pool are different devices with the same free space."""
        if os.stat(self._parent).st_dev == os.stat(self._log_dir).st_dev:
            return True
        return abs(self._files.free_bytes(self._parent) - free) < min(_SAME_POOL, free // 100)


def _mib(size: int) -> str:
    return f"{size / (1 << 20):,.1f} MiB"
