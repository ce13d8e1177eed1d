"""Stop a backup before it fills the broker's disk.

A broker rejects writes when the free space falls below a minimum, its *reserve*. If the backup goes
to the same disk, ``staging`` checks the reserve before it copies, and before each write.
"""

import errno
from typing import Final

from cursus.backup.copy_files import BackupError
from cursus.console.terminal import format_size
from cursus.host.room import DiskSpace, shares_free_space

#: Space for the writes of the broker and of the copying threads between two checks.
_MARGIN: Final = 8 << 20


class _ReserveError(BackupError):
    """The backup would take space that the broker needs."""


def is_lack_of_space(error: BaseException | None) -> bool:
    """Has a full disk, a quota or the reserve caused this error?"""
    if isinstance(error, OSError):
        return error.errno in {errno.ENOSPC, errno.EDQUOT}
    return isinstance(error, _ReserveError) or bool(error and is_lack_of_space(error.__cause__))


class Reserve:
    """Protects the minimum free space of ``log_dir`` during a backup into ``parent``.

    ``reported_bytes`` is the minimum that the broker has reported. If the broker is stopped, it is
    ``None``, and the default settings are assumed.
    """

    def __init__(self, log_dir: str, parent: str, reported_bytes: int | None) -> None:
        self._log_dir, self._parent = log_dir, parent
        space = DiskSpace.measure(log_dir)
        self._assumed = reported_bytes is None
        self._minimum = space.reserve() if reported_bytes is None else reported_bytes
        # The free space that must remain: the reserve, and a margin of at most 5 % of the disk.
        self._limit = self._minimum + min(_MARGIN, space.total // 20)
        # If the assumed minimum is not free even now, the broker has another setting or cannot
        # write anyway. The assumption must then not prevent the backup.
        self._already_below = self._assumed and not space.has_space_for(self._minimum)
        self.warning: str | None = None
        if self._already_below and shares_free_space(parent, log_dir):
            self.warning = (
                f"the backup is on the disk of {log_dir}, where less than "
                f"{format_size(self._minimum, 'MiB')} is "
                "free. With the default settings, a broker rejects writes there"
            )

    def require(self, needed: int = 0) -> None:
        """Raise :class:`BackupError` unless the copy may grow by ``needed`` bytes."""
        if self._already_below:
            return
        space = DiskSpace.measure(self._log_dir)
        if not space.has_space_for(needed + self._limit) and shares_free_space(
            self._parent, self._log_dir
        ):
            needs = f"the backup needs {format_size(needed, 'MiB')}, " if needed else ""
            assumption = " with the default settings" if self._assumed else ""
            raise _ReserveError(
                f"{self._parent} is on the broker's disk: "
                f"{needs}{format_size(space.free, 'MiB')} is free, and "
                f"{format_size(self._limit, 'MiB')} must stay free, or the broker rejects writes"
                f"{assumption}. "
                "Choose another disk, or free up space"
            )
