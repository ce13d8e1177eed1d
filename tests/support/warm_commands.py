"""Run many commands without starting Python for each of them.

:func:`warm_commands` makes a folder of scripts for ``PATH``. A script passes its arguments, working
directory, environment and standard streams to a server that has already imported the commands. The
server forks a process that runs the command in the same way as the installed script.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import io
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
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
    "inspect_db.cli.salvage",
    "inspect_db.cli.bootstrap_plan",
    "inspect_db.cli.recover",
    "inspect_db.recovery.run",
    "cursus.cli.replace",
    "inspect_db.load",
    "inspect_db.salvage",
    "inspect_db.incident.assess",
    "inspect_db.sources.unpacking",
    "cursus.cli.main",
    "cursus.cli.restore",
    "cursus.cli.offset",
    "cursus.client",
    "cursus.restore.execution",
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
sys.exit(int(link.recv(3) or 1))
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
                run(link)
            link.close()


def run(link: socket.socket) -> None:
    """Run one command and end this process."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    words, streams, _, _ = socket.recv_fds(link, 1 << 20, 3)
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
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        code = status if isinstance(status, int) else int(status is not None)
        link.send(str(code).encode())
        os._exit(code)


if __name__ == "__main__":
    serve(sys.argv[1])
