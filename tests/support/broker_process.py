"""Run ``cursus serve`` in a subprocess, for the client, command-line and system tests.

A broker in a thread would share the GIL with its client, which hides faults that depend on timing.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Self

import pytest
from server.running import Client, accepts_clients, free_port, wait_for

from cursus.client import sync
from cursus.layout import INTERNAL_TOPIC
from cursus.settings.table import SETTINGS
from support.transports import TCP, Transport
from support.warm_commands import WarmProcess


class BrokerProcess:
    """``cursus serve`` on one directory and one port, started as often as a test wants."""

    def __init__(self, log_dir: Path, transport: Transport = TCP, **settings: object) -> None:
        self.port, self.health_port, self.metrics_port = free_port(), free_port(), free_port()
        self.log_dir = log_dir
        self.transport = transport
        #: The argument ``tls`` of a client.
        self.tls = transport.context or False
        self._environment = {
            "LOG_DIR": str(log_dir),
            "BROKER_HOST": "127.0.0.1",
            "BROKER_PORT": str(self.port),
            "HEALTH_CHECK_PORT": str(self.health_port),
            "EXPORTER_PORT": str(self.metrics_port),
            "STORAGE_MIN_FREE_BYTES": "0",
            "STORAGE_MIN_FREE_PERCENT": "0",
        }
        for name, value in (transport.settings | settings).items():
            assert SETTINGS[name].variable, f"{name} has no environment variable"
            self._environment[SETTINGS[name].variable] = str(value)
        self.process: subprocess.Popen[bytes] | WarmProcess | None = None
        #: Arguments of a new Python that take the place of ``cursus``. Without them, the broker is
        #: forked from a process that has imported it, which saves a second.
        self.program: list[str] = []
        #: A file for the log of the broker.
        self.log: IO[bytes] | None = None

    @property
    def address(self) -> str:
        """Where clients connect."""
        return f"127.0.0.1:{self.port}"

    def client(self, **options: Any) -> Client:
        """A new connection."""
        return Client(self.port, transport=self.transport, **options)

    def start(self, wait: bool = True) -> None:
        """Start the broker, and wait until it accepts connections."""
        env = os.environ | self._environment
        with open(os.devnull, "r+b") as nothing:
            null = nothing.fileno()
            log = self.log.fileno() if self.log else 2 if wait else null
            if self.program:
                words = [sys.executable, *self.program, "serve"]
                self.process = subprocess.Popen(words, env=env, stdout=null, stderr=log)
            else:
                self.process = WarmProcess(["cursus", "serve"], env, [null, null, log])
        until = time.monotonic() + 120
        while wait and not accepts_clients(self.port):
            assert self.process.poll() is None, "the broker has ended"
            assert time.monotonic() < until
            time.sleep(0.02)

    def kill(self, how: signal.Signals = signal.SIGKILL) -> None:
        """Send a signal, and wait until the broker has exited."""
        if self.process is not None:
            self.process.send_signal(how)
            self.process.wait(30)
            self.process = None

    def freeze(self) -> None:
        """Suspend the broker, which leaves its connections open."""
        assert self.process is not None
        _freeze(self.process.pid)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_exception: object) -> None:
        self.kill()


@contextmanager
def frozen(pid: int) -> Iterator[None]:
    """Suspend a broker for the length of the block.

    Copy or remove a directory of a running broker only in such a block. Even an idle broker creates
    and renames checkpoint files shortly after a write, which makes ``cp -a`` and ``rm -r`` fail.
    """
    _freeze(pid)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def _freeze(pid: int) -> None:
    assert pid > 0, "the signal would reach other processes"
    os.kill(pid, signal.SIGSTOP)
    # Each thread first finishes its system call, which may create a file.
    wait_for(lambda: not any(map(_is_running, Path(f"/proc/{pid}/task").glob("*"))))


def _is_running(thread: Path) -> bool:
    with suppress(OSError):  # the thread has ended
        return (thread / "stat").read_text().rpartition(") ")[2][0] in "RSD"
    return False


@pytest.fixture(scope="module")
def shared_brokers(
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Callable[[Transport], BrokerProcess]]:
    """Keep one broker process for each transport, because startup takes longer than most tests."""
    running: dict[str | None, BrokerProcess] = {}

    def broker_for(transport: Transport) -> BrokerProcess:
        if transport.certificate not in running:
            broker = BrokerProcess(tmp_path_factory.mktemp("broker") / "logs", transport)
            running[transport.certificate] = stack.enter_context(broker)
        return running[transport.certificate]

    with ExitStack() as stack:
        yield broker_for


@pytest.fixture
def served(
    shared_brokers: Callable[[Transport], BrokerProcess], transport: Transport
) -> BrokerProcess:
    """A broker process without topics, once over TCP and once over TLS."""
    broker = shared_brokers(transport)
    with sync.Client(broker.address, tls=broker.tls) as client:
        for topic in set(client.topics()) - {INTERNAL_TOPIC}:
            client.delete_topic(topic)
    return broker
