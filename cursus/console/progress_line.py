"""Draw a one-line progress bar on stderr for the stages of ``cursus.console.progress``.

Commands enable it with :func:`show_on_terminal`. The line is redrawn only when the work reports
progress: a drawing thread would make it unsafe to fork, and a timer signal would interrupt file
calls on a FUSE mount. The line is erased when the last stage ends, before any output or pager.
"""

import os
import sys
import time
from contextlib import suppress
from typing import Final

from cursus.console import progress

#: Seconds before the line appears, so that a quick command does not flicker.
DELAY: Final = 0.5
_STDERR: Final = 2
_BAR_WIDTH: Final = 20
_ERASE: Final = "\r\x1b[K"


def format_line(activity: str, done: int, total: int, seconds: float) -> str:
    """Format the line for a stage that has taken ``seconds`` so far."""
    if 0 < done < total:
        filled = _BAR_WIDTH * done // total
        seconds_left = seconds * (total - done) / done + 1
        left = f", {_format_duration(seconds_left)} left" if seconds >= 1 else ""
        bar = "#" * filled + "-" * (_BAR_WIDTH - filled)
        return f"{activity} [{bar}] {done / 1e6:,.1f} of {total / 1e6:,.1f} MB{left}"
    # A full bar that does not end would look like a hang.
    read = f"{done / 1e6:,.1f} MB read, " if done else ""
    return f"{activity}: {read}{_format_duration(seconds)}"


def _format_duration(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(int(seconds), 60))


class _ProgressLine:
    def __init__(self) -> None:
        self._visible_from = 0.0
        self._drawn = False

    def show_from(self, timestamp: float) -> None:
        self._visible_from = timestamp

    def draw(self, stage: progress.Stage | None) -> None:
        if stage is None:
            self.erase()
            return
        now = time.monotonic()
        if now < self._visible_from or _is_background_job():
            return
        with suppress(OSError, ValueError):  # the caller would report it as a read error
            line = format_line(stage.activity, stage.done(), stage.total, now - stage.started_at)
            width = os.get_terminal_size(_STDERR).columns or 80
            self._drawn = True
            os.write(_STDERR, f"\r{line[: width - 1]}\x1b[K".encode())

    def erase(self) -> None:
        if self._drawn:
            self._drawn = False
            with suppress(OSError):
                os.write(_STDERR, _ERASE.encode())


def _is_background_job() -> bool:
    try:
        return os.tcgetpgrp(_STDERR) != os.getpgrp()
    except OSError:  # the terminal does not control this process
        return False


_line: Final = _ProgressLine()


def show_on_terminal(delay: float = DELAY) -> None:
    """Show all later stages if stderr is a terminal. Call it in the main thread of a program."""
    if os.name != "posix" or sys.stderr is None or not sys.stderr.isatty() or os.getenv("TERM") == "dumb":
        return
    import logging

    def before_warning(_: logging.LogRecord) -> bool:
        hide_progress_line()
        return True

    if logging.lastResort is not None:
        logging.lastResort.addFilter(before_warning)
    _line.show_from(time.monotonic() + delay)
    progress.watch(_line.draw)


def hide_progress_line() -> None:
    """Hide the line briefly, so that the caller can print a message."""
    _line.show_from(time.monotonic() + DELAY)
    _line.erase()
