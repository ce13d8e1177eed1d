"""A fake ``systemctl start|stop|restart cursus`` that controls a real broker process.

``recovery.py`` puts it on ``PATH``, so that the printed recovery commands run unchanged.

The script passes its verb and ``SERVICE_CONFIG`` to a supervisor that has already imported the
server, and forks ``cursus serve`` from it. ``start`` succeeds when ``/ready`` answers 200.
"""

import atexit
import gc
import importlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from functools import cache
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread

SCRIPT = """#!{python} -IS
import _socket, posix, sys
if sys.argv[2:] != ["cursus"] or sys.argv[1] not in ("start", "stop", "restart"):
    sys.exit("usage: systemctl start|stop|restart cursus")
link = _socket.socket(_socket.AF_UNIX)
link.connect({address!r})
link.send(sys.argv[1].encode() + b" " + posix.environ[b"SERVICE_CONFIG"])
sys.exit(0 if link.recv(1) == b"0" else "the broker is not ready")
"""


@cache
def systemctl() -> Path:
    """A folder for ``PATH``, until this process ends."""
    stack = ExitStack()
    atexit.register(stack.close)
    folder = Path(stack.enter_context(TemporaryDirectory(prefix="cursus-service-")))
    address = str(folder / "socket")
    (folder / "systemctl").write_text(SCRIPT.format(python=sys.executable, address=address))
    (folder / "systemctl").chmod(0o755)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    server = stack.enter_context(
        subprocess.Popen([sys.executable, "-P", __file__, address], **pipes)
    )
    assert server.stdout.readline() == b"ready\n"
    return folder


def stop_broker() -> None:
    """Do what ``systemctl stop cursus`` does, without starting a shell and an interpreter."""
    with socket.socket(socket.AF_UNIX) as link:
        link.connect(str(systemctl() / "socket"))
        link.send(b"stop ")
        assert link.recv(1) == b"0"


class Supervisor:
    pid = None

    def serve(self, address):
        for module in ("cli.main", "cli.serve", "server.process", "server.network.socket_server"):
            importlib.import_module(f"cursus.{module}")
        gc.freeze()  # a collection in a child would copy every page
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(address)
            listener.listen()
            print("ready", flush=True)
            Thread(target=self.end_with_the_test, daemon=True).start()
            while True:
                with listener.accept()[0] as link:
                    verb, _, config = link.recv(4096).decode().partition(" ")
                    if verb != "start":
                        self.stop()
                    link.send(b"0" if verb == "stop" or self.start(config) else b"1")

    def end_with_the_test(self):
        os.read(0, 1)
        self.stop()
        os._exit(0)

    def stop(self):
        if self.pid:
            os.kill(self.pid, signal.SIGTERM)
            os.waitpid(self.pid, 0)
            self.pid = None

    def start(self, config):
        Path(f"{config}.log").write_bytes(b"")
        self.pid = self.pid or os.fork()
        if self.pid == 0:
            try:
                log = os.open(f"{config}.log", os.O_WRONLY | os.O_APPEND)
                os.dup2(log, 1)
                os.dup2(log, 2)
                os.closerange(3, 64)
                sys.argv = ["cursus", "serve", "--config", config]
                sys.modules["cursus.cli.main"].run()
            finally:
                os._exit(0)
        port = json.loads(Path(config).read_text())["health_check_port"]
        while os.waitpid(self.pid, os.WNOHANG) == (0, 0):
            link = HTTPConnection("127.0.0.1", port, timeout=60)
            with suppress(OSError):
                link.request("GET", "/ready")
                if link.getresponse().status == 200:
                    return True
            link.close()
            if b"diagnostics mode" in Path(f"{config}.log").read_bytes():
                return False
            time.sleep(0.01)
        self.pid = None
        return False


if __name__ == "__main__":
    Supervisor().serve(sys.argv[1])
