"""Read the input of ``cursus produce`` as it arrives, until it ends or the command is stopped."""

from __future__ import annotations

import io
import os
import select
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

_PIECE: Final = 1 << 16


class StoppedError(Exception):
    """The command was stopped before the end of its input."""


class Input:
    """Reads files, pipes and terminals in one thread. Another thread can call :meth:`stop`.

    ``before_read`` is called before each read. A read can wait for ever, so this is the moment to
    send what has been read.
    """

    def __init__(self, before_read: Callable[[], None]) -> None:
        #: The number of bytes that were read but belong to an incomplete line or file.
        self.incomplete = 0
        self._before_read = before_read
        self._stopped = False
        self._woken, self._wake = os.pipe()

    def stop(self) -> None:
        """Let the current or next read raise :class:`StoppedError`."""
        if not self._stopped:
            self._stopped = True
            os.write(self._wake, b"\0")

    def close(self) -> None:
        """Release the descriptors. No thread may be reading."""
        self._stopped = True
        os.close(self._woken)
        os.close(self._wake)

    def lines(self, file: io.BufferedIOBase, longest: int) -> Iterator[bytes]:
        """Yield each line with its line feed. Raises ``ValueError`` for one that is too long."""
        begun: list[bytes] = []
        while piece := self._read(file, longest):
            end = piece.rfind(b"\n") + 1
            if end:
                yield from io.BytesIO(b"".join((*begun, piece[:end])))
                begun, self.incomplete = [], 0
            begun.append(piece[end:])
            self.incomplete += len(piece) - end
        if self.incomplete:
            self.incomplete = 0
            yield b"".join(begun)

    def whole(self, file: io.BufferedIOBase, longest: int) -> bytes:
        """Return the contents of a file. Raises ``ValueError`` if it is too long."""
        pieces = []
        while piece := self._read(file, longest):
            pieces.append(piece)
            self.incomplete += len(piece)
        self.incomplete = 0
        return b"".join(pieces)

    def _read(self, file: io.BufferedIOBase, longest: int) -> bytes:
        self._before_read()
        if self.incomplete > longest:
            raise ValueError(f"more than {longest:,} bytes are too much for one record")
        with suppress(io.UnsupportedOperation):  # a file in memory never waits
            waiting = select.poll()
            waiting.register(file, select.POLLIN)
            waiting.register(self._woken, select.POLLIN)
            waiting.poll()
        if self._stopped:
            raise StoppedError
        try:
            return file.read1(_PIECE)
        except OSError as error:
            raise ValueError(f"cannot read the input: {error.strerror or error}") from error
