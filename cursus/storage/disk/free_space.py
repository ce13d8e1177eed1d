"""Refuse writes before the disk is full.

All logs of a broker share one guard, because they share the disk. The guard reads the free space at
most once a second. It subtracts the writes that the reading does not include: those that were still
waiting for the disk, and those that it has permitted since then. A refused write uses no offset,
and a later write can succeed.

The records of consumer groups may use the reserve, except for a last part. Groups read on during a
shortage, and would get all those records again if they could not commit.

Copies of whole files (``rescue``, ``in_place``) keep the reserve too. They are written by jobs, one
at a time, and read the free space themselves.

Source: docs/spec/segments.md, section 16; docs/spec/broker.md, section 9.2.
"""

import errno
from threading import Lock
from typing import Final

from cursus.formats.timestamps import UnixClock
from cursus.host.room import reserve_bytes
from cursus.storage.disk.durable import FileSystem
from cursus.storage.disk.log_once import LoggedFailure
from cursus.storage.disk.open_file import BaseDirectory
from cursus.storage.errors import WriteRefusedError, reason
from cursus.wire.reasons import low_disk_space_reason

_SECOND_NS: Final = 1_000_000_000
#: If a write of this size in bytes still fits, the disk is not reported as full, even though a
#: larger write was refused.
_TYPICAL_WRITE_BYTES: Final = 1 << 20
#: The part of the reserve that groups leave free too. A write that finds the disk full would stop
#: its log until a restart, and files grow by whole blocks, which the guard does not count.
_KEPT_FROM_GROUPS_BYTES: Final = 1 << 20


def _minimum(reserve: int, *, for_groups: bool) -> int:
    """Return how many bytes a write must leave free."""
    return min(reserve, _KEPT_FROM_GROUPS_BYTES) if for_groups else reserve


class FreeSpaceGuard:
    """Checks the free space for the writes to one log directory.

    The *reserve* is the space that must stay free, as set by ``min_bytes`` and ``min_percent``.
    """

    def __init__(
        self,
        fs: FileSystem,
        log_dir: str,
        clock: UnixClock,
        min_bytes: int,
        min_percent: float,
    ) -> None:
        #: If True, every write is permitted.
        self.may_use_reserve = False
        #: Number of refused writes.
        self.refusals = 0
        #: Is held while a file is copied, so that no two copies count on the same space.
        self.copy_lock = Lock()
        self._fs = fs
        self._log_dir = log_dir
        self._base_directory = BaseDirectory(log_dir)
        self._clock = clock
        self._min_bytes = min_bytes
        self._min_percent = min_percent
        self._enabled = min_bytes > 0 or min_percent > 0
        self._last_read_ns: int | None = None
        #: Number of bytes that must remain free, and number of bytes that can be written before the
        #: free space is read again.
        self._reserve_bytes = self._available_bytes = 0
        #: Number of permitted bytes that are not on disk yet.
        self._unwritten_bytes = 0
        self._failure = LoggedFailure()
        #: The size of the largest write refused during a shortage, which ends when it would fit.
        self._largest_refused = 0

    def grant(self, required: int, *, for_groups: bool) -> None:
        """Permit a write of ``required`` bytes. Raises :class:`WriteRefusedError`.

        Call :meth:`finish_write` when the write has ended.
        """
        if not self.may_use_reserve:
            self.require(required, for_groups=for_groups)
        self._available_bytes -= required
        self._unwritten_bytes += required

    def finish_write(self, size: int) -> None:
        """Record that permitted writes of ``size`` bytes are on disk, or have failed."""
        self._unwritten_bytes -= size

    def require(self, required: int, *, for_groups: bool) -> None:
        """Raise :class:`WriteRefusedError` if a write of ``required`` bytes is not permitted.

        ``for_groups`` means that the write is a commit, a registration or a tombstone of a group.
        """
        if not self._enabled:
            return
        try:
            now = self._clock()
            last_read_ns = self._last_read_ns  # a copy can reset it in another thread
            if last_read_ns is None or not 0 <= now - last_read_ns < _SECOND_NS:
                self._read_free_space(now)
        except OSError as error:
            self.refusals += 1
            text = self._report_unreadable(error)
            raise WriteRefusedError("insufficient_disk_space", text, path=self._log_dir) from error
        free = self._available_bytes + self._reserve_bytes
        minimum = _minimum(self._reserve_bytes, for_groups=for_groups)
        if free - required < minimum:
            self.refusals += 1
            self._largest_refused = max(self._largest_refused, required)
            self._log_shortage()
            left = max(free - required, 0)
            raise WriteRefusedError(
                "insufficient_disk_space",
                low_disk_space_reason(required, left, minimum),
                path=self._log_dir,
                required=required,
                free=free,
                minimum=minimum,
            )

    def require_for_copy(self, size: int, *, for_groups: bool = False) -> None:
        """Raise ``OSError`` unless a copy may write ``size`` bytes. Any thread may call this."""
        self._last_read_ns = None  # the last reading lacks what the copy has written since
        free = self._fs.free_bytes(self._locate_log_dir())
        minimum = _minimum(self.reserve(), for_groups=for_groups)
        if size and free - size < minimum:
            raise OSError(
                errno.ENOSPC,
                f"it has {size:,} bytes, the disk has {free:,} free bytes, "
                f"and {minimum:,} must stay free",
            )

    def reserve(self) -> int:
        """Return how many bytes must stay free. Any thread may call this. Raises ``OSError``."""
        total = self._fs.total_bytes(self._locate_log_dir())
        return reserve_bytes(total, self._min_bytes, self._min_percent)

    def describe_shortage(self) -> str | None:
        """Read the free space. Return the reason why usual writes are refused, or ``None``."""
        try:
            self._read_free_space(self._clock())
        except OSError as error:
            return self._report_unreadable(error)
        if not self._enabled or self._available_bytes >= min(
            self._largest_refused, _TYPICAL_WRITE_BYTES
        ):
            return None
        self._log_shortage()
        free = self._available_bytes + self._reserve_bytes
        required = self._reserve_bytes + min(self._largest_refused, _TYPICAL_WRITE_BYTES)
        return f"insufficient filesystem headroom: free={free} required={required}"

    def _locate_log_dir(self) -> str:
        """Return a path of the log directory, even if ``os.chdir`` has broken a relative one."""
        if not self._base_directory.is_left():
            return self._log_dir
        return self._base_directory.find_absolute_path(self._log_dir) or self._log_dir

    def _log_shortage(self) -> None:
        self._failure.log_once(
            f"writes are refused, because the disk of {self._log_dir} has "
            f"{self._available_bytes + self._reserve_bytes:,} free bytes and "
            f"{self._reserve_bytes:,} must stay free; "
            "they resume when there is more space"
        )

    def _report_unreadable(self, error: OSError) -> str:
        """Log that the free space cannot be read, and return the reason."""
        self._last_read_ns = None
        text = f"the free space cannot be read: {reason(error)}"
        self._failure.log_once(f"writes to {self._log_dir} are refused, because {text}")
        return text

    def _read_free_space(self, now: int) -> None:
        """Read the free space from the file system, and compute how much can still be written."""
        free = self._fs.free_bytes(self._locate_log_dir())
        self._reserve_bytes = self.reserve()
        self._last_read_ns = now
        self._available_bytes = free - self._reserve_bytes - self._unwritten_bytes
        if self._available_bytes >= self._largest_refused:
            self._largest_refused = 0
            self._failure.log_recovery(f"the disk of {self._log_dir} has enough free space again")
