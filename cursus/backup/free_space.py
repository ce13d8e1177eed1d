"""Keep a backup out of the free space without which the broker refuses writes."""

from __future__ import annotations

from typing import Final

from cursus.backup.copy_files import BackupError
from cursus.host.room import Room, mib, takes_room_from

#: Room for the writes of the broker and of the copying threads between two checks.
_MARGIN: Final = 8 << 20


class Reserve:
    """The reserve of the broker of ``log_dir``, during a backup into the folder ``parent``.

    ``told`` is its size in bytes. It is ``None`` if the broker is stopped or too old to tell.
    """

    def __init__(self, log_dir: str, parent: str, told: int | None) -> None:
        self._log_dir, self._parent = log_dir, parent
        room = Room.at(log_dir)
        self._assumed = told is None
        self._size = room.reserve() if told is None else told
        self._limit = self._size + min(_MARGIN, room.total // 20)
        # The broker has another setting or cannot write anyway, so the guess must stop no backup.
        self._gone = self._assumed and not room.holds(self._size)
        self.warning: str | None = None
        if self._gone and takes_room_from(parent, log_dir):
            self.warning = (
                f"the copy is on the disk of {log_dir}, where less than {mib(self._size)} is "
                "free. With the default settings, a broker refuses writes there"
            )

    def require(self, needed: int = 0) -> None:
        """Raise :class:`BackupError` unless the copy may grow by ``needed`` bytes."""
        if self._gone:
            return
        room = Room.at(self._log_dir)
        if not room.holds(needed + self._limit) and takes_room_from(self._parent, self._log_dir):
            needs = f"the copy needs {mib(needed)}, " if needed else ""
            raise BackupError(
                f"{self._parent} is on the broker's disk: {needs}{mib(room.free)} is free, and "
                f"{mib(self._limit)} must stay free, or the broker refuses writes"
                f"{' with the default settings' * self._assumed}. Choose another disk, or make room"
            )
