"""What a command shows on a terminal of a given width, without starting a process."""

import io
import os
from contextlib import redirect_stderr, redirect_stdout
from unittest.mock import patch

from inspect_db.cli.program import run


class Screen(io.StringIO):
    """Takes text and says that it is a terminal."""

    def isatty(self) -> bool:
        return True


def run_on_screen(*words: object, columns: int = 80, **variables: str) -> str:
    """Run ``inspect-db`` with these environment variables, and return what the terminal shows."""
    screen = Screen()
    environment = {"COLUMNS": str(columns), "TERM": "xterm", "NO_COLOR": "1"} | variables
    with patch.dict(os.environ, environment), redirect_stdout(screen), redirect_stderr(screen):
        run([str(word) for word in words])
    return screen.getvalue()
