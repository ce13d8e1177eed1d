"""The command line of a child process.

The current folder can be an unpacked ticket with a file such as ``ast.py``. Python would import
that file in place of its own, so a child never searches the current folder.
"""

from __future__ import annotations

import os
import sys


def command(module: str, function: str) -> list[str]:
    """The command that calls a function of ours in a new interpreter.

    The child searches where this process does, because a program may have extended ``sys.path``.
    It keeps the current folder only if this package itself was imported from there.
    """
    home = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    path = [
        entry
        for entry in sys.path
        if isinstance(entry, str) and (_same(entry, home) or not _same(entry, os.curdir))
    ]
    program = f"import sys; sys.path[:0] = {path!a}; from {module} import {function}; {function}()"
    return [sys.executable, "-P", "-c", program]


def _same(entry: str, folder: str) -> bool:
    try:
        return os.path.samefile(entry or os.curdir, folder)
    except OSError:
        return False
