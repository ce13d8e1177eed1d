"""Refuse writes before the disk is full.

The guard reads the free space at most once a second, and subtracts the writes that it has permitted
since then. A refused write uses no offset, and a later write can succeed.

Source: docs/spec/segments.md, section 16.
"""

from __future__ import annotations

import math
from typing import Final

from cursus.formats.timestamps import UnixClock
from cursus.storage.durable import FileSystem
from cursus.storage.errors import WriteRefusedError

_SECOND_NS: Final = 1_000_000_000


class FreeSpaceGuard:
    """Checks the free space for the writes of one partition."""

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

    def grant(self, required: int) -> None:
        """Permit a write of ``required`` bytes. Raises :class:`WriteRefusedError`."""
        if self._on:
            if not self.may_use_reserve:
                self.require(required)
            self._room -= required

    def require(self, required: int) -> None:
        """Raise :class:`WriteRefusedError` if a write of ``required`` bytes is not permitted."""
        if not self._on:
            return
        now = self._clock()
        if self._asked_ns is None or not 0 <= now - self._asked_ns < _SECOND_NS:
            self._ask(now)
        if required > self._room:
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

    def _ask(self, now: int) -> None:
        try:
            free = self._fs.free_bytes(self._log_dir)
            total = self._fs.total_bytes(self._log_dir)
        except OSError as error:
            self._asked_ns = None
            raise WriteRefusedError(
                "insufficient_disk_space",
                f"the free space cannot be read: {error.strerror or error}",
                path=self._log_dir,
            ) from error
        share = math.ceil(total * max(self._min_percent, 0) / 100)
        self._asked_ns, self._minimum = now, max(self._min_bytes, share)
        self._room = free - self._minimum
