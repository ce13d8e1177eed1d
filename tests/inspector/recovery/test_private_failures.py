"""``recover`` ends at once, with the cause, when its private broker cannot do the work."""

import asyncio
import errno
import os
import sys

import pytest

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from cursus.server import child_launcher
from inspect_db.cli.program import run
from inspect_db.recovery import private_broker

#: The private broker on a disk with a fault.
BROKER = """
import os, stat
from cursus.server import child_broker as private
from cursus.storage.disk.durable import Durable

def fail(number):
    raise OSError(number, os.strerror(number))

def fsync(fd, real=os.fsync):
    path, found = os.readlink(f"/proc/self/fd/{{fd}}"), os.fstat(fd)
    folder = stat.S_ISDIR(found.st_mode)
    records = "/orders/" in path and path.endswith(".log") and found.st_size
    {}
    real(fd)

os.fsync = fsync
private.serve()
"""


@pytest.fixture
def errors_of_recovery(tmp_path, capsys):
    with BlockingRuntime.start(str(tmp_path / "logs")) as runtime:
        runtime.storage.create_topic("orders", {"partitions": 1})
        runtime.storage.publish("orders", 0, [Record(payload=b"x")])
    (tmp_path / "logs" / layout.MANIFEST).unlink()  # only a translation has a broker

    def recover():
        assert run(["recover", str(tmp_path / "logs"), "-o", str(tmp_path / "new")]) == 1
        assert os.listdir(tmp_path) == ["logs"]
        return capsys.readouterr().err

    return recover


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the fault is chosen with /proc")
@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        (f"if records: fail({errno.ENOSPC})", "No space left on device"),
        (f"if folder: fail({errno.EINVAL})", "Invalid argument"),
        pytest.param(
            "Durable.free_bytes = lambda *_: 5",
            "must stay free. The recovery",
            marks=pytest.mark.full_size,
        ),
        pytest.param(
            "os.write(2, b'the end'); os._exit(3)", "the end", marks=pytest.mark.full_size
        ),
    ],
    ids=["full", "no sync", "reserve", "crash"],
)
def test_a_disk_problem_is_named(fault, cause, errors_of_recovery, monkeypatch, tmp_path):
    program = [sys.executable, "-c", BROKER.format(fault)]
    monkeypatch.setattr(child_launcher, "python_command", lambda *_: program)
    errors = errors_of_recovery()
    assert cause in errors
    assert f"was working in {tmp_path}," in errors


@pytest.mark.slow
@pytest.mark.parametrize("silent", [False, pytest.param(True, marks=pytest.mark.full_size)])
def test_a_broker_that_cannot_be_reached(silent, errors_of_recovery, monkeypatch):
    async def dial(*_):
        if silent:
            await asyncio.Event().wait()
        raise OSError(errno.ENETUNREACH, "Connect call failed")

    monkeypatch.setattr(private_broker, "dial", dial)
    monkeypatch.setattr(private_broker, "_DIAL_SECONDS", 0.05)
    why = os.strerror(errno.ETIMEDOUT if silent else errno.ENETUNREACH)
    assert f"cannot be reached on 127.0.0.1 ({why})" in errors_of_recovery()


def test_the_limit_of_processes_is_named(errors_of_recovery, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    monkeypatch.setattr(child_launcher, "python_command", refuse)
    assert "did not start: the account has reached its limit of processes" in errors_of_recovery()
