"""Buffered reads of segment files, for the scans in ``cursus.evidence.scan``.

Files are never mapped into memory. If a mapped file shrinks, the process dies, but a short read can
be reported as a finding. A *window* is the part of a file that is in memory. It has
:data:`CHUNK` bytes, or contains one record if the record is
larger (up to 64 MiB plus its length field).

:class:`Window` returns bytes for decoding single records. :class:`FrameWindow` is a reused buffer
for arrays. It only moves forward, so every byte of the file is read once.

Source: docs/design.md, principle 6.
"""

import sys
from collections.abc import Callable
from typing import Final

import numpy as np

from cursus.evidence.fs.bad_blocks import BadBlockError
from cursus.formats.segment.columns import PADDING_BYTES
from cursus.formats.segment.text_column import Bytes
from cursus.replay.interfaces import ByteSource

#: Called once for each part of a file, in order, with its position and its bytes.
OnBytes = Callable[[int, memoryview], None]
#: Called for a hole of a sparse file instead of ``OnBytes``, with its position and length. A hole
#: reads as zeros.
OnHole = Callable[[int, int], None]

CHUNK: Final = 1 << 20
#: A buffer of up to this size is reused, even if the next file is small.
_ALWAYS_REUSED_BYTES: Final = 8 << 20


class ShortReadError(OSError):
    """The file is shorter than when it was opened."""

    def __init__(self, position: int) -> None:
        super().__init__(f"the file ends at byte {position}, before the size it had when opened")
        self.position = position


def read_exactly(source: ByteSource, length: int, position: int) -> bytes:
    """Read ``length`` bytes at ``position``. Raises :class:`ShortReadError`."""
    return _read_at_least(source, length, length, position) if length else b""


class Window:
    """A file that is read through a buffer. ``size`` does not change."""

    __slots__ = ("_buffer", "_source", "_start", "bad_blocks", "size")

    def __init__(self, source: ByteSource, size: int) -> None:
        self._source = source
        self.size = size
        self._buffer = b""
        self._start = 0
        #: The starts of the unreadable blocks that :meth:`find` has stepped over.
        self.bad_blocks: set[int] = set()

    def get(self, position: int, length: int) -> bytes:
        """Return ``length`` bytes from ``position`` onwards. The file must contain all of them."""
        offset = position - self._start
        if offset < 0 or offset + length > len(self._buffer):
            self.fill(position, length)
            offset = 0
        return self._buffer[offset : offset + length]

    def probe(self, position: int, length: int) -> bytes:
        """Return bytes like :meth:`get`, but without moving the window.

        Invalid lengths can point to positions far ahead. If the window moved to each of them, the
        file would be read many times.
        """
        offset = position - self._start
        if offset < 0 or offset + length > len(self._buffer):
            return read_exactly(self._source, length, position)
        return self._buffer[offset : offset + length]

    def find(self, prefix: bytes, position: int) -> int | None:
        """Return the first position of ``prefix`` from ``position`` onwards, or ``None``.

        ``prefix`` must not begin with a zero byte, because holes are skipped.
        """
        while position + len(prefix) <= self.size:
            offset = position - self._start
            if offset < 0 or offset + len(prefix) > len(self._buffer):
                position = self._source.data_from(position)
                if position + len(prefix) > self.size:
                    break
                try:
                    self.fill(position, len(prefix))
                except BadBlockError as error:
                    self.bad_blocks.add(error.start)
                    position = error.end
                    continue
                offset = 0
            index = self._buffer.find(prefix, offset)
            if index >= 0:
                return self._start + index
            position = self._start + len(self._buffer) - len(prefix) + 1
        return None

    def fill(self, position: int, length: int) -> tuple[bytes, int]:
        """Move the window so that it begins at ``position`` and has at least ``length`` bytes."""
        preferred = min(max(length, CHUNK), self.size - position)
        self._buffer, self._start = b"", position  # free the old buffer before reading the new one
        self._buffer = _read_at_least(self._source, length, preferred, position)
        return self._buffer, position


def _read_at_least(source: ByteSource, minimum: int, preferred: int, position: int) -> bytes:
    """Read up to ``preferred`` bytes, but no fewer than ``minimum``.

    If the file shrinks or the disk fails, the bytes before the error are used. Raises
    :class:`ShortReadError` and ``OSError``.
    """
    data = source.pread(preferred, position)
    if len(data) == preferred:
        return data
    parts = [data]
    received = len(data)
    while received < preferred:
        try:
            chunk = source.pread(preferred - received, position + received)
        except OSError:
            if received < minimum:
                raise
            break
        if not chunk:
            if received < minimum:
                raise ShortReadError(position + received)
            break
        parts.append(chunk)
        received += len(chunk)
    return b"".join(parts)


