"""Write log lines to stderr without ever waiting long for its reader.

A write to a full pipe, or to a terminal after Ctrl-S, would stop the event loop. So a thread writes
the lines. If too many are waiting, further ones are dropped until the reader has caught up, and a
line in their place gives their number. ``O_NONBLOCK`` would need no thread, but it would also apply
to every other program that shares the pipe or the terminal.
"""

from __future__ import annotations

import logging
import os
import select
import signal
import stat
import sys
import threading
from collections import deque
from contextlib import suppress
from functools import cache
from typing import Final

from cursus.console.terminal import counted

#: Bytes that may wait for the reader.
_BACKLOG: Final = 1 << 20
#: While the reader keeps up, the caller waits for its line, so that a kill does not lose it.
_LINE_SECONDS: Final = 0.01
#: The time that the reader has for the backlog when the process ends.
_EXIT_SECONDS: Final = 1.0


def create_handler() -> logging.Handler:
    """Return a handler for stderr. A regular file has no reader, so it is written directly."""
    with suppress(AttributeError, OSError, ValueError):
        if not stat.S_ISREG(os.fstat(fd := sys.stderr.fileno()).st_mode):
            return _Handler(_writer_of(fd))
    return logging.StreamHandler()


class _Handler(logging.Handler):
    def __init__(self, writer: _Writer) -> None:
        super().__init__()
        self._writer = writer
        writer.handler = self

    def encoded(self, record: logging.LogRecord) -> bytes:
        return f"{self.format(record)}\n".encode(sys.stderr.encoding, "backslashreplace")

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._writer.add(self.encoded(record))
        except Exception:
            self.handleError(record)

    def flush(self) -> None:
        self._writer.wait(_EXIT_SECONDS)


class _Writer:
    """Writes the queued lines of one descriptor in a thread.

    It outlives its ``handler``, which SIGHUP can replace.
    """

    handler: _Handler

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._changed = threading.Condition()
        #: The first item is being written.
        self._backlog: deque[bytes] = deque()
        self._size = self._dropped = 0
        # The thread inherits the mask. It must not take a signal that the main thread has blocked.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            threading.Thread(target=self._work, name="log", daemon=True).start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def add(self, lines: bytes) -> None:
        with self._changed:
            if self._dropped or self._size >= _BACKLOG:
                self._dropped += lines.count(b"\n")
                return
            self._append(lines)
            # No earlier line is waiting, so the reader is keeping up.
            if len(self._backlog) == 1:
                self.wait(_LINE_SECONDS)

    def wait(self, seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._backlog, seconds)

    def _append(self, lines: bytes) -> None:
        self._backlog.append(lines)
        self._size += len(lines)
        self._changed.notify_all()

    def _work(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._backlog)
            self._write(self._backlog[0])
            with self._changed:
                self._size -= len(self._backlog.popleft())
                if self._dropped and not self._backlog:
                    text = f"dropped {counted(self._dropped, 'log line')} while stderr was not read"
                    notice = logging.LogRecord("cursus", logging.WARNING, "", 0, text, (), None)
                    self._dropped = 0
                    self._append(self.handler.encoded(notice))
                self._changed.notify_all()

    def _write(self, lines: bytes) -> None:
        while lines:
            try:
                lines = lines[os.write(self._fd, lines) :]
            except BlockingIOError:  # another program has set O_NONBLOCK
                select.select([], [self._fd], [])
            except OSError:  # the reader has gone
                return


#: Returns the one writer of a descriptor, and creates it at the first call.
_writer_of: Final = cache(_Writer)
