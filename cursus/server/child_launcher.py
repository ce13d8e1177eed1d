"""The parent's side of ``child_broker``: start the process, and understand what it says.

The caller reads :attr:`PrivateChild.line` in its own way, with or without an event loop. This
module does not import the broker.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import IO, Final

from cursus.host.processes import python_command

PROCESS_LIMIT: Final = "the account has reached its limit of processes (ulimit -u)"
#: NumPy would start threads, and uvicorn fails if the application's variable is not a number.
_ENVIRONMENT: Final = {"OPENBLAS_NUM_THREADS": "1", "WEB_CONCURRENCY": "1"}


class PrivateChild:
    """A process that runs ``function`` of ``cursus.server.child_broker``, and waits for its order.

    The broker serves once ``ports`` is set and ``problem`` is not. Its stderr goes to ``log``, or
    else its last line becomes ``last_words``. Raises ``OSError``.
    """

    def __init__(
        self, function: str, *, log: IO[bytes] | None = None, pass_fds: Sequence[int] = ()
    ) -> None:
        self.ports: list[int] | None = None
        self.problem: str | None = None
        self.last_words = ""
        self._heard = b""
        self.line, theirs = socket.socketpair()
        with theirs, ExitStack() as undo:
            undo.enter_context(self.line)
            self.process = subprocess.Popen(
                python_command("cursus.server.child_broker", function),
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=log or theirs.fileno(),
                pass_fds=pass_fds,
                env=os.environ | _ENVIRONMENT,
                start_new_session=True,  # Ctrl-C reaches only the parent
            )
            undo.pop_all()

    def hear(self, more: bytes) -> bool:
        """Take the next bytes from ``line``. Return False if it has ended or has a problem."""
        *lines, self._heard = (self._heard + (more or b"\n")).split(b"\n")
        for line in filter(None, lines):
            said = None
            with suppress(ValueError):
                said = json.loads(line)
            match said:
                case {"ports": ports}:
                    self.ports = ports
                case {"problem": problem}:
                    self.problem = self.problem or problem
                case _:
                    self.last_words = line.decode(errors="replace")
        return bool(more) and self.problem is None

    def kill(self) -> None:
        """End the broker and its own children at once, if it still runs."""
        if self.process.returncode is None:  # until then, no other process can get its number
            with suppress(ProcessLookupError, PermissionError):  # macOS says so of a zombie
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def close(self) -> None:
        """Kill the broker, and close the socket to it."""
        self.kill()
        self.line.close()


def encode_order(**order: object) -> bytes:
    """The line that makes the process start its broker."""
    return json.dumps(order | {"parent": os.getpid()}, default=os.fspath).encode() + b"\n"


def describe_start_error(error: OSError) -> str:
    """Say why the system has started no process."""
    return PROCESS_LIMIT if isinstance(error, BlockingIOError) else error.strerror or str(error)