class ScanBuffer:
    """The memory of a window, which is reused.

    ``raw`` and ``data`` are the same bytes, as a ``bytearray`` and as a NumPy array. A *batch* of
    decoded records has views of ``data``, so the memory cannot be reused while a batch exists.
    """

    __slots__ = ("data", "raw")

    def __init__(self) -> None:
        self.raw = bytearray()
        self.data: Bytes = np.frombuffer(self.raw, np.uint8)

    def reserve(self, size: int, keep: slice | None = None) -> None:
        """Allocate ``size`` bytes plus padding, and copy the bytes of ``keep`` to the start.

        The memory is reused unless it is too small, far too large, or still referenced by a batch.
        """
        capacity = size + PADDING_BYTES
        carried_over = self.raw[keep] if keep is not None else b""
        if (
            capacity <= len(self.raw) <= max(4 * capacity, _ALWAYS_REUSED_BYTES)
            and not self._is_referenced()
        ):
            self.raw[: len(carried_over)] = carried_over
            return
        del self.data  # free the old buffer first, unless a batch refers to it
        self.raw = bytearray()
        self.raw = bytearray(capacity)
        self.raw[: len(carried_over)] = carried_over
        self.data = np.frombuffer(self.raw, np.uint8)

    def _is_referenced(self) -> bool:
        return self._count_references() > _IDLE_REFERENCES

    def _count_references(self) -> int:
        # Every column and every view of the window refers to this array.
        return sys.getrefcount(self.data)


#: The reference count of a buffer to which no batch refers.
_IDLE_REFERENCES: Final = ScanBuffer()._count_references()


class FrameWindow:
    """A file that is read through a :class:`ScanBuffer`, from ``start`` to its end.

    ``start`` is the file position of the first byte of the buffer. ``filled`` is the number of
    valid bytes.
    """

    __slots__ = ("_on_bytes", "_source", "buffer", "filled", "size", "start", "window_bytes")

    def __init__(
        self,
        source: ByteSource,
        size: int,
        window_bytes: int,
        on_bytes: OnBytes | None,
        start: int = 0,
    ) -> None:
        self._source = source
        self._on_bytes = on_bytes
        self.size = size
        self.window_bytes = window_bytes
        self.buffer = ScanBuffer()
        self.start = start
        self.filled = 0
        self.buffer.reserve(min(window_bytes, size - start))

    @property
    def at_end(self) -> bool:
        """Has the whole file been read?"""
        return self.start + self.filled >= self.size

    def advance(self, consumed: int, min_bytes: int = 0) -> bool:
        """Drop the first ``consumed`` bytes, and fill the window with at least ``min_bytes`` bytes.

        Returns False at the end of the file or after an error. The next reader of the same bytes
        gets the same error.
        """
        unconsumed = self.filled - consumed
        capacity = min(max(self.window_bytes, min_bytes), self.size - self.start - consumed)
        self.buffer.reserve(capacity, slice(consumed, self.filled))
        self.start += consumed
        self.filled = unconsumed
        while self.filled < capacity:
            received = self._read(capacity)
            if not received:
                break
            if self._on_bytes is not None:
                with memoryview(self.buffer.raw)[self.filled : self.filled + received] as part:
                    self._on_bytes(self.start + self.filled, part.toreadonly())
            self.filled += received
        return self.filled > unconsumed

    def jump(self, position: int, window_bytes: int) -> None:
        """Drop all bytes, and fill a window of this size at ``position``."""
        self.start, self.filled, self.window_bytes = position, 0, window_bytes
        self.advance(0)

    def drain(self, on_hole: OnHole | None) -> None:
        """Read the rest of the file, only to pass it to ``on_bytes`` and ``on_hole``."""
        while self.advance(self.filled):
            if on_hole is None:
                continue
            position = self.start + self.filled
            length = self._source.data_from(position) - position
            if length > 0:
                on_hole(position, length)
                self.start, self.filled = position + length, 0

    def _read(self, capacity: int) -> int:
        position = self.start + self.filled
        try:
            with memoryview(self.buffer.raw)[self.filled : capacity] as part:
                return self._source.pread_into(part, position)
        except OSError:
            return 0
