"""A real broker for the tests of an application (docs/testing-applications.md).

The pytest fixture ``cursus_broker`` is a :class:`Broker`. This module does not need pytest.
"""

import os
import socket
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, Self

from cursus.host.process_limit import describe_start_error
from cursus.host.processes import describe_exit
from cursus.server.child_launcher import PrivateChild, encode_start_request
from cursus.settings.load import load_arguments
from cursus.settings.table import Config, ConfigError

__all__ = ["Broker", "BrokerFailure"]

_HOST: Final = "127.0.0.1"
#: Settings that a test cannot set, so that it never reaches a real directory or port.
_FIXED_SETTINGS: Final = (
    "log_dir",
    "host",
    "monitoring_host",
    "broker_port",
    "health_check_port",
    "exporter_port",
)
_DEFAULTS: Final = {
    # A laptop with a nearly full disk can still run the tests.
    "storage_min_free_bytes": 0,
    "storage_min_free_percent": 0,
    # localhost can mean ::1, where the port is not ours.
    "advertised_host": _HOST,
}
#: The longest wait for a start, and for a shutdown beyond the broker's own time limit.
_TIMEOUT_SECONDS = 120.0


class BrokerFailure(Exception):
    """The broker rejects its settings, does not start, or does not shut down in order."""


class Broker:
    """A broker in a process of its own, on free ports of 127.0.0.1. It serves when this returns.

    ``settings`` are those of docs/broker-reference.md, with values as in a configuration file. No
    environment variable and no file adds to them. Call :meth:`close`, or use ``with``; the broker
    also ends with this process. Raises :class:`BrokerFailure`.
    """

    #: The directory of the broker's data.
    log_dir: Path
    #: ``127.0.0.1:PORT``, for clients. All addresses stay the same until :meth:`close`.
    address: str
    #: The address of ``/ready``.
    ready_url: str
    #: The address of ``/metrics``.
    metrics_url: str

    def __init__(self, log_dir: str | os.PathLike[str], /, **settings: object) -> None:
        if not log_dir:  # Path("") is the working directory
            raise BrokerFailure(f"log_dir must be the path of a directory, not {log_dir!r}")
        self.log_dir = Path(log_dir).absolute()
        self._settings: dict[str, object] = dict(_DEFAULTS)
        self._config = _check_settings(self._settings | settings)
        self._child: PrivateChild | None = None
        self._log_at_close = ""
        with ExitStack() as resources:
            # Without a name, the file is gone however this process ends.
            self._log_file = resources.enter_context(tempfile.TemporaryFile("a+b", buffering=0))
            self._ports = [_reserve_port(resources) for _ in range(3)]
            self.address, health, metrics = (f"{_HOST}:{port}" for port in self._ports)
            self.ready_url, self.metrics_url = f"http://{health}/ready", f"http://{metrics}/metrics"
            try:
                self.restart(**settings)
            except BrokerFailure as error:
                error.add_note(self.log)  # the caller gets no object from which to read it
                raise
            self._resources = resources.pop_all()

    def __repr__(self) -> str:
        return f"<Broker at {self.address} on {self.log_dir}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()

    @property
    def log(self) -> str:
        """What the broker has logged, in all its runs."""
        if self._log_file.closed:
            return self._log_at_close
        fd = self._log_file.fileno()
        return os.pread(fd, os.fstat(fd).st_size, 0).decode(errors="replace")

    def restart(self, **settings: object) -> None:
        """Stop the broker if it runs, start it, and return when it serves.

        ``settings`` are added to the earlier ones. If they are invalid, the broker is left as it
        is. Raises :class:`BrokerFailure`, with the broker's reason if it refuses ``log_dir``.
        """
        if self._log_file.closed:
            raise BrokerFailure("the broker is closed, and no longer has its ports")
        merged = self._settings | settings
        config = _check_settings(merged)
        self.stop()
        request = encode_start_request(settings=merged, log_dir=self.log_dir, ports=self._ports)
        with ExitStack() as undo:
            try:
                child = PrivateChild("serve_test", log=self._log_file)
            except OSError as error:
                reason = describe_start_error(error)
                raise BrokerFailure(f"the broker's process cannot start: {reason}") from None
            undo.callback(child.close)
            if (problem := _wait_until_ready(child, request)) is not None:
                raise BrokerFailure(f"the broker does not start on {self.log_dir}: {problem}")
            self._child, self._settings, self._config = child, merged, config
            undo.pop_all()

    def stop(self) -> None:
        """Shut the broker down in order, as SIGTERM does, and return when it has ended.

        Raises :class:`BrokerFailure` if that fails, or if the broker had crashed.
        """
        if (child := self._child) is None:
            return
        try:
            child.process.terminate()
            status = child.process.wait(self._config.shutdown_timeout_ms / 1000 + _TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            raise BrokerFailure("the broker did not shut down in time, and was killed") from None
        finally:
            self.kill()
        if status != 0:
            raise BrokerFailure(
                f"the broker did not shut down in order: it {describe_exit(status)}"
            )

    def kill(self) -> None:
        """End the broker at once, as SIGKILL does, and return when it has ended."""
        if (child := self._child) is not None:
            running = child.process.poll() is None
            child.close()
            self._child = None
            if running:
                with suppress(OSError):  # the disk may be full
                    self._log_file.write(b"(killed)\n")

    def close(self) -> None:
        """Kill the broker and give up its ports. ``log_dir`` stays."""
        self.kill()
        self._log_at_close = self.log
        self._resources.close()


def _check_settings(settings: Mapping[str, object]) -> Config:
    for key in _FIXED_SETTINGS:
        if key in settings:
            raise BrokerFailure(f"{key} cannot be set: a test's broker has its own")
    try:
        return load_arguments(settings)
    except ConfigError as error:
        raise BrokerFailure(str(error)) from None


def _reserve_port(resources: ExitStack) -> int:
    """Return a port that the system gives to nobody else until ``resources`` is closed.

    An accepted connection keeps the port in use, yet lets the broker listen on it. While nobody
    listens, clients are refused at once. A socket that is only bound does neither on macOS.
    """
    with socket.create_server((_HOST, 0)) as listener:
        resources.enter_context(socket.create_connection(listener.getsockname()))
        resources.enter_context(listener.accept()[0])
        return int(listener.getsockname()[1])


def _wait_until_ready(child: PrivateChild, request: bytes) -> str | None:
    """Return ``None`` when the broker serves, or else the reason why it does not."""
    child.control_socket.settimeout(_TIMEOUT_SECONDS)
    try:
        with suppress(ConnectionError):
            child.control_socket.sendall(request)
            # feed() parses what the child reports: its ``ports`` once it serves, or a ``problem``.
            while child.ports is None and child.feed(child.control_socket.recv(1 << 16)):
                pass
        if child.ports is None and child.problem is None:
            return f"it {describe_exit(child.process.wait(_TIMEOUT_SECONDS))}"
    except TimeoutError, subprocess.TimeoutExpired:
        return f"it is not ready after {_TIMEOUT_SECONDS:g} seconds"
    return child.problem
