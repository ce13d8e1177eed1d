"""Let a program finish its work, with its own exit code, if nobody can read its messages."""

import io
import os
import sys
from contextlib import suppress
from typing import Any


class _LossyFile(io.FileIO):
    """Drops what it cannot write. Python exits with 120 if bytes remain in a buffer of stderr."""

    def write(self, data: Any) -> int:
        rest = memoryview(data)
        with suppress(OSError):
            while rest:
                rest = rest[os.write(self.fileno(), rest) :]
        return len(data)


def ignore_stderr_failures() -> None:
    """Make stderr usable even if it is closed, full or a broken pipe. Call it at the start."""
    stream: Any = sys.stderr
    if stream is not sys.__stderr__:  # a calling program has replaced it
        return
    if stream is None:
        # Otherwise the next file to be opened would get the descriptor, and so the messages.
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        os.set_inheritable(2, True)
    elif not isinstance(getattr(stream.buffer, "raw", stream.buffer), io.FileIO):
        return  # the console of Windows
    sys.stderr = io.TextIOWrapper(
        _LossyFile(2, "w", closefd=False),
        encoding=stream.encoding if stream else "utf-8",
        errors="backslashreplace",
        write_through=True,
    )
