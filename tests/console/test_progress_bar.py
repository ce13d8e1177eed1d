"""The progress bar shows names as text, keeps the cursor, and costs a quick command nothing."""

import os
import pty
import subprocess
import sys
from contextlib import suppress

import pytest

from cursus.console.progress_bar import describe_progress


@pytest.mark.parametrize(
    ("done", "total", "unit", "seconds", "text"),
    [
        (0, 0, "bytes", 3, "3 s"),
        (1 << 20, 4 << 20, "bytes", 0.5, "25% of 4.0 MiB"),
        (1 << 20, 4 << 20, "bytes", 100, "25% of 4.0 MiB, 5 min left"),
        (5 << 20, 4 << 20, "bytes", 7, "5.0 MiB, 7 s"),
        (1000, 2000, "sources", 10, "50% of 2,000 sources, 11 s left"),
        (1, 2, None, 10, "50%, 11 s left"),
        (2, 2, None, 10, "10 s"),
    ],
)
def test_the_text_after_the_bar(done, total, unit, seconds, text):
    assert describe_progress(done, total, unit, seconds) == text


def run_on_terminal(delay, work):
    """Return what a program with one stage writes to its terminal."""
    program = f"""
import os, sys
from cursus.console import progress, progress_bar
progress_bar.DELAY = {delay}
progress_bar.show_on_terminal()
with progress.stage("repairing [/b]\\x07"):
    {work}
"""
    screen, terminal = pty.openpty()
    environment = os.environ | {"TERM": "xterm", "COLUMNS": "80"}
    subprocess.run([sys.executable, "-c", program], stderr=terminal, env=environment, check=False)
    os.close(terminal)
    output = b""
    with suppress(OSError):  # Linux reports the end as an error
        while data := os.read(screen, 4096):
            output += data
    os.close(screen)
    return output.decode()


def test_a_name_stays_text_and_even_a_kill_leaves_the_cursor_visible():
    output = run_on_terminal(0, "os.kill(os.getpid(), 9)")
    assert r"repairing [/b]\x07 " in output
    assert output.rfind("\x1b[?25h") > output.rfind("\x1b[?25l")


def test_a_quick_command_shows_nothing_and_does_not_load_rich():
    assert run_on_terminal(3600, "print('rich' in sys.modules, file=sys.stderr)") == "False\r\n"
