"""Show the innermost stage of ``cursus.console.progress`` as a progress bar on stderr.

Commands enable it with :func:`show_on_terminal`. The bar is redrawn only when the work reports
progress: a drawing thread would make it unsafe to fork, and a timer signal would interrupt file
calls on a FUSE mount. The bar is erased when the last stage ends, before any output or pager.
"""

import os
import sys
import time
from contextlib import suppress
from typing import Final
lazy import logging

lazy from rich.console import Console
lazy from rich.progress import BarColumn, Progress, TextColumn

from cursus.console import progress
from cursus.console.display import safe_text
from cursus.console.terminal import format_duration, format_size

#: Seconds before the bar appears, so that a quick command neither flickers nor loads Rich.
DELAY: Final = 1.0
_STDERR: Final = 2
_BAR_WIDTH: Final = 20


def describe_progress(done: int, total: int, unit: str | None, seconds: float) -> str:
    """Return the text after the bar of a stage that has taken ``seconds`` so far."""

    def format_amount(amount: int) -> str:
        return format_size(amount) if unit == "bytes" else f"{amount:,} {unit}"

    if not 0 < done < total:
        elapsed = format_duration(seconds, short=True)
        return f"{format_amount(done)}, {elapsed}" if done and unit else elapsed
    share = f"{100 * done // total}%" + (f" of {format_amount(total)}" if unit else "")
    if seconds < 1:  # too early for an estimate
        return share
    return f"{share}, {format_duration(seconds * (total - done) / done + 1, short=True)} left"


class _Bar:
    def __init__(self) -> None:
        self.visible_from = 0.0
        self._display: Progress | None = None

    def draw(self, stage: progress.Stage | None) -> None:
        if stage is None:
            self.erase()
            return
        now = time.monotonic()
        if now < self.visible_from or _is_background_job():
            return
        done = stage.done()
        text = describe_progress(done, stage.total, stage.unit, now - stage.started_at)
        # A full bar that does not end would look like a hang. Without a total, the bar pulses.
        total = stage.total if done < stage.total else None
        with suppress(OSError):  # the caller would report it as a read error
            display = self._display or self._open_display()
            for task in display.task_ids:
                display.remove_task(task)
            display.add_task(safe_text(stage.activity), total=total, completed=done, text=text)

    def _open_display(self) -> Progress:
        self._display = display = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(_BAR_WIDTH),
            TextColumn("{task.fields[text]}", markup=False),
            console=Console(stderr=True),
            auto_refresh=False,
            transient=True,
            redirect_stdout=False,
            redirect_stderr=False,
        )
        # Rich hides the cursor, and Ctrl-Z or a kill would leave it so. This block is one write.
        with display.console:
            display.start()
            display.console.show_cursor()
        return display

    def erase(self) -> None:
        display, self._display = self._display, None
        if display is not None:
            with suppress(OSError):
                display.stop()


def _is_background_job() -> bool:
    try:
        return os.tcgetpgrp(_STDERR) != os.getpgrp()
    except OSError:  # the terminal does not control this process
        return False


_bar: Final = _Bar()


def show_on_terminal() -> None:
    """Show all later stages if stderr is a terminal. Call it in the main thread of a program."""
    is_terminal = sys.stderr is not None and sys.stderr.isatty() and os.getenv("TERM") != "dumb"
    if not is_terminal or not hasattr(os, "tcgetpgrp"):  # Windows has no long commands
        return

    def before_warning(_: logging.LogRecord) -> bool:
        hide_progress_bar()
        return True

    if logging.lastResort is not None:
        logging.lastResort.addFilter(before_warning)
    _bar.visible_from = time.monotonic() + DELAY
    progress.watch(_bar.draw)


def hide_progress_bar() -> None:
    """Hide the bar briefly, so that the caller can print a message."""
    _bar.visible_from = time.monotonic() + DELAY
    _bar.erase()
