"""Read the input of ``cursus produce`` as it arrives, until it ends or the command is stopped."""

import io
import os
import select
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

lazy from cursus.client import Extras

#: The topic, partition and offset that a record had in the log that it was copied from.
type Origin = tuple[str | None, int | None, int]
#: One record to send: value, key, topic, partition, optional fields, and origin. Only JSON lines
#: have the last four. A plain tuple is used for speed.
type InputRecord = tuple[bytes, bytes, str | None, int | None, Extras | None, Origin | None]
_CHUNK_BYTES: Final = 1 << 16


class StoppedError(Exception):
    """The command was stopped before the end of its input."""


class LineRefusedError(Exception):
    """A line cannot be sent. It is no ``ValueError``, to which a parser adds its line number."""


class Input:
    """Reads files, pipes and terminals in one thread. Another thread can call :meth:`stop`.

    ``before_read`` is called before each read. A read can wait for ever, so this is the moment to
    send what has been read.
    """

    def __init__(self, before_read: Callable[[], None]) -> None:
        #: The number of bytes that were read but belong to an incomplete line or file.
        self.incomplete_bytes = 0
        self._before_read = before_read
        self._stopped = False
        self._wakeup_reader, self._wakeup_writer = os.pipe()

    def stop(self) -> None:
        """Let the current or next read raise :class:`StoppedError`."""
        if not self._stopped:
            self._stopped = True
            os.write(self._wakeup_writer, b"\0")

    def close(self) -> None:
        """Release the descriptors. No thread may be reading."""
        self._stopped = True
        os.close(self._wakeup_reader)
        os.close(self._wakeup_writer)

    def read_lines(self, file: io.BufferedIOBase, max_bytes: int) -> Iterator[bytes]:
        """Yield each line with its line feed. Raises ``ValueError`` for one that is too long."""
        partial_line: list[bytes] = []
        while chunk := self._read(file, max_bytes):
            end = chunk.rfind(b"\n") + 1
            if end:
                yield from io.BytesIO(b"".join((*partial_line, chunk[:end])))
                partial_line, self.incomplete_bytes = [], 0
            partial_line.append(chunk[end:])
            self.incomplete_bytes += len(chunk) - end
        if self.incomplete_bytes:
            self.incomplete_bytes = 0
            yield b"".join(partial_line)

    def read_all(self, file: io.BufferedIOBase, max_bytes: int) -> bytes:
        """Return the contents of a file. Raises ``ValueError`` if it is too long."""
        chunks = []
        while chunk := self._read(file, max_bytes):
            chunks.append(chunk)
            self.incomplete_bytes += len(chunk)
        self.incomplete_bytes = 0
        return b"".join(chunks)

    def _read(self, file: io.BufferedIOBase, max_bytes: int) -> bytes:
        self._before_read()
        if self.incomplete_bytes > max_bytes:
            raise ValueError(f"more than {max_bytes:,} bytes are too much for one record")
        with suppress(io.UnsupportedOperation):  # a file in memory never waits
            poller = select.poll()
            poller.register(file, select.POLLIN)
            poller.register(self._wakeup_reader, select.POLLIN)
            poller.poll()
        if self._stopped:
            raise StoppedError
        try:
            return file.read1(_CHUNK_BYTES)
        except OSError as error:
            raise ValueError(f"cannot read the input: {error.strerror or error}") from error
