"""Start a broker as a private child process, and parse its status messages.

``inspect-db recover`` and ``cursus.testing`` use this; ``child_broker`` is the child's side. The
caller sends a start request on :attr:`PrivateChild.control_socket`. It then reads from
that socket, with or without an event loop, and passes the bytes to :meth:`PrivateChild.feed`. This
module does not import the broker.
"""

import json
import os
import signal
import socket
import subprocess
from contextlib import ExitStack, suppress
from typing import IO, Final

from cursus.host.processes import python_command

#: NumPy would start threads, and uvicorn fails if an inherited WEB_CONCURRENCY is no number.
_ENVIRONMENT: Final = {"OPENBLAS_NUM_THREADS": "1", "WEB_CONCURRENCY": "1"}


class PrivateChild:
    """A process that runs ``function`` of ``child_broker``, and waits for its start request.

    The broker is serving once ``ports`` is set and ``problem`` is not. Its stderr goes to ``log``.
    Without ``log``, the last line of stderr is kept in ``last_stderr_line``. Raises ``OSError``.
    """

    def __init__(self, function: str, *, log: IO[bytes] | None = None) -> None:
        #: Whether ``serve`` has imported its modules, and waits for the lock.
        self.is_loaded = False
        self.ports: list[int] | None = None
        self.problem: str | None = None
        self.last_stderr_line = ""
        self._partial_line = b""
        self.control_socket, child_end = socket.socketpair()
        with child_end, ExitStack() as close_on_error:
            close_on_error.enter_context(self.control_socket)
            self.process = subprocess.Popen(
                python_command("cursus.server.child_broker", function),
                stdin=child_end.fileno(),
                stdout=child_end.fileno(),
                stderr=log or child_end.fileno(),
                env=os.environ | _ENVIRONMENT,
                start_new_session=True,  # Ctrl-C reaches only the parent
            )
            close_on_error.pop_all()

    def feed(self, data: bytes) -> bool:
        """Parse bytes from the child. Return False at the end of input or after a problem."""
        # Empty ``data`` is the end of input, which completes the last line.
        *lines, self._partial_line = (self._partial_line + (data or b"\n")).split(b"\n")
        for line in filter(None, lines):
            message = None
            with suppress(ValueError):
                message = json.loads(line)
            match message:
                case {"loaded": True}:
                    self.is_loaded = True
                case {"ports": ports}:
                    self.ports = ports
                case {"problem": problem}:
                    self.problem = self.problem or problem
                case _:
                    self.last_stderr_line = line.decode(errors="replace")
        return bool(data) and self.problem is None

    def kill(self) -> None:
        """End the broker and its own children at once, if it still runs."""
        if self.process.returncode is None:  # until then, no other process can get its ID
            with suppress(ProcessLookupError, PermissionError):  # macOS: EPERM for a zombie
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def close(self) -> None:
        """Kill the broker, and close the socket to it."""
        self.kill()
        self.control_socket.close()


def encode_start_request(**request: object) -> bytes:
    """Encode the start request, which makes the child start its broker."""
    return json.dumps(request | {"parent": os.getpid()}, default=os.fspath).encode() + b"\n"
