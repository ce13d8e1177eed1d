"""Run many commands without starting Python for each of them.

:func:`warm_commands` makes a folder of scripts for ``PATH``. A script passes its arguments, working
directory, environment and standard streams to a server that has already imported the commands. The
server forks a process that runs the command in the same way as the installed script.
A script passes on no signals. :class:`WarmProcess` is for a command that must receive them.

With the variable ``WARM_BROKERS``, the server also forks the two private brokers of a recovery,
and the inspector of a repair or a backup, whose imports take most of their time.
"""

import atexit
import gc
import importlib
import io
import marshal
import os
import select
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread
from types import SimpleNamespace

#: The function ``main`` of each module is an installed script (``pyproject.toml``).
COMMANDS = {
    "cursus": "cursus.cli.installed",
    "cursus-storage": "cursus.cli.__main__",
    "inspect-db": "inspect_db.__main__",
}
PRIVATE_BROKER = "cursus.server.child_broker"
IMPORTED_LATER = [
    PRIVATE_BROKER,
    "inspect_db.cli.program",
    "inspect_db.cli.verdict",
    "inspect_db.cli.build",
    "inspect_db.cli.query",
    "inspect_db.cli.salvage",
    "inspect_db.cli.bootstrap_plan",
    "inspect_db.cli.recover",
    "inspect_db.recovery.run",
    "cursus.cli.replace",
    "cursus.cli.repair",
    "inspect_db.recovery.repair_child",
    "inspect_db.recovery.summary",
    "inspect_db.load",
    "inspect_db.salvage",
    "inspect_db.incident.assess",
    "inspect_db.incident.series_check",
    "inspect_db.check.upstream_config",
    "cursus.backup.surplus",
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
import _socket, marshal, posix, sys  # json, os and socket would triple the time to start
if sys.argv[1:2] == ["serve"]:  # runs until a signal ends it
    posix.execv({real!r}, sys.argv)
link = _socket.socket(_socket.AF_UNIX)
link.connect({address!r})
words = marshal.dumps([{module!r}, sys.argv, posix.getcwd(), posix.environ])
streams = b"".join(number.to_bytes(4, sys.byteorder) for number in range(3))
link.sendmsg([words], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, streams)])
_pid, status = map(int, open(link.detach(), "rb").read().split())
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
        self._start(str(warm_commands() / "socket"), COMMANDS[words[0]], words, env, streams)

    def _start(self, address, module, words, env, streams):
        self.words, self.returncode = words, None
        with socket.socket(socket.AF_UNIX) as link:
            link.connect(address)
            order = [module, list(words), os.getcwd(), dict(env)]
            socket.send_fds(link, [marshal.dumps(order)], streams)
            self._lines = link.makefile("rb", buffering=0)
        self.pid = int(self._lines.readline())

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def wait(self, timeout: float = 600) -> int:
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


class _WarmBroker(WarmProcess):
    """Stands in for the ``subprocess.Popen`` that starts the private broker of a recovery."""

    def __init__(self, address, words, *, stdin, stdout, stderr, env, start_new_session):
        assert start_new_session
        self._start(address, PRIVATE_BROKER, words, env, [stdin, stdout, stderr])
        while os.getsid(self.pid) != self.pid:  # the recovery may kill this group at once
            time.sleep(0.001)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)


def _fork_inspector(module: str, function: str):
    """Stands in for the ``start_child`` of ``cursus repair`` and ``cursus backup``."""
    (from_child, stdout), (stdin, to_child), parent = os.pipe(), os.pipe(), os.getpid()
    if (pid := os.fork()) == 0:
        try:
            os.dup2(stdin, 0)
            os.dup2(stdout, 1)
            os.closerange(3, 256)  # among them is the lock of the log directory
            sys.argv = [module, str(parent)]
            getattr(sys.modules[module], function)()
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    os.close(stdin)
    os.close(stdout)
    return sys.modules["cursus.host.processes"].Child(from_child, to_child, pid, None)


def serve(address: str) -> None:
    """Run commands until the test ends, however it does."""
    for module in [*COMMANDS.values(), *IMPORTED_LATER]:
        importlib.import_module(module)
    gc.freeze()  # a collection in a child would copy every page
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
            with suppress(ChildProcessError):  # reaped children count in this process's CPU time
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass


def supervise(link: socket.socket) -> None:
    """Report the process ID of a command and then its exit status, and end this process."""
    try:
        if (child := os.fork()) == 0:
            run(link)
        link.sendall(b"%d\n" % child)
        link.sendall(b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    finally:
        os._exit(1)


def run(link: socket.socket) -> None:
    """Run one command and end this process."""
    words, streams, _, _ = socket.recv_fds(link, 1 << 20, 3)
    address = link.getsockname()
    link.close()
    module, sys.argv, where, environment = marshal.loads(words)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(where)
    os.environ.clear()
    os.environ.update({os.fsdecode(name): os.fsdecode(it) for name, it in environment.items()})
    if "WARM_BROKERS" in os.environ:
        launcher = sys.modules["cursus.server.child_launcher"]
        launcher.subprocess = SimpleNamespace(Popen=partial(_WarmBroker, address))
        for parent in ("cursus.backup.repair.inspector", "cursus.backup.surplus"):
            sys.modules[parent].start_child = _fork_inspector
    sys.stdin = open(0, encoding="utf-8", closefd=False)
    terminal = os.isatty(1)
    sys.stdout = io.TextIOWrapper(open(1, "wb", closefd=False), "utf-8", line_buffering=terminal)
    sys.stderr = io.TextIOWrapper(open(2, "wb", closefd=False), "utf-8", line_buffering=True)
    status: object = 1
    try:
        if module == PRIVATE_BROKER:
            os.setsid()
            sys.modules[module].serve()
        else:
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
