"""Run many commands without starting Python for each of them.

:func:`warm_commands` makes a folder of scripts for ``PATH``. A script passes its arguments, working
directory, environment and standard streams to a server that has already imported the commands. The
server forks a process that runs the command in the same way as the installed script.
A script passes on no signals. :class:`WarmProcess` is for a command that must receive them.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import io
import json
import os
import select
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread

#: The function ``main`` of each module is an installed script (``pyproject.toml``).
COMMANDS = {
    "cursus": "cursus.cli.installed",
    "cursus-storage": "cursus.cli.__main__",
    "inspect-db": "inspect_db.__main__",
}
IMPORTED_LATER = [
    "inspect_db.cli.program",
    "inspect_db.cli.verdict",
    "inspect_db.cli.build",
    "inspect_db.cli.query",
    "inspect_db.cli.salvage",
    "inspect_db.cli.bootstrap_plan",
    "inspect_db.cli.recover",
    "inspect_db.recovery.run",
    "cursus.cli.replace",
    "inspect_db.load",
    "inspect_db.salvage",
    "inspect_db.incident.assess",
    "inspect_db.sources.extract",
    "inspect_db.sources.archives",
    "inspect_db.sources.archive_origin",
    "numpy.ma",
    "cursus.cli.main",
    "cursus.cli.restore",
    "cursus.cli.offset",
    "cursus.cli.backup",
    "cursus.cli.storage",
    "cursus.cli.serve",
    "cursus.server.process",
    "cursus.server.network.socket_server",
    "cursus.client",
    "cursus.restore.apply",
    "importlib.metadata",
]

SCRIPT = """#!{python} -IS
import json, os, socket, sys
if sys.argv[1:2] == ["serve"]:  # runs until a signal ends it
    os.execv({real!r}, sys.argv)
link = socket.socket(socket.AF_UNIX)
link.connect({address!r})
words = json.dumps([{module!r}, sys.argv, os.getcwd(), dict(os.environ)]).encode()
socket.send_fds(link, [words], [0, 1, 2])
_pid, status = map(int, link.makefile())
sys.exit(status if status >= 0 else 128 - status)
"""


@cache
def warm_commands() -> Path:
    """A folder with one script for each command, until this process ends."""
    stack = ExitStack()
    atexit.register(stack.close)
    folder = Path(stack.enter_context(TemporaryDirectory(prefix="cursus-bin-")))
    address = folder / "socket"
    for name, module in COMMANDS.items():
        script = folder / name
        real = str(Path(sys.executable).with_name(name))
        names = {"python": sys.executable, "real": real, "module": module}
        script.write_text(SCRIPT.format(address=str(address), **names))
        script.chmod(0o755)
    server = subprocess.Popen(
        [sys.executable, __file__, address], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    stack.enter_context(server)
    assert server.stdout is not None
    assert server.stdout.readline() == b"ready\n"
    return folder


class WarmProcess:
    """A command with the methods of ``subprocess.Popen`` that watch and end it."""

    def __init__(self, words: Sequence[str], env: Mapping[str, str], streams: Sequence[int]):
        self.words, self.returncode = words, None
        with socket.socket(socket.AF_UNIX) as link:
            link.connect(str(warm_commands() / "socket"))
            order = [COMMANDS[words[0]], words, os.getcwd(), dict(env)]
            socket.send_fds(link, [json.dumps(order).encode()], streams)
            self._lines = link.makefile("rb", buffering=0)
        self.pid = int(self._lines.readline())

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def wait(self, timeout: float) -> int:
        if self.returncode is None:
            ending = select.poll()
            ending.register(self._lines, select.POLLIN)
            if not ending.poll(1000 * timeout):
                raise subprocess.TimeoutExpired(self.words, timeout)
            with self._lines:
                self.returncode = int(self._lines.readline())
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


def serve(address: str) -> None:
    """Run commands until the test ends, however it does."""
    for module in [*COMMANDS.values(), *IMPORTED_LATER]:
        importlib.import_module(module)
    gc.freeze()  # a collection in a child would copy every page
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen()
        print("ready", flush=True)
        Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()
        while True:
            link, _ = listener.accept()
            if os.fork() == 0:
                listener.close()
                supervise(link)
            link.close()


def supervise(link: socket.socket) -> None:
    """Report the process ID of a command and then its exit status, and end this process."""
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        if (child := os.fork()) == 0:
            run(link)
        link.sendall(b"%d\n" % child)
        link.sendall(b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    finally:
        os._exit(1)


def run(link: socket.socket) -> None:
    """Run one command and end this process."""
    words, streams, _, _ = socket.recv_fds(link, 1 << 20, 3)
    link.close()
    module, sys.argv, where, environment = json.loads(words)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(where)
    os.environ.clear()
    os.environ.update(environment)
    sys.stdin = open(0, encoding="utf-8", closefd=False)
    terminal = os.isatty(1)
    sys.stdout = io.TextIOWrapper(open(1, "wb", closefd=False), "utf-8", line_buffering=terminal)
    sys.stderr = io.TextIOWrapper(open(2, "wb", closefd=False), "utf-8", line_buffering=True)
    status: object = 1
    try:
        status = importlib.import_module(module).main()
    except SystemExit as end:
        status = end.code
        if isinstance(status, str):
            print(status, file=sys.stderr)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status if isinstance(status, int) else int(status is not None))


if __name__ == "__main__":
    serve(sys.argv[1])
