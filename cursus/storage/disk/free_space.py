"""Refuse writes before the disk is full.

All logs of a broker share one guard, because they share the disk. The guard reads the free space at
most once a second. It subtracts the writes that the reading does not include: those that were still
waiting for the disk, and those that it has permitted since then. A refused write uses no offset,
and a later write can succeed.

Source: docs/spec/segments.md, section 16; docs/spec/broker.md, section 9.2.
"""

from __future__ import annotations

from typing import Final

from cursus.formats.timestamps import UnixClock
from cursus.host.room import reserve_bytes
from cursus.storage.disk.durable import FileSystem
from cursus.storage.disk.log_once import Episode
from cursus.storage.errors import WriteRefusedError, reason

_SECOND_NS: Final = 1_000_000_000
#: If a write of this size in bytes still fits, the refusal of a larger one is no shortage.
_USUAL_WRITE: Final = 1 << 20


class FreeSpaceGuard:
    """Checks the free space for the writes to one log directory."""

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
        self._fs = fs
        self._log_dir = log_dir
        self._clock = clock
        self._min_bytes = min_bytes
        self._min_percent = min_percent
        self._on = min_bytes > 0 or min_percent > 0
        self._asked_ns: int | None = None
        #: Number of bytes that must remain free, and number of bytes that can be written before the
        #: free space is read again.
        self._minimum = self._room = 0
        self._unwritten = 0
        self._episode = Episode()
        #: The size of the largest refused write of the episode. The episode ends when it would fit.
        self._refused = 0

    def grant(self, required: int) -> None:
        """Permit a write of ``required`` bytes. Raises :class:`WriteRefusedError`.

        Call :meth:`written` when the write has ended.
        """
        if not self.may_use_reserve:
            self.require(required)
        self._room -= required
        self._unwritten += required

    def written(self, size: int) -> None:
        """Record that permitted writes of ``size`` bytes are on disk, or have failed."""
        self._unwritten -= size

    def require(self, required: int) -> None:
        """Raise :class:`WriteRefusedError` if a write of ``required`` bytes is not permitted."""
        if not self._on:
            return
        try:
            now = self._clock()
            if self._asked_ns is None or not 0 <= now - self._asked_ns < _SECOND_NS:
                self._ask(now)
        except OSError as error:
            self.refusals += 1
            text = self._unreadable(error)
            raise WriteRefusedError("insufficient_disk_space", text, path=self._log_dir) from error
        if required > self._room:
            self.refusals += 1
            self._refused = max(self._refused, required)
            self._begin_episode()
            free, minimum = self._room + self._minimum, self._minimum
            left = max(free - required, 0)
            raise WriteRefusedError(
                "insufficient_disk_space",
                f"{required} bytes would leave {left} free; {minimum} have to stay",
                path=self._log_dir,
                required=required,
                free=free,
                minimum=minimum,
            )

    def reserve(self) -> int:
        """Return how many bytes must stay free. Any thread may call this. Raises ``OSError``."""
        total = self._fs.total_bytes(self._log_dir)
        return reserve_bytes(total, self._min_bytes, self._min_percent)

    def shortage(self) -> str | None:
        """Read the free space. Return the reason why usual writes are refused, or ``None``."""
        try:
            self._ask(self._clock())
        except OSError as error:
            return self._unreadable(error)
        if not self._on or self._room >= min(self._refused, _USUAL_WRITE):
            return None
        self._begin_episode()
        free = self._room + self._minimum
        required = self._minimum + min(self._refused, _USUAL_WRITE)
        return f"insufficient filesystem headroom: free={free} required={required}"

    def _begin_episode(self) -> None:
        self._episode.begin(
            f"writes are refused, because the disk of {self._log_dir} has "
            f"{self._room + self._minimum:,} free bytes and {self._minimum:,} must stay free; "
            "they resume when there is more space"
        )

    def _unreadable(self, error: OSError) -> str:
        self._asked_ns = None
        text = f"the free space cannot be read: {reason(error)}"
        self._episode.begin(f"writes to {self._log_dir} are refused, because {text}")
        return text

    def _ask(self, now: int) -> None:
        free = self._fs.free_bytes(self._log_dir)
        self._asked_ns, self._minimum = now, self.reserve()
        self._room = free - self._minimum - self._unwritten
        if self._room >= self._refused:
            self._refused = 0
            self._episode.end(f"the disk of {self._log_dir} has enough free space again")
