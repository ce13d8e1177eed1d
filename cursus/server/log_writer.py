"""Write log lines to stderr without ever waiting long for its reader.

A write to a full pipe, or to a terminal after Ctrl-S, would stop the event loop. So a thread writes
the lines. If too many are waiting, further ones are dropped until the reader has caught up, and a
line in their place gives their number. ``O_NONBLOCK`` would need no thread, but it would also apply
to every other program that shares the pipe or the terminal.
"""

import logging
import os
import select
import stat
import sys
import threading
from collections import deque
from contextlib import suppress
from functools import cache
from typing import Final

from cursus.console.terminal import format_quantity
from cursus.server.background import start_background_thread

#: Bytes that may wait for the reader.
_MAX_BACKLOG_BYTES: Final = 1 << 20
#: While the reader keeps up, the caller waits for its line, so that a kill does not lose it.
_LINE_SECONDS: Final = 0.01
#: The time that the reader has for the backlog when the process ends.
_EXIT_SECONDS: Final = 1.0


def create_handler() -> logging.Handler:
    """Return a handler for stderr. A regular file has no reader, so it is written directly."""
    with suppress(AttributeError, OSError, ValueError):
        if not stat.S_ISREG(os.fstat(fd := sys.stderr.fileno()).st_mode):
            return _Handler(_get_writer(fd))
    return logging.StreamHandler()


class _Handler(logging.Handler):
    def __init__(self, writer: _Writer) -> None:
        super().__init__()
        self._writer = writer
        writer.handler = self

    def encode_line(self, record: logging.LogRecord) -> bytes:
        return f"{self.format(record)}\n".encode(sys.stderr.encoding, "backslashreplace")

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._writer.add(self.encode_line(record))
        except Exception:
            self.handleError(record)

    def flush(self) -> None:
        self._writer.wait_until_written(_EXIT_SECONDS)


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
        self._backlog_bytes = self._dropped_lines = 0
        start_background_thread(self._write_forever, "log")

    def add(self, lines: bytes) -> None:
        with self._changed:
            if self._dropped_lines or self._backlog_bytes >= _MAX_BACKLOG_BYTES:
                self._dropped_lines += lines.count(b"\n")
                return
            self._append(lines)
            # No earlier line is waiting, so the reader is keeping up.
            if len(self._backlog) == 1:
                self.wait_until_written(_LINE_SECONDS)

    def wait_until_written(self, seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._backlog, seconds)

    def _append(self, lines: bytes) -> None:
        self._backlog.append(lines)
        self._backlog_bytes += len(lines)
        self._changed.notify_all()

    def _write_forever(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._backlog)
            self._write(self._backlog[0])
            with self._changed:
                self._backlog_bytes -= len(self._backlog.popleft())
                if self._dropped_lines and not self._backlog:
                    self._report_dropped_lines()
                self._changed.notify_all()

    def _report_dropped_lines(self) -> None:
        text = (
            f"dropped {format_quantity(self._dropped_lines, 'log line')} while stderr was not read"
        )
        notice = logging.LogRecord(
            "cursus", logging.WARNING, pathname="", lineno=0, msg=text, args=(), exc_info=None
        )
        self._dropped_lines = 0
        self._append(self.handler.encode_line(notice))

    def _write(self, lines: bytes) -> None:
        while lines:
            try:
                lines = lines[os.write(self._fd, lines) :]
            except BlockingIOError:  # another program has set O_NONBLOCK
                select.select([], [self._fd], [])
            except OSError:  # the reader has gone
                return


#: Returns the one writer of a descriptor, and creates it at the first call.
_get_writer: Final = cache(_Writer)
